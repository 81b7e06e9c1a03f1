//! Finds dead Node objects whose IP address a new node has taken over. This module does no I/O.
//!
//! Clouds reuse the address of a terminated machine, while its Node object stays until somebody deletes it. Agents give an address to
//! only one node, so the dead node is not published, and neither are its pods. Among the nodes with one address, these rules decide:
//!
//! 1. A node whose agent reports is alive. It replaces the nodes whose agents do not, and is never replaced.
//! 2. If no agent reports, a node that Kubernetes cannot reach gives way to a reachable node.
//! 3. Otherwise a node that has taken the address over keeps it, so that a restart of its agent changes nothing.
//! 4. Otherwise all the nodes are published, because the store admits only the agents of published nodes.
//!
//! Two live nodes can share a secondary address, such as a virtual IP. So for such an address, only a lost node is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_kvstore_schema::{AddressType, ObjectName};
use landbridge_objects::{Node, ObjectMap, Objects};

#[derive(Default)]
pub(super) struct ReplacedNodes {
    /// The cluster's nodes as they were during the last search for duplicate node IPs.
    nodes: ObjectMap<ObjectName, Node>,
    /// Each node IP that several nodes claim, with the names of those nodes.
    rivals: BTreeMap<IpAddr, BTreeSet<ObjectName>>,
    /// The nodes that have had no reporting agent at some time since they began to share an IP. An
    /// agent that reports from one of them must have started since then.
    seen_without_agent: BTreeSet<ObjectName>,
    replaced: BTreeMap<ObjectName, Replacement>,
}

#[derive(PartialEq, Eq)]
struct Replacement {
    successor: ObjectName,
    address: IpAddr,
    /// Whether the takeover of the IP is confirmed, because the new node's agent began to report
    /// after the IP conflict appeared. A report that already existed is no proof, because a dead
    /// node may have left it behind.
    is_takeover: bool,
}

/// The evidence that a node is alive. Nodes are compared field by field, in declaration order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Liveness {
    has_agent: bool,
    has_kubelet: bool,
    has_kept_address: bool,
}

impl ReplacedNodes {
    /// Updates the known nodes. Returns whether they may have changed, in which case the caller
    /// must check again for dead nodes whose IP was reused.
    pub(super) fn set_nodes(&mut self, nodes: &ObjectMap<ObjectName, Node>) -> bool {
        if self.nodes.ptr_eq(nodes) {
            return false;
        }
        self.nodes = nodes.clone();

        self.rivals.clear();
        for node in nodes.values() {
            for address in &node.addresses {
                if address.address_type == AddressType::InternalIp {
                    self.rivals
                        .entry(address.ip)
                        .or_default()
                        .insert(node.name.clone());
                }
            }
        }
        self.rivals.retain(|_, names| names.len() > 1);
        true
    }

    /// Returns the nodes that share an address with another node.
    pub(super) fn rivals(&self) -> BTreeSet<&ObjectName> {
        self.rivals.values().flatten().collect()
    }

    /// Decides which of the nodes that share an IP are dead and must not be published. For each IP,
    /// the node with the best evidence of being alive replaces the other nodes that have no agent.
    ///
    /// `with_agent` names the nodes whose agents report. Returns whether the decision has changed.
    pub(super) fn decide(&mut self, with_agent: &BTreeSet<ObjectName>) -> bool {
        // Remember which of the nodes that share an IP have been seen without an agent. A later
        // report from such a node must come from a newly started agent, which proves that the node
        // is alive.
        let rivals = self.rivals().into_iter().cloned();
        self.seen_without_agent = rivals
            .filter(|name| self.seen_without_agent.contains(name) || !with_agent.contains(name))
            .collect();

        // Rank the nodes that share an IP by the evidence that they are alive. An agent that
        // reports its status counts most, then a reachable kubelet, and last that no other node is
        // known to have taken over the IP.
        let liveness = |name: &ObjectName| Liveness {
            has_agent: with_agent.contains(name),
            has_kubelet: !self.nodes[name].is_lost,
            has_kept_address: self
                .replaced
                .get(name)
                .is_none_or(|replacement| !replacement.is_takeover),
        };

        let mut replaced = BTreeMap::new();
        for (address, names) in &self.rivals {
            let Some(successor) = names.iter().max_by_key(|name| liveness(name)) else {
                continue;
            };
            let has_new_agent =
                with_agent.contains(successor) && self.seen_without_agent.contains(successor);
            let is_primary = |name: &ObjectName| self.nodes[name].internal_ip() == Some(*address);

            for name in names.difference(with_agent) {
                // Two live nodes can share a secondary IP, such as a virtual IP. A shared IP
                // therefore suggests a dead node only if Kubernetes cannot reach that node, or if
                // it is the primary IP of both nodes.
                let may_be_dead =
                    self.nodes[name].is_lost || (is_primary(name) && is_primary(successor));
                if !may_be_dead || liveness(name) == liveness(successor) {
                    continue;
                }

                // An agent that has just started on the new node proves that this node now owns the
                // IP. Remember that, so that the dead node is not published again while that agent
                // restarts.
                let was_taken_over = !liveness(name).has_kept_address;
                let replacement = Replacement {
                    successor: successor.clone(),
                    address: *address,
                    is_takeover: has_new_agent || was_taken_over,
                };
                replaced.entry(name.clone()).or_insert(replacement);
            }
        }

        let is_changed = replaced != self.replaced;
        self.replaced = replaced;
        is_changed
    }

