//! Command-line flags of the agent, and the settings that follow from them.

use std::net::{IpAddr, SocketAddr};
use std::num::{NonZeroU16, NonZeroU32};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::Parser;
use landbridge_agent_mesh::{HostSettings, OtherCni, PortSettings};
use landbridge_bpf_loader::maps::{Exemption, NodeConfig};
use landbridge_bpf_loader::{Attachment, MapSizes};
use landbridge_daemon::LogArgs;
use landbridge_kvstore_client::{ClientOptions, TlsFiles};
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, MaxClusters, NodePortRange, ObjectName, TunnelProtocol,
};
use landbridge_proxy_contract::control::{DnsDenial, Folder, Options};

use crate::cni::installation::CniDirs;
use crate::edge::{Acceleration, EdgeArgs};
use crate::encryption::WireGuardMode;
use crate::host::node_network::Routing;
use crate::server::{HubbleConfig, ServerConfig};
use crate::store::apiservers::{CERTIFICATE_PORT, STORE_PORT};
use crate::store::certificate::CertificateSource;

/// Timeout of one request to the store.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Run the agent of a node: it reads the cluster's store and programs the node's datapath
#[derive(Debug, Parser)]
#[command(name = "landbridge-agent", version, after_help = EXAMPLES)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub struct Args {
    /// Name of the cluster
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_CLUSTER",
        value_name = "NAME",
        help_heading = "Node"
    )]
    cluster: ClusterName,
    /// ID of the cluster, as given to its apiserver
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_CLUSTER_ID",
        value_name = "ID",
        help_heading = "Node"
    )]
    cluster_id: u32,
    /// Maximum number of connected clusters, as given to the apiserver: 255 or 511
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_MAX_CLUSTERS",
        value_name = "NUMBER",
        default_value = "255",
        value_parser = max_clusters,
        help_heading = "Node"
    )]
    max_clusters: MaxClusters,
    /// Name of the node, as in its Node object
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_NODE",
        value_name = "NAME",
        help_heading = "Node"
    )]
    node: ObjectName,
    /// Check that this machine meets the requirements of the agent, and change nothing
    #[arg(long, help_heading = "Node")]
    pub check: bool,

    /// URL of the cluster's store (repeatable, or separated by commas)
    #[arg(
        long,
        alias = "kvstore-endpoints",
        env = "LANDBRIDGE_AGENT_KVSTORE_ENDPOINTS",
        value_name = "URL",
        value_delimiter = ',',
        required_unless_present = "apiservers_file",
        help_heading = "Store"
    )]
    kvstore_endpoint: Vec<String>,
    /// File with the URLs of the store, on Kubernetes. The agent follows its changes, and the members of the store
    ///
    /// Use it in place of --kvstore-endpoint and --certificate-url.
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_APISERVERS_FILE",
        value_name = "FILE",
        conflicts_with = "kvstore_endpoint",
        requires_all = ["tls_ca", "token"],
        groups = ["client_certificate", "issuer"],
        help_heading = "Store"
    )]
    apiservers_file: Option<PathBuf>,
    /// CA certificates (PEM) that verify the store
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_TLS_CA",
        value_name = "FILE",
        requires = "client_certificate",
        help_heading = "Store"
    )]
    tls_ca: Option<PathBuf>,
    /// Client certificate (PEM) of the agent, if it is not issued by --certificate-url
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_TLS_CERT",
        value_name = "FILE",
        requires_all = ["tls_ca", "tls_key"],
        group = "client_certificate",
        help_heading = "Store"
    )]
    tls_cert: Option<PathBuf>,
    /// Private key (PEM) of the client certificate
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_TLS_KEY",
        value_name = "FILE",
        requires_all = ["tls_ca", "tls_cert"],
        help_heading = "Store"
    )]
    tls_key: Option<PathBuf>,
    /// URL where an apiserver issues client certificates, on Kubernetes (repeatable, or separated by commas)
    ///
    /// Use it in place of --tls-cert and --tls-key. --tls-ca verifies this URL, too. The agent proves its
    /// identity with --token, and keeps key and certificate in its state directory.
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_CERTIFICATE_URL",
        value_name = "URL",
        value_delimiter = ',',
        requires_all = ["tls_ca", "token"],
        groups = ["client_certificate", "issuer"],
        help_heading = "Store"
    )]
    certificate_url: Vec<String>,
    /// File with the service account token of this pod, for the audience landbridge.io
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_TOKEN",
        value_name = "FILE",
        requires = "issuer",
        help_heading = "Store"
    )]
    token: Option<PathBuf>,
    /// Read the stores of connected clusters, instead of the apiserver's copies. The apiserver needs --direct-peers, too
    ///
    /// The node then follows those clusters while its own apiserver is down.
    #[arg(long, env = "LANDBRIDGE_AGENT_DIRECT_PEERS", help_heading = "Store")]
    direct_peers: bool,

    /// Network interfaces that lead to other nodes or to the outside: at most four, separated by commas [default: all with a route]
    ///
    /// Pods reach the outside with the interface's address, and services answer there. `eth+` stands for all whose names begin
    /// with `eth`, and `!tailscale0` excludes an interface. You can also give an IP address
    /// of the node. The agent then finds the uplinks itself, and uses this address on the interface that has it.
    #[arg(
        long = "uplink",
        env = "LANDBRIDGE_AGENT_UPLINK",
        value_name = "INTERFACE",
        value_delimiter = ',',
        help_heading = "Network"
    )]
    uplinks: Vec<String>,
    /// Largest packet that the network between all nodes forwards, in bytes [default: the smallest MTU of the uplinks]
    ///
    /// Set it if a part of the network has a smaller MTU than the uplinks, such as a VPN between clusters. The agent
    /// subtracts the size of tunnel headers. It applies to new pods.
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_MTU",
        value_name = "BYTES",
        help_heading = "Network"
    )]
    mtu: Option<u32>,
    /// New connections avoid nodes with a longer round trip, while services have other backends
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_MAX_ROUND_TRIP",
        value_name = "DURATION",
        default_value = "400ms",
        help_heading = "Network"
    )]
    max_round_trip: humantime::Duration,
    /// How packets reach pods on other nodes
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_ROUTING",
        value_name = "MODE",
        value_enum,
        default_value_t = Routing::Overlay,
        help_heading = "Network"
    )]
    routing: Routing,
    /// Protocol of tunnels, vxlan or geneve, the same on all nodes of all connected clusters
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_TUNNEL_PROTOCOL",
        value_name = "PROTOCOL",
        default_value = "vxlan",
        help_heading = "Network"
    )]
    tunnel_protocol: TunnelProtocol,
    /// UDP port of tunnels, the same on all nodes of all connected clusters [default: 8472; 6081 for Geneve]
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_TUNNEL_PORT",
        value_name = "PORT",
        help_heading = "Network"
    )]
    tunnel_port: Option<NonZeroU16>,
    /// The node ports of the cluster, as --service-node-port-range of kube-apiserver
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_NODE_PORT_RANGE",
        value_name = "FIRST-LAST",
        default_value_t,
        help_heading = "Network"
    )]
    node_port_range: NodePortRange,
    /// Masquerade pod traffic to addresses outside of all connected clusters
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_MASQUERADE",
        action = clap::ArgAction::Set,
        default_value_t = true,
        value_name = "BOOL",
        help_heading = "Network"
    )]
    masquerade: bool,
    /// Source ports for masqueraded traffic
    ///
    /// The range must not overlap --node-port-range. Reserve the ports in the kernel parameter
    /// `net.ipv4.ip_local_reserved_ports`, or sockets of the node may get them and receive no replies. If this can
    /// happen, the agent logs the command for it.
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_MASQUERADE_PORTS",
        value_name = "FIRST-LAST",
        default_value = "10000-29999",
        value_parser = masquerade_ports,
        help_heading = "Network"
    )]
    masquerade_ports: RangeInclusive<u16>,
    #[command(flatten)]
    services: ServiceArgs,
    #[command(flatten)]
    others: OtherNetworkArgs,
    /// Report traffic that policies would deny, but forward it
    ///
    /// `landbridge-agent monitor --verdict AUDIT` shows this traffic. Use it to test policies before they are
    /// enforced.
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_POLICY_AUDIT_MODE",
        help_heading = "Network"
    )]
    policy_audit_mode: bool,
    #[command(flatten)]
    host_policies: HostPolicyArgs,
    /// The answer to a DNS query that no policy allows
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_DNS_DENIAL",
        value_name = "CODE",
        value_enum,
        default_value_t,
        help_heading = "Network"
    )]
    dns_denial: DnsDenial,
    #[command(flatten)]
    encryption: EncryptionArgs,

    #[command(flatten)]
    edge: EdgeArgs,

    /// How BPF programs attach to network interfaces
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_TC",
        value_name = "MODE",
        default_value = "auto",
        help_heading = "BPF"
    )]
    tc: TcMode,
    /// Maximum size of a BPF map in entries, such as policy=524288 (repeatable, or separated by commas)
    ///
    /// Metrics: `landbridge_agent_map_entries` and, for the size, `landbridge_agent_map_max_entries`.
    /// Connections continue when a size changes. Maps: `ipcache`, `cidrs`, `endpoints`, `policy`, `services`,
    /// `backends`, `tables` (Maglev), `sources` (loadBalancerSourceRanges), `affinity`, `connections`,
    /// `fragments`, `masquerade`, `service_flows`, `sockets`, `udp_peers` and `events` (in bytes).
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_MAP_SIZE",
        value_name = "MAP=SIZE",
        value_delimiter = ',',
        value_parser = map_size,
        help_heading = "BPF"
    )]
    map_size: Vec<(String, u32)>,
    /// Root of the cgroup v2 hierarchy, where programs select backends for sockets
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_CGROUP",
        value_name = "DIR",
        default_value = "/sys/fs/cgroup",
        help_heading = "BPF"
    )]
    cgroup: PathBuf,

    /// Unix socket for the CNI plugin and `landbridge-agent monitor`
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_SOCKET",
        value_name = "PATH",
        default_value = "/run/landbridge/agent.sock",
        help_heading = "Files and ports"
    )]
    socket: PathBuf,
    #[command(flatten)]
    places: Places,
    /// Addresses for /healthz, /readyz and /metrics (repeatable, or separated by commas)
    ///
    /// Each serves all three paths. A value replaces both defaults.
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_STATUS_ADDRESS",
        value_name = "IP:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:9879,0.0.0.0:9962",
        help_heading = "Files and ports"
    )]
    status_address: Vec<SocketAddr>,
    /// Serve kube-proxy's ports: 10256 (/healthz, for load balancers) and 10249 (/proxyMode)
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_KUBE_PROXY_PORTS",
        help_heading = "Files and ports"
    )]
    kube_proxy_ports: bool,

    #[command(flatten)]
    hubble: HubbleArgs,

    #[command(flatten)]
    pub log: LogArgs,
}

