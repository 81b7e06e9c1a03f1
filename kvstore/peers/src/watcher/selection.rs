//! Asks a peer's store for only those pods and services that this cluster wants.
//!
//! One request is outstanding at a time. So when the feed confirms a selection, it is known which
//! [`PartialCopy`] the records form, also if the peer's addresses are translated.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use landbridge_kvstore_schema::{
    Identity, Kind, NAMESPACE_LABEL, ObjectName, Origin, PartialCopy, RecordName, RecordSelection,
    Selector, Translation,
};
use tokio::sync::watch;

use super::backlog::MAX_DELAY;
use crate::mirror::Mirror;

/// A peer is copied completely if its exports and identities call for more namespaces than this.
const MAX_FOUND_NAMESPACES: usize = 2048;
/// The maximum size of a requested selection. It leaves room for what the feed adds.
const MAX_REQUEST_SIZE: usize = RecordSelection::MAX_SIZE - 1000;

/// The pods and services that this cluster wants from its peers. The namespaces from which a
/// peer exports services are always copied in addition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyPlan {
    pub records: RecordSelection,
    /// The namespaces in which one of these selectors matches an identity are wanted too. Another
    /// `Arc` makes the watchers forget the namespaces that no longer have such an identity.
    pub selectors: Arc<BTreeSet<Selector>>,
}

/// The latest plan, or `None` while it is being worked out.
pub type CopyPlans = watch::Receiver<Option<Arc<CopyPlan>>>;

impl CopyPlan {
    pub fn everything() -> Self {
        Self {
            records: RecordSelection::everything(),
            selectors: Arc::default(),
        }
    }
}

/// Returns a channel whose plan always wants all records.
pub fn complete_copies() -> CopyPlans {
    watch::channel(Some(Arc::new(CopyPlan::everything()))).1
}

pub(super) struct PeerSelection {
    /// What the records of the plan amount to. Here and below, `None` stands for all records.
    planned: Option<PartialCopy>,
    selectors: Arc<BTreeSet<Selector>>,
    /// The namespaces in which the peer has an export, or an identity that `selectors` match.
    found_namespaces: BTreeSet<String>,
    /// Whether another request may be needed.
    is_outdated: bool,

    requested: Option<PartialCopy>,
    /// The translation with which the addresses in `requested` were converted.
    translation: Translation,
    answer: Answer,
    feed: watch::Sender<Arc<RecordSelection>>,
}

/// The state of the last request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    /// `since` is the first time at which the answer was missed.
    Awaited {
        since: Option<Instant>,
    },
    Late,
    Received,
}

impl PeerSelection {
    /// Starts with the records of `plan`. The `mirror` is still empty.
    pub(super) fn new(plan: &CopyPlan, mirror: &Mirror) -> Self {
        let rules = mirror.rules();
        let planned = PartialCopy::for_selection(&plan.records, &rules.origin.keyspace.cluster);

        Self {
            feed: watch::Sender::new(selection_in_peer(planned.as_ref(), &rules.translation)),
            requested: planned.clone(),
            planned,
            selectors: Arc::clone(&plan.selectors),
            found_namespaces: BTreeSet::new(),
            is_outdated: false,
            translation: rules.translation.clone(),
            answer: Answer::Awaited { since: None },
        }
    }

    /// Returns the channel from which the feed takes its selections.
    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<RecordSelection>> {
        self.feed.subscribe()
    }

    pub(super) fn set_plan(&mut self, plan: &CopyPlan, mirror: &Mirror) {
        let origin = &mirror.rules().origin;
        self.planned = PartialCopy::for_selection(&plan.records, &origin.keyspace.cluster);
        self.is_outdated = true;

        if !Arc::ptr_eq(&self.selectors, &plan.selectors) {
            self.selectors = Arc::clone(&plan.selectors);
            self.found_namespaces.clear();

            for kind in [Kind::Identities, Kind::ServiceExports] {
                for (name, value) in mirror.values_of_kind(kind) {
                    self.find_namespace(origin, name, value);
                }
            }
        }
    }

    /// Notes that the peer has written a record, which may call for another namespace.
    pub(super) fn note_upsert(&mut self, origin: &Origin, key: &str, value: &[u8]) {
        if let Ok(name) = origin.keyspace.parse(key.as_bytes()) {
            self.find_namespace(origin, &name, value);
        }
    }

    /// Notes that the feed has deleted a record, which may be a wanted pod that was not requested.
    pub(super) const fn note_deletion(&mut self) {
        self.is_outdated = true;
    }

    /// Notes that the feed delivers `selection`. Returns whether that answers the last request.
    pub(super) fn confirm(&mut self, selection: &Arc<RecordSelection>) -> bool {
        let is_latest = Arc::ptr_eq(selection, &self.feed.borrow());
        if is_latest {
            self.answer = Answer::Received;
        }
        is_latest
    }

    /// Measures for how long the last request has had no answer. Call this about once a second.
    pub(super) fn note_time(&mut self, now: Instant) {
        if let Answer::Awaited { since } = &mut self.answer
            && now.saturating_duration_since(*since.get_or_insert(now)) > MAX_DELAY
        {
            self.answer = Answer::Late;
        }
    }

    /// Whether the feed may be delivering or dropping records because of the last request. Its watch
    /// is paused in the meantime.
    pub(super) fn is_changing(&self) -> bool {
        self.answer != Answer::Received
    }

    pub(super) fn is_late(&self) -> bool {
        self.answer == Answer::Late
    }

