//! Gets the apiserver a second opinion about a node that only some local nodes probe.
//!
//! Each node of the mesh has five *witnesses* in the local cluster. They probe the node after a
//! notice about it, and report the result even if it is good. A few nodes with a broken path thus
//! cannot make the apiserver consider a healthy node unreachable.
//!
//! For as long as a node cannot reach another node, it sends *reminders* to that node's witnesses.
//! A reminder is an ordinary notice that is not passed on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::NodeRef;

/// The time between two reminders about the same node.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum time between two reminders about any nodes. It limits the packets that witnesses get
/// when many nodes fail together.
const REMINDER_PAUSE: Duration = Duration::from_millis(250);
/// How long a witness reports its result after the last notice. It allows for one lost reminder.
const CASE_LIFETIME: Duration = Duration::from_secs(70);

#[derive(Clone, Debug, Default)]
pub(super) struct Witnessing {
    /// The nodes that this node checks as their witness.
    cases: BTreeMap<NodeRef, Case>,
    /// When the witnesses of each node last got a notice, as far as this node knows.
    noticed_at: BTreeMap<NodeRef, Instant>,
    /// The earliest time for the next reminder.
    paused_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    opened_at: Instant,
    closes_at: Instant,
}

impl Witnessing {
    /// Starts or prolongs the time for which this node is an active witness of `node`.
    pub(super) fn open_case(&mut self, now: Instant, node: NodeRef) {
        let closes_at = now + CASE_LIFETIME;
        let new_case = Case {
            opened_at: now,
            closes_at,
        };
        self.cases.entry(node).or_insert(new_case).closes_at = closes_at;
    }

    pub(super) fn has_case(&self, node: &NodeRef) -> bool {
        self.cases.contains_key(node)
    }

    /// Returns the nodes that this node checks, each with the time of the first notice about it.
    pub(super) fn cases(&self) -> impl Iterator<Item = (&NodeRef, Instant)> {
        self.cases.iter().map(|(node, case)| (node, case.opened_at))
    }

    /// Records that a notice about `node` was sent or received, which makes a reminder unnecessary.
    pub(super) fn note_notice(&mut self, now: Instant, node: NodeRef) {
        self.noticed_at.insert(node, now);
    }

    /// Closes old cases, and returns the one of the `unreachable` nodes whose witnesses should get a
    /// reminder now.
    pub(super) fn advance<'a>(
        &mut self,
        now: Instant,
        unreachable: impl Iterator<Item = &'a NodeRef>,
    ) -> Option<NodeRef> {
        if self.paused_until.is_some_and(|until| now < until) {
            return None;
        }
        self.paused_until = Some(now + REMINDER_PAUSE);

        self.cases.retain(|_, case| now < case.closes_at);
        self.noticed_at
            .retain(|_, time| now < *time + CASE_LIFETIME);

        let noticed_at = |node: &&NodeRef| self.noticed_at.get(*node).copied();
        let node = unreachable.min_by_key(noticed_at)?;
        if noticed_at(&node).is_some_and(|time| now < time + REMINDER_INTERVAL) {
            return None;
        }

        self.note_notice(now, node.clone());
        Some(node.clone())
    }
}
