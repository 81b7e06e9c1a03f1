//! Creates the records that a cluster publishes about itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::SystemTime;

use landbridge_kvstore_schema::{
    AddressType, BalanceAlgorithm, Capabilities, ClusterConfig, ClusterEncryption, EncryptionMode,
    EndpointSlicesExportMode, Family, FrontendSettings, Identity, IpIdentityPair, IpOrPrefix,
    IpPrefix, Kind, Labels, LandbridgeKey, LandbridgeRecord, NamespacedName, Node as NodeRecord,
    NodeAddress, NodeKeys, NumericIdentity, Origin, ReuseRecord, ServiceCidrs, SharedFacts,
    Translation, cluster_config_key, load_balancer_ips_key, node_port_key, pod_cidr_key, rfc3339,
    service_address_key,
};
use landbridge_objects::addresses::ExternalIps;
use landbridge_objects::addresses::{ClusterCidrs, Ipam, comma_separated, service_cidrs};
use landbridge_objects::bgp::BgpSettings;
use landbridge_objects::control_plane::{Allocations, ReleasedAllocations};
use landbridge_objects::identities::LabelFilter;
use landbridge_objects::{Node, Objects, Pod};

/// The settings of the cluster and of this apiserver that are not derived from Kubernetes objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFacts {
    /// The cluster's name and ID, and the layout of the store keys under which it publishes its
    /// records, which is [`Layout::State`](landbridge_kvstore_schema::Layout::State).
    pub origin: Origin,
    /// Version of the apiserver.
    pub version: String,
    /// The name of this replica, which it writes into the publisher lock while it holds the lock.
    pub replica: String,
    pub cidrs: ClusterCidrs,
    /// The filter that selects which pod labels are part of security identities.
    pub identity_labels: LabelFilter,
    pub external_ips: ExternalIps,
    /// The load balancing algorithm of the services that do not choose one.
    pub default_algorithm: BalanceAlgorithm,
    /// Encryption mode for traffic within the cluster.
    pub encryption: EncryptionMode,
    pub bgp: BgpSettings,
    /// The settings of the Gateways that have no annotations for them.
    pub gateway_defaults: FrontendSettings,
    /// The ports at which nodes call apiservers.
    pub ports: BTreeSet<u16>,
    /// Whether services are exported and imported through the Multi-Cluster Services (MCS) API.
    pub has_mcs_api: bool,
    /// Whether the remote backends of global services may be synced to Kubernetes endpoint slices.
    pub syncs_slices: bool,
    /// Whether the cluster answers for a DNS zone.
    pub has_dns_zone: bool,
}

/// Maximum size of a record. The store refuses requests of more than 1.5 MiB, as etcd does.
pub(super) const MAX_RECORD_BYTES: usize = 1 << 20;

/// Returns the size of the largest value among `records`, which are keys and values.
pub(super) fn largest_record_bytes(records: &[(String, Vec<u8>)]) -> usize {
    let sizes = records.iter().map(|(_, value)| value.len());
    sizes.max().unwrap_or_default()
}

/// Returns the size of all keys and values of `records`.
pub(super) fn total_record_bytes(records: &[(String, Vec<u8>)]) -> usize {
    let sizes = records.iter().map(|(key, value)| key.len() + value.len());
    sizes.sum()
}

/// The encoded store records that were computed for an object, and the problems found on the way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Records {
    pub(super) records: Vec<(String, Vec<u8>)>,
    /// Messages that explain which parts of the object could not be published.
    pub(super) problems: Vec<String>,
}

impl Records {
    pub(super) fn add(&mut self, key: String, value: Vec<u8>) {
        self.records.push((key, value));
    }

    pub(super) fn landbridge(&mut self, key: &LandbridgeKey, record: &impl LandbridgeRecord) {
        self.add(key.to_string(), record.encode());
    }

    pub(super) fn identity(&mut self, origin: &Origin, number: NumericIdentity, labels: &Labels) {
        match Identity::new(origin, number, labels.clone()) {
            Ok(identity) => self.add(origin.keyspace.key(&identity.name()), identity.encode()),
            Err(error) => self
                .problems
                .push(format!("identity {number} is not published: {error}")),
        }
    }