/// Settings for services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::Args)]
pub struct ServiceArgs {
    /// Choose backends at `connect()` only for programs of the node; for pods, do it in their packets
    ///
    /// As `socketLB.hostNamespaceOnly` in Cilium. Service meshes with sidecars, such as Istio, need it: their proxies have
    /// to see the address of the service.
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_HOST_SOCKETS_ONLY",
        help_heading = "Network"
    )]
    pub host_sockets_only: bool,
    /// Serve node ports at the loopback addresses, too, for programs on the node
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_LOCALHOST_NODE_PORTS",
        help_heading = "Network"
    )]
    pub localhost_node_ports: bool,
}

/// Settings for a node with another network.
#[derive(Clone, Copy, Debug, clap::Args)]
struct OtherNetworkArgs {
    /// With false, kube-proxy runs, too. It answers load balancers, and keeps the connections that it has
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_KUBE_PROXY_REPLACEMENT",
        action = clap::ArgAction::Set,
        default_value_t = true,
        value_name = "BOOL",
        help_heading = "Network"
    )]
    kube_proxy_replacement: bool,
    /// Leave pods and services to the former CNI until the node has the label landbridge.io/migrated=true
    #[arg(long, env = "LANDBRIDGE_AGENT_MIGRATION", help_heading = "Network")]
    migration: bool,
    /// Run behind a CNI that keeps the addresses and routes of pods, and beside kube-proxy
    ///
    /// It overrides --routing and --masquerade. The apiserver needs --ipam chained.
    #[arg(long, env = "LANDBRIDGE_AGENT_CHAINED", help_heading = "Network")]
    chained: bool,
}

