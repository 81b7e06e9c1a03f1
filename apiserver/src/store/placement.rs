//! Decides how a replica starts when Kubernetes schedules the apiserver pods. Each replica is named
//! after its node, and keeps its data on that node.
//!
//! ```text
//! ConfigMap landbridge-members ─┬─► Situation ─► Step: run, join, wait, or rebuild from the backup
//! pods, nodes ──────────────────┘
//! ```
//!
//! - The `ConfigMap` lists the store's members and its generation, an ID that changes with each
//!   rebuild. It is written by the Raft leader, or by the replica that creates a store.
//! - A member counts as gone only on hard evidence: its Node is deleted, its pod has ended on a node
//!   that responds, or it has no data. An unresponsive node may still be part of a quorum.
//! - Only one replica can replace the `ConfigMap`. So a store is rebuilt once, and members of the former generation stop.
//! - This module does no I/O. The `kubernetes` submodule reads and writes the objects.

mod kubernetes;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub(crate) use self::kubernetes::Placement;

/// The content of the `landbridge-members` `ConfigMap`, which lists the members of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Members {
    /// An ID that changes each time the store is rebuilt from a backup. It is empty if the store
    /// was created before the `landbridge-members` `ConfigMap` existed.
    generation: String,
    members: BTreeMap<String, Member>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Member {
    /// The URLs at which clients reach this store member.
    urls: Vec<String>,
    has_lost_data: bool,
}

/// A pod of the apiserver.
#[derive(Clone, Debug, Default)]
struct Pod {
    /// The pod's Raft URL. `None` while the pod has no address or is being deleted.
    url: Option<String>,
    /// Whether the pod is ready, which means that its store has a leader as far as Kubernetes knows.
    is_ready: bool,
}

/// The state of the replicas according to the Kubernetes API.
#[derive(Clone, Debug, Default)]
struct Situation {
    record: Option<Members>,
    /// The apiserver pods by node name.
    pods: BTreeMap<String, Pod>,
    /// The existing nodes that host a store member or an apiserver pod, and whether each node
    /// responds.
    nodes: BTreeMap<String, bool>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// The replica starts with the store data that is on its node.
    Run,
    /// The replica starts without data, and receives the data from the other replicas.
    Join,
    /// The replica is a store member but has lost its data. It must report the loss, so that the
    /// other replicas stop counting it toward a quorum.
    ReportLoss,
    /// The replica creates a new store from the backup, because the listed members are gone. The
    /// set is empty for a new cluster.
    CreateStore(BTreeSet<String>),
    Wait,
}

impl Situation {
    /// Returns the pods on existing nodes. The pods of a deleted node linger for a minute.
    fn pods(&self) -> impl Iterator<Item = (&String, &Pod)> {
        self.pods
            .iter()
            .filter(|(node, _)| self.nodes.contains_key(*node))
    }

    fn has_ready_pod_besides(&self, own_node: &str) -> bool {
        self.pods()
            .any(|(node, pod)| node != own_node && pod.is_ready && self.nodes[node])
    }

    /// Returns the store members that are permanently gone, if the rest cannot form a quorum.
    fn lost_quorum(&self, own_node: &str) -> Option<BTreeSet<String>> {
        let members = &self.record.as_ref()?.members;
        let is_gone = |node: &String| {
            self.nodes.get(node).is_none_or(|responds| {
                *responds && node != own_node && !self.pods.contains_key(node)
            })
        };
        let gone = members
            .iter()
            .filter(|(node, member)| member.has_lost_data || is_gone(node));
        let gone: BTreeSet<String> = gone.map(|(node, _)| node.clone()).collect();

        // The recorded list of Raft members may be outdated, so check the apiserver pods too. A pod
        // is only ready while the store has a leader, so another ready pod proves that a quorum
        // exists.
        let has_too_few_members = !gone.is_empty() && gone.len() * 2 >= members.len();
        let is_quorum_lost = has_too_few_members && !self.has_ready_pod_besides(own_node);
        is_quorum_lost.then_some(gone)
    }