    pub(super) const fn requested(&self) -> Option<&PartialCopy> {
        self.requested.as_ref()
    }

    /// Whether `copy` lacks a namespace that the peer's exports or identities call for.
    pub(super) fn has_found_more_than(&self, copy: &PartialCopy) -> bool {
        !self.found_namespaces.is_subset(&copy.namespaces)
    }

    /// Requests what is wanted now, if that is something else and the last request is answered.
    pub(super) fn request(&mut self, mirror: &Mirror) {
        let translation = &mirror.rules().translation;
        let has_new_translation = self.translation != *translation;
        if self.is_changing() || !(self.is_outdated || has_new_translation) {
            return;
        }
        self.is_outdated = false;

        let wanted = self.wanted(mirror);
        if wanted != self.requested || has_new_translation {
            self.feed
                .send_replace(selection_in_peer(wanted.as_ref(), translation));
            self.requested = wanted;
            self.translation.clone_from(translation);
            self.answer = Answer::Awaited { since: None };
        }
    }

    fn wanted(&self, mirror: &Mirror) -> Option<PartialCopy> {
        let planned = self.planned.as_ref()?;
        if self.found_namespaces.len() > MAX_FOUND_NAMESPACES {
            return None;
        }

        let mut copy = PartialCopy {
            namespaces: &planned.namespaces | &self.found_namespaces,
            addresses: BTreeSet::new(),
        };

        // Every node reads each change of the `PartialCopy`. So a pod that comes with its namespace is
        // left out, until it is deleted and only the `PartialCopy` can tell a node so.
        let translation = &mirror.rules().translation;
        let by_namespace = copy.selection_in_peer(translation);
        let is_needed = |address: &IpAddr| {
            let requested = self.requested.as_ref();
            requested.is_some_and(|requested| requested.addresses.contains(address))
                || !mirror.has_selected_pod(&by_namespace, translation.to_real(*address))
        };

        copy.addresses = planned
            .addresses
            .iter()
            .copied()
            .filter(is_needed)
            .collect();
        Some(copy)
    }

    fn find_namespace(&mut self, origin: &Origin, name: &RecordName, value: &[u8]) {
        let namespace = match name {
            RecordName::ServiceExport(export) => Some(export.namespace.to_string()),
            RecordName::Identity(number) if !self.selectors.is_empty() => {
                let identity = Identity::decode(origin, *number, value).ok();
                identity.and_then(|identity| self.selected_namespace(&identity))
            }
            _ => None,
        };

        if let Some(namespace) = namespace
            && self.found_namespaces.len() <= MAX_FOUND_NAMESPACES
        {
            self.is_outdated |= self.found_namespaces.insert(namespace);
        }
    }

    /// Returns the namespace of `identity` if a selector matches the identity.
    fn selected_namespace(&self, identity: &Identity) -> Option<String> {
        let labels = identity.labels();
        let namespace = ObjectName::new(labels.get(NAMESPACE_LABEL)?.value()).ok()?;

        let is_selected = self
            .selectors
            .iter()
            .any(|selector| selector.selects(labels));
        is_selected.then(|| namespace.to_string())
    }
}

fn selection_in_peer(
    copy: Option<&PartialCopy>,
    translation: &Translation,
) -> Arc<RecordSelection> {
    let Some(copy) = copy else {
        return Arc::new(RecordSelection::everything());
    };

    let mut selection = copy.selection_in_peer(translation);
    selection.coarsen(MAX_REQUEST_SIZE);
    Arc::new(selection)
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::{ANY_CLUSTER, Alias, Topic};

    use super::*;
    use crate::admission::tests::lyon;

    fn pod_at(address: &str) -> CopyPlan {
        CopyPlan {
            records: RecordSelection::of(ANY_CLUSTER, Topic::PodAt(address.parse().unwrap())),
            ..CopyPlan::default()
        }
    }

    #[test]
    fn the_next_request_waits_for_the_answer_and_has_real_addresses() {
        let real = "10.2.0.0/16".parse().unwrap();
        let alias = Alias::new(real, "100.64.0.0/16".parse().unwrap()).unwrap();
        let mut rules = lyon();
        rules.translation.aliases.push(alias);
        let mirror = Mirror::new(rules);

        let mut selection = PeerSelection::new(&pod_at("100.64.0.7"), &mirror);
        let feed = selection.subscribe();
        let first = Arc::clone(&feed.borrow());
        assert_eq!(*first, pod_at("10.2.0.7").records);

        selection.set_plan(&pod_at("100.64.0.8"), &mirror);
        selection.request(&mirror);
        assert_eq!(*feed.borrow(), first);

        assert!(selection.confirm(&first));
        selection.request(&mirror);
        assert_eq!(**feed.borrow(), pod_at("10.2.0.8").records);

        // A listing that began earlier confirms the first selection once more.
        assert!(!selection.confirm(&first));
        assert!(selection.is_changing());
    }

    #[test]
    fn a_request_without_an_answer_becomes_late() {
        let mut selection = PeerSelection::new(&CopyPlan::default(), &Mirror::new(lyon()));
        let start = Instant::now();

        for (now, is_late) in [
            (start, false),
            (start + MAX_DELAY, false),
            (start + 2 * MAX_DELAY, true),
        ] {
            selection.note_time(now);
            assert_eq!(selection.is_late(), is_late);
        }

        let requested = Arc::clone(&selection.subscribe().borrow());
        selection.confirm(&requested);
        assert!(!selection.is_late());
    }
}