/// Settings for host policies.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct HostPolicyArgs {
    /// Like --policy-audit-mode, but only for the policies of the node itself (`nodeSelector`)
    #[arg(
        long = "host-policy-audit-mode",
        env = "LANDBRIDGE_AGENT_HOST_POLICY_AUDIT_MODE",
        help_heading = "Network"
    )]
    is_audited: bool,
    /// A server that the node may call whatever its policies say (repeatable, or separated by commas)
    ///
    /// The store and the servers of the Kubernetes API need no entry, but a load balancer before them does. A name opens its
    /// port at all addresses, and DNS.
    #[arg(
        long = "host-policy-exempt",
        env = "LANDBRIDGE_AGENT_HOST_POLICY_EXEMPT",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        value_parser = |text: &str| host_and_port(text).map(|_| text.to_owned()).ok_or("use HOST:PORT, such as 10.0.0.1:6443"),
        help_heading = "Network"
    )]
    exempt: Vec<String>,
}

/// Settings for WireGuard. Whether traffic is encrypted is a setting of the cluster and of its connections.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct EncryptionArgs {
    /// What runs WireGuard, if traffic is encrypted
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_WIREGUARD",
        value_name = "MODE",
        default_value = "auto",
        help_heading = "Network"
    )]
    pub(crate) wireguard: WireGuardMode,
    /// Replace the WireGuard key of the node after this time; 0s for never
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_KEY_LIFETIME",
        value_name = "DURATION",
        default_value = "30d",
        help_heading = "Network"
    )]
    pub(crate) key_lifetime: humantime::Duration,
}

