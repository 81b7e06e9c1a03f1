//! Tells the store which records of other clusters this node needs, and waits for them.
//!
//! The [`Mesh`] decides what is needed. This module adds the time limits: nothing waits for a store
//! that is unreachable, and nothing waits long for a store that is slow.

use std::sync::Arc;
use std::time::Duration;

use landbridge_agent_mesh::AwaitedRecords;
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::RecordSelection;
use tokio::task::block_in_place;
use tokio::time::Instant;
use tracing::info;

use super::Reconciler;
use crate::datapath::view::{Query, ServiceClient, ServiceConnection};

/// How long changed policies and new pods wait for their records while the store sends none.
const POLICY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an operator's question waits for the records of the pods that it concerns. The
/// apiserver gives up on the agent after 3 s.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(2);
/// How long flows wait for the names of pods. Further events stay in the kernel's buffer meanwhile.
const FLOW_TIMEOUT: Duration = Duration::from_millis(200);
/// How many queries may wait. Further queries are answered from the records that the node has.
const MAX_WAITING_QUERIES: usize = 64;

/// The records that are no longer needed are dropped at this interval.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(5);
/// Flows cause one request to the store in this time, after a burst of [`FLOW_LOOKUP_BURST`].
const FLOW_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
const FLOW_LOOKUP_BURST: u32 = 20;

/// The policies, new pods and queries that wait for records, with their time limits.
pub(super) struct RecordWaits {
    /// Until when policies and new pods wait, while the node lacks records that they need.
    policy_deadline: Option<Instant>,
    /// Whether the records have not arrived by `policy_deadline`.
    is_overdue: bool,
    /// The records that the first reconciliation waits for.
    first_pass: Option<AwaitedRecords>,
    queries: Vec<WaitingQuery>,
    /// The records after whose arrival the sockets have to be checked again.
    socket_check: Option<RecordSelection>,
    /// The same for the connections whose packets the datapath translates.
    packet_check: Option<RecordSelection>,
    /// When flows will have regained their whole burst of look-ups.
    flow_burst_refilled_at: Instant,
    next_expiry: Instant,
    was_selective: bool,
}

struct WaitingQuery {
    query: Query,
    records: RecordSelection,
    deadline: Instant,
}