    /// Adds the record of a node, with its addresses, pod CIDRs and health check IPs. `keys` are the
    /// public encryption keys that the node's agent has published.
    pub(super) fn node(
        &mut self,
        facts: &ClusterFacts,
        node: &Node,
        keys: Option<NodeKeys>,
        is_border: bool,
    ) {
        let origin = &facts.origin;
        if node.internal_ip().is_none() {
            self.problems.push(format!(
                "node {} has no InternalIP, so its pods are unreachable; add it to status.addresses",
                node.name
            ));
        }

        let router_addresses = node
            .router()
            .map(IpAddr::V4)
            .into_iter()
            .chain(node.router6().map(IpAddr::V6));
        let router_addresses = router_addresses.map(|ip| NodeAddress {
            address_type: AddressType::CiliumInternalIp,
            ip,
        });
        let mut record = NodeRecord {
            name: node.name.clone(),
            addresses: node
                .addresses
                .iter()
                .cloned()
                .chain(router_addresses)
                .collect(),
            ipv4_pod_cidrs: node.pod_cidr.into_iter().collect(),
            ipv6_pod_cidrs: node.pod_cidr6.into_iter().collect(),
            ipv4_health: node.health(),
            ipv6_health: node.health6(),
            ipv4_ingress: None,
            ipv6_ingress: None,
            encryption_key: 0,
            labels: node.labels.clone(),
            annotations: BTreeMap::new(),
            wireguard_public_key: String::new(),
            boot_id: node.boot_id.clone(),
        };

        if facts.cidrs.ipam == Ipam::Chained {
            adapt_to_cni_chaining(&mut record, node);
        }

        record.set_wireguard_endpoints(&node.wireguard_endpoints());
        if let Some(keys) = keys {
            record.set_wireguard_keys(keys);
        }
        if is_border {
            record.mark_as_border();
        }
        if node.is_leaving {
            record.mark_as_leaving();
        }
        self.add(
            origin.keyspace.key(&record.record_name()),
            record.encode(origin),
        );
    }

    /// Adds the record of one address of a pod.
    pub(super) fn address(
        &mut self,
        origin: &Origin,
        address: PodAddress,
        identity: NumericIdentity,
        pod: &Pod,
        pod_labels: BTreeMap<String, Option<String>>,
    ) {
        let pair = IpIdentityPair {
            ip: IpOrPrefix::address(address.ip),
            host_ip: Some(address.host_ip),
            identity,
            encryption_key: 0,
            metadata: String::new(),
            namespace: pod.name.namespace.to_string(),
            pod_name: pod.name.name.to_string(),
            service_account: pod.service_account.to_string(),
            named_ports: pod.named_ports.to_vec(),
            pod_labels,
            is_in_pod_cidr: address.is_in_pod_cidr,
        };
        self.add(origin.keyspace.key(&pair.record_name()), pair.encode());
    }
}

/// An address of a pod, and how other nodes reach it.
#[derive(Clone, Copy)]
pub(super) struct PodAddress {
    ip: IpAddr,
    /// The address of the pod's node.
    host_ip: IpAddr,
    /// Whether the record of the pod's node has a pod CIDR that contains `ip`.
    is_in_pod_cidr: bool,
}

impl PodAddress {
    pub(super) fn new(facts: &ClusterFacts, ip: IpAddr, node: &Node, host_ip: IpAddr) -> Self {
        let pod_cidr = match ip {
            IpAddr::V4(_) => node.pod_cidr.map(IpPrefix::V4),
            IpAddr::V6(_) => node.pod_cidr6.map(IpPrefix::V6),
        };
        let is_published = facts.cidrs.ipam != Ipam::Chained;

        Self {
            ip,
            host_ip,
            is_in_pod_cidr: is_published && pod_cidr.is_some_and(|cidr| cidr.contains(ip)),
        }
    }
}