/// Splits `HOST:PORT`, which may be part of a URL.
fn host_and_port(text: &str) -> Option<(&str, u16)> {
    let authority = text
        .split_once("://")
        .map_or(text, |(_, rest)| rest)
        .trim_end_matches('/');
    let (host, port) = authority.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
        .filter(|(host, port)| !host.is_empty() && *port != 0)
}

/// Settings for Hubble's clients.
#[derive(Debug, clap::Args)]
struct HubbleArgs {
    /// Keep recent flows for Hubble's command line, Hubble Relay and the metrics `hubble_*`
    #[arg(
        long = "hubble",
        env = "LANDBRIDGE_AGENT_HUBBLE",
        action = clap::ArgAction::Set,
        default_value_t = true,
        value_name = "BOOL",
        help_heading = "Hubble"
    )]
    is_enabled: bool,
    /// Unix socket for Hubble's clients on this node. The default is that of Cilium
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_HUBBLE_SOCKET",
        value_name = "PATH",
        default_value = "/run/cilium/hubble.sock",
        help_heading = "Hubble"
    )]
    hubble_socket: PathBuf,
    /// Address for the apiserver and Hubble Relay, with the same port on all nodes. It is open with --hubble false, too
    ///
    /// It needs TLS: without --tls-ca, the agent does not listen there. Clients need a certificate for the user
    /// `hubble-<cluster>`, which `landbridge-apiserver certificate` issues.
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_HUBBLE_LISTEN",
        value_name = "IP:PORT",
        default_value = "[::]:4244",
        help_heading = "Hubble"
    )]
    hubble_listen: SocketAddr,
    /// Memory for recent flows, in MiB. Each MiB has room for about 5,000
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_HUBBLE_BUFFER",
        value_name = "MIB",
        default_value_t = 16,
        value_parser = clap::value_parser!(u16).range(1..=4096),
        help_heading = "Hubble"
    )]
    hubble_buffer: u16,
    /// Leave the queries of URLs out of flows
    #[arg(
        long = "hubble-redact-http-urlquery",
        env = "LANDBRIDGE_AGENT_HUBBLE_REDACT_HTTP_URLQUERY",
        value_name = "BOOL",
        default_value_t = true,
        action = clap::ArgAction::Set,
        help_heading = "Hubble"
    )]
    redacts_queries: bool,
    /// Show the values of these HTTP headers in flows, separated by commas
    #[arg(
        long = "hubble-redact-http-headers-allow",
        env = "LANDBRIDGE_AGENT_HUBBLE_REDACT_HTTP_HEADERS_ALLOW",
        value_name = "NAMES",
        value_delimiter = ',',
        help_heading = "Hubble"
    )]
    shown_headers: Vec<String>,
    /// Largest number of flows per second and CPU. Further ones are missing in Hubble, its metrics and `monitor`
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_EVENTS_PER_SECOND",
        value_name = "N",
        default_value = "10000",
        help_heading = "Hubble"
    )]
    events_per_second: NonZeroU32,
}

