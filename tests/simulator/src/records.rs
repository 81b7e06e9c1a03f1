//! Computes the records that a simulated peer publishes. They have the sizes that are usual on Kubernetes.

use std::net::IpAddr;
use std::num::NonZeroU16;

use gotatun::x25519;
use landbridge_kvstore_schema::{
    AddressType, Backend, Capabilities, ClusterConfig, ClusterId, ClusterService, Confirmations,
    Identity, IpIdentityPair, IpOrPrefix, Keyspace, Kind, Label, LandbridgeRecord as _,
    MaxClusters, NamespacedName, Node, NodeAddress, Origin, Protocol, PublicKey, RecordName,
    ServicePort, cluster_config_key,
};

use crate::nodes::ECHO_PORT;
use crate::shape::{NodeId, OWN_CLUSTER, PodId, Shape, cluster_name, identity};

/// The namespace of all simulated pods and services.
pub const NAMESPACE: &str = "shop";
/// The name of the only port of each service.
pub(crate) const PORT_NAME: &str = "echo";

const CANARY_KINDS: [Kind; 4] = [Kind::Nodes, Kind::Identities, Kind::Ips, Kind::Services];

/// Returns the name of the service with this number. It is the same in all clusters.
pub fn service_name(service: u32) -> String {
    format!("app-{service}")
}

/// Says which record a key has, so that the value can be computed when it is read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Record {
    Config,
    Canary(Kind),
    Node(u32),
    Identity(u32),
    Pod {
        index: u32,
        version: u32,
    },
    Service(u32),
    /// Confirms all epochs of the real cluster, except that one node has stalled at an epoch.
    Confirmations {
        stalled_node: u32,
        stalled_epoch: u64,
    },
}

/// The records of one peer.
pub(crate) struct Records {
    cluster: u8,
    origin: Origin,
    shape: Shape,
}

impl Records {
    pub(crate) fn new(cluster: u8, shape: Shape) -> Self {
        let origin = Origin {
            keyspace: Keyspace::state(cluster_name(cluster)),
            cluster_id: ClusterId::new(cluster.into(), MaxClusters::Of255)
                .expect("the ID is valid"),
        };
        Self {
            cluster,
            origin,
            shape,
        }
    }

    pub(crate) const fn keyspace(&self) -> &Keyspace {
        &self.origin.keyspace
    }

    pub(crate) fn pods(&self) -> impl Iterator<Item = Record> + use<> {
        (0..self.shape.pods).map(|index| Record::Pod { index, version: 0 })
    }

    pub(crate) fn all_but_pods(&self) -> impl Iterator<Item = Record> + use<> {
        [Record::Config]
            .into_iter()
            .chain(CANARY_KINDS.map(Record::Canary))
            .chain((0..self.shape.nodes).map(Record::Node))
            .chain((0..self.shape.identities).map(Record::Identity))
            .chain((0..self.shape.services).map(Record::Service))
    }

    pub(crate) fn key(&self, record: Record) -> String {
        let cluster = self.cluster;
        let name = match record {
            Record::Config => return cluster_config_key(&self.keyspace().cluster),
            Record::Canary(kind) => return self.keyspace().canary(kind),
            Record::Confirmations { .. } => {
                return Confirmations::key(&cluster_name(OWN_CLUSTER)).to_string();
            }
            Record::Node(index) => RecordName::Node(NodeId { cluster, index }.name()),
            Record::Identity(index) => RecordName::Identity(identity(cluster, index)),
            Record::Pod { index, .. } => RecordName::Ip(self.pod_ip(PodId { cluster, index })),
            Record::Service(index) => RecordName::Service(namespaced_service(index)),
        };
        self.keyspace().key(&name)
    }

    pub(crate) fn value(&self, record: Record) -> Vec<u8> {
        let cluster = self.cluster;
        match record {
            Record::Config => self.config().encode(),
            Record::Canary(_) => b"2026-10-01T08:00:00Z".to_vec(),
            Record::Node(index) => self.node(NodeId { cluster, index }).encode(&self.origin),
            Record::Identity(index) => self.identity(index).encode(),
            Record::Pod { index, version } => self.pod(PodId { cluster, index }, version).encode(),
            Record::Service(index) => self.service(index).encode(&self.origin),
            Record::Confirmations {
                stalled_node,
                stalled_epoch,
            } => self.confirmations(stalled_node, stalled_epoch).encode(),
        }
    }

