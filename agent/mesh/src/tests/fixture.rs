//! A mesh of three clusters for all tests, and helpers to make records. This node is `a1` in cluster `a`.
//!
//! ```text
//! cluster  id  nodes                                             PodCIDRs
//! a        1   a1 172.30.1.1, a2 172.30.1.2                      10.1.1.0/24, 10.1.2.0/24
//! b        2   b1 172.30.2.1, b2 172.30.2.2                      10.2.1.0/24, 10.2.2.0/24
//! c        3   c1 172.30.3.1                                     10.3.1.0/24
//! ```

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::sync::LazyLock;

use landbridge_bpf_maps::Address;
use landbridge_kvstore_schema::{
    AddressType, Backend, Capabilities, ClusterConfig, ClusterId, ClusterName, ClusterService,
    Identity, IpIdentityPair, IpOrPrefix, Keyspace, Kind, Label, Labels, LandbridgeRecord,
    LocalBackend, LocalBackendPort, LocalPod, LocalPort, LocalService, MaxClusters, NamespacedName,
    Node, NodeAddress, NumericIdentity, ObjectName, Origin, Policy, Protocol, RateLimits,
    ServicePort, Translation, cluster_config_key,
};

use crate::{
    LocalEndpoint, LocalNode, MapContents, Mesh, MeshNode, MeshSettings, NodeRef, ProbeTarget,
    ProbeTargets, Reachability,
};

pub(crate) const NODES: [(&str, &str, &str, &str); 5] = [
    ("a", "a1", "172.30.1.1", "10.1.1.0/24"),
    ("a", "a2", "172.30.1.2", "10.1.2.0/24"),
    ("b", "b1", "172.30.2.1", "10.2.1.0/24"),
    ("b", "b2", "172.30.2.2", "10.2.2.0/24"),
    ("c", "c1", "172.30.3.1", "10.3.1.0/24"),
];

/// Key and value.
pub(crate) type Record = (String, Vec<u8>);

pub(crate) fn cluster(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

pub(crate) fn id(name: &str) -> ClusterId {
    let id = name.bytes().next().unwrap() - b'a' + 1;
    ClusterId::new(id.into(), MaxClusters::Of255).unwrap()
}

/// The allocated identity with this index in a cluster.
pub(crate) fn identity(cluster: &str, index: u32) -> u32 {
    id(cluster).identities().start().0 + 256 + index
}

/// The identity of pods whose records have not arrived yet.
pub(crate) fn unknown_pod(cluster: &str) -> u32 {
    id(cluster).identities().start().0
}

pub(crate) fn origin(name: &str) -> Origin {
    let keyspace = if name == "a" {
        Keyspace::state(cluster(name))
    } else {
        Keyspace::cache(cluster(name))
    };
    Origin {
        keyspace,
        cluster_id: id(name),
    }
}

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn address(text: &str) -> Address {
    Address::from(ip(text))
}

pub(crate) fn object(name: &str) -> ObjectName {
    ObjectName::new(name).unwrap()
}

pub(crate) fn named(name: &str) -> NamespacedName {
    let (namespace, name) = name.split_once('/').unwrap();
    NamespacedName::new(namespace, name).unwrap()
}

pub(crate) fn node_ref(cluster_name: &str, node: &str) -> NodeRef {
    NodeRef {
        cluster: cluster(cluster_name),
        node: object(node),
    }
}

pub(crate) fn bare_node(name: &str) -> Node {
    Node::new(object(name))
}

/// A node that has only this internal IP.
pub(crate) fn mesh_node(name: &NodeRef, ip: IpAddr) -> MeshNode {
    let record = Node {
        addresses: vec![NodeAddress {
            address_type: AddressType::InternalIp,
            ip,
        }],
        ..Node::new(name.node.clone())
    };
    MeshNode::new(&name.cluster, id(name.cluster.as_str()), &record).unwrap()
}

pub(crate) fn probe_target(name: &NodeRef, address: IpAddr) -> ProbeTarget {
    ProbeTarget {
        node: mesh_node(name, address).into(),
        health: address,
        router: address,
        packet_len: None,
    }
}

/// Gives each of the nodes an address of its own.
pub(crate) fn probe_targets(names: impl Iterator<Item = NodeRef>) -> ProbeTargets {
    let addresses = Ipv4Addr::new(10, 2, 0, 1)..Ipv4Addr::BROADCAST;
    let targets = names.zip(addresses);
    targets
        .map(|(name, address)| probe_target(&name, address.into()))
        .collect()
}

pub(crate) fn node(cluster: &str, name: &str, underlay: &str, pod_cidr: &str) -> Record {
    let internal = NodeAddress {
        address_type: AddressType::InternalIp,
        ip: ip(underlay),
    };
    let pod_cidrs = vec![pod_cidr.parse().unwrap()];
    node_record(
        cluster,
        &Node {
            addresses: vec![internal],
            ipv4_pod_cidrs: pod_cidrs,
            ..bare_node(name)
        },
    )
}

pub(crate) fn node_record(cluster: &str, node: &Node) -> Record {
    let origin = origin(cluster);
    (
        origin.keyspace.key(&node.record_name()),
        node.encode(&origin),
    )
}

pub(crate) fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs
        .iter()
        .map(|(key, value)| Label::new("k8s", key, value).unwrap())
        .collect()
}

