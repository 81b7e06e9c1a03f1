//! The cluster `paris`, which reads the records of its peer `lyon`.
//!
//! | cluster | ID | pods | nodes |
//! |---|---|---|---|
//! | paris | 1 | 10.1.0.0/16 | 172.30.1.1 and 172.30.1.2 |
//! | lyon | 2 | 10.2.0.0/16, `fd00:2::/32` | 172.30.0.0/16, `2001:db8::/32` |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use landbridge_agent_mesh::{LocalEndpoint, LocalNode, MapContents, Mesh, MeshSettings};
use landbridge_bpf_maps::Address;
use landbridge_kvstore_peers::admission::{AdmissionRules, KINDS};
use landbridge_kvstore_peers::watcher::mirrored_config;
use landbridge_kvstore_schema::{
    Addresses, ClusterEncryption, ClusterId, ClusterName, EncryptionMode, IpPrefix, Keyspace,
    MaxClusters, NamespacedName, ObjectName, Origin, Translation, cluster_config_key,
};

use crate::{SEPARATOR, split, split_once};

/// The agent's time, in seconds since the Unix epoch.
pub(crate) const NOW: i64 = 1_800_000_000;

/// The nodes, pods, global services and policies of paris, in the format of the harness's input.
const RECORDS: &[u8] = include_bytes!("local_records.txt");

pub(crate) struct LocalCluster {
    pub(crate) admission_rules: AdmissionRules,
    /// The state of an agent that has received no record of the peer.
    pub(crate) mesh: Mesh,
    pub(crate) maps: MapContents,
}

pub(crate) fn peer_name() -> ClusterName {
    cluster_name("lyon")
}

impl LocalCluster {
    pub(crate) fn get() -> &'static Self {
        static CLUSTER: LazyLock<LocalCluster> = LazyLock::new(|| {
            let admission_rules = admission_rules();
            let mut mesh = mesh(&admission_rules);
            let maps = mesh.desired();

            LocalCluster {
                admission_rules,
                mesh,
                maps,
            }
        });
        &CLUSTER
    }

    /// Checks that the local addresses still have their identities and nodes, and that no other
    /// address has a local identity.
    pub(crate) fn assert_unchanged_in(&self, maps: &MapContents) {
        let local_identities = cluster_id(1).identities();
        let local_identities = local_identities.start().0..=local_identities.end().0;
        let local_pods = prefix("10.1.0.0/16");
        let is_local = |address: &Address| local_pods.contains((*address).into());

        for (address, entry) in &self.maps.ipcache {
            assert_eq!(maps.ipcache.get(address), Some(entry), "{address:?}");
        }
        for (number, node) in &self.maps.nodes {
            assert_eq!(maps.nodes.get(number), Some(node));
        }

        for (address, entry) in &maps.ipcache {
            if !self.maps.ipcache.contains_key(address) {
                assert!(!is_local(address), "{address:?}");
                assert!(!local_identities.contains(&entry.identity), "{address:?}");
            }
        }
        for (cidr, entry) in &maps.cidrs {
            if self.maps.cidrs.get(cidr) != Some(entry) {
                assert!(!local_identities.contains(&entry.identity), "{cidr:?}");
            }
        }
    }
}

fn admission_rules() -> AdmissionRules {
    let pod_cidrs = vec![prefix("10.2.0.0/16"), prefix("fd00:2::/32")];
    let local_addresses = Addresses {
        pod_cidrs: vec![prefix("10.1.0.0/16")],
        service_cidrs: vec![prefix("10.96.0.0/16")],
        nodes: [ip("172.30.1.1"), ip("172.30.1.2")].into(),
    };
    let peer_addresses = Addresses {
        pod_cidrs: pod_cidrs.clone(),
        ..Addresses::default()
    };
    let clusters = BTreeMap::from([
        (cluster_name("paris"), local_addresses),
        (peer_name(), peer_addresses),
    ]);

    AdmissionRules {
        forwarding: None,
        origin: Origin {
            keyspace: Keyspace::state(peer_name()),
            cluster_id: cluster_id(2),
        },
        local_id: cluster_id(2),
        translation: Translation::default(),
        pod_cidrs,
        node_cidrs: Some(vec![prefix("172.30.0.0/16"), prefix("2001:db8::/32")]),
        encryption: EncryptionMode::On,
        clusters: Arc::new(clusters.into()),
        node_owners: Arc::default(),
    }
}

fn mesh(rules: &AdmissionRules) -> Mesh {
    let node = LocalNode {
        cluster: cluster_name("paris"),
        id: cluster_id(1),
        node: ObjectName::new("p1").expect("the name is valid"),
    };
    let mut mesh = Mesh::new(node, MeshSettings::default(), &MapContents::default());
    mesh.set_time(NOW);

    let mut put = |key: &str, value: &[u8]| {
        mesh.apply(key, Some(value))
            .unwrap_or_else(|error| panic!("{error}"));
    };
    for record in split(RECORDS.trim_ascii_end(), SEPARATOR) {
        let (key, value) = split_once(record, b"\n");
        put(&String::from_utf8_lossy(key), value.unwrap_or_default());
    }

    // The apiserver writes these records itself when it has listed the peer's store.
    let encryption = ClusterEncryption::new(rules.encryption, &rules.pod_cidrs);
    let config = mirrored_config(rules.local_id, encryption, rules.translation.clone(), None);
    put(&cluster_config_key(&peer_name()), &config.encode());
    for kind in KINDS {
        put(&Keyspace::cache(peer_name()).canary(kind), b"");
    }

    let client = LocalEndpoint {
        interface: 100,
        mac: [2, 0, 0, 0, 0, 1],
        host_mac: [2, 0, 0, 0, 1, 1],
        id: 1,
        pod: NamespacedName::new("shop", "client").expect("the name is valid"),
        is_audited: false,
        is_rate_limited: false,
    };
    mesh.set_endpoints([(ip("10.1.1.9"), client)].into());
    mesh.set_complete(true);
    mesh
}

fn cluster_name(name: &str) -> ClusterName {
    ClusterName::new(name).expect("the name is valid")
}

fn cluster_id(id: u32) -> ClusterId {
    ClusterId::new(id, MaxClusters::Of255).expect("the ID is valid")
}

fn prefix(text: &str) -> IpPrefix {
    text.parse().expect("the prefix is valid")
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("the address is valid")
}