/// Adapts a node record to CNI chaining, where another CNI assigns pod IPs: the node has no pod
/// CIDRs or router IPs, and other nodes send their health probes to the node IP.
fn adapt_to_cni_chaining(record: &mut NodeRecord, node: &Node) {
    record.addresses.clone_from(&node.addresses);
    record.ipv4_pod_cidrs = Vec::new();
    record.ipv6_pod_cidrs = Vec::new();

    let mut node_ips = node
        .addresses
        .iter()
        .filter(|address| address.address_type == AddressType::InternalIp);
    record.ipv4_health = node_ips.clone().find_map(|address| match address.ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    });
    record.ipv6_health = node_ips.find_map(|address| match address.ip {
        IpAddr::V4(_) => None,
        IpAddr::V6(ip) => Some(ip),
    });
}

/// Returns the records that describe the cluster as a whole: its service CIDRs, its ID and
/// capabilities, and its version and pod CIDRs.
pub(super) fn cluster_records(
    facts: &ClusterFacts,
    objects: &Objects,
    pool_cidrs: Vec<IpPrefix>,
    exports_endpoint_slices: bool,
) -> impl Iterator<Item = (String, Vec<u8>)> {
    let Origin {
        keyspace,
        cluster_id,
    } = &facts.origin;
    let config = ClusterConfig {
        id: *cluster_id,
        capabilities: Capabilities {
            forwarding: None,
            synced_canaries: true,
            cached: false,
            max_connected_clusters: cluster_id.max_clusters().get().into(),
            service_exports_enabled: facts.has_mcs_api.then_some(true),
            endpoint_slices_export_mode: if exports_endpoint_slices {
                EndpointSlicesExportMode::ServicesAndEndpointSlices
            } else {
                EndpointSlicesExportMode::ServicesOnly
            },
            encryption: ClusterEncryption::new(facts.encryption, &facts.cidrs.pods),
            translation: Translation::default(),
        },
    };

    let shared_facts = SharedFacts {
        version: facts.version.clone(),
        pod_cidrs: facts.cidrs.pods.clone(),
    };
    let services = ServiceCidrs {
        cidrs: service_cidrs(&facts.cidrs, Some(objects)),
        load_balancer_pool: pool_cidrs,
    };

    [
        (ServiceCidrs::key().to_string(), services.encode()),
        (cluster_config_key(&keyspace.cluster), config.encode()),
        (SharedFacts::key().to_string(), shared_facts.encode()),
    ]
    .into_iter()
}

/// Returns the records of the addresses, ports and CIDRs that this cluster has allocated to its
/// objects.
pub(super) fn allocation_records(
    allocations: &Allocations,
) -> impl Iterator<Item = (String, Vec<u8>)> {
    let addresses = cluster_ip_records(&allocations.cluster_ips)
        .chain(cluster_ip_records(&allocations.cluster_ips6));
    let ips = allocations.load_balancer_ips.iter();
    let ips = ips.map(|(name, ips)| (load_balancer_ips_key(name), comma_separated(ips)));
    let ports = allocations.node_ports.iter();
    let ports =
        ports.map(|((name, port), number)| (node_port_key(name, *port), number.to_string()));
    let ranges = allocations
        .pod_cidrs
        .iter()
        .map(|(node, range)| (pod_cidr_key(node), range.to_string()));
    let has_released = allocations.released != ReleasedAllocations::default();
    let released = has_released.then(|| {
        (
            ReuseRecord::Allocations.key().to_string(),
            allocations.released.encode(),
        )
    });

    addresses
        .chain(ips)
        .chain(ports)
        .chain(ranges)
        .map(|(key, text)| (key.to_string(), text.into_bytes()))
        .chain(released)
}

fn cluster_ip_records<A: Family>(
    addresses: &BTreeMap<NamespacedName, A>,
) -> impl Iterator<Item = (LandbridgeKey, String)> {
    addresses
        .iter()
        .map(|(name, address)| (service_address_key::<A>(name), address.to_string()))
}

/// Returns the canaries, which are keys whose presence tells readers that all records of a kind are
/// there. Write them after all other records. Their values do not matter.
pub(super) fn canaries(
    facts: &ClusterFacts,
    now: SystemTime,
) -> impl Iterator<Item = (String, Vec<u8>)> {
    Kind::ALL.into_iter().map(move |kind| {
        (
            facts.origin.keyspace.canary(kind),
            rfc3339(now).into_bytes(),
        )
    })
}
