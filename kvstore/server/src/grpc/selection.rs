//! Leaves the optional records that a client has not [selected](RecordSelection) out of its listings
//! and watches.
//!
//! This is an extension of etcd's API. The client adds a field to its range and watch requests,
//! which etcd ignores. The response to a range request says that the selection was applied.
//!
//! Invariants:
//! - A selection only removes records. Permissions are checked as without it.
//! - A watch gets an event if the key's old version or its new version is selected, so the client
//!   also learns when a record leaves the selection.
//! - One range request scans a bounded number of records.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;
use landbridge_kvstore_schema::{
    ANY_CLUSTER, Kind, Layout, OptionalRecord, RecordSelection, SelectedKeys, Topic,
};
use landbridge_kvstore_store::{
    Event, KeyRange, KeyValue, RangeRequest, RangeResponse, Store, StoreError,
};
use tonic::Status;

/// The metadata of a range response for which the selection was applied.
pub(super) const APPLIED_HEADER: &str = "landbridge-record-selection";

/// The maximum number of records that one range request scans, which takes a few milliseconds.
const MAX_SCANNED: usize = 20_000;
/// The size of the filter of each watch. It rules out 97 % of the look-ups for 250 topics.
const FILTER_WORDS: usize = 128;

/// Which records a listing contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The selected records, and all records that are not optional.
    WithOtherRecords,
    /// Only the selected records. A client lists these when its selection grows.
    OnlySelected,
}

/// The selection of a watch, prepared for being compared with every event.
///
/// With a thousand watches, searching each selection would take most of the store's time. A Bloom
/// filter with one hash function rules out most events first.
#[derive(Debug)]
pub(super) struct WatchedRecords {
    selection: Arc<RecordSelection>,
    /// Has a bit set for each topic in `selection`.
    filter: [u64; FILTER_WORDS],
}

/// The position of a topic in the filter of a [`WatchedRecords`].
#[derive(Clone, Copy, Debug)]
struct FilterBit {
    word: usize,
    mask: u64,
}

/// One version of an optional record, with the bits of its topics.
#[derive(Clone, Debug)]
pub(super) struct HashedRecord<'a> {
    record: OptionalRecord<'a>,
    bits: Vec<FilterBit>,
}

/// The watches that an event is for.
#[derive(Clone, Debug)]
pub(super) enum Audience<'a> {
    Everyone,
    /// The watches that have selected one of these versions of the record.
    Selecting(Vec<HashedRecord<'a>>),
}

