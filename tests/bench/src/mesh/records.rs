//! The records of simulated clusters, as they publish them or as an apiserver copies them for its agents.

use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;

use anyhow::Result;
use landbridge_kvstore_schema::{
    AddressType, Backend, CLUSTER_LABEL, Capabilities, ClusterConfig, ClusterId, ClusterName,
    ClusterService, Identity, IpIdentityPair, IpOrPrefix, Keyspace, Kind, Label, LandbridgeRecord,
    Layout, LocalPort, LocalService, MaxClusters, NamespacedName, Node, NodeAddress,
    NumericIdentity, ObjectName, Origin, Protocol, ServicePort, cluster_config_key,
};

/// The cluster of the agent. It has the last ID.
pub(crate) const OWN_CLUSTER: &str = "home";
pub(crate) const OWN_ID: u8 = 255;
/// Pods with the same labels, and backends of one global service.
const ENDPOINTS_PER_SERVICE: usize = 10;

/// Size of the mesh besides the agent's own cluster.
#[derive(Clone, Copy)]
pub(crate) struct Size {
    pub(crate) clusters: u8,
    /// Nodes of each cluster.
    pub(crate) nodes: u8,
    /// Pods of each cluster.
    pub(crate) endpoints: usize,
}

/// Key and value.
pub(crate) type Record = (String, Vec<u8>);

impl Size {
    pub(super) fn all_endpoints(self) -> usize {
        usize::from(self.clusters) * self.endpoints
    }

    /// Returns the number of identities in each cluster.
    pub(crate) const fn identities(self) -> usize {
        self.endpoints / ENDPOINTS_PER_SERVICE
    }

    /// The numbers of the clusters. Each is an ID, and the second byte of a pod CIDR. Real clusters use the others.
    pub(crate) fn numbers(self) -> impl Iterator<Item = u8> {
        (4..OWN_ID)
            .filter(|number| *number != 96)
            .take(self.clusters.into())
    }

    /// The records of cluster `number`.
    pub(crate) fn records_of(self, number: u8, layout: Layout) -> Vec<Record> {
        let name = name_of(number);
        let origin = origin_of(number, layout);
        let id = origin.cluster_id;
        let cached = layout == Layout::Cache;
        let capabilities = Capabilities {
            synced_canaries: true,
            cached,
            ..Capabilities::default()
        };
        let mut records = vec![(
            cluster_config_key(&name),
            ClusterConfig { id, capabilities }.encode(),
        )];
        for kind in [Kind::Nodes, Kind::Identities, Kind::Ips, Kind::Services] {
            records.push((
                origin.keyspace.canary(kind),
                b"2026-10-01T08:00:00Z".to_vec(),
            ));
        }
        records.extend((1..=self.nodes).map(|node| node_of(&origin, number, node)));
        for service in 0..self.identities() {
            records.extend(self.service(&origin, number, service));
        }
        records.extend((0..self.endpoints).map(|index| self.endpoint(number, index, 0, layout)));
        records
    }

    /// The identity of a service's pods, and the service with its backends.
    fn service(self, origin: &Origin, number: u8, service: usize) -> [Record; 2] {
        let app = format!("app-{service}");
        let identity = identity_record(origin, identity_of(number, service), &app);
        let ports = [(
            "http".to_owned(),
            ServicePort {
                protocol: Protocol::Tcp,
                port: NonZeroU16::MIN,
            },
        )];
        let backend = Backend {
            ports: ports.into(),
            ..Backend::default()
        };
        let pods = service * ENDPOINTS_PER_SERVICE..(service + 1) * ENDPOINTS_PER_SERVICE;
        let backends = pods.map(|pod| (IpAddr::V4(self.address(number, pod).0), backend.clone()));
        let service = ClusterService {
            name: NamespacedName::new("shop", &app).expect("the name is valid"),
            frontends: [].into(),
            backends: backends.collect(),
            labels: [].into(),
            selector: [].into(),
            not_ready: 0,
            withheld: [].into(),
        };
        [
            identity,
            (
                origin.keyspace.key(&service.record_name()),
                service.encode(origin),
            ),
        ]
    }

    /// The record of a pod. Each `version` has another identity.
    pub(crate) fn endpoint(
        self,
        number: u8,
        index: usize,
        version: usize,
        layout: Layout,
    ) -> Record {
        let (address, node) = self.address(number, index);
        let pair = IpIdentityPair {
            ip: IpOrPrefix::address(address.into()),
            host_ip: Some([172, 20, number, node].into()),
            identity: identity_of(number, index / ENDPOINTS_PER_SERVICE + version),
            encryption_key: 0,
            metadata: String::new(),
            namespace: "shop".to_owned(),
            pod_name: format!("app-{}-7d4b9c6f5d-{index}", index / ENDPOINTS_PER_SERVICE),
            service_account: String::new(),
            named_ports: Vec::new(),
            pod_labels: [].into(),
            is_in_pod_cidr: true,
        };
        (
            Keyspace {
                layout,
                cluster: name_of(number),
            }
            .key(&pair.record_name()),
            pair.encode(),
        )
    }

