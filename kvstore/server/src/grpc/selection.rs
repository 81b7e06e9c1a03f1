//! Leaves the pods that a client has not [selected](PodSelection) out of its listings and watches.
//!
//! This is an extension of etcd's API. The client adds a field to its range and watch requests,
//! which etcd ignores. The response to a range request says that the selection was applied.
//!
//! Invariants:
//! - A selection only removes records. Permissions are checked as without it.
//! - A watch gets an event if the key's old version or its new version is selected, so the client
//!   also learns when a pod leaves the selection.
//! - One range request scans a bounded number of records.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use bytes::Bytes;
use landbridge_kvstore_schema::{
    ClusterPods, OptionalPod, PEER_IP_PREFIX, PodSelection, SelectedKeys,
};
use landbridge_kvstore_store::{
    Event, KeyRange, KeyValue, RangeRequest, RangeResponse, Store, StoreError,
};
use tonic::Status;

/// The metadata of a range response for which the selection was applied.
pub(super) const APPLIED_HEADER: &str = "landbridge-pod-selection";

/// The maximum number of records that one range request scans, which takes a few milliseconds.
const MAX_SCANNED: usize = 20_000;
/// The size of the filter of each watch. It rules out 97 % of the look-ups for 250 entries.
const FILTER_WORDS: usize = 128;

/// Which records a listing contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The selected pods, and all records that are not optional.
    WithOtherRecords,
    /// Only the selected pods. A client lists these when its selection grows.
    OnlyPods,
}

/// The selection of a watch, prepared for being compared with every event.
///
/// With a thousand watches, searching each selection would take most of the store's time. A Bloom
/// filter with one hash function rules out most events first.
#[derive(Debug)]
pub(super) struct WatchedPods {
    selection: PodSelection,
    /// Has a bit set for each whole cluster, identity and address in `selection`.
    filter: [u64; FILTER_WORDS],
}

/// The position of a cluster, an identity or an address in the filter of a [`WatchedPods`].
#[derive(Clone, Copy, Debug)]
struct FilterBit {
    word: usize,
    mask: u64,
}

/// The pod in one version of a record, with the bits of its cluster, identity and address.
#[derive(Clone, Copy, Debug)]
pub(super) struct HashedPod<'a> {
    pod: OptionalPod<'a>,
    bits: [FilterBit; 3],
}

/// The watches that an event is for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Audience<'a> {
    Everyone,
    /// The watches that have selected the pod in the key's old or new version.
    Selecting {
        old: Option<HashedPod<'a>>,
        new: Option<HashedPod<'a>>,
    },
}

/// Decodes the selection in a request. Returns `None` if the request has none.
pub(super) fn decode(field: &[u8]) -> Result<Option<PodSelection>, Status> {
    if field.is_empty() {
        return Ok(None);
    }

    match PodSelection::decode(field) {
        Ok(selection) => Ok(Some(selection)),
        Err(error) => Err(Status::invalid_argument(error.to_string())),
    }
}

/// Reads one page of a listing, in key order. Only the range, the revision and the limit of the
/// request are used.
///
/// If the page ends because too many records were scanned, its last record is included whether it
/// is selected or not. That key tells the client where to continue.
pub(super) fn page(
    store: &Store,
    request: &RangeRequest,
    selection: &PodSelection,
    scope: Scope,
) -> Result<RangeResponse, StoreError> {
    let ranges = match scope {
        Scope::WithOtherRecords => vec![request.range.clone()],
        Scope::OnlyPods => {
            let ranges = selection.keys().into_iter().map(key_range);
            ranges
                .filter_map(|range| range.intersection(&request.range))
                .collect()
        }
    };
    let is_wanted = |record: &KeyValue| match OptionalPod::of_record(record.key(), record.value()) {
        Some(pod) => selection.includes(pod),
        None => scope == Scope::WithOtherRecords,
    };
    let limit = usize::try_from(request.limit).unwrap_or_default();

    let mut response = RangeResponse::default();
    let mut scanned = 0;
    for range in &ranges {
        for record in store.scan(range, request.revision)? {
            scanned += 1;
            let is_last_scanned = scanned == MAX_SCANNED;
            if !is_last_scanned && !is_wanted(record) {
                continue;
            }

            response.kvs.push(record.clone());
            response.count += 1;
            if is_last_scanned || response.kvs.len() == limit {
                response.more = true;
                return Ok(response);
            }
        }
    }
    Ok(response)
}

