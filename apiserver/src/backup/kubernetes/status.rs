//! Writes each peer's connection state to the status of its `MeshPeer` object, and emits a
//! Kubernetes Event when the state changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Context;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::{Resource, ResourceExt};
use landbridge_kvstore_schema::ClusterName;
use landbridge_objects::source::event_note;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tracing::debug;

use super::{FIELD_MANAGER, KubernetesObjects, MeshPeer, MeshPeerStatus, PeerCondition};
use crate::peers::{PeerStates, interval_for};
use landbridge_kvstore_peers::state::PeerState;

const INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two `MeshPeer` status updates that only change the message or the revision
/// lag, both of which can change every second.
const DETAILS_INTERVAL: Duration = Duration::from_mins(1);
/// How often `MeshPeer` objects are listed to find new or edited objects that need a status. Large
/// meshes use a longer interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const READY: &str = "Ready";

/// The status that was last written to a `MeshPeer` object.
struct WrittenStatus {
    summary: PeerSummary,
    written_at: Instant,
}

impl WrittenStatus {
    /// Returns whether `summary` has to be written. A new connection state is written at once,
    /// while changes of the message or the revision lag are rate limited.
    fn needs_update(&self, summary: &PeerSummary, now: Instant) -> bool {
        let may_update_details = now - self.written_at >= DETAILS_INTERVAL;
        self.summary.reason != summary.reason || (self.summary != *summary && may_update_details)
    }
}

impl KubernetesObjects {
    /// Keeps the status of each `MeshPeer` object in line with the peer's connection state. Only
    /// the elected apiserver replica (the publisher) writes. Runs until the future is dropped.
    pub async fn report_peers(self, states: PeerStates, is_publisher: watch::Receiver<bool>) {
        let recorder = Recorder::new(self.client.clone(), Reporter::from(FIELD_MANAGER));
        let mut written_statuses: BTreeMap<ClusterName, WrittenStatus> = BTreeMap::new();
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut object_names: BTreeSet<String> = BTreeSet::new();
        let mut last_check = Instant::now();

        loop {
            ticks.tick().await;
            let mut states = if *is_publisher.borrow() {
                states.borrow().clone()
            } else {
                BTreeMap::new()
            };
            written_statuses.retain(|name, _| states.contains_key(name));
            if states.is_empty() {
                continue;
            }

            // List the `MeshPeer` objects periodically, and whenever a peer has no known object
            // yet.
            let is_due = last_check.elapsed() >= interval_for(states.len(), CHECK_INTERVAL);
            let lacks_object = states
                .keys()
                .any(|name| !object_names.contains(name.as_str()));
            if is_due || lacks_object {
                last_check = Instant::now();
                // Retry silently, because the backup task reports why `MeshPeer`s cannot be listed.
                let Ok(Some(objects)) = self.list_peers().await else {
                    continue;
                };
                object_names = objects.iter().map(ResourceExt::name_any).collect();
                forget_outdated_statuses(&mut written_statuses, &objects);
            }

            states.retain(|name, _| object_names.contains(name.as_str()));
            for (name, state) in states {
                let now = Instant::now();
                let summary = PeerSummary::new(&state.borrow(), now);
                let last_status = written_statuses.get(&name);
                if last_status.is_some_and(|status| !status.needs_update(&summary, now)) {
                    continue;
                }

                match self.write_status(&name, &summary, &recorder).await {
                    Ok(()) => {
                        written_statuses.insert(
                            name,
                            WrittenStatus {
                                summary,
                                written_at: now,
                            },
                        );
                    }
                    Err(error) => debug!(error = format!("{error:#}"), "will retry"),
                }
            }
        }
    }

    /// Writes a peer's `Ready` condition and revision lag to its `MeshPeer` object, and emits an
    /// Event if the condition's reason has changed.
    async fn write_status(
        &self,
        peer: &ClusterName,
        summary: &PeerSummary,
        recorder: &Recorder,
    ) -> anyhow::Result<()> {
        let object = self
            .mesh_peers()
            .get(peer.as_str())
            .await
            .context("cannot read a MeshPeer")?;
        let old_condition = ready_condition(&object);
        let now = Timestamp::from_second(Timestamp::now().as_second())?;
        let condition = summary.condition(
            old_condition,
            object.metadata.generation.unwrap_or_default(),
            now,
        );
        let is_new_reason =
            old_condition.is_none_or(|old_condition| old_condition.reason != condition.reason);
        let event = summary.event();

        let status = MeshPeerStatus {
            conditions: vec![condition],
            revisions_behind: summary.revisions_behind,
        };
        let patch = Patch::Merge(json!({ "status": status }));
        let written = self
            .mesh_peers()
            .patch_status(peer.as_str(), &PatchParams::default(), &patch)
            .await;
        written.context("cannot write the status of a MeshPeer")?;

        if is_new_reason {
            recorder
                .publish(&event, &object.object_ref(&()))
                .await
                .context("cannot create an Event")?;
        }
        Ok(())
    }
}