impl HubbleArgs {
    fn config(self) -> ServerConfig {
        let hubble = HubbleConfig {
            socket: self.hubble_socket,
            buffer_bytes: usize::from(self.hubble_buffer) << 20,
        };
        ServerConfig {
            listen: self.hubble_listen,
            hubble: self.is_enabled.then_some(hubble),
        }
    }
}

const EXAMPLES: &str = "\
Commands:
  landbridge-agent monitor    Display packet drops, policy verdicts, connections and service calls
  landbridge-agent cleanup    Remove everything that the agent keeps on this node

Example:
  landbridge-agent --cluster paris --cluster-id 1 --node node-1 --uplink eth0 \\
    --kvstore-endpoint https://10.0.0.1:2379 --tls-ca ca.crt --tls-cert agent.crt --tls-key agent.key";

/// Where the agent keeps things that stay when it stops.
#[derive(Clone, Debug, clap::Args)]
#[expect(
    clippy::struct_field_names,
    reason = "these are the names of the flags"
)]
pub(crate) struct Places {
    /// Directory for pinned programs and maps, on a BPF filesystem
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_BPF_DIR",
        value_name = "DIR",
        default_value = "/sys/fs/bpf/landbridge",
        help_heading = "Files and ports"
    )]
    pub(crate) bpf_dir: PathBuf,
    /// Directory for state that must survive a restart
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_STATE_DIR",
        value_name = "DIR",
        default_value = "/var/lib/landbridge/agent",
        help_heading = "Files and ports"
    )]
    pub(crate) state_dir: PathBuf,
    /// Directory for the CNI plugin [default: neither install nor remove it]
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_CNI_BIN_DIR",
        value_name = "DIR",
        requires = "cni_conf_dir",
        help_heading = "Files and ports"
    )]
    cni_bin_dir: Option<PathBuf>,
    /// Write the configuration of the CNI plugin to this directory [default: write none]
    #[arg(
        long,
        env = "LANDBRIDGE_AGENT_CNI_CONF_DIR",
        value_name = "DIR",
        requires = "cni_bin_dir",
        help_heading = "Files and ports"
    )]
    cni_conf_dir: Option<PathBuf>,
}