    /// The copy of an endpoint with another identity. The clusters take turns.
    pub(super) fn changed_endpoint(self, change: usize) -> Record {
        self.endpoint(
            self.cluster_of(change),
            change * 7 % self.endpoints,
            change + 1,
            Layout::Cache,
        )
    }

    /// The record of a further node. The clusters take turns.
    pub(super) fn new_node(self, change: usize, layout: Layout) -> Result<Record> {
        let node = usize::from(self.nodes) + 1 + change / usize::from(self.clusters);
        let number = self.cluster_of(change);
        Ok(node_of(
            &origin_of(number, layout),
            number,
            node.try_into()?,
        ))
    }

    fn cluster_of(self, change: usize) -> u8 {
        let numbers: Vec<u8> = self.numbers().collect();
        numbers[change % numbers.len()]
    }

    /// The address of a pod, and the number of its node.
    pub(crate) fn address(self, number: u8, index: usize) -> (Ipv4Addr, u8) {
        let (place, node) = (
            index / usize::from(self.nodes),
            index % usize::from(self.nodes),
        );
        let byte = |number| u8::try_from(number).expect("a node has fewer than 250 pods");
        let node = byte(node) + 1;
        (Ipv4Addr::new(10, number, node, byte(place) + 3), node)
    }
}

/// Returns the identity of the pods of `app`, with the labels that Cilium requires of a peer's identities.
pub(crate) fn identity_record(origin: &Origin, number: NumericIdentity, app: &str) -> Record {
    let labels = [
        ("app", app),
        ("io.kubernetes.pod.namespace", "shop"),
        (CLUSTER_LABEL, origin.keyspace.cluster.as_str()),
    ];
    let labels =
        labels.map(|(key, value)| Label::new("k8s", key, value).expect("the label is valid"));

    let identity = Identity::new(origin, number, labels.into_iter().collect())
        .expect("the identity belongs to the cluster");
    (origin.keyspace.key(&identity.name()), identity.encode())
}

/// A further service of the agent's cluster.
pub(super) fn new_service(change: usize) -> Result<Record> {
    let port = LocalPort {
        name: String::new(),
        protocol: Protocol::Tcp,
        port: NonZeroU16::MIN,
        node_port: None,
    };
    let address = IpAddr::from([10, 96, 1, change.try_into()?]);
    let service = LocalService {
        addresses: vec![address],
        ports: vec![port],
        ..LocalService::default()
    };
    Ok((
        LocalService::key(&NamespacedName::new("shop", &format!("new-{change}"))?).to_string(),
        service.encode(),
    ))
}

fn origin_of(number: u8, layout: Layout) -> Origin {
    let cluster_id = ClusterId::new(number.into(), MaxClusters::Of255).expect("the ID is valid");
    Origin {
        keyspace: Keyspace {
            layout,
            cluster: name_of(number),
        },
        cluster_id,
    }
}

/// The record of a node of cluster `number`.
fn node_of(origin: &Origin, number: u8, node: u8) -> Record {
    node_record(
        origin,
        &format!("n{node}"),
        IpAddr::from([172, 20, number, node]),
        [10, number, node, 0],
    )
}

pub(crate) fn name_of(cluster: u8) -> ClusterName {
    ClusterName::new(&format!("c{cluster}")).expect("the name is valid")
}

pub(crate) fn identity_of(cluster: u8, index: usize) -> NumericIdentity {
    NumericIdentity(
        (u32::from(cluster) << 16) + 256 + u32::try_from(index).expect("there are few identities"),
    )
}

/// The record of a node with the pod CIDR `pods`/24.
pub(crate) fn node_record(origin: &Origin, name: &str, underlay: IpAddr, pods: [u8; 4]) -> Record {
    let node = Node {
        addresses: vec![NodeAddress {
            address_type: AddressType::InternalIp,
            ip: underlay,
        }],
        ipv4_pod_cidrs: vec![
            format!("{}/24", Ipv4Addr::from(pods))
                .parse()
                .expect("the CIDR is valid"),
        ],
        ..Node::new(ObjectName::new(name).expect("the name is valid"))
    };
    (
        origin.keyspace.key(&node.record_name()),
        node.encode(origin),
    )
}
