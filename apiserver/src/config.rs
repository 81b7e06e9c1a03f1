//! Command-line flags of `serve`, and the settings that follow from them.

use std::collections::BTreeSet;
use std::env::var_os;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use landbridge_kvstore_schema::{
    AddressRange, ClusterId, ClusterName, EncryptionMode, IpPrefix, Keyspace, MaxClusters,
    NodePortRange, Origin,
};
use landbridge_objects::addresses::{
    ClusterCidrs, is_host_address_range, is_host_range, overlap, url_host,
};
use landbridge_objects::addresses::{ExternalIps, Ipam};
use landbridge_objects::identities::LabelFilter;
use landbridge_objects::load_balancer_pool::LoadBalancerPool;

use crate::publish::ClusterFacts;
use crate::store::replicas::Replicas;
use landbridge_kvstore_server::{EtcdOptions, TlsFiles};

/// Port for clusters that have an invite.
const JOIN_PORT: u16 = 2391;

/// Run the apiserver of a cluster
///
/// The apiserver runs the cluster's store, publishes the cluster's objects in it, copies the records of
/// connected clusters into it, and serves the admin API.
#[derive(Args, Clone, Debug)]
#[command(after_help = SERVE_EXAMPLE)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub struct ServeArgs {
    /// Name of the cluster, unique among connected clusters
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_CLUSTER",
        value_name = "NAME",
        help_heading = "Cluster"
    )]
    pub cluster: String,
    /// ID of the cluster, from 1 to --max-clusters, unique among connected clusters
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_CLUSTER_ID",
        value_name = "ID",
        help_heading = "Cluster"
    )]
    pub cluster_id: u32,
    /// Maximum number of connected clusters: 255 or 511, the same in every cluster
    ///
    /// You cannot change it later, because the security identities of pods depend on it.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_MAX_CLUSTERS",
        value_name = "NUMBER",
        default_value_t = 255,
        help_heading = "Cluster"
    )]
    pub max_clusters: u32,
    /// Directory of Kubernetes manifests with the cluster's objects, for clusters without Kubernetes
    ///
    /// The apiserver watches the directory and publishes changes at once. Without this flag, it reads the
    /// Kubernetes API.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_MANIFESTS",
        value_name = "DIR",
        conflicts_with = "kubeconfig",
        help_heading = "Cluster"
    )]
    pub manifests: Option<PathBuf>,
    /// Credentials for the Kubernetes API
    ///
    /// Without this flag, the apiserver uses the service account of its pod.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_KUBECONFIG",
        value_name = "FILE",
        help_heading = "Cluster"
    )]
    pub kubeconfig: Option<PathBuf>,
    /// Namespace for copies of the cluster's CA, keys and identities, on Kubernetes
    ///
    /// They are in Secrets and ConfigMaps, and restored if the data directory is lost. With --manifests,
    /// copies are in the data directory.
    #[arg(
        long,
        env = "POD_NAMESPACE",
        value_name = "NAME",
        default_value = "landbridge-system",
        help_heading = "Cluster"
    )]
    pub namespace: String,
    /// Labels that define the security identity of a pod, in the syntax of Cilium's setting `labels`
    ///
    /// Regular expressions for the start of a label's key, separated by spaces. `!team` excludes labels. If there
    /// is an expression without `!`, only the labels that match one are included. By default, all labels are included
    /// except those that Kubernetes adds for each pod, job or zone.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_IDENTITY_LABELS",
        value_name = "PATTERNS",
        value_delimiter = ' ',
        help_heading = "Cluster"
    )]
    pub identity_labels: Vec<String>,

    /// IP ranges for pods, unique among connected clusters (repeatable, or separated by commas)
    ///
    /// A Node without `spec.podCIDRs` gets a /24 of the first IPv4 range, or a /64 if all ranges are IPv6. On Kubernetes,
    /// it gets one of each family.
    #[arg(
        long,
        alias = "pod-range",
        env = renamed("LANDBRIDGE_APISERVER_POD_CIDR", "LANDBRIDGE_APISERVER_POD_RANGE"),
        value_name = "CIDR",
        value_delimiter = ',',
        required = true,
        help_heading = "Network"
    )]
    pub pod_cidr: Vec<IpPrefix>,
    /// IP range for services, or one range each for IPv4 and IPv6 (separated by commas)
    ///
    /// Required with --manifests. On Kubernetes, omit the flag: the control plane has the ranges. Before
    /// Kubernetes 1.33, use the value of kube-apiserver's --service-cluster-ip-range.
    #[arg(
        long,
        alias = "service-range",
        env = renamed("LANDBRIDGE_APISERVER_SERVICE_CIDR", "LANDBRIDGE_APISERVER_SERVICE_RANGE"),
        value_name = "CIDR",
        value_delimiter = ',',
        help_heading = "Network"
    )]
    pub service_cidr: Vec<IpPrefix>,
    /// Where the pod CIDR of a node comes from
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_IPAM",
        value_name = "MODE",
        value_enum,
        default_value_t,
        help_heading = "Network"
    )]
    pub ipam: Ipam,
    /// Node ports for the services of --manifests, as --node-port-range of the agents
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_NODE_PORT_RANGE",
        value_name = "FIRST-LAST",
        default_value_t,
        help_heading = "Network"
    )]
    pub node_port_range: NodePortRange,
    /// Whether services get the addresses in their externalIPs
    ///
    /// Anyone who may create a service can then take the traffic to a host outside of the mesh. Limit that with
    /// --external-ip-cidr.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_EXTERNAL_IPS",
        action = clap::ArgAction::Set,
        default_value_t = false,
        value_name = "BOOL",
        help_heading = "Network"
    )]
    pub external_ips: bool,
    /// Range that externalIPs have to be in (repeatable, or separated by commas) [default: any]
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_EXTERNAL_IP_CIDR",
        value_name = "CIDR",
        value_delimiter = ',',
        help_heading = "Network"
    )]
    pub external_ip_cidr: Vec<IpPrefix>,
    /// Whether the nodes of this cluster encrypt the traffic of pods among each other, with WireGuard
    ///
    /// Between clusters, `clusterctl connect` decides.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_ENCRYPTION",
        action = clap::ArgAction::Set,
        default_value_t = false,
        value_name = "BOOL",
        help_heading = "Network"
    )]
    pub encryption: bool,

    /// Give the agents the keys for the stores of connected clusters. Agents with --direct-peers read them themselves
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_DIRECT_PEERS",
        help_heading = "Network"
    )]
    pub direct_peers: bool,

    /// Export the services that have a ServiceExport, and import those of connected clusters
    #[arg(long, env = "LANDBRIDGE_APISERVER_MCS_API", value_name = "BOOL", default_value_t = true, action = clap::ArgAction::Set,
        help_heading = "Network")]
    #[expect(clippy::doc_markdown, reason = "it is a help text")]
    pub mcs_api: bool,

    /// Serve Gateways and routes. It then reads the TLS Secrets and the ConfigMaps of all namespaces. With manifests, it always does
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_GATEWAY_API",
        help_heading = "Network"
    )]
    pub gateway_api: bool,

    /// Write endpoint slices with the backends of other clusters, for global services that ask for them
    #[arg(long, env = "LANDBRIDGE_APISERVER_SYNC_ENDPOINT_SLICES", value_name = "BOOL", default_value_t = true,
        action = clap::ArgAction::Set, help_heading = "Network")]
    pub sync_endpoint_slices: bool,

    /// Addresses for services of type LoadBalancer, in a network of the nodes, which announce them by ARP and NDP
    /// (repeatable, or separated by commas)
    ///
    /// Ranges such as 192.0.2.10-192.0.2.20 and 192.0.2.0/28, of one IP family or both. Without this flag, other load
    /// balancers assign addresses. Nothing else may use these addresses.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_LOAD_BALANCER_POOL",
        value_name = "RANGE",
        value_delimiter = ',',
        help_heading = "Network"
    )]
    pub load_balancer_pool: Vec<AddressRange>,
    /// Whether services without a loadBalancerClass get addresses of the pool
    ///
    /// If not, only services with the class landbridge.io/l2-announcer do.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_LOAD_BALANCER_DEFAULT",
        action = clap::ArgAction::Set,
        default_value_t = true,
        value_name = "BOOL",
        help_heading = "Network"
    )]
    pub load_balancer_default: bool,

    /// Address where the store listens
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_LISTEN",
        value_name = "IP:PORT",
        default_value = "0.0.0.0:2379",
        help_heading = "Store"
    )]
    pub listen: SocketAddr,
    /// URL where agents and other clusters reach the store (repeatable, or separated by commas)
    ///
    /// A single apiserver needs it. With --replicas, the default is the host of this replica and the port of --listen.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_ADVERTISE",
        value_name = "URL",
        value_delimiter = ',',
        required_unless_present = "placement",
        help_heading = "Store"
    )]
    pub advertise: Vec<String>,
    /// URL where other clusters reach the store through NAT, such as a forwarded port (repeatable, or separated by commas)
    ///
    /// They get it instead of --advertise, and of the addresses of the store's Service on Kubernetes.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_PUBLIC_URL",
        value_name = "URL",
        value_delimiter = ',',
        help_heading = "Store"
    )]
    pub public_url: Vec<String>,
    /// All replicas of the apiserver with their URLs for Raft, such as a1=https://10.0.0.1:2380 (repeatable, or
    /// separated by commas)
    ///
    /// Three replicas tolerate the loss of one. All need the same list. The first one creates the cluster. With
    /// --manifests, the others need its CA before their first start: copy `ca.crt` and `ca.key` from `pki/` in its
    /// data directory.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_REPLICAS",
        value_name = "NAME=URL",
        value_delimiter = ',',
        requires = "name",
        group = "placement",
        help_heading = "Store"
    )]
    pub replicas: Vec<String>,
    /// Address of the node, if Kubernetes places the replicas. They find each other through its API
    ///
    /// Raft uses the port after that of --listen. If half of the nodes with a replica are deleted, the store is rebuilt from its
    /// copies.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_NODE_ADDRESS",
        value_name = "IP",
        requires = "name",
        conflicts_with = "manifests",
        group = "placement",
        help_heading = "Store"
    )]
    pub node_address: Option<IpAddr>,
    /// Name of this replica in --replicas, or that of its node
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_NAME",
        value_name = "NAME",
        requires = "placement",
        help_heading = "Store"
    )]
    pub name: Option<String>,
    /// Continue with this replica alone, after most replicas have lost their data for good
    ///
    /// Writes that this replica has missed are lost. If it has no data either, it uses its backup. Start the others
    /// with an empty `store/` afterwards, and omit this flag from then on.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_FORCE_NEW_CLUSTER",
        requires = "replicas",
        help_heading = "Store"
    )]
    pub force_new_cluster: bool,
    #[command(flatten)]
    pub etcd: EtcdArgs,
    /// Address where agents on Kubernetes get their certificates, with the service account tokens of their
    /// pods
    ///
    /// Without it, issue certificates with `landbridge-apiserver certificate`.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_CERTIFICATE_LISTEN",
        value_name = "IP:PORT",
        conflicts_with = "manifests",
        help_heading = "Store"
    )]
    pub certificate_listen: Option<SocketAddr>,
    /// Longest validity of a certificate, such as 24h [default: 90 days for connected clusters, 30 days for agents on
    /// Kubernetes, 24 hours for pods, a year for all others]
    ///
    /// It only shortens the defaults. Less than 10m is refused. Certificates are renewed when two thirds of the time are over.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_CERTIFICATE_VALIDITY",
        value_name = "DURATION",
        value_parser = parse_validity,
        help_heading = "Store"
    )]
    pub certificate_validity: Option<Duration>,

    /// Directory for the store's data, the cluster's CA and its keys
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_DATA_DIR",
        value_name = "DIR",
        default_value = DEFAULT_DATA_DIR,
        help_heading = "Files and ports"
    )]
    pub data_dir: PathBuf,
    /// Unix socket of the admin API, for clusterctl
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_ADMIN_SOCKET",
        value_name = "PATH",
        default_value = DEFAULT_ADMIN_SOCKET,
        help_heading = "Files and ports"
    )]
    pub admin_socket: PathBuf,
    /// Another Unix socket of the admin API, at which clients can only read [default: none]
    ///
    /// Its group may open it. In a directory with the set-group-ID bit, that is the group of the directory.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_READER_SOCKET",
        value_name = "PATH",
        help_heading = "Files and ports"
    )]
    pub reader_socket: Option<PathBuf>,
    /// Also serve the admin API at this port of 127.0.0.1, for clusterctl through a port-forward of Kubernetes [default: off]
    ///
    /// Clients need a token of the service account landbridge-admin or landbridge-reader. clusterctl uses port 2392.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_ADMIN_PORT",
        value_name = "PORT",
        conflicts_with = "manifests",
        help_heading = "Files and ports"
    )]
    pub admin_port: Option<u16>,
    /// Address of the flow relay, for Hubble's clients and for clusters that may read flows, such as 0.0.0.0:4245
    /// [default: off]
    ///
    /// Clients need a certificate for the user `hubble-<cluster>`. `clusterctl observe` does not need the address.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_HUBBLE_RELAY_LISTEN",
        value_name = "IP:PORT",
        help_heading = "Files and ports"
    )]
    pub hubble_relay_listen: Option<SocketAddr>,
    /// Address for clusters that have an invite. The port is open only while there are invites [default: port 2391 of the
    /// address in --listen]
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_JOIN_LISTEN",
        value_name = "IP:PORT",
        help_heading = "Files and ports"
    )]
    pub join_listen: Option<SocketAddr>,
    /// Address for /healthz, /readyz and /metrics (repeatable, or separated by commas)
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_STATUS_ADDRESS",
        value_name = "IP:PORT",
        value_delimiter = ',',
        default_value = "0.0.0.0:9880",
        help_heading = "Files and ports"
    )]
    pub status_address: Vec<SocketAddr>,
    /// Keep working for this time after a signal
    ///
    /// A drain evicts the apiserver together with other pods. With a delay, it still publishes that they leave their services.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_SHUTDOWN_DELAY",
        value_name = "DURATION",
        default_value = "0s",
        help_heading = "Files and ports"
    )]
    pub shutdown_delay: humantime::Duration,
}

