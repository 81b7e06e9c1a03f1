//! The result of a connection trace, combined from all nodes on the path.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use landbridge_api::trace::{
    ArriveRequest, DepartResponse, Obstacle, Packet, RecentDrops, Step, Way,
};

use serde::Serialize;
use tokio::task::JoinSet;

use super::clusters::Clusters;
use super::target::Protocol;
use crate::terminal::reading::SUMMARY;
use crate::{PARTIAL, PROBLEMS};

/// The result of a connection trace, in the form that `clusterctl why -o json` prints.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Answer {
    api_version: &'static str,
    kind: &'static str,
    pub(super) from: String,
    pub(super) to: String,
    pub(super) protocol: String,
    /// Whether the connection is allowed. `None` if the trace found no obstacle but is incomplete.
    pub(super) allowed: Option<bool>,
    /// The trace steps that all paths share, because they happen before a destination address is
    /// chosen.
    pub(super) steps: Vec<NodeStep>,
    /// One path per backend of a service, or a single path for any other destination.
    pub(super) ways: Vec<WayAnswer>,
    /// The number of additional service backends that were left out of the trace.
    pub(super) omitted: u32,
    /// If a Gateway API route handles the connection, this holds the traces of the onward
    /// connections from the Gateway, or from the client, to the route's backends.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) next_hops: Vec<Self>,
    /// The reasons why parts of the connection could not be traced.
    pub(super) unknown: Vec<String>,
    /// Additional information for the user that does not affect the verdict.
    pub(super) notes: Vec<String>,
}

/// One step of a connection trace, with the node on which it happens.
#[derive(Clone, Debug, Serialize)]
pub(super) struct NodeStep {
    /// Where the trace step happens: `CLUSTER/NODE`, or only the cluster name.
    pub(super) node: String,
    #[serde(flatten)]
    pub(super) step: Step,
}

/// The traced path of a connection to one destination, such as a single backend of a service.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct WayAnswer {
    pub(super) receiver: String,
    /// The receiver's node as `CLUSTER/NODE`. Empty for an external destination.
    pub(super) node: String,
    pub(super) address: String,
    pub(super) port: u32,
    pub(super) allowed: Option<bool>,
    pub(super) steps: Vec<NodeStep>,
    pub(super) drops: Vec<NodeDrops>,
    #[serde(skip)]
    cluster: String,
    #[serde(skip)]
    node_name: String,
    /// The packet as it would arrive at the receiver's node.
    #[serde(skip)]
    packet: Option<Packet>,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct NodeDrops {
    pub(super) node: String,
    #[serde(flatten)]
    pub(super) drops: RecentDrops,
}

impl NodeStep {
    pub(super) fn failed(node: &str, name: &str, text: &str, advice: &str) -> Self {
        let obstacle = Some(Obstacle {
            advice: advice.to_owned(),
            ..Obstacle::default()
        });
        Self {
            node: node.to_owned(),
            step: Step {
                name: name.to_owned(),
                text: text.to_owned(),
                obstacle,
            },
        }
    }

    fn all(node: &str, steps: Vec<Step>) -> impl Iterator<Item = Self> {
        steps.into_iter().map(move |step| Self {
            node: node.to_owned(),
            step,
        })
    }

    pub(super) const fn is_obstacle(&self) -> bool {
        self.step.obstacle.is_some()
    }
}

impl Answer {
    pub(super) fn new(from: &str, to: &str, protocol: Protocol) -> Self {
        Self {
            api_version: "landbridge.io/v1alpha1",
            kind: "ConnectionTrace",
            from: from.to_owned(),
            to: to.to_owned(),
            protocol: protocol.name(),
            allowed: Some(false),
            steps: Vec::new(),
            ways: Vec::new(),
            omitted: 0,
            next_hops: Vec::new(),
            unknown: Vec::new(),
            notes: Vec::new(),
        }
    }

    pub(super) fn add_departure(&mut self, response: DepartResponse, client: &str) {
        let node = format!("{client}/{}", response.node);
        self.steps.extend(NodeStep::all(&node, response.steps));
        self.omitted = response.omitted;
        self.ways.extend(
            response
                .ways
                .into_iter()
                .map(|way| WayAnswer::new(way, &node)),
        );
    }

    /// Continues the trace of each path on the node that would receive the packet, then computes
    /// the verdict. The nodes are queried concurrently. If a query fails, its path is marked unknown.
    pub(super) async fn follow_arrivals(&mut self, clusters: &mut Clusters<'_>) {
        let mut calls = JoinSet::new();
        for (index, way) in self.ways.iter_mut().enumerate() {
            let Some(packet) = way.packet.take() else {
                continue;
            };
            match clusters.find(&way.cluster).await {
                Ok(member) => {
                    let mut trace = member.cluster.trace();
                    let cluster = member.cluster.clone();
                    let request = ArriveRequest {
                        node: way.node_name.clone(),
                        packet: Some(packet),
                    };
                    calls.spawn(async move {
                        let response = trace.arrive(request).await;
                        (index, response.map_err(|status| cluster.error(&status)))
                    });
                }
                Err(error) => way.mark_unknown(&mut self.unknown, &error),
            }
        }

        for (index, response) in calls.join_all().await {
            let way = &mut self.ways[index];
            match response {
                Ok(response) => {
                    let response = response.into_inner();
                    way.add_arrival(response.steps);
                    way.add_drops(&way.node.clone(), response.drops);
                    if response.blocked_connections > 0 {
                        self.notes.push(format!(
                            "{} earlier connections are still open, but their packets are also dropped at {}: restart the client",
                            response.blocked_connections, way.node
                        ));
                    }
                }
                Err(error) => way.mark_unknown(&mut self.unknown, &error),
            }
        }

        self.conclude();
    }