fn key_range(keys: SelectedKeys) -> KeyRange {
    if keys.is_prefix {
        KeyRange::prefix(keys.key.as_bytes())
    } else {
        KeyRange::Single(keys.key.into())
    }
}

impl WatchedPods {
    pub(super) fn new(selection: PodSelection) -> Self {
        let PodSelection::Clusters(clusters) = &selection else {
            return Self {
                selection,
                filter: [u64::MAX; FILTER_WORDS],
            };
        };

        let mut filter = [0; FILTER_WORDS];
        let mut set = |bit: FilterBit| filter[bit.word] |= bit.mask;
        for (cluster, pods) in clusters {
            match pods {
                ClusterPods::All => set(FilterBit::of(cluster.as_str())),
                ClusterPods::Some {
                    identities,
                    addresses,
                } => {
                    identities.iter().map(FilterBit::of).for_each(&mut set);
                    addresses.iter().map(FilterBit::of).for_each(&mut set);
                }
            }
        }
        Self { selection, filter }
    }

    fn includes(&self, hashed: &HashedPod<'_>) -> bool {
        let is_set = |bit: &FilterBit| self.filter[bit.word] & bit.mask != 0;
        hashed.bits.iter().any(is_set) && self.selection.includes(hashed.pod)
    }
}

impl FilterBit {
    fn of(entry: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        entry.hash(&mut hasher);
        let [word, bit, ..] = hasher.finish().to_le_bytes();

        Self {
            word: usize::from(word) % FILTER_WORDS,
            mask: 1 << (u32::from(bit) % u64::BITS),
        }
    }
}

impl<'a> HashedPod<'a> {
    fn new(pod: OptionalPod<'a>) -> Self {
        let bits = [
            FilterBit::of(pod.cluster),
            FilterBit::of(pod.identity.0),
            FilterBit::of(pod.address),
        ];
        Self { pod, bits }
    }
}

impl<'a> Audience<'a> {
    /// Whether [`Audience::of`] can return anything but [`Audience::Everyone`]. This needs no store.
    pub(super) fn may_be_limited(event: &Event) -> bool {
        event.key().starts_with(PEER_IP_PREFIX.as_bytes())
    }

    pub(super) fn of(event: &'a Event, store: &Store) -> Self {
        Self::selecting(event, store).unwrap_or(Self::Everyone)
    }

    /// Returns `None` if a version of the record is not optional. That includes an old version
    /// that is compacted, because any client may have it.
    fn selecting(event: &'a Event, store: &Store) -> Option<Self> {
        let key = event.key();
        let pod_in = |version: Option<&KeyValue>| match version {
            Some(record) => {
                OptionalPod::of_record(key, record.value()).map(|pod| Some(HashedPod::new(pod)))
            }
            None => Some(None),
        };

        let new = pod_in(event.put())?;
        let range = KeyRange::Single(Bytes::copy_from_slice(key));
        let old = pod_in(store.scan(&range, event.revision() - 1).ok()?.next())?;
        Some(Self::Selecting { old, new })
    }

    pub(super) fn includes(&self, watched: &WatchedPods) -> bool {
        match self {
            Self::Everyone => true,
            Self::Selecting { old, new } => {
                let mut pods = old.iter().chain(new);
                pods.any(|pod| watched.includes(pod))
            }
        }
    }
}