const SERVE_EXAMPLE: &str = "\
Example:
  landbridge-apiserver serve --cluster paris --cluster-id 1 --manifests manifests/ \\
    --pod-cidr 10.1.0.0/16,fd10:1::/32 --service-cidr 10.96.0.0/16,fd10:96::/112 \\
    --advertise https://192.0.2.7:2379";

const MIN_VALIDITY: Duration = Duration::from_mins(10);

pub const DEFAULT_ADMIN_SOCKET: &str = "/run/landbridge/admin.sock";
pub const DEFAULT_DATA_DIR: &str = "/var/lib/landbridge/apiserver";

/// Returns the name of the environment variable to read: `old` if only `old` is set, else `new`.
///
/// Old names of flags and variables are removed after one release.
fn renamed(new: &'static str, old: &'static str) -> &'static str {
    if var_os(new).is_none() && var_os(old).is_some() {
        old
    } else {
        new
    }
}

/// Parses a duration such as `24h`.
///
/// # Errors
/// If it is shorter than a renewal takes.
pub fn parse_validity(text: &str) -> Result<Duration, String> {
    let validity = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if validity < MIN_VALIDITY {
        Err("use 10m or more".to_owned())
    } else {
        Ok(validity)
    }
}

/// Where the cluster's objects come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectSource {
    /// A directory of manifests.
    Manifests(PathBuf),
    Kubernetes {
        /// Path of the kubeconfig file, or `None` to use the service account of this pod.
        kubeconfig: Option<PathBuf>,
        /// Namespace for copies of the cluster's CA, keys and identities.
        namespace: String,
    },
}

