//! Creates the records that a cluster publishes about itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::SystemTime;

use landbridge_kvstore_schema::{
    AddressRange, AddressType, Capabilities, ClusterConfig, ClusterEncryption, EncryptionMode,
    EndpointSlicesExportMode, Family, Identity, IpIdentityPair, IpOrPrefix, Kind, Labels,
    LandbridgeKey, LandbridgeRecord, NamespacedName, Node as NodeRecord, NodeAddress, NodeKeys,
    NumericIdentity, Origin, ReuseRecord, ServiceCidrs, SharedFacts, cluster_config_key,
    load_balancer_ips_key, node_port_key, pod_cidr_key, rfc3339, service_address_key,
};
use landbridge_objects::addresses::ExternalIps;
use landbridge_objects::addresses::{ClusterCidrs, Ipam, comma_separated, service_cidrs};
use landbridge_objects::control_plane::{Allocations, ReleasedAllocations};
use landbridge_objects::identities::LabelFilter;
use landbridge_objects::{Node, Objects, Pod};

/// Properties of the cluster that do not depend on its objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFacts {
    /// Name and ID of the cluster, with the keyspace
    /// [`Layout::State`](landbridge_kvstore_schema::Layout::State).
    pub origin: Origin,
    /// Version of the apiserver.
    pub version: String,
    /// Name of this replica. The publisher lock has it as its value.
    pub replica: String,
    pub cidrs: ClusterCidrs,
    /// Labels that define identities.
    pub identity_labels: LabelFilter,
    pub external_ips: ExternalIps,
    /// Encryption mode for traffic within the cluster.
    pub encryption: EncryptionMode,
    /// The ports at which nodes call apiservers.
    pub ports: BTreeSet<u16>,
    /// Whether services are exported and imported.
    pub has_mcs_api: bool,
    /// Whether Kubernetes may get the backends of other clusters for global services.
    pub syncs_slices: bool,
}

/// Maximum size of a record. The store refuses requests of more than 1.5 MiB, as etcd does.
pub(super) const MAX_RECORD_BYTES: usize = 1 << 20;

/// Records with their keys, and what could not be published.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Records {
    pub(super) records: Vec<(String, Vec<u8>)>,
    /// Publishing problems, one sentence each.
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

    pub(super) fn node(&mut self, facts: &ClusterFacts, node: &Node, keys: Option<NodeKeys>) {
        let origin = &facts.origin;
        if node.internal_ip().is_none() {
            self.problems.push(format!(
                "node {} has no InternalIP, so its pods are unreachable; add it to status.addresses",
                node.name
            ));
        }

        let routers = node
            .router()
            .map(IpAddr::V4)
            .into_iter()
            .chain(node.router6().map(IpAddr::V6));
        let routers = routers.map(|ip| NodeAddress {
            address_type: AddressType::CiliumInternalIp,
            ip,
        });
        let mut record = NodeRecord {
            name: node.name.clone(),
            addresses: node.addresses.iter().cloned().chain(routers).collect(),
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
            record.addresses.clone_from(&node.addresses);
            record.ipv4_pod_cidrs = Vec::new();
            record.ipv6_pod_cidrs = Vec::new();

            // Health probes from other nodes go to the node IP.
            let internal = node
                .addresses
                .iter()
                .filter(|address| address.address_type == AddressType::InternalIp);
            record.ipv4_health = internal.clone().find_map(|address| {
                if let IpAddr::V4(ip) = address.ip {
                    Some(ip)
                } else {
                    None
                }
            });
            record.ipv6_health = internal.clone().find_map(|address| {
                if let IpAddr::V6(ip) = address.ip {
                    Some(ip)
                } else {
                    None
                }
            });
        }

        record.set_wireguard_endpoints(&node.wireguard_endpoints());
        if let Some(keys) = keys {
            record.set_wireguard_keys(keys);
        }
        self.add(
            origin.keyspace.key(&record.record_name()),
            record.encode(origin),
        );
    }

    /// Adds the record of one address of a pod. `host_ip` is the address of its node.
    pub(super) fn address(
        &mut self,
        origin: &Origin,
        address: IpAddr,
        host_ip: IpAddr,
        identity: NumericIdentity,
        pod: &Pod,
        pod_labels: BTreeMap<String, Option<String>>,
    ) {
        let pair = IpIdentityPair {
            ip: IpOrPrefix::address(address),
            host_ip: Some(host_ip),
            identity,
            encryption_key: 0,
            metadata: String::new(),
            namespace: pod.name.namespace.to_string(),
            pod_name: pod.name.name.to_string(),
            service_account: pod.service_account.to_string(),
            named_ports: pod.named_ports.to_vec(),
            pod_labels,
        };
        self.add(origin.keyspace.key(&pair.record_name()), pair.encode());
    }
}

/// Returns the records about the cluster as a whole.
pub(super) fn cluster_records(
    facts: &ClusterFacts,
    objects: &Objects,
    has_slices: bool,
) -> impl Iterator<Item = (String, Vec<u8>)> {
    let Origin {
        keyspace,
        cluster_id,
    } = &facts.origin;
    let config = ClusterConfig {
        id: *cluster_id,
        capabilities: Capabilities {
            synced_canaries: true,
            cached: false,
            max_connected_clusters: cluster_id.max_clusters().get().into(),
            service_exports_enabled: facts.has_mcs_api.then_some(true),
            endpoint_slices_export_mode: if has_slices {
                EndpointSlicesExportMode::ServicesAndEndpointSlices
            } else {
                EndpointSlicesExportMode::ServicesOnly
            },
            encryption: ClusterEncryption::new(facts.encryption, &facts.cidrs.pods),
        },
    };
    let shared = SharedFacts {
        version: facts.version.clone(),
        pod_cidrs: facts.cidrs.pods.clone(),
    };
    let pool = &facts.cidrs.load_balancers.ranges;
    let services = ServiceCidrs {
        cidrs: service_cidrs(&facts.cidrs, Some(objects)),
        load_balancer_pool: pool.iter().flat_map(AddressRange::cidrs).collect(),
    };

    [
        (ServiceCidrs::key().to_string(), services.encode()),
        (cluster_config_key(&keyspace.cluster), config.encode()),
        (SharedFacts::key().to_string(), shared.encode()),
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
