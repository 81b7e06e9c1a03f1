//! Asks a peer's store for only those pods and services that this cluster wants.
//!
//! One request is outstanding at a time. So when the feed confirms a selection, it is known which
//! [`PartialCopy`] the records form, also if the peer's addresses are translated.
//!
//! Only the replica that writes decides how far a copy grows. The other replicas read what the local
//! store has, so a takeover neither fills the store nor deletes a copied record.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use landbridge_kvstore_schema::{
    Growth, Identity, Kind, NAMESPACE_LABEL, ObjectName, Origin, PartialCopy, RecordName,
    RecordSelection, Selector, Topic, Translation,
};
use tokio::sync::watch;

use super::backlog::MAX_DELAY;
use super::budget::{CopyBudget, Reservation, Shortage};
use super::extent::{Extent, StoredCopy};
use crate::mirror::Mirror;

/// A peer is wanted completely if its exports or its identities call for more namespaces than this.
const MAX_FOUND_NAMESPACES: usize = 2048;
/// A copy that waits to become complete keeps all its namespaces up to this number. A larger request
/// could be coarsened to all records.
const MAX_KEPT_NAMESPACES: usize = 8192;

/// The pods and services that this cluster wants from its peers. The namespaces from which a
/// peer exports services are always wanted in addition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyPlan {
    /// The wanted namespaces and single pods. If this selects everything, then all peers are copied
    /// completely, without regard to the [`CopyBudget`].
    pub records: RecordSelection,
    /// The clusters that are wanted completely. They are kept apart from `records`, which still apply
    /// if the store has no room for a whole cluster.
    pub whole_clusters: RecordSelection,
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
            ..Self::default()
        }
    }
}

/// Returns a channel whose plan always wants all records.
pub fn complete_copies() -> CopyPlans {
    watch::channel(Some(Arc::new(CopyPlan::everything()))).1
}

