//! Tells the store which pods of other clusters this node needs, and waits for their records.
//!
//! The [`Mesh`] decides what is needed. This module adds the time limits: nothing waits for a store
//! that is unreachable, and nothing waits long for a store that is slow.

use std::sync::Arc;
use std::time::Duration;

use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::PodSelection;
use tokio::task::block_in_place;
use tokio::time::Instant;
use tracing::info;

use super::Reconciler;
use crate::datapath::view::Query;

/// How long changed policies and new pods wait for their records while the store sends no pods.
const POLICY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an operator's question waits for the records of the pods that it concerns.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long flows wait for the names of pods. Further events stay in the kernel's buffer meanwhile.
const FLOW_TIMEOUT: Duration = Duration::from_millis(200);
/// How many queries may wait. Further queries are answered from the records that the node has.
const MAX_WAITING_QUERIES: usize = 64;

/// The pods that are no longer needed are dropped at this interval.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(5);
/// Flows cause one request to the store in this time, after a burst of [`FLOW_LOOKUP_BURST`].
const FLOW_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
const FLOW_LOOKUP_BURST: u32 = 20;

/// The policies, new pods and queries that wait for the records of pods, with their time limits.
pub(super) struct PodWaits {
    /// Until when policies and new pods wait, while the node lacks records that they need.
    policy_deadline: Option<Instant>,
    /// Whether the records have not arrived by `policy_deadline`.
    is_overdue: bool,
    /// The pods that the first reconciliation waits for.
    first_pass_pods: Option<Arc<PodSelection>>,
    queries: Vec<WaitingQuery>,
    /// Whether sockets have to be checked again when the requested records have arrived.
    is_socket_check_pending: bool,
    /// When flows will have regained their whole burst of look-ups.
    flow_burst_refilled_at: Instant,
    next_expiry: Instant,
    was_selective: bool,
}

struct WaitingQuery {
    query: Query,
    pods: PodSelection,
    deadline: Instant,
}

impl PodWaits {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            policy_deadline: None,
            is_overdue: false,
            first_pass_pods: None,
            queries: Vec::new(),
            is_socket_check_pending: false,
            flow_burst_refilled_at: now,
            next_expiry: now + EXPIRY_INTERVAL,
            was_selective: false,
        }
    }

    /// Whether the node's policies lack records that the store is expected to deliver.
    pub(super) const fn is_incomplete(&self) -> bool {
        self.policy_deadline.is_some()
    }

    /// Whether it is worth waiting for such records.
    pub(super) const fn can_wait(&self) -> bool {
        self.is_incomplete() && !self.is_overdue
    }

    /// Returns when the next time limit expires.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let policies = if self.is_overdue {
            None
        } else {
            self.policy_deadline
        };
        let queries = self.queries.iter().map(|waiting| waiting.deadline);
        queries.chain(policies).min()
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        if !self.is_overdue {
            return None;
        }

        let text = format!(
            "the store has not sent the pods that the node's policies select within {} s, so connections with these \
             pods are denied: check the load of the apiservers",
            POLICY_TIMEOUT.as_secs()
        );
        Some(Problem::new(&checks::NODE_OBJECTS, text))
    }

    /// Starts, checks or ends the time limit. `expects_pods` says whether the node lacks records
    /// that a connected store should send.
    fn update_deadline(&mut self, now: Instant, expects_pods: bool) {
        if expects_pods {
            let deadline = *self.policy_deadline.get_or_insert(now + POLICY_TIMEOUT);
            self.is_overdue = now >= deadline;
        } else {
            self.policy_deadline = None;
            self.is_overdue = false;
        }
    }

    /// Records that the store has sent some pods, so that the next request gets the whole time limit.
    fn note_progress(&mut self, now: Instant) {
        if let Some(deadline) = &mut self.policy_deadline {
            *deadline = now + POLICY_TIMEOUT;
        }
    }

    /// Takes one of the look-ups that flows may cause. Returns `false` if none is left.
    fn take_flow_lookup(&mut self, now: Instant) -> bool {
        let refilled_at = self.flow_burst_refilled_at.max(now) + FLOW_LOOKUP_INTERVAL;
        let is_allowed = refilled_at <= now + FLOW_LOOKUP_INTERVAL * FLOW_LOOKUP_BURST;
        if is_allowed {
            self.flow_burst_refilled_at = refilled_at;
        }
        is_allowed
    }
}

impl Reconciler {
    /// Answers a query, at once or when the records of the pods that it concerns have arrived.
    pub(super) fn handle_query(&mut self, query: Query) {
        if !self.mesh.selects_pods() {
            return query.answer(self.state());
        }

        let now = Instant::now();
        let pods = query.pods(self.state());
        let is_missing = !self.mesh.has_pods(&pods);
        let timeout = match &query {
            Query::Names { .. } => self.look_up_flows(&pods, now).then_some(FLOW_TIMEOUT),
            // Connections to lost nodes have to be closed without delay.
            Query::StaleConnections { .. } => {
                self.mesh.look_up_pods(&pods);
                self.pod_waits.is_socket_check_pending |= is_missing;
                None
            }
            _ => {
                self.mesh.look_up_pods(&pods);
                Some(QUESTION_TIMEOUT)
            }
        };

        let can_wait =
            self.progress.follows_store() && self.pod_waits.queries.len() < MAX_WAITING_QUERIES;
        match timeout {
            Some(timeout) if is_missing && can_wait => {
                self.pod_waits.queries.push(WaitingQuery {
                    query,
                    pods,
                    deadline: now + timeout,
                });
            }
            _ => query.answer(self.state()),
        }
    }

