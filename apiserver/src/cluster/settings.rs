//! The flags that describe the cluster, and the validated settings that all parts share.

use std::collections::BTreeSet;
use std::env::var_os;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use landbridge_kvstore_schema::{
    AddressRange, BalanceAlgorithm, ClusterId, ClusterName, EncryptionMode, FrontendSettings,
    IpPrefix, Keyspace, MaxClusters, NodePortRange, Origin,
};
use landbridge_objects::addresses::{
    ClusterCidrs, ExternalIps, Ipam, is_host_address_range, is_host_range, overlap,
};
use landbridge_objects::bgp::BgpSettings;
use landbridge_objects::identities::LabelFilter;
use landbridge_objects::load_balancer_pool::LoadBalancerPool;
use landbridge_objects::service::balance_algorithm;

use super::bgp_settings::BgpArgs;
use crate::store::{StoreArgs, StoreSettings};

/// The flags that identify the cluster and locate its objects.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Cluster")]
pub struct ClusterArgs {
    /// Name of the cluster, unique among connected clusters
    ///
    /// Required with --manifests. On Kubernetes, the cluster keeps the name that it has, and a new
    /// cluster derives one from the UID of its kube-system namespace.
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<String>,

    /// Name that the cluster had until now, to rename it to --cluster
    ///
    /// The cluster must have no peers. Stop all apiservers first, and restart the agents with the
    /// new name afterwards. Pods keep their addresses, identities and connections.
    #[arg(long, value_name = "NAME", requires = "cluster")]
    pub previous_name: Option<ClusterName>,

    /// ID of the cluster, from 1 to --max-clusters. Only Cilium peers need it to differ from theirs
    ///
    /// Required with --manifests. On Kubernetes, the cluster keeps the ID that it has, and a new
    /// cluster derives one from its name. You cannot change it later.
    #[arg(long, value_name = "ID")]
    pub cluster_id: Option<u32>,

    /// Maximum number of connected clusters: 255 or 511, the same in every cluster
    ///
    /// You cannot change it later, because the security identities of pods depend on it.
    #[arg(long, value_name = "NUMBER", default_value_t = 255)]
    pub max_clusters: u32,

    /// Directory of Kubernetes manifests with the cluster's objects, for clusters without Kubernetes
    ///
    /// The apiserver watches the directory and publishes changes at once. Without this flag, it reads the
    /// Kubernetes API.
    #[arg(long, value_name = "DIR", conflicts_with = "kubeconfig", requires_all = ["cluster", "cluster_id"])]
    pub manifests: Option<PathBuf>,

    /// Credentials for the Kubernetes API
    ///
    /// Without this flag, the apiserver uses the service account of its pod.
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,

    /// Kubernetes namespace for backups of the cluster's CA, keys and identities
    ///
    /// Backups are kept in Secrets and ConfigMaps, and restored if the data directory is lost. With
    /// --manifests, they are kept in the data directory.
    #[arg(
        long,
        env = "POD_NAMESPACE",
        value_name = "NAME",
        default_value = "landbridge-system"
    )]
    pub namespace: String,

    /// Labels that define the security identity of a pod, in the syntax of Cilium's setting `labels`
    ///
    /// Regular expressions for the start of a label's key, separated by spaces. `!team` excludes labels. If there
    /// is an expression without `!`, only the labels that match one are included. By default, all labels are included
    /// except those that Kubernetes adds for each pod, job or zone.
    #[arg(long, value_name = "PATTERNS", value_delimiter = ' ')]
    pub identity_labels: Vec<String>,
}