/// Validated settings of the apiserver.
#[derive(Clone, Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent settings"
)]
pub struct Config {
    /// Name and ID of the cluster, and the keyspace that it publishes in.
    pub origin: Origin,
    pub data_dir: PathBuf,
    pub source: ObjectSource,
    pub listen: SocketAddr,
    /// URLs of the store, `https://<host>:<port>`.
    pub advertise: Vec<String>,
    /// The list of apiserver replicas, or `None` if this is the only replica.
    pub replicas: Option<Replicas>,
    /// Whether Kubernetes places the replicas. If so, `replicas` only lists this replica until the other
    /// replicas are discovered at startup.
    pub is_placed: bool,
    /// The settings of the external etcd, or `None` if the store is embedded.
    pub etcd: Option<EtcdOptions>,
    /// Removes the other replicas from the store's cluster.
    pub force_new_cluster: bool,
    /// The listen address at which agents request their certificates.
    pub certificate_listen: Option<SocketAddr>,
    /// The maximum validity of all certificates except the CA certificate.
    pub certificate_validity: Option<Duration>,
    pub admin_socket: PathBuf,
    pub reader_socket: Option<PathBuf>,
    /// Where port-forwards of Kubernetes reach the admin API.
    pub admin_port: Option<u16>,
    /// Where Hubble's clients and other clusters read flows.
    pub hubble_relay_listen: Option<SocketAddr>,
    /// Where clusters with an invite connect.
    pub join_listen: SocketAddr,
    pub status_addresses: Vec<SocketAddr>,
    pub cidrs: ClusterCidrs,
    pub identity_labels: LabelFilter,
    pub external_ips: ExternalIps,
    /// The store URLs for other clusters, if they differ from the URLs that agents use.
    pub public_urls: Vec<String>,
    /// The encryption mode for traffic within the cluster.
    pub encryption: EncryptionMode,
    /// Whether agents may read the stores of peers.
    pub has_direct_peers: bool,
    pub has_mcs_api: bool,
    pub has_gateway_api: bool,
    pub syncs_slices: bool,
}

