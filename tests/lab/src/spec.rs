//! Describes a lab: its clusters, nodes and pods, and its lifetime.

use std::ffi::OsString;

use serde::{Deserialize, Serialize};

use crate::{LabError, LabName};

/// Leaves addresses for the router.
pub(crate) const MAX_NODES: u8 = 200;
/// The addresses of a /24 prefix, without those of the node.
pub(crate) const MAX_PODS: u8 = 200;
/// The router has an interface named after each cluster. These names have another meaning there or in sysctl.
const RESERVED_NAMES: [&str; 3] = ["all", "lo", crate::topology::ROUTER_NAME];
/// The minimum for IPv6 (RFC 8200, section 5).
const MIN_MTU: u32 = 1280;

/// The description of a lab. The default has two clusters of two nodes with two pods each.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabSpec {
    /// Unique on the machine.
    pub name: LabName,
    pub clusters: Vec<ClusterSpec>,
    /// The MTU of all interfaces, 1280 to 65535.
    pub mtu: u32,
    pub pods: PodWiring,
}

/// One cluster of a lab.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// 1 to 3 lower-case letters. In cluster `a`, the first node is `a1` and its first pod is `a1p1`.
    pub name: String,
    /// Part of the addresses of nodes, 1 to 254. Unique in the lab.
    pub number: u8,
    /// Decides the addresses of the pods, 1 to 254. Clusters of one range overlap on purpose; then the router
    /// knows the way to the pods of the first only.
    #[serde(alias = "pod_range")]
    pub pod_cidr_number: u8,
    /// The cluster's ID in Landbridge, if it is not `number`.
    #[serde(default)]
    pub id: Option<u8>,
    /// Gives the nodes the subnet of the cluster with this number. The router translates each node
    /// one to one to a public address, and other clusters can reach it only there.
    #[serde(default)]
    pub subnet_behind_nat: Option<u8>,
    /// 0 to 200.
    pub nodes: u8,
    /// 0 to 200.
    pub pods_per_node: u8,
    /// Nodes and pods have no IPv4 addresses.
    #[serde(default)]
    pub is_ipv6_only: bool,
    /// Runs one apiserver even if there are enough nodes for three.
    #[serde(default)]
    pub has_one_apiserver: bool,
}

impl ClusterSpec {
    pub(crate) fn id(&self) -> u8 {
        self.id.unwrap_or(self.number)
    }
}

/// Whether the lab connects the pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodWiring {
    /// Pods have interfaces and addresses. Nodes and the router have routes to all pods.
    Routed,
    /// Pods only have a loopback interface. A CNI plugin has to connect them.
    Unwired,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// The lab ends with its [`crate::Lab`], or with the process.
    Owned,
    /// The lab stays until it is removed by name.
    Kept {
        /// The command that runs a relay process, see [`crate::Lab::open`].
        relay_command: Vec<OsString>,
        /// A process ID. The lab is stale after this process has ended.
        keeper: Option<u32>,
    },
}

impl LabSpec {
    /// Two clusters of two nodes with two connected pods each.
    pub fn new(name: LabName) -> Self {
        let spec = Self {
            name,
            clusters: Vec::new(),
            mtu: 1500,
            pods: PodWiring::Routed,
        };
        spec.with_clusters(2, 2, 2)
    }

    /// Sets the number of clusters, of nodes per cluster, and of pods per node. Clusters are named `a` to
    /// `z`, `aa`, ….
    #[must_use]
    pub fn with_clusters(mut self, count: u8, nodes: u8, pods_per_node: u8) -> Self {
        let cluster = |number: u8| ClusterSpec {
            name: letters(number),
            number,
            pod_cidr_number: number,
            id: None,
            subnet_behind_nat: None,
            nodes,
            pods_per_node,
            is_ipv6_only: false,
            has_one_apiserver: false,
        };
        self.clusters = (1..=count).map(cluster).collect();
        self
    }

    #[must_use]
    pub fn with_pods(mut self, pods: PodWiring) -> Self {
        self.pods = pods;
        self
    }

    /// Gives all clusters the ID and pod CIDRs of the first. Their nodes keep distinct addresses.
    #[must_use]
    pub fn with_equal_pod_cidrs(mut self) -> Self {
        for cluster in &mut self.clusters {
            cluster.id = Some(1);
            cluster.pod_cidr_number = 1;
        }
        self
    }