/// The flags for the cluster's addresses and encryption.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Network")]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub struct NetworkArgs {
    /// Pod CIDRs (repeatable, or separated by commas)
    ///
    /// A Node without `spec.podCIDRs` gets a /24 of the first IPv4 range, or a /64 if all ranges are IPv6. On Kubernetes,
    /// it gets one of each family.
    #[arg(
        long,
        alias = "pod-range",
        env = renamed("LANDBRIDGE_APISERVER_POD_CIDR", "LANDBRIDGE_APISERVER_POD_RANGE"),
        value_name = "CIDR",
        value_delimiter = ',',
        required = true
    )]
    pub pod_cidr: Vec<IpPrefix>,

    /// Service CIDR, or one CIDR each for IPv4 and IPv6 (separated by commas)
    ///
    /// Required with --manifests. On Kubernetes, omit the flag: the control plane has the ranges. Before
    /// Kubernetes 1.33, use the value of kube-apiserver's --service-cluster-ip-range.
    #[arg(
        long,
        alias = "service-range",
        env = renamed("LANDBRIDGE_APISERVER_SERVICE_CIDR", "LANDBRIDGE_APISERVER_SERVICE_RANGE"),
        value_name = "CIDR",
        value_delimiter = ','
    )]
    pub service_cidr: Vec<IpPrefix>,

    /// IPAM mode, which determines how nodes get their pod CIDRs
    #[arg(long, value_name = "MODE", value_enum, default_value_t)]
    pub ipam: Ipam,

    /// NodePort range for services in --manifests. Must match the agents' --node-port-range
    #[arg(long, value_name = "FIRST-LAST", default_value_t)]
    pub node_port_range: NodePortRange,

    /// Whether to honour the externalIPs of services
    ///
    /// Anyone who can create a service can then intercept traffic to hosts outside the mesh.
    /// Restrict this with --external-ip-cidr.
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false, value_name = "BOOL")]
    pub external_ips: bool,

    /// CIDR allowed for externalIPs (repeatable, or separated by commas) [default: any]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub external_ip_cidr: Vec<IpPrefix>,

    /// Whether external clients reach services at their cluster IPs
    ///
    /// This opens all services to every host that can route the service CIDR to a node. BGP announces
    /// cluster IPs only with this flag.
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false, value_name = "BOOL")]
    pub external_cluster_ips: bool,

    /// Whether to encrypt pod traffic between the nodes of this cluster with WireGuard
    ///
    /// Encryption between clusters is configured with `clusterctl connect`.
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false, value_name = "BOOL")]
    pub encryption: bool,

    /// IP pool for LoadBalancer services. Without BGP, it must be in a node subnet, where nodes
    /// announce the IPs with ARP and NDP (repeatable, or separated by commas)
    ///
    /// Ranges such as 192.0.2.10-192.0.2.20 and 192.0.2.0/28, of one IP family or both. Cilium's pool
    /// objects add further addresses. Nothing else may use these addresses.
    #[arg(long, value_name = "RANGE", value_delimiter = ',')]
    pub load_balancer_pool: Vec<AddressRange>,

    /// Whether to assign pool addresses to services without a loadBalancerClass
    ///
    /// If false, only services of class landbridge.io/l2-announcer or landbridge.io/bgp get an address.
    #[arg(long, action = clap::ArgAction::Set, default_value_t = true, value_name = "BOOL")]
    pub load_balancer_default: bool,

    /// Load balancing algorithm of the services without the annotation service.cilium.io/lb-algorithm:
    /// random, round-robin or maglev
    #[arg(long, value_name = "NAME", default_value = "random", value_parser = balance_algorithm)]
    pub load_balancer_algorithm: BalanceAlgorithm,

    #[command(flatten)]
    pub bgp: BgpArgs,
}

/// The flags that enable support for optional Kubernetes APIs.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Optional APIs")]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub struct ApiArgs {
    /// Export the services that have a ServiceExport, and import those of connected clusters
    #[arg(long, value_name = "BOOL", default_value_t = true, action = clap::ArgAction::Set)]
    #[expect(clippy::doc_markdown, reason = "it is a help text")]
    pub mcs_api: bool,

    /// Serve Gateways and routes, which requires reading TLS Secrets and ConfigMaps in all
    /// namespaces. Always enabled with --manifests
    #[arg(long)]
    pub gateway_api: bool,

    /// Number of proxies in front of Gateways whose X-Forwarded-For and X-Forwarded-Proto are trusted
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 0,
        value_parser = clap::value_parser!(u8).range(..=i64::from(FrontendSettings::MAX_TRUSTED_HOPS))
    )]
    pub gateway_trusted_hops: u8,

    /// Whether Gateways expect a PROXY protocol header on each TCP connection
    #[arg(long, value_name = "BOOL", default_value_t = false, action = clap::ArgAction::Set)]
    pub gateway_proxy_protocol: bool,

    /// Create endpoint slices for the remote backends of global services that opt in
    #[arg(long, value_name = "BOOL", default_value_t = true, action = clap::ArgAction::Set)]
    pub sync_endpoint_slices: bool,
}

impl ApiArgs {
    pub(crate) fn gateway_defaults(&self) -> FrontendSettings {
        FrontendSettings {
            trusted_hops: self.gateway_trusted_hops,
            has_proxy_protocol: self.gateway_proxy_protocol,
            ..FrontendSettings::default()
        }
    }
}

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

/// Where the apiserver reads the cluster's nodes, pods, services and other objects from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectSource {
    /// The cluster's Kubernetes objects are read from the manifest files in this directory.
    Manifests(PathBuf),
    Kubernetes {
        /// Path of the kubeconfig file, or `None` to use the service account of this pod.
        kubeconfig: Option<PathBuf>,
        /// The namespace that holds the backup of the cluster's CA, keys and identities.
        namespace: String,
    },
}

impl ObjectSource {
    /// Returns the Kubernetes namespace of Landbridge, or `None` if the cluster is defined by
    /// manifest files instead of Kubernetes.
    pub(crate) fn namespace(&self) -> Option<&str> {
        match self {
            Self::Manifests(_) => None,
            Self::Kubernetes { namespace, .. } => Some(namespace),
        }
    }
}