impl Config {
    pub const fn cluster(&self) -> &ClusterName {
        &self.origin.keyspace.cluster
    }

    pub fn has_other_replicas(&self) -> bool {
        self.is_placed
            || self
                .replicas
                .as_ref()
                .is_some_and(|replicas| replicas.others().next().is_some())
    }

    /// Returns the cluster settings that affect the published records.
    pub fn facts(&self) -> ClusterFacts {
        let replicas = self.replicas.as_ref();
        ClusterFacts {
            origin: self.origin.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            replica: replicas.map_or_else(
                || self.cluster().to_string(),
                |replicas| replicas.own().name.clone(),
            ),
            cidrs: self.cidrs.clone(),
            identity_labels: self.identity_labels.clone(),
            external_ips: self.external_ips.clone(),
            encryption: self.encryption,
            ports: self.ports(),
            has_mcs_api: self.has_mcs_api,
            syncs_slices: self.syncs_slices,
        }
    }

    /// The ports at which agents, other replicas and connected clusters call this apiserver.
    fn ports(&self) -> BTreeSet<u16> {
        let replicas = self
            .replicas
            .iter()
            .flat_map(|replicas| replicas.others().chain([replicas.own()]));
        let urls = self
            .advertise
            .iter()
            .chain(replicas.map(|replica| &replica.url));
        let listening = [
            Some(self.listen),
            Some(self.join_listen),
            self.certificate_listen,
            self.hubble_relay_listen,
        ];
        let listening = listening
            .into_iter()
            .flatten()
            .map(|address| address.port());
        urls.filter_map(|url| url.rsplit_once(':')?.1.parse().ok())
            .chain(listening)
            .collect()
    }