pub(crate) fn identity_record(cluster: &str, index: u32, pairs: &[(&str, &str)]) -> Record {
    let origin = origin(cluster);
    let number = NumericIdentity(identity(cluster, index));
    let identity = Identity::new(&origin, number, labels(pairs)).unwrap();
    (origin.keyspace.key(&identity.name()), identity.encode())
}

/// The record of an address or a CIDR. It has no host if `host` is empty.
pub(crate) fn ip_record(cluster: &str, ip: &str, host: &str, identity: u32) -> Record {
    ip_record_of(cluster, ip, host, identity, ("", ""))
}

/// The record of the address of a pod.
pub(crate) fn named_ip_record(
    cluster: &str,
    ip: &str,
    host: &str,
    identity: u32,
    pod: &str,
) -> Record {
    ip_record_of(cluster, ip, host, identity, pod.split_once('/').unwrap())
}

fn ip_record_of(
    cluster: &str,
    ip: &str,
    host: &str,
    identity: u32,
    (namespace, pod_name): (&str, &str),
) -> Record {
    let ip: IpOrPrefix = ip.parse().unwrap();
    let pair = IpIdentityPair {
        ip,
        host_ip: host.parse().ok(),
        identity: NumericIdentity(identity),
        encryption_key: 0,
        metadata: String::new(),
        namespace: namespace.to_owned(),
        pod_name: pod_name.to_owned(),
        service_account: String::new(),
        named_ports: Vec::new(),
        pod_labels: [].into(),
        is_in_pod_cidr: false,
    };
    (
        origin(cluster).keyspace.key(&pair.record_name()),
        pair.encode(),
    )
}

pub(crate) fn config(name: &str) -> Record {
    config_with_id(name, id(name))
}

pub(crate) fn config_with_id(name: &str, id: ClusterId) -> Record {
    let capabilities = Capabilities {
        synced_canaries: true,
        cached: true,
        ..Capabilities::default()
    };
    (
        cluster_config_key(&cluster(name)),
        ClusterConfig { id, capabilities }.encode(),
    )
}

/// The configuration of a peer that this cluster does not see as it is.
pub(crate) fn translated_config(name: &str, translation: Translation) -> Record {
    let capabilities = Capabilities {
        synced_canaries: true,
        cached: true,
        translation,
        ..Capabilities::default()
    };
    let config = ClusterConfig {
        id: id(name),
        capabilities,
    };
    (cluster_config_key(&cluster(name)), config.encode())
}

pub(crate) fn canary(cluster: &str, kind: Kind) -> Record {
    (
        origin(cluster).keyspace.canary(kind),
        b"2026-10-01T08:00:00Z".to_vec(),
    )
}