/// Decodes the selection in a request. Returns `None` if the request has none.
pub(super) fn decode(field: &[u8]) -> Result<Option<RecordSelection>, Status> {
    if field.is_empty() {
        return Ok(None);
    }

    match RecordSelection::decode(field) {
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
    selection: &RecordSelection,
    scope: Scope,
) -> Result<RangeResponse, StoreError> {
    let ranges = match scope {
        Scope::WithOtherRecords => vec![request.range.clone()],
        Scope::OnlySelected => selected_ranges(store, request, selection)?,
    };
    let is_wanted = |record: &KeyValue| match OptionalRecord::new(record.key(), record.value()) {
        Some(record) => selection.includes(&record),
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

/// Returns the parts of the requested range that may have selected records, in key order.
fn selected_ranges(
    store: &Store,
    request: &RangeRequest,
    selection: &RecordSelection,
) -> Result<Vec<KeyRange>, StoreError> {
    let mut ranges = Vec::new();

    for layout in [Layout::Cache, Layout::State] {
        let owners = service_owners(store, request, layout)?;
        let parts = selection.keys(layout, &owners).into_iter().map(key_range);
        ranges.extend(parts.filter_map(|part| part.intersection(&request.range)));
    }
    Ok(ranges)
}

/// Returns the clusters that have service records below `layout` in the requested range. It reads
/// one key of each cluster.
fn service_owners(
    store: &Store,
    request: &RangeRequest,
    layout: Layout,
) -> Result<Vec<String>, StoreError> {
    let prefix = layout.prefix_of(Kind::Services);
    let end = Bytes::from(prefix.range_end());

    let mut owners = Vec::new();
    let mut start = prefix.as_str().as_bytes().to_vec();
    while let Some(rest) = KeyRange::new(start.into(), end.clone()).intersection(&request.range) {
        let Some(record) = store.scan(&rest, request.revision)?.next() else {
            break;
        };

        let path = &record.key()[prefix.as_str().len()..];
        let Some(owner_len) = path.iter().position(|byte| *byte == b'/') else {
            start = [record.key(), &[0]].concat();
            continue;
        };

        // The character `0` follows the slash in ASCII.
        let owner = &path[..owner_len];
        start = [prefix.as_str().as_bytes(), owner, b"0"].concat();
        owners.push(String::from_utf8_lossy(owner).into_owned());
    }
    Ok(owners)
}

fn key_range(keys: SelectedKeys) -> KeyRange {
    if keys.is_prefix {
        KeyRange::prefix(keys.key.as_bytes())
    } else {
        KeyRange::Single(keys.key.into())
    }
}

impl WatchedRecords {
    pub(super) fn new(selection: RecordSelection) -> Self {
        let mut filter = [0; FILTER_WORDS];
        for (cluster, topic) in selection.iter() {
            let bit = FilterBit::of(cluster, topic);
            filter[bit.word] |= bit.mask;
        }

        if selection.has(ANY_CLUSTER, &Topic::All) {
            filter.fill(u64::MAX);
        }
        Self {
            selection: Arc::new(selection),
            filter,
        }
    }

    pub(super) const fn selection(&self) -> &Arc<RecordSelection> {
        &self.selection
    }

    fn includes(&self, hashed: &HashedRecord<'_>) -> bool {
        let is_set = |bit: &FilterBit| self.filter[bit.word] & bit.mask != 0;
        hashed.bits.iter().any(is_set) && self.selection.includes(&hashed.record)
    }
}

impl FilterBit {
    /// Only the bit of a whole cluster depends on the cluster. So other topics have the same bit
    /// whether they are selected in one cluster or in all.
    fn of(cluster: &str, topic: &Topic<'_>) -> Self {
        let mut hasher = DefaultHasher::new();
        match topic {
            Topic::All => cluster.hash(&mut hasher),
            _ => topic.hash(&mut hasher),
        }
        let [word, bit, ..] = hasher.finish().to_le_bytes();

        Self {
            word: usize::from(word) % FILTER_WORDS,
            mask: 1 << (u32::from(bit) % u64::BITS),
        }
    }
}

impl<'a> HashedRecord<'a> {
    /// Returns `None` if the record is not optional.
    fn new(key: &'a [u8], value: &'a [u8]) -> Option<Self> {
        let record = OptionalRecord::new(key, value)?;
        let topics = record.topics();
        let bits = topics.map(|topic| FilterBit::of(record.cluster, &topic));

        Some(Self {
            record,
            bits: bits.collect(),
        })
    }
}

/// An event together with the version of its record that it replaces, from which its [`Audience`]
/// follows.
#[derive(Debug)]
pub(super) struct Transition<'a> {
    event: &'a Event,
    previous: Previous,
}

#[derive(Debug)]
enum Previous {
    Missing,
    Version(KeyValue),
    /// The version is compacted, or was not read because the record is never optional.
    Unknown,
}

impl<'a> Transition<'a> {
    /// Whether the audience of an event can be anything but [`Audience::Everyone`]. This needs no
    /// store.
    pub(super) fn may_be_limited(event: &Event) -> bool {
        OptionalRecord::may_have_key(event.key())
    }

    /// Reads the version that `event` replaces.
    pub(super) fn read(event: &'a Event, store: &Store) -> Self {
        let range = KeyRange::Single(Bytes::copy_from_slice(event.key()));
        let previous = match store.scan(&range, event.revision() - 1) {
            Ok(mut versions) => versions
                .next()
                .cloned()
                .map_or(Previous::Missing, Previous::Version),
            Err(_) => Previous::Unknown,
        };
        Self { event, previous }
    }

    /// Returns a transition that is for all watches.
    pub(super) const fn unlimited(event: &'a Event) -> Self {
        Self {
            event,
            previous: Previous::Unknown,
        }
    }

    /// Returns [`Audience::Everyone`] if a version of the record is not optional. That includes an
    /// old version that is compacted, because any client may have it.
    pub(super) fn audience(&self) -> Audience<'_> {
        let previous = match &self.previous {
            Previous::Missing => None,
            Previous::Version(version) => Some(version),
            Previous::Unknown => return Audience::Everyone,
        };

        let versions = previous.into_iter().chain(self.event.put());
        let records = versions.map(|version| HashedRecord::new(version.key(), version.value()));
        records
            .collect::<Option<_>>()
            .map_or(Audience::Everyone, Audience::Selecting)
    }
}

impl Audience<'_> {
    pub(super) fn includes(&self, watched: &WatchedRecords) -> bool {
        match self {
            Self::Everyone => true,
            Self::Selecting(versions) => versions.iter().any(|version| watched.includes(version)),
        }
    }
}