#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct PeerSelection {
    /// The namespaces and single pods that the plan wants from this peer.
    planned: PartialCopy,
    is_wanted_completely: bool,
    selectors: Arc<BTreeSet<Selector>>,
    /// The namespaces from which the peer exports a service.
    exporting_namespaces: BTreeSet<String>,
    /// The namespaces in which the peer has an identity that `selectors` match.
    matched_namespaces: BTreeSet<String>,
    /// Whether another request may be needed.
    is_outdated: bool,

    budget: CopyBudget,
    /// Whether this replica writes the copy, and may therefore change `granted`.
    is_writer: bool,
    /// Whether the local store has a copy of the peer.
    has_copy: bool,
    /// The records that the local store has, or has room for.
    granted: Extent,
    /// The room for the records that were granted last, until they are written.
    reservation: Option<Reservation>,
    /// The wanted growth for which the local store has no room.
    refused: Option<Growth>,
    /// Whether wanted growth waits for the end of a reservation.
    is_queued: bool,

    /// What was requested last. `None` stands for all records.
    requested: Option<PartialCopy>,
    /// The translation with which the addresses in `requested` were converted.
    translation: Translation,
    answer: Answer,
    /// Whether the peer has sent everything despite a selection, as Cilium and older versions do.
    is_ignored: bool,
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
    /// Starts as a standby, with the `stored` copy. The `mirror` is still empty.
    ///
    /// Only the first listing tells what else is wanted, and how large the peer is.
    pub(super) fn new(
        plan: &CopyPlan,
        stored: Option<StoredCopy>,
        budget: CopyBudget,
        mirror: &Mirror,
    ) -> Self {
        let mut selection = Self {
            planned: PartialCopy::default(),
            is_wanted_completely: false,
            selectors: Arc::clone(&plan.selectors),
            exporting_namespaces: BTreeSet::new(),
            matched_namespaces: BTreeSet::new(),
            is_outdated: true,
            budget,
            is_writer: false,
            has_copy: false,
            granted: Extent::default(),
            reservation: None,
            refused: None,
            is_queued: false,
            requested: None,
            translation: Translation::default(),
            answer: Answer::Awaited { since: None },
            is_ignored: false,
            feed: watch::Sender::default(),
        };
        selection.set_plan(plan, mirror);
        selection.follow(stored);

        selection.send_request(selection.granted_copy(mirror), mirror);
        selection
    }

    /// Returns the channel from which the feed takes its selections.
    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<RecordSelection>> {
        self.feed.subscribe()
    }

    pub(super) fn set_plan(&mut self, plan: &CopyPlan, mirror: &Mirror) {
        let origin = &mirror.rules().origin;
        let peer = &origin.keyspace.cluster;
        let planned = PartialCopy::for_selection(&plan.records, peer);

        self.is_wanted_completely =
            planned.is_none() || plan.whole_clusters.has(peer.as_str(), &Topic::All);
        self.planned = planned.unwrap_or_default();
        self.is_outdated = true;

        if !Arc::ptr_eq(&self.selectors, &plan.selectors) {
            self.selectors = Arc::clone(&plan.selectors);
            self.exporting_namespaces.clear();
            self.matched_namespaces.clear();

            for kind in [Kind::Identities, Kind::ServiceExports] {
                for (name, value) in mirror.values_of_kind(kind) {
                    self.find_namespace(origin, name, value);
                }
            }
        }
    }

    /// Reads what the local store has, as a standby.
    pub(super) fn follow(&mut self, stored: Option<StoredCopy>) {
        self.is_writer = false;
        self.has_copy = stored.is_some();
        self.reservation = None;
        self.is_queued = false;
        self.is_outdated = true;

        let stored = stored.unwrap_or_default();
        self.granted = stored.extent;
        self.refused = stored.refused;
    }

    /// Becomes the writer of the `stored` copy.
    pub(super) fn take_over(&mut self, stored: Option<StoredCopy>) {
        self.follow(stored);
        self.is_writer = true;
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

    /// Notes that the feed delivers `selection`, or all records unless it `is_applied`. Returns whether
    /// that answers the last request.
    pub(super) fn confirm(&mut self, selection: &Arc<RecordSelection>, is_applied: bool) -> bool {
        let is_latest = Arc::ptr_eq(selection, &self.feed.borrow());
        if is_latest {
            self.answer = Answer::Received;
            self.is_ignored = !is_applied && self.requested.is_some();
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

    /// Returns the wanted growth for which the local store has no room.
    pub(super) const fn refused_growth(&self) -> Option<Growth> {
        self.refused
    }

    /// Whether wanted growth waits for the end of a reservation.
    pub(super) const fn is_queued(&self) -> bool {
        self.is_queued
    }

    /// Whether the first copy of the peer waits for its turn. After a rebuild of the local store, a
    /// smaller copy would make the nodes drop records that they have kept.
    pub(super) const fn is_first_copy_queued(&self) -> bool {
        self.is_queued && !self.has_copy && self.reservation.is_none()
    }

    /// Whether the `mirror` has the granted records, and no others for which the store may lack room.
    pub(super) fn has_granted_records(&self, mirror: &Mirror) -> bool {
        self.is_ignored || self.granted.describes(mirror.partial_copy())
    }

    /// Notes that all records in the mirror are written, so the size of the store includes them.
    pub(super) fn note_written(&mut self) {
        self.has_copy = true;
        if !self.is_changing() {
            self.reservation = None;
        }
    }

    /// Gives up the reserved room, so that an unreachable peer does not hold up the others.
    pub(super) fn note_interruption(&mut self) {
        self.reservation = None;
    }

    /// Makes the next [`Self::request`] ask the budget again for what it has not granted.
    pub(super) const fn retry_growth(&mut self) {
        self.is_outdated |= self.is_queued || self.refused.is_some();
    }

    /// Requests what is wanted and granted now, if that is something else and the last request is
    /// answered.
    pub(super) fn request(&mut self, mirror: &Mirror) {
        let has_new_translation = self.translation != mirror.rules().translation;
        if self.is_changing() || !(self.is_outdated || has_new_translation) {
            return;
        }
        self.is_outdated = false;

        if self.is_writer {
            self.update_grant(mirror);
        }
        let copy = self.granted_copy(mirror);
        if copy != self.requested || has_new_translation {
            self.send_request(copy, mirror);
        }
    }

    fn send_request(&mut self, copy: Option<PartialCopy>, mirror: &Mirror) {
        let translation = &mirror.rules().translation;
        self.feed
            .send_replace(selection_in_peer(copy.as_ref(), translation));

        self.requested = copy;
        self.translation.clone_from(translation);
        self.answer = Answer::Awaited { since: None };
    }

    /// Returns the namespaces that the plan names, or from which the peer exports services.
    fn named_extent(&self) -> Extent {
        Extent::Namespaces(&self.planned.namespaces | &self.exporting_namespaces)
    }

    /// Returns the named namespaces, and those in which a selector matches an identity.
    fn needed_namespaces(&self) -> Extent {
        let matched = Extent::Namespaces(self.matched_namespaces.clone());
        self.named_extent().union(&matched)
    }

    fn wanted_extent(&self) -> Extent {
        let has_found_too_many = self.exporting_namespaces.len() > MAX_FOUND_NAMESPACES
            || self.matched_namespaces.len() > MAX_FOUND_NAMESPACES;
        if self.is_wanted_completely || has_found_too_many {
            Extent::Complete
        } else {
            self.needed_namespaces()
        }
    }

    /// Drops what is no longer wanted from the grant, and adds as much as the budget allows.
    fn update_grant(&mut self, mirror: &Mirror) {
        let wanted = self.wanted_extent();
        self.granted = match &self.granted {
            Extent::Namespaces(names) if names.len() > MAX_KEPT_NAMESPACES => {
                self.granted.intersection(&self.needed_namespaces())
            }
            granted => granted.intersection(&wanted),
        };

        let result = if self.is_ignored || self.granted.covers(&wanted) {
            self.granted = wanted;
            Ok(())
        } else if self.reservation.is_some() {
            // The previous growth has to be written first. That also gives other peers a turn.
            Err(Shortage::Reserved)
        } else {
            self.grow_towards(wanted, mirror)
        };

        self.is_queued = result == Err(Shortage::Reserved);
        match result {
            Ok(()) => self.refused = None,
            Err(Shortage::NoRoom(growth)) => self.refused = Some(growth),
            Err(Shortage::Reserved) => {}
        }
    }

    /// Grants all of `wanted`, or else the named namespaces. Fails if that leaves anything out.
    fn grow_towards(&mut self, wanted: Extent, mirror: &Mirror) -> Result<(), Shortage> {
        let with_named = self.granted.union(&self.named_extent());
        if with_named.covers(&wanted) {
            return self.grow(wanted, Growth::Named, mirror);
        }

        let broad_result = self.grow(wanted, Growth::Broad, mirror);
        let is_first_copy_queued = broad_result == Err(Shortage::Reserved) && !self.has_copy;
        if !is_first_copy_queued && !self.granted.covers(&with_named) {
            self.grow(with_named, Growth::Named, mirror)?;
        }
        broad_result
    }

    fn grow(&mut self, extent: Extent, growth: Growth, mirror: &Mirror) -> Result<(), Shortage> {
        let node_count = mirror.record_count(Kind::Nodes);
        self.reservation = Some(self.budget.reserve(growth, node_count)?);
        self.granted = extent;
        Ok(())
    }

    /// Returns the copy with the granted namespaces and the wanted single pods, or `None` if a
    /// complete copy is granted.
    fn granted_copy(&self, mirror: &Mirror) -> Option<PartialCopy> {
        let Extent::Namespaces(namespaces) = &self.granted else {
            return None;
        };
        let mut copy = PartialCopy {
            namespaces: namespaces.clone(),
            addresses: BTreeSet::new(),
            refused: self.refused,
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

        let planned_addresses = self.planned.addresses.iter().copied();
        copy.addresses = planned_addresses.filter(is_needed).collect();
        Some(copy)
    }

    fn find_namespace(&mut self, origin: &Origin, name: &RecordName, value: &[u8]) {
        match name {
            RecordName::ServiceExport(export) => {
                let namespace = export.namespace.to_string();
                self.is_outdated |= add_found(&mut self.exporting_namespaces, namespace);
            }
            RecordName::Identity(number) if !self.selectors.is_empty() => {
                if let Ok(identity) = Identity::decode(origin, *number, value)
                    && let Some(namespace) = self.selected_namespace(&identity)
                {
                    self.is_outdated |= add_found(&mut self.matched_namespaces, namespace);
                }
            }
            _ => {}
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

/// Adds a namespace unless `found` is beyond its limit. Returns whether `found` has changed.
fn add_found(found: &mut BTreeSet<String>, namespace: String) -> bool {
    found.len() <= MAX_FOUND_NAMESPACES && found.insert(namespace)
}

fn selection_in_peer(
    copy: Option<&PartialCopy>,
    translation: &Translation,
) -> Arc<RecordSelection> {
    let Some(copy) = copy else {
        return Arc::new(RecordSelection::everything());
    };

    let mut selection = copy.selection_in_peer(translation);
    selection.coarsen(RecordSelection::MAX_WANTED_SIZE);
    Arc::new(selection)
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::{ANY_CLUSTER, Alias};

    use super::*;
    use crate::admission::tests::lyon;
    use crate::watcher::budget::tests::budget;

    /// Returns the selection of a replica that writes, and whose first request is not answered yet.
    fn writer(
        plan: &CopyPlan,
        extent: Option<Extent>,
        budget: CopyBudget,
        mirror: &Mirror,
    ) -> PeerSelection {
        let stored = extent.map(|extent| StoredCopy {
            extent,
            refused: None,
        });
        let mut selection = PeerSelection::new(plan, stored.clone(), budget, mirror);
        selection.take_over(stored);
        selection
    }

    fn start(plan: &CopyPlan, mirror: &Mirror) -> PeerSelection {
        writer(plan, None, CopyBudget::unlimited(), mirror)
    }

    /// Returns a plan that names the namespace `shop`, and wants all clusters completely.
    fn broad_plan() -> CopyPlan {
        CopyPlan {
            records: RecordSelection::of(ANY_CLUSTER, Topic::Namespace("shop".into())),
            whole_clusters: RecordSelection::everything(),
            ..CopyPlan::default()
        }
    }

    /// Answers the last request, sends the next one, and returns what is requested then.
    fn next_request(selection: &mut PeerSelection, mirror: &mut Mirror) -> Extent {
        answer(selection, mirror);
        selection.request(mirror);

        selection.requested().map_or(Extent::Complete, |copy| {
            Extent::Namespaces(copy.namespaces.clone())
        })
    }

    fn namespaces(names: &[&str]) -> Extent {
        Extent::Namespaces(names.iter().map(ToString::to_string).collect())
    }

    /// Confirms the last request, as a peer that applies selections does.
    fn answer(selection: &mut PeerSelection, mirror: &mut Mirror) {
        let requested = Arc::clone(&selection.subscribe().borrow());
        selection.confirm(&requested, true);
        mirror.set_partial_copy(selection.requested());
    }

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

        let mut selection = start(&pod_at("100.64.0.7"), &mirror);
        let feed = selection.subscribe();
        let first = Arc::clone(&feed.borrow());
        assert_eq!(*first, pod_at("10.2.0.7").records);

        selection.set_plan(&pod_at("100.64.0.8"), &mirror);
        selection.request(&mirror);
        assert_eq!(*feed.borrow(), first);

        assert!(selection.confirm(&first, true));
        selection.request(&mirror);
        assert_eq!(**feed.borrow(), pod_at("10.2.0.8").records);

        // A listing that began earlier confirms the first selection once more.
        assert!(!selection.confirm(&first, true));
        assert!(selection.is_changing());
    }

    #[test]
    fn a_copy_grows_as_far_as_the_store_has_room_and_keeps_what_it_has() {
        // Each row has the used percentage of the store, what the store has, and what is granted.
        let rows = [
            (10, namespaces(&[]), Extent::Complete),
            (60, namespaces(&[]), namespaces(&["shop"])),
            (60, namespaces(&["db"]), namespaces(&["db", "shop"])),
            (90, namespaces(&["db"]), namespaces(&["db"])),
            (90, Extent::Complete, Extent::Complete),
        ];
        for (used_percent, stored, expected) in rows {
            let case = format!("{stored:?} at {used_percent} %");
            let mut mirror = Mirror::new(lyon());
            let mut selection = writer(&broad_plan(), Some(stored), budget(used_percent), &mirror);

            assert_eq!(
                next_request(&mut selection, &mut mirror),
                expected,
                "{case}"
            );
            let is_refused = selection.refused_growth().is_some();
            assert_eq!(is_refused, expected != Extent::Complete, "{case}");
        }
    }

    #[test]
    fn a_standby_reads_what_the_store_has_and_catches_up_before_it_writes() {
        let stored = |extent| {
            Some(StoredCopy {
                extent,
                refused: Some(Growth::Broad),
            })
        };
        let small = namespaces(&["shop"]);

        // Each row has the copy that the standby has seen, and the copy at its takeover.
        for (seen, current) in [(small.clone(), Extent::Complete), (Extent::Complete, small)] {
            let mut mirror = Mirror::new(lyon());
            let mut selection =
                PeerSelection::new(&broad_plan(), stored(seen.clone()), budget(60), &mirror);
            assert_eq!(next_request(&mut selection, &mut mirror), seen);

            selection.take_over(stored(current.clone()));
            assert_eq!(next_request(&mut selection, &mut mirror), current);
            assert!(!selection.has_granted_records(&mirror));

            answer(&mut selection, &mut mirror);
            assert!(selection.has_granted_records(&mirror));
        }
    }

    #[test]
    fn only_a_first_copy_holds_back_its_records_while_it_waits_for_its_turn() {
        for (stored, expected) in [
            (None, namespaces(&[])),
            (Some(namespaces(&[])), namespaces(&["shop"])),
        ] {
            let is_first_copy = stored.is_none();
            let budget = budget(45);
            let other_peer = budget.reserve(Growth::Broad, 10).unwrap();

            let mut mirror = Mirror::new(lyon());
            let mut selection = writer(&broad_plan(), stored, budget, &mirror);
            assert_eq!(next_request(&mut selection, &mut mirror), expected);
            assert_eq!(selection.is_first_copy_queued(), is_first_copy);

            answer(&mut selection, &mut mirror);
            selection.note_written();
            drop(other_peer);
            selection.retry_growth();
            assert_eq!(next_request(&mut selection, &mut mirror), Extent::Complete);
        }
    }

    #[test]
    fn namespaces_that_were_named_earlier_do_not_add_up_to_a_complete_copy() {
        let names = (0..=MAX_KEPT_NAMESPACES).map(|number| format!("made-up-{number}"));
        let stored = Extent::Namespaces(names.collect());

        let mut mirror = Mirror::new(lyon());
        let mut selection = writer(&broad_plan(), Some(stored), budget(60), &mirror);
        assert_eq!(
            next_request(&mut selection, &mut mirror),
            namespaces(&["shop"])
        );
    }

    #[test]
    fn a_peer_that_ignores_selections_needs_no_room() {
        let mirror = Mirror::new(lyon());
        let mut selection = writer(&broad_plan(), None, budget(90), &mirror);

        let requested = Arc::clone(&selection.subscribe().borrow());
        selection.confirm(&requested, false);
        selection.request(&mirror);
        assert_eq!(selection.refused_growth(), None);
    }

    #[test]
    fn a_request_without_an_answer_becomes_late() {
        let mut selection = start(&CopyPlan::default(), &Mirror::new(lyon()));
        let sent = Instant::now();

        for (now, is_late) in [
            (sent, false),
            (sent + MAX_DELAY, false),
            (sent + 2 * MAX_DELAY, true),
        ] {
            selection.note_time(now);
            assert_eq!(selection.is_late(), is_late);
        }

        let requested = Arc::clone(&selection.subscribe().borrow());
        selection.confirm(&requested, true);
        assert!(!selection.is_late());
    }
}