/// Name, protocol and number of a port.
pub(crate) type Port = (&'static str, Protocol, u16);

pub(crate) fn port_number(port: u16) -> NonZeroU16 {
    NonZeroU16::new(port).unwrap()
}

pub(crate) fn service_record(cluster: &str, name: &str, backends: &[(&str, Vec<Port>)]) -> Record {
    let backend = |ports: &[Port]| Backend {
        ports: ports
            .iter()
            .map(|(name, protocol, port)| {
                (
                    (*name).to_owned(),
                    ServicePort {
                        protocol: *protocol,
                        port: port_number(*port),
                    },
                )
            })
            .collect(),
        ..Backend::default()
    };
    let backends = backends
        .iter()
        .map(|(address, ports)| (ip(address), backend(ports)))
        .collect();
    cluster_service(
        cluster,
        &ClusterService {
            backends,
            ..empty(name)
        },
    )
}

/// A service without frontends and backends.
pub(crate) fn empty(name: &str) -> ClusterService {
    ClusterService {
        name: named(name),
        frontends: BTreeMap::new(),
        backends: BTreeMap::new(),
        labels: BTreeMap::new(),
        selector: BTreeMap::new(),
        not_ready: 0,
        withheld: [].into(),
    }
}

pub(crate) fn cluster_service(cluster: &str, service: &ClusterService) -> Record {
    let origin = origin(cluster);
    (
        origin.keyspace.key(&service.record_name()),
        service.encode(&origin),
    )
}

pub(crate) fn local_service(name: &str, service: &LocalService) -> Record {
    (
        LocalService::key(&named(name)).to_string(),
        service.encode(),
    )
}

pub(crate) fn local_port((name, protocol, port): Port) -> LocalPort {
    LocalPort {
        name: name.to_owned(),
        protocol,
        port: port_number(port),
        node_port: None,
    }
}

pub(crate) fn ready_backend(ports: &[Port]) -> LocalBackend {
    let ports = ports.iter().map(|(name, protocol, port)| {
        (
            (*name).to_owned(),
            LocalBackendPort {
                protocol: *protocol,
                port: port_number(*port),
            },
        )
    });
    let ports = ports.collect();
    LocalBackend {
        node: None,
        ports,
        ready: true,
        serving: true,
        terminating: false,
        hints: None,
    }
}

pub(crate) fn pod(name: &str, identity: u32) -> Record {
    let record = LocalPod {
        node: object("a1"),
        identity,
        uid: String::new(),
        host_ports: Vec::new(),
        rate_limits: RateLimits::default(),
        named_ports: Vec::new(),
        labels: BTreeMap::new(),
    };
    (LocalPod::key(&named(name)).to_string(), record.encode())
}

pub(crate) fn policy(name: &str, policy: &Policy) -> Record {
    (Policy::key(&named(name)).to_string(), policy.encode())
}

pub(crate) fn endpoint(name: &str, number: u16) -> LocalEndpoint {
    let number_byte = number.to_be_bytes()[1];
    LocalEndpoint {
        interface: 100 + u32::from(number),
        mac: [2, 0, 0, 0, 0, number_byte],
        host_mac: [2, 0, 0, 0, 1, number_byte],
        id: number,
        pod: named(name),
        is_audited: false,
        is_rate_limited: false,
    }
}

/// Records of all nodes, and the configurations of clusters b and c.
pub(crate) fn nodes() -> Vec<Record> {
    let nodes = NODES
        .iter()
        .map(|(cluster, name, underlay, pod_cidr)| node(cluster, name, underlay, pod_cidr));
    nodes.chain([config("b"), config("c")]).collect()
}

pub(crate) fn local() -> LocalNode {
    LocalNode {
        cluster: cluster("a"),
        id: id("a"),
        node: object("a1"),
    }
}

/// A complete mesh with `records`. All of them must be valid.
pub(crate) fn mesh(records: impl IntoIterator<Item = Record>) -> Mesh {
    let mut mesh = Mesh::new(local(), MeshSettings::default(), &MapContents::default());
    for (key, value) in records {
        mesh.apply(&key, Some(&value)).unwrap();
    }
    mesh.set_complete(true);
    mesh
}

/// A complete mesh with all [`nodes`] and `records`. All of them must be valid.
pub(crate) fn mesh_with_nodes(records: impl IntoIterator<Item = Record>) -> Mesh {
    static NODES_ONLY: LazyLock<Mesh> = LazyLock::new(|| mesh(nodes()));
    let mut mesh = NODES_ONLY.clone();
    for record in records {
        put(&mut mesh, &record).unwrap();
    }
    mesh
}

pub(crate) fn put(mesh: &mut Mesh, (key, value): &Record) -> Result<(), crate::ApplyError> {
    mesh.apply(key, Some(value))
}

pub(crate) fn delete(mesh: &mut Mesh, (key, _): &Record) {
    mesh.apply(key, None).unwrap();
}

pub(crate) fn unreachable(nodes: &[(&str, &str)]) -> Reachability {
    let unreachable = nodes
        .iter()
        .map(|(cluster, node)| node_ref(cluster, node))
        .collect();
    Reachability {
        unreachable,
        ..Reachability::default()
    }
}

/// The underlay address of the node in an ipcache entry.
pub(crate) fn node_of(desired: &MapContents, ip: &str) -> Option<IpAddr> {
    let node = desired.ipcache[&address(ip)].node;
    desired.nodes.get(&node).map(|entry| entry.underlay.into())
}