    /// Hosts that the store's certificate must be valid for.
    pub fn hosts(&self) -> Vec<String> {
        let replica = self.replicas.as_ref().map(|replicas| &replicas.own().url);
        let advertised = self.advertise.iter().chain(replica);
        let advertised = advertised
            .filter_map(|url| url_host(url))
            .map(str::to_owned);
        advertised.chain([self.listen.ip().to_string()]).collect()
    }
}

impl TryFrom<ServeArgs> for Config {
    type Error = anyhow::Error;

    fn try_from(mut args: ServeArgs) -> anyhow::Result<Self> {
        let cluster = ClusterName::new(&args.cluster).context("--cluster")?;
        let max = max_clusters(args.max_clusters)?;
        let cluster_id = ClusterId::new(args.cluster_id, max).context("--cluster-id")?;

        if let Some((address, name)) = args.node_address.zip(args.name.as_ref()) {
            let port = args
                .listen
                .port()
                .checked_add(1)
                .context("--listen: Raft needs the next port")?;
            args.replicas = vec![format!("{name}=https://{}", SocketAddr::new(address, port))];
        }
        let replicas = Replicas::parse(&args.replicas, args.name.as_deref())?;

        let default_url = replicas
            .as_ref()
            .map(|replicas| replicas.own().url_with_port(args.listen.port()));
        let advertise = if args.advertise.is_empty() {
            default_url.into_iter().collect()
        } else {
            args.advertise
        };
        check_store_urls(&advertise, &args.public_url)?;

        let source = match args.manifests {
            Some(dir) => {
                ensure!(
                    dir.is_dir(),
                    "--manifests: {} is not a directory; create it, or use the directory with the cluster's \
                     manifests",
                    dir.display()
                );
                ObjectSource::Manifests(dir)
            }
            None => ObjectSource::Kubernetes {
                kubeconfig: args.kubeconfig,
                namespace: args.namespace,
            },
        };

        let has_control_plane = matches!(source, ObjectSource::Kubernetes { .. });
        let pool = LoadBalancerPool {
            ranges: args.load_balancer_pool,
            is_default: args.load_balancer_default,
        };
        let cidrs = cluster_cidrs(args.pod_cidr, &args.service_cidr, has_control_plane, pool)?;
        ensure!(
            !(args.encryption && args.ipam == Ipam::Chained),
            "--encryption: Landbridge cannot encrypt behind another CNI; leave it out"
        );

        let config = Self {
            origin: Origin {
                keyspace: Keyspace::state(cluster),
                cluster_id,
            },
            data_dir: args.data_dir,
            source,
            listen: args.listen,
            advertise,
            public_urls: args.public_url,
            replicas,
            is_placed: args.node_address.is_some(),
            etcd: args.etcd.options()?,
            force_new_cluster: args.force_new_cluster,
            certificate_listen: args.certificate_listen,
            certificate_validity: args.certificate_validity,
            admin_socket: args.admin_socket,
            reader_socket: args.reader_socket,
            admin_port: args.admin_port,
            hubble_relay_listen: args.hubble_relay_listen,
            join_listen: args
                .join_listen
                .unwrap_or(SocketAddr::new(args.listen.ip(), JOIN_PORT)),
            status_addresses: args.status_address,
            cidrs: ClusterCidrs {
                node_ports: args.node_port_range,
                ipam: args.ipam,
                ..cidrs
            },
            identity_labels: LabelFilter::new(args.identity_labels.iter().map(String::as_str))
                .context("--identity-labels")?,
            has_direct_peers: args.direct_peers,
            has_mcs_api: args.mcs_api,
            has_gateway_api: args.gateway_api,
            syncs_slices: args.sync_endpoint_slices,
            encryption: if args.encryption {
                EncryptionMode::On
            } else {
                EncryptionMode::Off
            },
            external_ips: ExternalIps {
                is_enabled: args.external_ips,
                cidrs: args.external_ip_cidr,
                ..ExternalIps::default()
            },
        };
        Ok(config)
    }
}

