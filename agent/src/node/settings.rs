//! The flags and settings that concern several parts of the agent.

use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use anyhow::{bail, ensure};
use landbridge_agent_mesh::{LocalNode, NodeRef, OtherCni, PortSettings};
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, MaxClusters, NodePortRange, ObjectName, TunnelProtocol,
};
use landbridge_proxy_contract::control::{DnsDenial, Folder};

use crate::host::node_network::Routing;

/// The validated settings that all parts of the agent share.
#[derive(Clone, Debug)]
pub(crate) struct NodeSettings {
    pub(crate) local: LocalNode,
    /// The Unix socket of the node API. Its directory also has the agent's other runtime files.
    pub(crate) socket: PathBuf,
    pub(crate) state_dir: PathBuf,
    /// The interface names, patterns and node IPs that select the uplinks.
    pub(crate) uplinks: Vec<String>,
    /// An upper limit for the MTU of the uplinks, in bytes.
    pub(crate) mtu: Option<u32>,
    pub(crate) routing: Routing,
    pub(crate) has_node_routes: bool,
    pub(crate) ports: PortSettings,
    pub(crate) masquerade: bool,
    pub(crate) masquerade_ports: RangeInclusive<u16>,
    pub(crate) other_cni: OtherCni,
    pub(crate) is_beside_kube_proxy: bool,
    pub(crate) policies: PolicyArgs,
}

/// The flags that identify the node.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Node")]
pub(crate) struct NodeArgs {
    /// Name of the cluster
    #[arg(long, value_name = "NAME")]
    cluster: ClusterName,

    /// Cluster ID. Must match the apiserver's setting
    #[arg(long, value_name = "ID")]
    cluster_id: u32,

    /// Maximum number of connected clusters: 255 or 511. Must match the apiserver's setting
    #[arg(long, value_name = "NUMBER", default_value = "255", value_parser = max_clusters)]
    max_clusters: MaxClusters,

    /// Name of the node, as in its Node object
    #[arg(long, value_name = "NAME")]
    node: ObjectName,

    /// Unix socket for the CNI plugin and `landbridge-agent monitor`
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/run/landbridge/agent.sock"
    )]
    socket: PathBuf,
}

/// The flags for the network between nodes, and for running next to another CNI.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Network")]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct NetworkArgs {
    /// Up to four interfaces that connect to other nodes or external networks, separated by commas
    /// [default: all with a route]
    ///
    /// The interface address is used to masquerade pod traffic and to expose services. `eth+`
    /// matches all interfaces whose names begin with `eth`, and `!tailscale0` excludes an
    /// interface. You can also specify a node IP. The agent then detects the uplinks, and uses that
    /// IP on the interface it is assigned to.
    #[arg(long = "uplink", value_name = "INTERFACE", value_delimiter = ',')]
    uplinks: Vec<String>,

    /// MTU of the network between nodes, in bytes [default: the smallest uplink MTU]
    ///
    /// Set this if part of the network, such as a VPN between clusters, has a smaller MTU than the
    /// uplinks. The agent subtracts the tunnel overhead. Changes only apply to new pods.
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u32>,

    /// How packets reach pods on other nodes
    #[arg(long, value_name = "MODE", value_enum, default_value_t = Routing::Overlay)]
    routing: Routing,

    /// With direct routing, add a route to the pods of each node in the same layer 2 network
    #[arg(long)]
    direct_node_routes: bool,

    /// Tunnel protocol: vxlan or geneve. Must be the same on all nodes of all connected clusters
    #[arg(long, value_name = "PROTOCOL", default_value = "vxlan")]
    tunnel_protocol: TunnelProtocol,

    /// UDP port for tunnels. Must be the same on all nodes of all connected clusters [default:
    /// 8472; 6081 for Geneve]
    #[arg(long, value_name = "PORT")]
    tunnel_port: Option<NonZeroU16>,

    /// NodePort range. Must match --service-node-port-range of kube-apiserver
    #[arg(long, value_name = "FIRST-LAST", default_value_t)]
    node_port_range: NodePortRange,

    /// Masquerade pod traffic to addresses outside of all connected clusters
    #[arg(long, action = clap::ArgAction::Set, default_value_t = true, value_name = "BOOL")]
    masquerade: bool,

    /// Source ports for masqueraded traffic
    ///
    /// The range must not overlap --node-port-range. Reserve the ports with the sysctl
    /// `net.ipv4.ip_local_reserved_ports`; otherwise host sockets may be assigned these ports and
    /// receive no replies. If that is possible, the agent logs the command that reserves them.
    #[arg(
        long,
        value_name = "FIRST-LAST",
        default_value = "10000-29999",
        value_parser = masquerade_ports
    )]
    masquerade_ports: RangeInclusive<u16>,

    /// Replace kube-proxy. Set to false to run alongside kube-proxy, which then answers load
    /// balancers and keeps its existing connections
    #[arg(long, action = clap::ArgAction::Set, default_value_t = true, value_name = "BOOL")]
    kube_proxy_replacement: bool,

    /// Leave pods and services to the previous CNI until the node is labelled
    /// landbridge.io/migrated=true
    #[arg(long)]
    migration: bool,

    /// Run in CNI chaining mode, alongside kube-proxy. The primary CNI manages pod IPs and routes
    ///
    /// This overrides --routing and --masquerade. The apiserver must run with --ipam chained.
    #[arg(long)]
    chained: bool,
}