    /// Adds a note for each problem that a cluster reports about a policy that denies the connection.
    /// This may explain the denial, because a policy rule that cannot be evaluated allows nothing.
    pub(super) async fn add_policy_problems(&mut self, clusters: &Clusters<'_>) {
        let policies = self.obstacles().flat_map(|(step, obstacle)| {
            let cluster = step.node.split('/').next().unwrap_or_default();
            obstacle
                .policies
                .iter()
                .map(move |policy| (cluster.to_owned(), policy.clone()))
        });
        let mut by_cluster: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (cluster, policy) in policies {
            // Strip the rule number that follows the policy name.
            let name = policy.split(" (").next().unwrap_or_default();
            by_cluster
                .entry(cluster)
                .or_default()
                .insert(format!("{name}: "));
        }

        for (cluster, names) in by_cluster {
            let Some(member) = clusters.member(&cluster) else {
                continue;
            };
            let Ok(status) = member.cluster.api.clone().get_status(SUMMARY).await else {
                continue;
            };
            let problems = status.into_inner().problems.into_iter();
            self.notes
                .extend(problems.filter(|problem| names.iter().any(|name| problem.contains(name))));
        }
    }

    fn conclude(&mut self) {
        for way in &mut self.ways {
            if way.steps.iter().any(NodeStep::is_obstacle) {
                way.allowed = Some(false);
            }
        }

        let is_blocked = self.steps.iter().any(NodeStep::is_obstacle)
            || self.ways.iter().any(|way| way.allowed == Some(false))
            || self.next_hops.iter().any(|hop| hop.allowed == Some(false));
        let is_complete =
            self.unknown.is_empty() && self.ways.iter().all(|way| way.allowed.is_some());
        self.allowed = if is_blocked {
            Some(false)
        } else {
            is_complete.then_some(true)
        };
    }

    /// Iterates over this connection trace, and then over the traces to the backends of its routes.
    pub(super) fn hops(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.next_hops)
    }

    /// Iterates over everything that blocks the connection, each with its trace step, in the order
    /// of the connection's path.
    pub(super) fn obstacles(&self) -> impl Iterator<Item = (&NodeStep, &Obstacle)> {
        let steps = self.hops().flat_map(|hop| {
            hop.steps
                .iter()
                .chain(hop.ways.iter().flat_map(|way| &way.steps))
        });
        steps.filter_map(|step| Some((step, step.step.obstacle.as_ref()?)))
    }

    pub(super) fn exit_code(&self) -> ExitCode {
        match self.allowed {
            Some(true) => ExitCode::SUCCESS,
            Some(false) => ExitCode::from(PROBLEMS),
            None => ExitCode::from(PARTIAL),
        }
    }
}

impl WayAnswer {
    fn new(way: Way, sender: &str) -> Self {
        let node = if way.node.is_empty() {
            String::new()
        } else {
            format!("{}/{}", way.cluster, way.node)
        };
        let mut answer = Self {
            receiver: way.receiver,
            node,
            address: way.address,
            port: way.port,
            allowed: Some(true),
            steps: NodeStep::all(sender, way.steps).collect(),
            drops: Vec::new(),
            cluster: way.cluster,
            node_name: way.node,
            packet: way.packet,
        };
        answer.add_drops(sender, way.drops);
        answer
    }

    /// Adds the trace steps of the receiving node. An mTLS mismatch is detected here, because each
    /// node knows only whether its own side uses mTLS.
    fn add_arrival(&mut self, steps: Vec<Step>) {
        self.steps.extend(NodeStep::all(&self.node, steps));

        let mtls_sides = self
            .steps
            .iter()
            .filter(|step| step.step.name == "mtls")
            .count();
        if mtls_sides == 1 && !self.steps.iter().any(NodeStep::is_obstacle) {
            let advice = "call the pod or its service, not a port of another node; after a change of the rule, wait for both nodes";
            self.steps.push(NodeStep::failed(
                &self.node,
                "mtls",
                "only one of the two nodes uses mTLS",
                advice,
            ));
        }
    }

    fn add_drops(&mut self, node: &str, drops: Option<RecentDrops>) {
        self.drops.extend(drops.map(|drops| NodeDrops {
            node: node.to_owned(),
            drops,
        }));
    }

    /// Records that the receiving side could not be traced, and why.
    fn mark_unknown(&mut self, unknown: &mut Vec<String>, error: &anyhow::Error) {
        self.allowed = None;
        let reason = format!("{error:#}");
        if !unknown.contains(&reason) {
            unknown.push(reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mtls_on_one_side_is_an_obstacle() {
        let steps = |names: &[&str]| {
            names
                .iter()
                .map(|name| Step {
                    name: (*name).to_owned(),
                    ..Step::default()
                })
                .collect()
        };
        let is_blocked = |sender: &[&str], receiver: &[&str]| {
            let mut way = WayAnswer::new(
                Way {
                    steps: steps(sender),
                    ..Way::default()
                },
                "a/a1",
            );
            way.add_arrival(steps(receiver));
            way.steps.iter().any(NodeStep::is_obstacle)
        };
        let plain = &["route"][..];
        let secure = &["route", "mtls"][..];
        assert!(!is_blocked(plain, plain) && !is_blocked(secure, secure));
        assert!(is_blocked(plain, secure) && is_blocked(secure, plain));
    }
}