/// Checks that the store advertises at least one URL, and that all of its URLs are valid.
fn check_store_urls(advertise: &[String], public_urls: &[String]) -> anyhow::Result<()> {
    ensure!(
        !advertise.is_empty(),
        "--advertise: missing URL, use https://<host>:<port>"
    );

    for (flag, urls) in [("--advertise", advertise), ("--public-url", public_urls)] {
        for url in urls {
            ensure!(
                url_host(url).is_some(),
                "{flag}: invalid URL {url:?}, use https://<host>:<port>"
            );
        }
    }
    Ok(())
}

/// Flags for an external etcd.
#[derive(Clone, Debug, Default, clap::Args)]
#[expect(clippy::struct_field_names, reason = "they are the names of the flags")]
pub struct EtcdArgs {
    /// Keep the records in this etcd instead of the embedded store: URLs of its members, separated by commas
    ///
    /// Agents and connected clusters still connect to the apiservers, which check their permissions.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_KVSTORE_ENDPOINTS",
        value_name = "URLS",
        value_delimiter = ',',
        conflicts_with = "force_new_cluster",
        help_heading = "External etcd"
    )]
    kvstore_endpoints: Vec<String>,
    /// CA certificate of its members
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_KVSTORE_CA",
        value_name = "FILE",
        requires = "kvstore_endpoints",
        help_heading = "External etcd"
    )]
    kvstore_ca: Option<PathBuf>,
    /// Client certificate. Its user has to read and write the keys below cilium/ and landbridge/
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_KVSTORE_CERT",
        value_name = "FILE",
        requires = "kvstore_endpoints",
        help_heading = "External etcd"
    )]
    kvstore_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_KVSTORE_KEY",
        value_name = "FILE",
        requires = "kvstore_endpoints",
        help_heading = "External etcd"
    )]
    kvstore_key: Option<PathBuf>,
}