    fn confirmations(&self, stalled_index: u32, stalled_epoch: u64) -> Confirmations {
        let stalled_node = NodeId {
            cluster: self.cluster,
            index: stalled_index,
        };
        Confirmations {
            epoch: u64::MAX,
            stalled: [(stalled_node.name(), stalled_epoch)].into(),
        }
    }

    fn config(&self) -> ClusterConfig {
        ClusterConfig {
            id: self.origin.cluster_id,
            capabilities: Capabilities {
                synced_canaries: true,
                ..Capabilities::default()
            },
        }
    }

    fn node(&self, id: NodeId) -> Node {
        let address = |address_type, ip| NodeAddress {
            address_type,
            ip: IpAddr::V4(ip),
        };
        let labels = [
            ("kubernetes.io/arch", "amd64"),
            ("kubernetes.io/hostname", id.name().as_str()),
            ("kubernetes.io/os", "linux"),
            ("topology.kubernetes.io/zone", "zone-1"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()));

        let mut node = Node {
            addresses: vec![
                address(AddressType::InternalIp, id.ip()),
                address(AddressType::CiliumInternalIp, id.router()),
            ],
            ipv4_pod_cidrs: vec![id.pod_cidr().parse().expect("the CIDR is valid")],
            ipv4_health: Some(id.health_address()),
            labels: labels.into(),
            ..Node::new(id.name())
        };
        if self.shape.is_encrypted {
            let key = x25519::PublicKey::from(&id.private_key());
            node.wireguard_public_key = PublicKey(key.to_bytes()).to_string();
        }
        node
    }

    fn identity(&self, index: u32) -> Identity {
        let app = service_name(index);
        let labels = [
            ("app", app.as_str()),
            (
                "io.cilium.k8s.namespace.labels.kubernetes.io/metadata.name",
                NAMESPACE,
            ),
            (
                "io.cilium.k8s.policy.cluster",
                self.keyspace().cluster.as_str(),
            ),
            ("io.cilium.k8s.policy.serviceaccount", "default"),
            ("io.kubernetes.pod.namespace", NAMESPACE),
        ]
        .map(|(key, value)| Label::new("k8s", key, value).expect("the label is valid"));

        let number = identity(self.cluster, index);
        Identity::new(&self.origin, number, labels.into_iter().collect())
            .expect("the identity belongs to the cluster")
    }

    fn pod(&self, pod: PodId, version: u32) -> IpIdentityPair {
        IpIdentityPair {
            ip: self.pod_ip(pod),
            host_ip: Some(self.shape.node_of(pod).ip().into()),
            identity: self.shape.identity_of(pod, version),
            encryption_key: 0,
            metadata: String::new(),
            namespace: NAMESPACE.to_owned(),
            pod_name: format!("app-7d4b9c6f5d-{}", pod.index),
            service_account: "default".to_owned(),
            named_ports: Vec::new(),
            pod_labels: [].into(),
            is_in_pod_cidr: true,
        }
    }

    fn pod_ip(&self, pod: PodId) -> IpOrPrefix {
        IpOrPrefix::address(self.shape.address_of(pod).into())
    }

    fn service(&self, index: u32) -> ClusterService {
        let port = ServicePort {
            protocol: Protocol::Udp,
            port: NonZeroU16::new(ECHO_PORT).expect("the port is not 0"),
        };
        let backend = Backend {
            ports: [(PORT_NAME.to_owned(), port)].into(),
            ..Backend::default()
        };
        let pods = self.shape.backends_of(self.cluster, index);
        let backends = pods.map(|pod| (self.shape.address_of(pod).into(), backend.clone()));

        ClusterService {
            name: namespaced_service(index),
            frontends: [].into(),
            backends: backends.collect(),
            labels: [].into(),
            selector: [("app".to_owned(), service_name(index))].into(),
            not_ready: 0,
            withheld: [].into(),
        }
    }
}

fn namespaced_service(index: u32) -> NamespacedName {
    NamespacedName::new(NAMESPACE, &service_name(index)).expect("the name is valid")
}