/// Forgets the last written status of each `MeshPeer` that was deleted, was recreated or has a new
/// spec, so that its status is written again.
fn forget_outdated_statuses(
    written_statuses: &mut BTreeMap<ClusterName, WrittenStatus>,
    objects: &[MeshPeer],
) {
    let current_objects = objects.iter().filter(|object| has_current_status(object));
    let current_names: BTreeSet<_> = current_objects.map(ResourceExt::name_any).collect();
    written_statuses.retain(|name, _| current_names.contains(name.as_str()));
}

fn ready_condition(object: &MeshPeer) -> Option<&PeerCondition> {
    object
        .status
        .as_ref()?
        .conditions
        .iter()
        .find(|condition| condition.condition_type == READY)
}

/// Returns whether a `MeshPeer`'s status describes its latest spec. `kubectl wait` and Flux ignore
/// a condition that was written for an earlier spec.
fn has_current_status(object: &MeshPeer) -> bool {
    let generation = object.metadata.generation.unwrap_or_default();
    ready_condition(object).is_some_and(|condition| condition.observed_generation == generation)
}

/// What the status of a `MeshPeer` shows.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PeerSummary {
    reason: String,
    message: String,
    revisions_behind: i64,
}

impl PeerSummary {
    fn new(state: &PeerState, now: Instant) -> Self {
        let (first, rest) = state.name().split_at(1);
        Self {
            reason: first.to_uppercase() + rest,
            message: state.message(now),
            revisions_behind: state
                .revision
                .saturating_sub(state.mirrored_revision)
                .max(0),
        }
    }

    fn is_ready(&self) -> bool {
        self.reason == "Synced"
    }

    /// Returns the Kubernetes Event that announces a peer's new connection state. The Event is a
    /// warning only if the peer is unreachable.
    fn event(&self) -> Event {
        Event {
            type_: if self.reason == "Unreachable" {
                EventType::Warning
            } else {
                EventType::Normal
            },
            reason: self.reason.clone(),
            note: Some(event_note(&self.message)).filter(|note| !note.is_empty()),
            action: "Connect".to_owned(),
            secondary: None,
        }
    }

    /// Returns the `Ready` condition of a `MeshPeer`. The previous transition time is kept unless
    /// the condition's status changes.
    fn condition(
        &self,
        old_condition: Option<&PeerCondition>,
        generation: i64,
        now: Timestamp,
    ) -> PeerCondition {
        let status = if self.is_ready() { "True" } else { "False" };
        let unchanged_condition =
            old_condition.filter(|old_condition| old_condition.status == status);
        PeerCondition {
            condition_type: READY.to_owned(),
            status: status.to_owned(),
            reason: self.reason.clone(),
            message: self.message.clone(),
            last_transition_time: unchanged_condition.map_or_else(
                || now.to_string(),
                |old_condition| old_condition.last_transition_time.clone(),
            ),
            observed_generation: generation,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_outdated_after_a_change_of_the_spec() {
        let ready = PeerSummary::new(&PeerState::new(), Instant::now()).condition(
            None,
            1,
            Timestamp::UNIX_EPOCH,
        );
        let is_current = |generation: i64, conditions: &[&PeerCondition]| {
            let object = json!({"metadata": {"generation": generation}, "spec": {}, "status": {"conditions": conditions}});
            has_current_status(&serde_json::from_value(object).unwrap())
        };
        assert!(is_current(1, &[&ready]));
        assert!(!is_current(2, &[&ready]) && !is_current(1, &[]));
    }

    #[test]
    fn only_an_outage_is_a_warning() {
        let event = |reason: &str| {
            PeerSummary {
                reason: reason.to_owned(),
                message: "ä".repeat(2000),
                revisions_behind: 0,
            }
            .event()
        };
        assert_eq!(event("Syncing").type_, EventType::Normal);
        assert_eq!(event("Unreachable").type_, EventType::Warning);
        assert_eq!(
            event("Unreachable").note.unwrap().len(),
            1024,
            "Kubernetes refuses more bytes"
        );
    }

    #[test]
    fn the_time_of_a_condition_is_that_of_its_last_change() {
        let time = |second| Timestamp::from_second(second).unwrap();
        let summary = |reason: &str| PeerSummary {
            reason: reason.to_owned(),
            message: String::new(),
            revisions_behind: 0,
        };
        let first = summary("Connecting").condition(None, 1, time(0));
        assert_eq!(
            (first.status.as_str(), first.last_transition_time.as_str()),
            ("False", "1970-01-01T00:00:00Z")
        );
        let syncing = summary("Syncing").condition(Some(&first), 1, time(5));
        assert_eq!(syncing.last_transition_time, first.last_transition_time);
        let synced = summary("Synced").condition(Some(&syncing), 1, time(7));
        assert_eq!(
            (synced.status.as_str(), synced.last_transition_time.as_str()),
            ("True", "1970-01-01T00:00:07Z")
        );
    }
}