    /// Gives all clusters the ID, pod CIDRs and node subnets of the first, as if they had been
    /// installed with the same commands at different sites.
    #[must_use]
    pub fn with_equal_addresses(mut self) -> Self {
        for cluster in &mut self.clusters {
            cluster.subnet_behind_nat = Some(1);
        }
        self.with_equal_pod_cidrs()
    }

    /// Puts each cluster behind NAT, which a [`Firewall`](crate::Firewall) needs.
    #[must_use]
    pub fn with_nat(mut self) -> Self {
        for cluster in &mut self.clusters {
            cluster.subnet_behind_nat.get_or_insert(cluster.number);
        }
        self
    }

    /// Removes the IPv4 addresses from all clusters, except for those of loopback interfaces.
    #[must_use]
    pub fn without_ipv4(mut self) -> Self {
        self.clusters
            .iter_mut()
            .for_each(|cluster| cluster.is_ipv6_only = true);
        self
    }

    #[must_use]
    pub fn with_mtu(mut self, mtu: u32) -> Self {
        self.mtu = mtu;
        self
    }

    /// # Errors
    /// [`LabError::InvalidSpec`] for the first invalid value.
    pub(crate) fn validate(&self) -> Result<(), LabError> {
        let wrong = |what: String| Err(LabError::InvalidSpec(what));
        if self.clusters.is_empty() {
            return wrong("a lab needs at least 1 cluster".to_owned());
        }
        if !(MIN_MTU..=65_535).contains(&self.mtu) {
            return wrong(format!(
                "mtu {} is not between {MIN_MTU} and 65535",
                self.mtu
            ));
        }
        for (index, cluster) in self.clusters.iter().enumerate() {
            let name = &cluster.name;
            if !(1..=3).contains(&name.len()) || !name.bytes().all(|b| b.is_ascii_lowercase()) {
                return wrong(format!(
                    "cluster name {name:?} is not 1 to 3 lower-case letters"
                ));
            }
            if RESERVED_NAMES.contains(&name.as_str()) {
                return wrong(format!("cluster name {name:?} is reserved"));
            }
            if self.clusters[..index]
                .iter()
                .any(|other| other.name == *name)
            {
                return wrong(format!("two clusters are named {name:?}"));
            }
            if self.clusters[..index]
                .iter()
                .any(|other| other.number == cluster.number)
            {
                return wrong(format!("two clusters have number {}", cluster.number));
            }
            for (what, number) in [
                ("number", cluster.number),
                ("pod range", cluster.pod_cidr_number),
            ] {
                if !(1..=254).contains(&number) {
                    return wrong(format!("cluster {name} has {what} {number}, not 1 to 254"));
                }
            }
            if cluster.nodes > MAX_NODES || cluster.pods_per_node > MAX_PODS {
                return wrong(format!(
                    "cluster {name} has more than {MAX_NODES} nodes or {MAX_PODS} pods a node"
                ));
            }
        }
        Ok(())
    }
}

/// 1 is `a`, 26 is `z`, 27 is `aa`.
fn letters(number: u8) -> String {
    let mut left = number;
    let mut name = Vec::new();
    while left > 0 {
        left -= 1;
        name.push(char::from(b'a' + left % 26));
        left /= 26;
    }
    name.iter().rev().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_have_unique_names() {
        let spec = spec().with_clusters(254, 1, 1);
        let names: Vec<&str> = spec
            .clusters
            .iter()
            .map(|cluster| cluster.name.as_str())
            .collect();
        assert_eq!(
            (names.len(), names[0], names[25], names[26], names[253]),
            (254, "a", "z", "aa", "it")
        );
        assert!(spec.validate().is_ok());
    }

    fn spec() -> LabSpec {
        LabSpec::new("t".parse().unwrap())
    }

    #[test]
    fn errors_name_the_invalid_value() {
        type Change = fn(&mut LabSpec);
        let cases: [(Change, &str); 8] = [
            (|s| s.clusters.clear(), "at least 1 cluster"),
            (|s| s.mtu = 1279, "mtu 1279"),
            (
                |s| s.clusters[1].name = "a".into(),
                "two clusters are named \"a\"",
            ),
            (|s| s.clusters[0].name = "lo".into(), "is reserved"),
            (|s| s.clusters[0].number = 2, "two clusters have number 2"),
            (|s| s.clusters[0].number = 255, "number 255"),
            (|s| s.clusters[0].pod_cidr_number = 0, "pod range 0"),
            (|s| s.clusters[0].nodes = 201, "more than 200 nodes"),
        ];
        for (change, expected) in cases {
            let mut spec = spec();
            change(&mut spec);
            let message = spec.validate().unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
        assert!(spec().validate().is_ok());
    }
}