    /// Looks up the pods in flows, within the limits. Returns whether that takes a new request.
    fn look_up_flows(&mut self, pods: &PodSelection, now: Instant) -> bool {
        let new_pods = pods.without(self.mesh.pod_selection());
        self.mesh.look_up_pods(&pods.without(&new_pods));

        let is_requested = new_pods.entry_count() > 0
            && self.mesh.may_look_up_flows()
            && self.pod_waits.take_flow_lookup(now);
        if is_requested {
            self.mesh.look_up_pods(&new_pods);
        }
        is_requested
    }

    /// Handles the store's confirmation that it has delivered the pods in `selection`.
    pub(super) fn note_loaded_pods(&mut self, selection: Arc<PodSelection>) {
        self.mesh.set_loaded_pods(selection);

        self.pod_waits.note_progress(Instant::now());
        self.are_sockets_stale |= std::mem::take(&mut self.pod_waits.is_socket_check_pending);
        self.is_dirty = true;
    }

    /// Delays the first reconciliation until the pods that it needs have arrived. The policies may
    /// have changed while no agent was running.
    pub(super) fn await_pods_of_first_pass(&mut self) {
        block_in_place(|| self.mesh.prepare_pod_interest());
        self.pod_waits.first_pass_pods = Some(self.mesh.pods_of_policies());
        self.progress.set_awaits_pods(true);
    }

    /// Sends a changed selection to the store, and ends the waits that are over.
    pub(super) fn follow_pod_interest(&mut self) {
        let now = Instant::now();
        if now >= self.pod_waits.next_expiry && self.mesh.selects_pods() {
            self.pod_waits.next_expiry = now + EXPIRY_INTERVAL;
            self.mesh.expire_pod_interest();
            self.is_dirty = true;
        }

        self.publish_pod_selection();

        let could_wait = self.pod_waits.can_wait();
        let expects_pods = self.mesh.awaits_pods() && self.progress.follows_store();
        self.pod_waits.update_deadline(now, expects_pods);
        let can_wait = self.pod_waits.can_wait();

        // The next pass answers the CNI requests that have waited.
        self.is_dirty |= could_wait && !can_wait;
        if !can_wait && self.mesh.release_held_changes() {
            self.is_dirty = true;
        }

        let is_over = |pods: &mut Arc<PodSelection>| !can_wait || self.mesh.has_pods(pods);
        if self.pod_waits.first_pass_pods.take_if(is_over).is_some() {
            self.progress.set_awaits_pods(false);
            self.is_dirty = true;
        }
    }

    fn publish_pod_selection(&mut self) {
        let is_selective = self.mesh.selects_pods();
        if is_selective != self.pod_waits.was_selective {
            self.pod_waits.was_selective = is_selective;
            info!(
                is_selective,
                "changed which pods of other clusters are read"
            );
        }

        let selection = self.mesh.pod_selection();
        let is_sent = Arc::ptr_eq(selection, &self.plan.pod_selection.borrow());
        if !is_sent {
            self.plan.pod_selection.send_replace(Arc::clone(selection));
        }
    }

    /// Answers the queries whose records are in the BPF maps, or whose time is up.
    pub(super) fn answer_waiting_queries(&mut self) {
        let now = Instant::now();
        for waiting in std::mem::take(&mut self.pod_waits.queries) {
            let is_ready = !self.is_dirty && self.mesh.has_pods(&waiting.pods);

            if is_ready || now >= waiting.deadline {
                waiting.query.answer(self.state());
            } else {
                self.pod_waits.queries.push(waiting);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_store_ends_the_wait_and_becomes_a_problem() {
        let start = Instant::now();
        let mut waits = PodWaits::new(start);

        // Each row has the time in seconds, whether pods arrive then, whether further pods are
        // expected, and whether the node waits and reports a problem afterwards.
        let rows = [
            (0, false, true, (true, false)),
            (14, true, true, (true, false)),
            (28, false, true, (true, false)),
            (29, false, true, (false, true)),
            (40, true, false, (false, false)),
            (41, false, true, (true, false)),
        ];
        for (seconds, do_pods_arrive, expects_pods, expected) in rows {
            let now = start + Duration::from_secs(seconds);
            if do_pods_arrive {
                waits.note_progress(now);
            }
            waits.update_deadline(now, expects_pods);

            let outcome = (waits.can_wait(), waits.problem().is_some());
            assert_eq!(outcome, expected, "after {seconds} s");
            assert_eq!(waits.deadline().is_some(), waits.can_wait());
        }
    }

    #[test]
    fn flows_get_a_burst_of_lookups_and_then_one_per_interval() {
        let start = Instant::now();
        let mut records = PodWaits::new(start);
        let mut lookups_at = |now| (0..100).filter(|_| records.take_flow_lookup(now)).count();

        assert_eq!(lookups_at(start), 20);
        assert_eq!(lookups_at(start + FLOW_LOOKUP_INTERVAL * 3), 3);
        assert_eq!(lookups_at(start + FLOW_LOOKUP_INTERVAL * 1000), 20);
    }
}