    /// Removes the dead nodes whose IP another node has taken over, with their pods and endpoints.
    pub(super) fn remove_from(&self, objects: &mut Objects) {
        if self.replaced.is_empty() {
            return;
        }
        let is_replaced =
            |node: Option<&ObjectName>| node.is_some_and(|node| self.replaced.contains_key(node));

        for name in self.replaced.keys() {
            objects.nodes.remove(name);
        }

        for (name, pod) in &objects.pods.clone() {
            if is_replaced(pod.node.as_ref()) {
                objects.pods.remove(name);
            }
        }

        for (name, slice) in &objects.endpoint_slices.clone() {
            let remaining = slice
                .endpoints
                .iter()
                .filter(|endpoint| !is_replaced(endpoint.node.as_ref()));
            if remaining.clone().count() < slice.endpoints.len() {
                Arc::make_mut(&mut objects.endpoint_slices[name]).endpoints =
                    remaining.cloned().collect();
            }
        }
    }

    /// Returns a problem message for each node that is not published because another node has its IP.
    pub(super) fn problems(&self) -> impl Iterator<Item = String> {
        self.replaced.iter().map(|(name, Replacement { successor, address, .. })| {
            format!(
                "node {name} and its pods are left out, because node {successor} uses its address {address}; delete the Node \
                 {name} if its machine is gone, or give it another address"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, ready: &str) -> (ObjectName, Arc<Node>) {
        let manifest = json!({
            "metadata": {"name": name},
            "status": {
                "addresses": [{"type": "InternalIP", "address": "172.30.2.1"}],
                "conditions": [{"type": "Ready", "status": ready}],
            },
        });
        let node =
            Node::from_kubernetes(serde_json::from_value(manifest).unwrap(), &mut Vec::new());
        (name.parse().unwrap(), Arc::new(node.unwrap().unwrap()))
    }

    #[test]
    fn a_shared_secondary_address_replaces_only_a_lost_node() {
        for (old_ready, is_replaced) in [("True", false), ("Unknown", true)] {
            let (old_name, mut old_node) = node("old", old_ready);
            let mut primary = old_node.addresses[0].clone();
            primary.ip = [172, 30, 2, 7].into();
            Arc::make_mut(&mut old_node).addresses.insert(0, primary);

            let mut replaced = ReplacedNodes::default();
            replaced.set_nodes(
                &[(old_name, old_node), node("new", "True")]
                    .into_iter()
                    .collect(),
            );
            assert_eq!(
                replaced.decide(&["new".parse().unwrap()].into()),
                is_replaced
            );
        }
    }

    #[test]
    fn the_live_node_gets_the_address() {
        /// The condition `Ready` of the old node, the nodes with an agent, and the nodes that should be published.
        type Step = (&'static str, &'static str, &'static str);

        let cases: &[(&str, &[Step])] = &[
            (
                "the old node is lost",
                &[("Unknown", "", "new"), ("Unknown", "new", "new")],
            ),
            (
                "the old node has shut down",
                &[("False", "", "new old"), ("False", "new", "new")],
            ),
            (
                "the last report of the old node has not expired",
                &[
                    ("True", "old", "old"),
                    ("True", "", "new old"),
                    ("True", "new", "new"),
                ],
            ),
            (
                "the new agent restarts",
                &[
                    ("True", "", "new old"),
                    ("True", "new", "new"),
                    ("True", "", "new"),
                    ("True", "", "new"),
                ],
            ),
            (
                "the new node is a mistake, and the old agent restarts",
                &[
                    ("True", "old", "old"),
                    ("True", "", "new old"),
                    ("True", "old", "old"),
                ],
            ),
            (
                "only the kubelet of the old node is dead",
                &[("Unknown", "old", "old")],
            ),
            (
                "both nodes are alive",
                &[
                    ("True", "new old", "new old"),
                    ("Unknown", "new old", "new old"),
                ],
            ),
            (
                "the old node returns before a new agent starts",
                &[("Unknown", "", "new"), ("True", "", "new old")],
            ),
        ];

        for (case, steps) in cases {
            let mut replaced = ReplacedNodes::default();

            for (old_ready, with_agent, expected) in *steps {
                // A new node is not ready until its agent has installed the CNI plugin.
                let mut objects = Objects::default();
                objects
                    .nodes
                    .extend([node("old", old_ready), node("new", "False")]);
                let with_agent = with_agent
                    .split_whitespace()
                    .map(|name| name.parse().unwrap());

                replaced.set_nodes(&objects.nodes);
                replaced.decide(&with_agent.collect());
                replaced.remove_from(&mut objects);

                let published: Vec<_> = objects.nodes.keys().map(ObjectName::as_str).collect();
                assert_eq!(published.join(" "), *expected, "{case}");
            }
        }
    }
}