/// The validated settings that several parts of the apiserver need.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// The name and ID of the cluster, and the part of the store's keyspace to which it writes its
    /// records.
    pub origin: Origin,
    /// The name that the cluster gives up at this start, unless it has already done so.
    pub previous_name: Option<ClusterName>,
    pub source: ObjectSource,
    pub cidrs: ClusterCidrs,
    pub identity_labels: LabelFilter,
    pub external_ips: ExternalIps,
    pub default_algorithm: BalanceAlgorithm,
    /// The encryption mode for traffic within the cluster.
    pub encryption: EncryptionMode,
    pub bgp: BgpSettings,
    pub apis: ApiArgs,
    pub store: StoreSettings,
    /// The ports at which other hosts call this apiserver, in addition to the store's ports.
    pub server_ports: BTreeSet<u16>,
    /// Whether the cluster answers for a DNS zone.
    pub has_dns_zone: bool,
}

impl ClusterSettings {
    /// Validates the command-line flags and combines them into settings. Errors name the invalid
    /// flag.
    pub(crate) fn new(
        args: ClusterArgs,
        network: NetworkArgs,
        apis: ApiArgs,
        store: StoreArgs,
        server_ports: BTreeSet<u16>,
        has_dns_zone: bool,
    ) -> anyhow::Result<Self> {
        let cluster = args.cluster.context("--cluster is missing")?;
        let cluster = ClusterName::new(&cluster).context("--cluster")?;
        let cluster_limit = max_clusters(args.max_clusters)?;
        let cluster_id = match args.cluster_id {
            Some(id) => ClusterId::new(id, cluster_limit).context("--cluster-id")?,
            None => ClusterId::derived_from(&cluster, cluster_limit),
        };
        let previous_name = args.previous_name.filter(|name| *name != cluster);
        let store = StoreSettings::new(store)?;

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
            ranges: network.load_balancer_pool,
            is_default: network.load_balancer_default,
        };
        let cidrs = cluster_cidrs(
            network.pod_cidr,
            &network.service_cidr,
            has_control_plane,
            pool,
        )?;
        ensure!(
            !(network.encryption && network.ipam == Ipam::Chained),
            "--encryption: Landbridge cannot encrypt with CNI chaining; remove the flag"
        );

        Ok(Self {
            origin: Origin {
                keyspace: Keyspace::state(cluster),
                cluster_id,
            },
            previous_name,
            source,
            cidrs: ClusterCidrs {
                node_ports: network.node_port_range,
                ipam: network.ipam,
                ..cidrs
            },
            identity_labels: LabelFilter::new(args.identity_labels.iter().map(String::as_str))
                .context("--identity-labels")?,
            encryption: if network.encryption {
                EncryptionMode::On
            } else {
                EncryptionMode::Off
            },
            external_ips: ExternalIps {
                is_enabled: network.external_ips,
                cidrs: network.external_ip_cidr,
                includes_cluster_ips: network.external_cluster_ips,
                ..ExternalIps::default()
            },
            default_algorithm: network.load_balancer_algorithm,
            bgp: network.bgp.settings()?,
            apis,
            store,
            server_ports,
            has_dns_zone,
        })
    }

    pub const fn cluster(&self) -> &ClusterName {
        &self.origin.keyspace.cluster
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
    check_ranges(&cidrs)?;
    Ok(cidrs)
}

/// Checks that the pod CIDRs, service CIDRs and load balancer pool only contain valid host
/// addresses, and that no CIDR overlaps another CIDR or the pool.
fn check_ranges(cidrs: &ClusterCidrs) -> anyhow::Result<()> {
    let pool_ranges = &cidrs.load_balancers.ranges;
    if let Some(range) = pool_ranges
        .iter()
        .find(|range| !is_host_address_range(range))
    {
        bail!("--load-balancer-pool: {range} contains addresses that cannot be assigned to hosts");
    }

    let pod_cidrs = cidrs.pods.iter().map(|cidr| ("--pod-cidr", *cidr));
    let service_cidrs = cidrs.service_cidrs().map(|cidr| ("--service-cidr", cidr));
    let flagged_cidrs: Vec<_> = pod_cidrs.chain(service_cidrs).collect();
    for (index, (flag, cidr)) in flagged_cidrs.iter().enumerate() {
        ensure!(
            is_host_range(cidr),
            "{flag}: {cidr} contains addresses that cannot be assigned to hosts"
        );

        let earlier_cidrs = &flagged_cidrs[..index];
        if let Some((other_flag, other)) =
            earlier_cidrs.iter().find(|(_, other)| overlap(other, cidr))
        {
            bail!("{flag}: {cidr} overlaps {other} of {other_flag}; use separate ranges");
        }
        if let Some(range) = pool_ranges.iter().find(|range| range.overlaps(cidr)) {
            bail!(
                "--load-balancer-pool: {range} overlaps {cidr} of {flag}; use free addresses of the nodes' network"
            );
        }
    }
    Ok(())
}