impl EtcdArgs {
    fn options(self) -> anyhow::Result<Option<EtcdOptions>> {
        let endpoints = self.kvstore_endpoints;
        if endpoints.is_empty() {
            return Ok(None);
        }
        for url in &endpoints {
            ensure!(
                url_host(url).is_some(),
                "--kvstore-endpoints: invalid URL {url:?}, use https://<host>:<port>"
            );
        }

        let files = self.kvstore_ca.zip(self.kvstore_cert).zip(self.kvstore_key);
        let ((ca, certificate), key) = files.context(
            "--kvstore-endpoints: etcd needs mutual TLS; add --kvstore-ca, --kvstore-cert and --kvstore-key",
        )?;
        Ok(Some(EtcdOptions {
            endpoints,
            tls: TlsFiles {
                ca,
                certificate,
                key,
            },
        }))
    }
}

fn max_clusters(number: u32) -> anyhow::Result<MaxClusters> {
    let choices = [MaxClusters::Of255, MaxClusters::Of511];
    let choice = choices
        .into_iter()
        .find(|max| u32::from(max.get()) == number);
    choice.with_context(|| format!("--max-clusters: invalid number {number}, use 255 or 511"))
}

/// Validates the cluster's address ranges. With `has_control_plane`, Kubernetes assigns cluster IPs,
/// so the service CIDRs are optional.
fn cluster_cidrs(
    pods: Vec<IpPrefix>,
    services: &[IpPrefix],
    has_control_plane: bool,
    load_balancers: LoadBalancerPool,
) -> anyhow::Result<ClusterCidrs> {
    let (services, services6) = match *services {
        [] if has_control_plane => (None, None),
        [IpPrefix::V4(v4)] => (Some(v4), None),
        [IpPrefix::V6(v6)] => (None, Some(v6)),
        [IpPrefix::V4(v4), IpPrefix::V6(v6)] | [IpPrefix::V6(v6), IpPrefix::V4(v4)] => {
            (Some(v4), Some(v6))
        }
        _ => bail!("--service-cidr: use one range, or one range each for IPv4 and IPv6"),
    };
    let cidrs = ClusterCidrs {
        pods,
        services,
        services6,
        load_balancers,
        ..ClusterCidrs::default()
    };

    if let Some(range) = cidrs
        .load_balancers
        .ranges
        .iter()
        .find(|range| !is_host_address_range(range))
    {
        bail!("--load-balancer-pool: {range} contains addresses that hosts cannot have");
    }

    let flagged_pods = cidrs.pods.iter().map(|cidr| ("--pod-cidr", *cidr));
    let all: Vec<_> = flagged_pods
        .chain(cidrs.service_cidrs().map(|cidr| ("--service-cidr", cidr)))
        .collect();
    for (index, (flag, cidr)) in all.iter().enumerate() {
        ensure!(
            is_host_range(cidr),
            "{flag}: {cidr} contains addresses that hosts cannot have"
        );
        if let Some((other_flag, other)) =
            all[..index].iter().find(|(_, other)| overlap(other, cidr))
        {
            bail!("{flag}: {cidr} overlaps {other} of {other_flag}; use separate ranges");
        }
        if let Some(range) = cidrs
            .load_balancers
            .ranges
            .iter()
            .find(|range| range.overlaps(cidr))
        {
            bail!(
                "--load-balancer-pool: {range} overlaps {cidr} of {flag}; use free addresses of the nodes' network"
            );
        }
    }
    Ok(cidrs)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::{Command, FromArgMatches};

    use super::*;

    fn args(dir: &Path) -> ServeArgs {
        ServeArgs {
            cluster: "paris".to_owned(),
            cluster_id: 7,
            max_clusters: 255,
            ipam: Ipam::Kubernetes,
            node_port_range: "30000-32767".parse().unwrap(),
            data_dir: dir.join("data"),
            manifests: Some(dir.to_owned()),
            kubeconfig: None,
            namespace: "landbridge-system".to_owned(),
            listen: "127.0.0.1:0".parse().unwrap(),
            advertise: vec![
                "https://192.0.2.7:2379".to_owned(),
                "https://[fd00::7]:2379".to_owned(),
            ],
            replicas: vec![],
            node_address: None,
            name: None,
            etcd: EtcdArgs::default(),
            force_new_cluster: false,
            certificate_listen: None,
            certificate_validity: None,
            admin_socket: dir.join("admin.sock"),
            reader_socket: None,
            admin_port: None,
            hubble_relay_listen: None,
            join_listen: None,
            status_address: vec!["127.0.0.1:0".parse().unwrap()],
            shutdown_delay: Duration::ZERO.into(),
            pod_cidr: vec!["10.7.0.0/16".parse().unwrap()],
            service_cidr: vec!["10.96.0.0/16".parse().unwrap()],
            identity_labels: vec!["app".to_owned()],
            external_ips: true,
            encryption: false,
            direct_peers: false,
            mcs_api: true,
            gateway_api: false,
            sync_endpoint_slices: true,
            public_url: Vec::new(),
            external_ip_cidr: Vec::new(),
            load_balancer_pool: vec![],
            load_balancer_default: true,
        }
    }

    #[test]
    fn valid_settings_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::try_from(args(dir.path())).unwrap();
        assert_eq!(config.hosts(), ["192.0.2.7", "fd00::7", "127.0.0.1"]);
        assert_eq!(config.cluster().as_str(), "paris");
        let mut ipv6 = args(dir.path());
        ipv6.pod_cidr = vec!["fd10:7::/32".parse().unwrap()];
        ipv6.service_cidr = vec!["fd10:96::/112".parse().unwrap()];
        Config::try_from(ipv6).unwrap();
    }

    #[test]
    fn an_error_names_the_flag_and_its_value() {
        let dir = tempfile::tempdir().unwrap();
        let refused = |change: fn(&mut ServeArgs), expected: &str| {
            let mut args = args(dir.path());
            change(&mut args);
            let error = format!("{:#}", Config::try_from(args).unwrap_err());
            assert!(error.contains(expected), "{error}");
        };
        refused(
            |args| args.cluster = "Paris".to_owned(),
            "--cluster: cluster name \"Paris\"",
        );
        refused(
            |args| args.cluster_id = 0,
            "--cluster-id: cluster id 0 is not in 1..=255",
        );
        refused(|args| args.cluster_id = 256, "--cluster-id: cluster id 256");
        refused(
            |args| args.max_clusters = 256,
            "--max-clusters: invalid number 256",
        );
        refused(
            |args| args.advertise = vec!["http://192.0.2.7:2379".to_owned()],
            "--advertise: invalid URL \"http://",
        );
        refused(
            |args| args.advertise = vec!["https://192.0.2.7".to_owned()],
            "--advertise",
        );
        refused(
            |args| args.manifests = Some("missing".into()),
            "--manifests",
        );
        refused(
            |args| args.identity_labels.push("a(".to_owned()),
            "--identity-labels: invalid pattern \"a(\"",
        );
        refused(
            |args| args.service_cidr = vec!["10.7.1.0/24".parse().unwrap()],
            "--service-cidr: 10.7.1.0/24 overlaps",
        );
        refused(
            |args| args.service_cidr = vec!["fd10:96::/112".parse().unwrap(); 2],
            "--service-cidr: use one range",
        );
        refused(
            |args| args.load_balancer_pool = vec!["10.7.1.1-10.7.1.9".parse().unwrap()],
            "--load-balancer-pool: 10.7.1.1-10.7.1.9 overlaps 10.7.0.0/16 of --pod-cidr",
        );
        refused(
            |args| args.pod_cidr = vec!["127.0.0.0/16".parse().unwrap()],
            "--pod-cidr: 127.0.0.0/16 contains",
        );
    }

    #[test]
    fn certificates_are_valid_long_enough_to_be_renewed() {
        assert_eq!(parse_validity("24h"), Ok(Duration::from_hours(24)));
        assert!(parse_validity("9m").is_err() && parse_validity("10").is_err());
    }

    #[test]
    fn old_names_of_flags_still_work() {
        let command = ServeArgs::augment_args(Command::new("serve"));
        let required =
            "serve --cluster a --cluster-id 1 --manifests m --advertise https://a:2379".split(' ');
        let old = [
            "--pod-range",
            "10.1.0.0/16,fd10:1::/32",
            "--service-range",
            "10.96.0.0/16",
        ];
        let matches = command.try_get_matches_from(required.chain(old)).unwrap();
        let args = ServeArgs::from_arg_matches(&matches).unwrap();
        assert_eq!((args.pod_cidr.len(), args.service_cidr.len()), (2, 1));
    }
}
