use std::sync::Arc;
use std::time::SystemTime;

use landbridge_kvstore_schema::{Backend, ClusterName, ClusterService, Drains, Ramp};
use landbridge_objects::{Object, Objects, Service};
use serde_json::{Value, json};

use super::desired::slice_users;
use super::endpoints::EndpointRecords;
use crate::store::backends;

#[test]
fn slices_lose_dead_and_drained_clusters_but_keep_a_last_resort() {
    let annotations = json!({"service.cilium.io/global": "true", "service.cilium.io/global-sync-endpoint-slices": "true"});
    let service = json!({"metadata": {"name": "db", "annotations": annotations}, "spec": {"clusterIP": "None"}});
    let service = Arc::new(
        Service::from_kubernetes(serde_json::from_value(service).unwrap(), &mut Vec::new())
            .unwrap()
            .unwrap(),
    );
    let (objects, imports) = (
        Objects::from_iter([Object::Service(Arc::clone(&service))]),
        [].into(),
    );
    let users = slice_users(&objects, true, &imports);
    let clusters = ["a", "b", "c"].map(|name| ClusterName::new(name).unwrap());
    let sources = |dead: &str, drained: &str| {
        let mut records = EndpointRecords::default();
        for (cluster, host) in clusters.iter().zip(1..) {
            let (address, mut record) = (
                [10, host, 0, 1].into(),
                ClusterService::new(service.name.clone()),
            );
            record.backends.insert(address, Backend::default());
            records
                .services
                .entry(service.name.clone())
                .or_default()
                .insert(cluster.clone(), record);
            let backend = backends::Backend {
                address,
                node: None,
                is_reachable: !dead.contains(cluster.as_str()),
            };
            records
                .backends
                .0
                .entry(service.name.clone())
                .or_default()
                .insert(cluster.clone(), vec![backend]);
            let ramp = drained
                .contains(cluster.as_str())
                .then_some(Ramp::constant(0));
            records.traffic.drains.insert(
                cluster.clone(),
                Drains {
                    cluster: ramp,
                    ..Drains::default()
                },
            );
        }
        let slices = records.slices(&clusters[0], &users, SystemTime::UNIX_EPOCH);
        let source = |slice: &Value| {
            slice["metadata"]["labels"]["multicluster.kubernetes.io/source-cluster"]
                .as_str()
                .unwrap()
                .to_owned()
        };
        slices
            .values()
            .map(|slice| source(&slice.object))
            .collect::<String>()
    };
    let cases = [
        ("", ""),
        ("b", ""),
        ("", "c"),
        ("b", "c"),
        ("ab", "c"),
        ("abc", ""),
    ];
    assert_eq!(
        cases.map(|(dead, drained)| sources(dead, drained)),
        ["bc", "c", "b", "", "c", ""]
    );
}