impl RecordWaits {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            policy_deadline: None,
            is_overdue: false,
            first_pass: None,
            queries: Vec::new(),
            socket_check: None,
            packet_check: None,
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
            "the store has not sent the records of other clusters that the node's policies and services need within \
             {} s, so some connections to these clusters fail: check the load of the apiservers, and `clusterctl peers`",
            POLICY_TIMEOUT.as_secs()
        );
        Some(Problem::new(&checks::NODE_OBJECTS, text))
    }

    /// Starts, checks or ends the time limit. `expects_records` says whether the node lacks records
    /// that a connected store should send.
    fn update_deadline(&mut self, now: Instant, expects_records: bool) {
        if expects_records {
            let deadline = *self.policy_deadline.get_or_insert(now + POLICY_TIMEOUT);
            self.is_overdue = now >= deadline;
        } else {
            self.policy_deadline = None;
            self.is_overdue = false;
        }
    }

    /// Records that the store has sent some records, so that the next request gets the whole time limit.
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
    /// Answers a query, at once or when the records that it concerns have arrived.
    pub(super) fn handle_query(&mut self, query: Query) {
        if !self.mesh.selects_records() {
            return query.answer(self.state());
        }

        let now = Instant::now();
        let records = query.records(self.state());
        let is_missing = !self.mesh.has_records(&records);
        let timeout = match &query {
            Query::Names { .. } => self.look_up_flows(&records, now).then_some(FLOW_TIMEOUT),
            // Connections to lost nodes have to be closed without delay.
            Query::StaleConnections { connections, .. } => {
                self.mesh.look_up(&records);
                let is_complete = self.mesh.has_looked_up(&records);

                let is_socket =
                    |connection: &ServiceConnection| connection.client == ServiceClient::Socket;
                let check = if connections.iter().all(is_socket) {
                    &mut self.record_waits.socket_check
                } else {
                    &mut self.record_waits.packet_check
                };
                *check = (!is_complete).then(|| records.clone());
                None
            }
            _ => {
                self.mesh.look_up(&records);
                Some(QUESTION_TIMEOUT)
            }
        };

        let can_wait =
            self.progress.follows_store() && self.record_waits.queries.len() < MAX_WAITING_QUERIES;
        match timeout {
            Some(timeout) if is_missing && can_wait => {
                self.record_waits.queries.push(WaitingQuery {
                    query,
                    records,
                    deadline: now + timeout,
                });
            }
            _ => query.answer(self.state()),
        }
    }

    /// Reports that the node needs records which the store cannot or will not fetch from peers.
    pub(super) fn missing_records_problem(&self) -> Option<Problem> {
        if self.mesh.expects_complete_copies_in_vain() {
            let text = "the node expects all records of other clusters, but the apiserver copies only some, so flows \
                        and `why` miss pods: give agents and apiservers the same --pod-records";
            return Some(Problem::new(&checks::NODE_OBJECTS, text.to_owned()));
        }

        let peers = self.mesh.peers_with_missing_records();
        let (first, others) = peers.split_first()?;

        let clusters = match others.len() {
            0 => format!("cluster {first}"),
            count => format!("cluster {first} and {count} more"),
        };
        let text = format!(
            "new policies or services need records of {clusters} that cannot be fetched, so allow rules may miss its \
             pods, and deny rules may block more of them: see `clusterctl peers` for why its store is unreachable"
        );
        Some(Problem::new(&checks::NODE_OBJECTS, text))
    }

    /// Looks up the records for flows, within the limits. Returns whether that takes a new request.
    fn look_up_flows(&mut self, records: &RecordSelection, now: Instant) -> bool {
        let new_records = records.without(self.mesh.record_selection());
        self.mesh.look_up(&records.without(&new_records));

        let is_requested = !new_records.is_empty()
            && self.mesh.may_look_up_flows()
            && self.record_waits.take_flow_lookup(now);
        if is_requested {
            self.mesh.look_up(&new_records);
        }
        is_requested
    }

    /// Handles the store's confirmation that it has delivered the records in `selection`.
    pub(super) fn note_loaded_records(&mut self, selection: Arc<RecordSelection>) {
        // The answers to look-ups must not prolong a wait for other records.
        if self.mesh.set_loaded_records(selection) {
            self.record_waits.note_progress(Instant::now());
        }
        self.is_dirty = true;
    }

    /// Delays the first reconciliation until the records that it needs have arrived. The policies
    /// may have changed while no agent was running.
    pub(super) fn await_records_of_first_pass(&mut self) {
        self.record_waits.first_pass = Some(block_in_place(|| self.mesh.prepare_interest()));
        self.progress.set_awaits_records(true);
    }

    /// Sends a changed selection to the store, and ends the waits that are over.
    pub(super) fn follow_interest(&mut self) {
        let now = Instant::now();
        if now >= self.record_waits.next_expiry && self.mesh.selects_records() {
            self.record_waits.next_expiry = now + EXPIRY_INTERVAL;
            self.mesh.expire_interest();
            self.is_dirty = true;
        }

        self.complete_records_of_first_pass();
        self.publish_record_selection();

        let could_wait = self.record_waits.can_wait();
        let expects_records = self.mesh.awaits_records() && self.progress.follows_store();
        self.record_waits.update_deadline(now, expects_records);
        let can_wait = self.record_waits.can_wait();

        // The next pass answers the CNI requests that have waited.
        self.is_dirty |= could_wait && !can_wait;
        if !can_wait && self.mesh.release_held_changes() {
            self.is_dirty = true;
        }

        let is_over =
            |awaited: &mut AwaitedRecords| !can_wait || self.mesh.has_records(&awaited.selection);
        if self.record_waits.first_pass.take_if(is_over).is_some() {
            self.progress.set_awaits_records(false);
            self.is_dirty = true;
        }

        let has_arrived = |records: &mut RecordSelection| self.mesh.has_looked_up(records);
        let for_sockets = self.record_waits.socket_check.take_if(has_arrived);
        let for_packets = self.record_waits.packet_check.take_if(has_arrived);
        if for_sockets.is_some() || for_packets.is_some() {
            self.are_sockets_stale = true;
            self.is_dirty = true;
        }
    }

    /// Adds the selected pods to what the first reconciliation waits for, once the identities that
    /// the policies may select have arrived.
    fn complete_records_of_first_pass(&mut self) {
        if let Some(awaited) = &mut self.record_waits.first_pass
            && !awaited.is_final
            && self.mesh.has_records(&awaited.selection)
        {
            awaited.selection = block_in_place(|| self.mesh.prepare_interest()).selection;
            awaited.is_final = true;
        }
    }

    fn publish_record_selection(&mut self) {
        let is_selective = self.mesh.selects_records();
        if is_selective != self.record_waits.was_selective {
            self.record_waits.was_selective = is_selective;
            info!(
                is_selective,
                "changed which records of other clusters are read"
            );
        }

        let selection = self.mesh.record_selection();
        let is_sent = Arc::ptr_eq(selection, &self.plan.record_selection.borrow());
        if !is_sent {
            self.plan
                .record_selection
                .send_replace(Arc::clone(selection));
        }
    }

    /// Answers the queries whose records are in the BPF maps, or whose time is up.
    pub(super) fn answer_waiting_queries(&mut self) {
        let now = Instant::now();

        for mut waiting in std::mem::take(&mut self.record_waits.queries) {
            if now >= waiting.deadline || self.has_all_records(&mut waiting) {
                waiting.query.answer(self.state());
            } else {
                self.record_waits.queries.push(waiting);
            }
        }
        self.publish_record_selection();
    }

    /// Whether a query can be answered. If the pods that it has waited for have identities that the
    /// node does not know, it goes on to wait for these.
    fn has_all_records(&mut self, waiting: &mut WaitingQuery) -> bool {
        if self.is_dirty || !self.mesh.has_records(&waiting.records) {
            return false;
        }

        waiting.records = waiting.query.records(self.state());
        self.mesh.look_up(&waiting.records);
        self.mesh.has_records(&waiting.records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_store_ends_the_wait_and_becomes_a_problem() {
        let start = Instant::now();
        let mut waits = RecordWaits::new(start);

        // Each row has the time in seconds, whether records arrive then, whether further records are
        // expected, and whether the node waits and reports a problem afterwards.
        let rows = [
            (0, false, true, (true, false)),
            (14, true, true, (true, false)),
            (28, false, true, (true, false)),
            (29, false, true, (false, true)),
            (40, true, false, (false, false)),
            (41, false, true, (true, false)),
        ];
        for (seconds, do_records_arrive, expects_records, expected) in rows {
            let now = start + Duration::from_secs(seconds);
            if do_records_arrive {
                waits.note_progress(now);
            }
            waits.update_deadline(now, expects_records);

            let outcome = (waits.can_wait(), waits.problem().is_some());
            assert_eq!(outcome, expected, "after {seconds} s");
            assert_eq!(waits.deadline().is_some(), waits.can_wait());
        }
    }

    #[test]
    fn flows_get_a_burst_of_lookups_and_then_one_per_interval() {
        let start = Instant::now();
        let mut records = RecordWaits::new(start);
        let mut lookups_at = |now| (0..100).filter(|_| records.take_flow_lookup(now)).count();

        assert_eq!(lookups_at(start), 20);
        assert_eq!(lookups_at(start + FLOW_LOOKUP_INTERVAL * 3), 3);
        assert_eq!(lookups_at(start + FLOW_LOOKUP_INTERVAL * 1000), 20);
    }
}