    /// Decides how the replica on `own_node` starts. `data_generation` identifies the rebuild of the
    /// store that the node's data belongs to, and is `None` if the node has no data.
    fn step(&self, own_node: &str, data_generation: Option<&str>) -> Step {
        let has_leader = self.has_ready_pod_besides(own_node);
        let Some(record) = &self.record else {
            return match (data_generation, has_leader) {
                (Some(_), _) => Step::Run,
                (None, true) => Step::Join,
                (None, false) => Step::CreateStore(BTreeSet::new()),
            };
        };

        let member = record.members.get(own_node);
        let has_data = data_generation == Some(&record.generation);
        match self.lost_quorum(own_node) {
            // The store has lost its quorum, so rebuild it from the backup. A replica whose node
            // was deleted must not do this, because it is about to be stopped.
            Some(gone) if self.nodes.contains_key(own_node) => Step::CreateStore(gone),
            None if has_data && (member.is_some() || !has_leader) => Step::Run,
            None if has_leader => Step::Join,
            None if member.is_some_and(|member| !member.has_lost_data) => Step::ReportLoss,
            _ => Step::Wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members on nodes a, b and c. Each letter of `nodes` exists, and responds unless it is a capital; likewise for ready `pods`.
    fn situation(nodes: &str, pods: &str) -> Situation {
        let name = |letter: char| letter.to_ascii_lowercase().to_string();
        let members = "abc"
            .chars()
            .map(|node| (name(node), Member::default()))
            .collect();
        Situation {
            record: Some(Members {
                generation: "1".to_owned(),
                members,
            }),
            pods: pods
                .chars()
                .map(|node| {
                    (
                        name(node),
                        Pod {
                            url: None,
                            is_ready: node.is_lowercase(),
                        },
                    )
                })
                .collect(),
            nodes: nodes
                .chars()
                .map(|node| (name(node), node.is_lowercase()))
                .collect(),
        }
    }

    fn create_store(gone: &str) -> Step {
        Step::CreateStore(gone.chars().map(String::from).collect())
    }

    #[test]
    fn a_store_is_rebuilt_only_if_half_of_its_members_are_gone_for_a_fact() {
        for (nodes, pods, expected) in [
            ("abcd", "abD", Step::Join),
            ("aBCd", "AbcD", Step::Wait),
            ("ABCd", "D", Step::Wait),
            ("aBd", "ABD", Step::Wait),
            ("ad", "AbcD", create_store("bc")),
            ("d", "D", create_store("abc")),
            // Their pods were evicted.
            ("abcd", "AD", create_store("bc")),
            // The leader has replaced them, and not written that yet.
            ("ade", "aDe", Step::Join),
            ("a", "AD", Step::Wait),
        ] {
            assert_eq!(
                situation(nodes, pods).step("d", None),
                expected,
                "{nodes} {pods}"
            );
        }
        assert_eq!(situation("aBC", "ABC").step("a", Some("1")), Step::Run);
        assert_eq!(situation("a", "a").step("a", Some("1")), create_store("bc"));
    }

    #[test]
    fn data_count_only_for_a_member_of_their_generation() {
        assert_eq!(situation("abc", "Abc").step("a", Some("1")), Step::Run);
        assert_eq!(situation("abc", "Abc").step("a", Some("0")), Step::Join);
        assert_eq!(
            situation("abcd", "bcD").step("d", Some("1")),
            Step::Join,
            "it was removed"
        );
    }

    #[test]
    fn members_with_empty_disks_find_out_that_no_quorum_has_data() {
        let mut all_new = situation("abc", "ABC");
        let mut report = |node: &str| {
            assert_eq!(all_new.step(node, None), Step::ReportLoss);
            all_new
                .record
                .as_mut()
                .unwrap()
                .members
                .get_mut(node)
                .unwrap()
                .has_lost_data = true;
            all_new.step(node, None)
        };
        assert_eq!([report("a"), report("b")], [Step::Wait, create_store("ab")]);
    }

    #[test]
    fn an_installation_without_the_record_keeps_its_store() {
        let step = |pods, data| {
            Situation {
                record: None,
                ..situation("abd", pods)
            }
            .step("d", data)
        };
        assert_eq!(
            [step("D", Some("")), step("abD", None), step("AD", None)],
            [Step::Run, Step::Join, create_store("")]
        );
    }
}