/// The flags for network policies and the host firewall.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Policies")]
pub(crate) struct PolicyArgs {
    /// Report traffic that policies would deny, but forward it
    ///
    /// `landbridge-agent monitor --verdict AUDIT` shows this traffic. Use it to test policies before they are
    /// enforced.
    #[arg(long)]
    pub(crate) policy_audit_mode: bool,

    /// Like --policy-audit-mode, but only for the host firewall (policies with a `nodeSelector`)
    #[arg(long)]
    host_policy_audit_mode: bool,

    /// Destination that the host firewall always allows the node to reach (repeatable, or separated
    /// by commas)
    ///
    /// The store and the Kubernetes API servers are always allowed, but a load balancer in front of
    /// them must be listed. A host name allows its port on all addresses, and also allows DNS.
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        value_parser = |text: &str| host_and_port(text).map(|_| text.to_owned()).ok_or("use HOST:PORT, such as 10.0.0.1:6443")
    )]
    pub(crate) host_policy_exempt: Vec<String>,

    /// Response to DNS queries that are denied by policy
    #[arg(long, value_name = "CODE", value_enum, default_value_t)]
    pub(crate) dns_denial: DnsDenial,
}

impl NodeSettings {
    /// Validates the command-line flags, and derives the node's settings from them.
    ///
    /// # Errors
    /// If flags contradict each other, or if the cluster ID is too large for the mesh.
    pub(crate) fn new(
        node: NodeArgs,
        network: NetworkArgs,
        policies: PolicyArgs,
        state_dir: PathBuf,
    ) -> anyhow::Result<Self> {
        network.check_port_ranges()?;
        let other_cni = network.other_cni()?;

        let local = LocalNode {
            cluster: node.cluster,
            id: ClusterId::new(node.cluster_id, node.max_clusters)?,
            node: node.node,
        };
        let default_port = network.tunnel_protocol.default_port();
        let ports = PortSettings {
            tunnel: network.tunnel_port.map_or(default_port, NonZeroU16::get),
            tunnel_protocol: network.tunnel_protocol,
            node_ports: network.node_port_range,
        };

        // With CNI chaining, the other CNI routes and masquerades pod traffic, so turn off the
        // overlay and masquerading regardless of the flags.
        let routing = if network.chained {
            Routing::Direct
        } else {
            network.routing
        };
        let has_node_routes = network.direct_node_routes && !network.chained;
        ensure!(
            !has_node_routes || routing == Routing::Direct,
            "--direct-node-routes needs --routing=direct"
        );
        let masquerade = network.masquerade && !network.chained;

        Ok(Self {
            local,
            socket: node.socket,
            state_dir,
            uplinks: network.uplinks,
            mtu: network.mtu,
            routing,
            has_node_routes,
            ports,
            masquerade,
            masquerade_ports: network.masquerade_ports,
            other_cni,
            is_beside_kube_proxy: network.chained || !network.kube_proxy_replacement,
            policies,
        })
    }

    pub(crate) fn node_ref(&self) -> NodeRef {
        NodeRef {
            cluster: self.local.cluster.clone(),
            node: self.local.node.clone(),
        }
    }

    /// Returns the folder that the agent shares with the proxy.
    pub(crate) fn proxy_folder(&self) -> Folder {
        Folder(self.socket.with_file_name("proxy"))
    }

    /// Returns the folder that the agent shares with `landbridge-wireguard`.
    pub(crate) fn wireguard_folder(&self) -> PathBuf {
        self.socket.with_file_name("wireguard")
    }
}

impl NetworkArgs {
    fn check_port_ranges(&self) -> anyhow::Result<()> {
        let masquerade_ports = &self.masquerade_ports;
        let node_ports = self.node_port_range.ports();

        ensure!(
            masquerade_ports.end() < node_ports.start()
                || node_ports.end() < masquerade_ports.start(),
            "--masquerade-ports: {}-{} overlaps the NodePort range {}; change --node-port-range, or use other ports",
            masquerade_ports.start(),
            masquerade_ports.end(),
            self.node_port_range
        );
        Ok(())
    }

    fn other_cni(&self) -> anyhow::Result<OtherCni> {
        match (self.migration, self.chained) {
            (false, false) => Ok(OtherCni::None),
            (true, false) => Ok(OtherCni::Migration),
            (false, true) => Ok(OtherCni::Chained),
            (true, true) => {
                bail!("--chained: a migration replaces the other CNI; leave out --migration")
            }
        }
    }
}

impl PolicyArgs {
    /// Whether the host firewall only reports the packets that it would drop.
    pub(crate) const fn audits_host_firewall(&self) -> bool {
        self.policy_audit_mode || self.host_policy_audit_mode
    }
}

/// Splits `HOST:PORT`, which may be part of a URL.
pub(crate) fn host_and_port(text: &str) -> Option<(&str, u16)> {
    let authority = text
        .split_once("://")
        .map_or(text, |(_, rest)| rest)
        .trim_end_matches('/');
    let (host, port) = authority.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
        .filter(|(host, port)| !host.is_empty() && *port != 0)
}

fn masquerade_ports(text: &str) -> Result<RangeInclusive<u16>, String> {
    let range = text
        .split_once('-')
        .and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?));
    let range = range.filter(|range| !range.is_empty() && *range.start() > 0);
    range.ok_or_else(|| "invalid port range, use FIRST-LAST such as 10000-29999".to_owned())
}

fn max_clusters(text: &str) -> Result<MaxClusters, String> {
    let sizes = [MaxClusters::Of255, MaxClusters::Of511];
    sizes
        .into_iter()
        .find(|size| size.get().to_string() == text)
        .ok_or_else(|| format!("{text} is not 255 or 511"))
}
