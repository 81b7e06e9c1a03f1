//! A tenant's policy that needs all pods of the mesh does not fill the store.

use std::fmt::Write as _;
use std::fs;

use landbridge_api::admin::GetStatusRequest;
use landbridge_apiserver::peers::PodRecords;
use landbridge_kvstore_schema::{Growth, LandbridgeRecord as _, PartialCopy};
use landbridge_lab::wait_until_async;

use super::cluster::{Cluster, connect};

const PEERS: [&str; 4] = ["lyon", "metz", "nice", "pau"];
/// The pods on these nodes of one peer take about a quarter of a store of 1 MiB.
const NODES_OF_PEER: u8 = 6;
const PODS_OF_NODE: u8 = 110;

/// Denies pods by label in all clusters, so it needs the records of all pods.
const BROAD_POLICY: &str = "
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: broad, namespace: greedy}
spec:
  endpointSelector: {}
  egressDeny:
    - toEndpoints:
        - matchLabels: {app: worker}
          matchExpressions: [{key: io.cilium.k8s.policy.cluster, operator: Exists}]
";

/// Allows the pods of the namespace `bank` in all clusters.
const NARROW_POLICY: &str = "
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: narrow, namespace: shop}
spec:
  endpointSelector: {}
  egress:
    - toEndpoints:
        - matchLabels: {io.kubernetes.pod.namespace: bank}
          matchExpressions: [{key: io.cilium.k8s.policy.cluster, operator: Exists}]
";

#[tokio::test(flavor = "multi_thread")]
async fn copies_stop_growing_before_the_store_is_full() {
    let mut paris = Cluster::start("paris", 1).await;
    paris.args.peers.pod_records = PodRecords::Needed;
    restart_with_store_size(&mut paris, 1).await;

    let mut peers = Vec::new();
    for (id, name) in (2..).zip(PEERS) {
        let mut peer = start_large_peer(name, id).await;
        connect(&mut paris, &mut peer).await;
        peers.push(peer);
    }

    fs::write(paris.manifest("broad.yaml"), BROAD_POLICY).unwrap();
    let partly_copied = wait_for_refusals(&paris).await;
    assert!(partly_copied.len() < PEERS.len(), "no peer was copied");
    wait_for_room_problem(&paris, true).await;

    // Another tenant still gets the records that it names.
    fs::write(paris.manifest("narrow.yaml"), NARROW_POLICY).unwrap();
    wait_until_async("the pod of the namespace bank in each peer", async || {
        let keys = paris.keys("cilium/cache/ip/").await;
        keys.iter().filter(|key| key.ends_with(".1.8")).count() == PEERS.len()
    })
    .await;

    // A new apiserver neither drops a copy nor takes more room.
    let copies = paris.keys("cilium/cache/ip/").await;
    restart_with_store_size(&mut paris, 1).await;
    for name in PEERS {
        paris.wait_until_synced(name).await;
    }
    wait_for_room_problem(&paris, true).await;
    assert_eq!(wait_for_refusals(&paris).await, partly_copied);
    assert_eq!(paris.keys("cilium/cache/ip/").await, copies);

    // The advice of the problem works.
    restart_with_store_size(&mut paris, 64).await;
    wait_until_async("complete copies", async || {
        paris.keys(PartialCopy::KEY_PREFIX).await.is_empty()
    })
    .await;
    wait_for_room_problem(&paris, false).await;
}

async fn restart_with_store_size(cluster: &mut Cluster, size_mib: u32) {
    cluster.stop().await;
    cluster.args.store.store_size = size_mib;
    cluster.restart().await;
}

/// Starts a cluster with many pods in the namespace `batch`, and one pod in the namespace `bank`.
async fn start_large_peer(name: &'static str, id: u8) -> Cluster {
    let mut manifests = String::new();
    let mut add_pod = |namespace: &str, node: u8, host: u8| {
        writeln!(
            manifests,
            "apiVersion: v1\nkind: Pod\n\
             metadata: {{name: pod-{node}-{host}, namespace: {namespace}, labels: {{app: worker}}}}\n\
             spec: {{nodeName: {name}{node}, containers: [{{name: c, image: i}}]}}\n\
             status: {{phase: Running, podIPs: [{{ip: 10.{id}.{node}.{host}}}]}}\n---"
        )
        .unwrap();
    };

    let nodes = 2..2 + NODES_OF_PEER;
    add_pod("bank", 1, 8);
    for node in nodes.clone() {
        for host in 10..10 + PODS_OF_NODE {
            add_pod("batch", node, host);
        }
    }
    for node in nodes {
        writeln!(
            manifests,
            "apiVersion: v1\nkind: Node\nmetadata: {{name: {name}{node}}}\n\
             spec: {{podCIDR: 10.{id}.{node}.0/24}}\n\
             status: {{addresses: [{{type: InternalIP, address: 172.30.{id}.{node}}}]}}\n---"
        )
        .unwrap();
    }

    let cluster = Cluster::start(name, id).await;
    fs::write(cluster.manifest("pods.yaml"), manifests).unwrap();

    let pod_count = usize::from(NODES_OF_PEER) * usize::from(PODS_OF_NODE);
    wait_until_async("the peer to publish its pods", async || {
        cluster.keys("cilium/state/ip/").await.len() > pod_count
    })
    .await;
    cluster
}

/// Waits until some copies are partial, and all of these for lack of room. Returns their keys.
async fn wait_for_refusals(cluster: &Cluster) -> Vec<String> {
    wait_until_async("each copy to be complete or refused", async || {
        let copies = cluster.list(PartialCopy::KEY_PREFIX).await;
        let are_refused = copies.iter().all(|(key, value)| {
            PartialCopy::decode(key, value).unwrap().refused == Some(Growth::Broad)
        });

        if are_refused && !copies.is_empty() {
            return Ok(copies.into_iter().map(|(key, _)| key).collect());
        }

        let values = copies
            .iter()
            .map(|(_, value)| String::from_utf8_lossy(value));
        Err(format!(
            "the partial copies are {:?}",
            Vec::from_iter(values)
        ))
    })
    .await
}

async fn wait_for_room_problem(cluster: &Cluster, is_expected: bool) {
    wait_until_async("the status to say whether room is lacking", async || {
        let request = GetStatusRequest::default();
        let status = cluster.admin.clone().get_status(request).await.unwrap();

        let problems = format!("{:?}", status.into_inner().problems);
        problems.contains("the store has no room for all pods") == is_expected
    })
    .await;
}