impl Places {
    /// `None` if the agent does not install the CNI plugin.
    pub(crate) fn cni_dirs(&self) -> Option<CniDirs> {
        let (plugins, configuration) = (self.cni_bin_dir.clone()?, self.cni_conf_dir.clone()?);
        Some(CniDirs {
            plugins,
            configuration,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum TcMode {
    /// tcx if the kernel has it, otherwise clsact
    Auto,
    /// tcx links (Linux 6.6 or later)
    Tcx,
    /// Filters of a clsact qdisc
    Clsact,
}

/// Validated settings of the agent.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub struct Config {
    pub cluster: ClusterName,
    pub cluster_id: ClusterId,
    pub node: ObjectName,
    pub store: ClientOptions,
    /// With it, `store` has no endpoints.
    pub(crate) apiservers_file: Option<PathBuf>,
    /// `None` if the files of the certificate are made by hand, or the store has no TLS.
    pub(crate) certificate_source: Option<CertificateSource>,
    pub(crate) has_direct_peers: bool,
    /// Unix socket of the node API.
    pub socket: PathBuf,
    pub state_dir: PathBuf,
    /// `None` if the agent does not install the CNI plugin.
    pub(crate) cni_dirs: Option<CniDirs>,
    pub(crate) has_kube_proxy_ports: bool,
    pub(crate) is_beside_kube_proxy: bool,
    pub(crate) other_cni: OtherCni,
    /// Addresses for probes and metrics.
    pub status_addresses: Vec<SocketAddr>,
    /// Directory on a BPF filesystem.
    pub bpf_dir: PathBuf,
    /// Root of the cgroup v2 hierarchy.
    pub cgroup: PathBuf,
    /// Interface that leads to other nodes, or its address; `None` for that of the default route.
    pub uplinks: Vec<String>,
    /// Replaces the MTU of the uplinks, in bytes.
    pub mtu: Option<u32>,
    /// A path with a longer round trip is slow.
    pub max_round_trip: Duration,
    /// How programs attach to interfaces. `None` for the best way that the kernel supports.
    pub attachment: Option<Attachment>,
    pub routing: Routing,
    pub ports: PortSettings,
    pub masquerade: bool,
    pub services: ServiceArgs,
    pub masquerade_ports: RangeInclusive<u16>,
    pub policy_audit_mode: bool,
    pub(crate) host_policies: HostPolicyArgs,
    pub proxy: Options,
    pub(crate) encryption: EncryptionArgs,
    pub(crate) edge: EdgeArgs,
    /// Limit of the events that each CPU reports.
    pub events_per_second: NonZeroU32,
    pub server: ServerConfig,
    pub map_sizes: MapSizes,
}

impl Config {
    /// The folder that the agent shares with the proxy.
    pub(crate) fn proxy_folder(&self) -> Folder {
        Folder(self.socket.with_file_name("proxy"))
    }

    /// The folder that the agent shares with `landbridge-wireguard`.
    pub(crate) fn wireguard_folder(&self) -> PathBuf {
        self.socket.with_file_name("wireguard")
    }

    /// Whether the node only reports what its own policies deny.
    pub(crate) const fn audits_host_policies(&self) -> bool {
        self.policy_audit_mode || self.host_policies.is_audited
    }

    /// The settings for host policies, with the connections that the agent needs.
    pub(crate) fn host_settings(&self) -> HostSettings {
        const DNS_PORT: u16 = 53;
        let certificates = self
            .certificate_source
            .iter()
            .flat_map(|source| &source.urls);
        let servers = self
            .store
            .endpoints
            .iter()
            .chain(certificates)
            .chain(&self.host_policies.exempt);
        let to_servers = servers
            .filter_map(|url| host_and_port(url))
            .flat_map(|(host, port)| match host.parse::<IpAddr>() {
                Ok(address) => vec![Exemption::to(address.into(), port)],
                Err(_) => vec![Exemption::to_any(port), Exemption::to_any(DNS_PORT)],
            });
        let to_moving = self
            .apiservers_file
            .iter()
            .flat_map(|_| [STORE_PORT, CERTIFICATE_PORT].map(Exemption::to_any));
        let exemptions = to_servers
            .chain(to_moving)
            .chain([Exemption::between_nodes(self.server.listen.port())])
            .collect();
        HostSettings {
            is_audited: self.audits_host_policies(),
            exemptions,
        }
    }

    /// The settings that switch parts of the BPF programs on, as [`NodeConfig::flags`].
    pub(crate) fn datapath_flags(&self) -> u32 {
        let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };
        flag(self.routing == Routing::Direct, NodeConfig::DIRECT)
            | flag(self.masquerade, NodeConfig::MASQUERADE)
            | flag(
                self.services.host_sockets_only,
                NodeConfig::HOST_SOCKETS_ONLY,
            )
            | flag(self.is_beside_kube_proxy, NodeConfig::BESIDE_KUBE_PROXY)
            | flag(self.other_cni == OtherCni::Migration, NodeConfig::MIGRATION)
            | flag(self.other_cni == OtherCni::Chained, NodeConfig::CHAINED)
            | flag(
                self.edge.acceleration != Acceleration::Disabled,
                NodeConfig::XDP,
            )
            | flag(
                self.ports.tunnel_protocol == TunnelProtocol::Geneve,
                NodeConfig::GENEVE,
            )
    }
}

impl TryFrom<Args> for Config {
    type Error = anyhow::Error;

    fn try_from(args: Args) -> Result<Self, Self::Error> {
        let (masquerade, node_ports) = (&args.masquerade_ports, args.node_port_range.ports());
        ensure!(
            masquerade.end() < node_ports.start() || node_ports.end() < masquerade.start(),
            "--masquerade-ports: {}-{} overlaps the NodePort range {}; use other ports",
            masquerade.start(),
            masquerade.end(),
            args.node_port_range
        );
        let OtherNetworkArgs {
            kube_proxy_replacement,
            migration,
            chained,
        } = args.others;
        let other_cni = match (migration, chained) {
            (false, false) => OtherCni::None,
            (true, false) => OtherCni::Migration,
            (false, true) => OtherCni::Chained,
            (true, true) => {
                bail!("--chained: a migration replaces the other CNI; leave out --migration")
            }
        };
        args.edge.check(other_cni)?;
        let is_beside_kube_proxy = chained || !kube_proxy_replacement;
        let issued = args.token.map(|token| (args.certificate_url, token));
        let (certificate, key) = if issued.is_some() {
            let file = |name| Some(args.places.state_dir.join(name));
            (file("client.crt"), file("client.key"))
        } else {
            (args.tls_cert, args.tls_key)
        };
        let tls = match (args.tls_ca, certificate, key) {
            (Some(ca), Some(certificate), Some(key)) => Some(TlsFiles {
                ca,
                certificate,
                key,
                server_name: None,
            }),
            _ => None,
        };
        let certificate_source = issued
            .zip(tls.clone())
            .map(|((urls, token), files)| CertificateSource { urls, token, files });
        let mut map_sizes = MapSizes::default();
        for (name, size) in &args.map_size {
            map_sizes
                .set(name, *size)
                .expect("the parser has checked it");
        }
        Ok(Self {
            cluster: args.cluster,
            cluster_id: ClusterId::new(args.cluster_id, args.max_clusters)?,
            node: args.node,
            store: ClientOptions {
                endpoints: args.kvstore_endpoint,
                tls,
                request_timeout: REQUEST_TIMEOUT,
            },
            apiservers_file: args.apiservers_file,
            certificate_source,
            socket: args.socket,
            cni_dirs: args.places.cni_dirs(),
            has_kube_proxy_ports: args.kube_proxy_ports && !is_beside_kube_proxy,
            is_beside_kube_proxy,
            other_cni,
            has_direct_peers: args.direct_peers,
            state_dir: args.places.state_dir,
            status_addresses: args.status_address,
            bpf_dir: args.places.bpf_dir,
            cgroup: args.cgroup,
            uplinks: args.uplinks,
            mtu: args.mtu,
            max_round_trip: args.max_round_trip.into(),
            attachment: match args.tc {
                TcMode::Auto => None,
                TcMode::Tcx => Some(Attachment::Tcx),
                TcMode::Clsact => Some(Attachment::Clsact),
            },
            routing: if chained {
                Routing::Direct
            } else {
                args.routing
            },
            ports: PortSettings {
                tunnel: args
                    .tunnel_port
                    .map_or(args.tunnel_protocol.default_port(), NonZeroU16::get),
                tunnel_protocol: args.tunnel_protocol,
                node_ports: args.node_port_range,
            },
            masquerade: args.masquerade && !chained,
            services: args.services,
            masquerade_ports: args.masquerade_ports,
            policy_audit_mode: args.policy_audit_mode,
            host_policies: args.host_policies,
            proxy: Options {
                dns_denial: args.dns_denial,
                shows_queries: !args.hubble.redacts_queries,
                shown_headers: args
                    .hubble
                    .shown_headers
                    .iter()
                    .map(|name| name.to_lowercase())
                    .collect(),
            },
            encryption: args.encryption,
            edge: args.edge,
            events_per_second: args.hubble.events_per_second,
            server: args.hubble.config(),
            map_sizes,
        })
    }
}

fn map_size(text: &str) -> Result<(String, u32), String> {
    let (name, size) = text
        .split_once('=')
        .ok_or("no size, use MAP=SIZE such as policy=524288")?;
    let size = size
        .parse()
        .map_err(|_| format!("size {size:?} is not a number"))?;
    MapSizes::default()
        .set(name, size)
        .map_err(|error| error.to_string())?;
    Ok((name.to_owned(), size))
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

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use landbridge_bpf_loader::maps::MASQUERADE_PORTS;

    use super::*;

    const REQUIRED: [&str; 11] = [
        "landbridge-agent",
        "--cluster",
        "a",
        "--cluster-id",
        "1",
        "--node",
        "a1",
        "--kvstore-endpoint",
        "http://172.30.1.1:2379",
        "--uplink",
        "eth0",
    ];

    #[test]
    fn help_names_every_map() {
        Args::command().debug_assert();
        let help = Args::command().render_long_help().to_string();
        let help: String = help.split_whitespace().collect::<Vec<_>>().join(" ");
        for (map, _) in MapSizes::default().fields() {
            assert!(help.contains(&format!("`{map}`")), "{map} is not in {help}");
        }
    }

    #[test]
    fn flags_become_settings_and_invalid_ones_are_refused() {
        let config = Config::try_from(Args::try_parse_from(REQUIRED).unwrap()).unwrap();
        assert_eq!((config.cluster_id.get(), config.store.tls), (1, None));
        assert_eq!(
            (config.routing, config.masquerade),
            (Routing::Overlay, true)
        );
        assert_eq!(config.masquerade_ports, MASQUERADE_PORTS);
        assert!(!config.policy_audit_mode);
        assert_eq!(config.map_sizes, MapSizes::default());
        let flags = [
            "--routing",
            "direct",
            "--masquerade",
            "false",
            "--masquerade-ports",
            "33000-39999",
        ];
        let flags = flags.into_iter().chain(["--policy-audit-mode"]);
        let flags = flags.chain([
            "--map-size",
            "policy=100,ipcache=200",
            "--map-size",
            "policy=300",
        ]);
        let flags = REQUIRED.into_iter().chain(flags);
        let config = Config::try_from(Args::try_parse_from(flags).unwrap()).unwrap();
        assert_eq!(
            (config.routing, config.masquerade),
            (Routing::Direct, false)
        );
        assert_eq!(config.masquerade_ports, 33_000..=39_999);
        assert!(config.policy_audit_mode);
        assert_eq!(
            config.map_sizes,
            MapSizes {
                policy: 300,
                ipcache: 200,
                ..MapSizes::default()
            }
        );
        for (more, expected) in [
            (["--tls-ca", "x"], "--tls-cert"),
            (["--max-clusters", "300"], "not 255 or 511"),
            (["--node", "A_1"], "not an object name"),
            (["--routing", "magic"], "[possible values: overlay, direct]"),
            (["--masquerade-ports", "10000"], "use FIRST-LAST"),
            (["--masquerade-ports", "2000-1000"], "use FIRST-LAST"),
            (["--masquerade-ports", "0-1000"], "use FIRST-LAST"),
            (
                ["--masquerade-ports", "20000-30000"],
                "overlaps the NodePort range 30000-32767",
            ),
            (
                ["--masquerade-ports", "1024-65535"],
                "overlaps the NodePort range 30000-32767",
            ),
            (
                ["--node-port-range", "20000,40000"],
                "overlaps the NodePort range 20000-40000",
            ),
            (["--node-port-range", "0-9"], "use FIRST-LAST"),
            (["--map-size", "policy"], "use MAP=SIZE"),
            (["--map-size", "policy=many"], "\"many\" is not a number"),
            (
                ["--map-size", "polices=5"],
                "ipcache, cidrs, endpoints, policy",
            ),
            (["--map-size", "events=5000"], "a power of two"),
        ] {
            let flags = REQUIRED
                .iter()
                .filter(|flag| **flag != "--node" && **flag != "a1");
            let node = if more[0] == "--node" {
                vec![]
            } else {
                vec!["--node", "a1"]
            };
            let args = Args::try_parse_from(flags.copied().chain(node).chain(more))
                .map_err(anyhow::Error::from);
            let error = args.and_then(Config::try_from).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn an_issued_certificate_is_in_the_state_directory() {
        let flags = [
            "--certificate-url",
            "https://a:2390,https://b:2390",
            "--tls-ca",
            "ca",
            "--token",
            "t",
            "--state-dir",
            "s",
        ];
        let config =
            Config::try_from(Args::try_parse_from(REQUIRED.into_iter().chain(flags)).unwrap())
                .unwrap();
        let files = config.store.tls.unwrap();
        assert_eq!(
            (files.certificate, files.key),
            ("s/client.crt".into(), "s/client.key".into())
        );
        assert_eq!(
            config.certificate_source.unwrap().urls,
            ["https://a:2390", "https://b:2390"]
        );
    }

    #[test]
    fn the_cluster_id_must_fit_the_mesh() {
        let flags = REQUIRED.map(|flag| if flag == "1" { "300" } else { flag });
        let error = Config::try_from(Args::try_parse_from(flags).unwrap()).unwrap_err();
        assert!(error.to_string().contains("300"), "{error}");
    }
}
