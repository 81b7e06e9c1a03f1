//! Cluster a reads the store of cluster b over a slow link.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use landbridge_lab::{WAIT_TIMEOUT, try_wait_until};
use serde_json::{Map, Value, json};

use super::clients::Backend;
use super::scene::{ROUTER, Scene};
use super::tenant::{self, NAMESPACE};
use super::{agreement, manifests};

/// The words with which `status` reports the unfinished listing.
pub(super) const RELIST_WORDS: &[&str] = &["cluster b is syncing", "the list of its records"];
/// The words with which `status` reports changes that arrive late.
pub(super) const BACKLOG_WORDS: &[&str] = &["cluster b is syncing", "updates to its records"];

/// The key with which cluster a tells its agents that the records of cluster b are outdated.
const STALE_PEER_KEY: &str = "landbridge/local/stale-peers/b";

/// The bandwidth for each reader of the store of cluster b. A page of the default size takes far longer than the request timeout.
const READER_KBIT_PER_SECOND: u32 = 128;
/// With about 4 kB for each service, the listing takes two to three minutes. The fault cannot last longer than that.
const SERVICE_COUNT: usize = 700;
/// A batch of this many services takes about 3 s, so the watch keeps receiving messages and does not time out.
const BATCH_SERVICES: usize = 10;
/// The last of this many batches arrives more than 10 s late, even though a probe can itself wait for 6 s behind them.
const BATCH_COUNT: usize = 12;
const LABELS_PER_SERVICE: usize = 30;

/// Makes cluster a lose its watch on the store of cluster b, and waits until it has begun to list the records again.
pub(super) fn start_relist(scene: &Scene) -> Result<()> {
    copy_first_service(scene)?;
    tenant::change_store_blackhole(scene, "add")?;

    let revision = create_services(scene, 1..SERVICE_COUNT)?;
    etcdctl(scene, Backend::B, &format!("compact {revision}"))?;
    wait_until_stale(scene)?;

    limit_store_bandwidth(scene)?;
    tenant::change_store_blackhole(scene, "delete")?;

    wait_for_status(scene, RELIST_WORDS)
}

/// Waits until a line of `status` has all these words.
fn wait_for_status(scene: &Scene, words: &[&str]) -> Result<()> {
    let what = "status to report that cluster b is syncing";
    Ok(try_wait_until(what, WAIT_TIMEOUT, || -> Result<()> {
        let lines = agreement::status_lines(&scene.status()?);
        ensure!(
            agreement::has_line_with(&lines, words),
            "status says {lines:?}"
        );
        Ok(())
    })?)
}

/// Checks that the listing delivers all services, although the link stays slow.
pub(super) fn wait_for_relist(scene: &Scene) -> Result<()> {
    wait_for_services(scene, Backend::A, "cache", SERVICE_COUNT).map(drop)
}

/// Creates services in cluster b faster than the link can carry them, and waits until cluster a has noticed that it is behind.
pub(super) fn start_backlog(scene: &Scene) -> Result<()> {
    copy_first_service(scene)?;
    limit_store_bandwidth(scene)?;

    // A delay shows only when a message arrives, so the services must not all travel in one message.
    for batch in 0..BATCH_COUNT {
        let first_number = 1 + batch * BATCH_SERVICES;
        create_services(scene, first_number..first_number + BATCH_SERVICES)?;
    }
    wait_for_status(scene, &["cluster b is syncing", "s late"])?;

    // The remaining services keep the link busy for minutes.
    create_services(scene, 1 + BATCH_COUNT * BATCH_SERVICES..SERVICE_COUNT)?;
    wait_until_stale(scene)?;
    wait_for_status(scene, BACKLOG_WORDS)
}

/// Lifts the bandwidth limit, and checks that cluster a catches up and no longer avoids cluster b.
pub(super) fn end_backlog(scene: &Scene) -> Result<()> {
    let interface = interface_to_cluster_a(scene)?;
    let router = scene.lab.host(ROUTER)?;
    router.shell(&format!("tc qdisc delete dev {interface} root"))?;

    wait_for_services(scene, Backend::A, "cache", SERVICE_COUNT)?;
    wait_for_keys(scene, Backend::A, STALE_PEER_KEY, 0).map(drop)
}

/// Waits until cluster a has told its agents to avoid cluster b.
fn wait_until_stale(scene: &Scene) -> Result<()> {
    wait_for_keys(scene, Backend::A, STALE_PEER_KEY, 1).map(drop)
}

/// Creates the first large service, and waits until cluster a has copied it. In a large mesh, cluster a
/// reads the services of that namespace only because a policy names the namespace.
fn copy_first_service(scene: &Scene) -> Result<()> {
    let peer = json!({"matchLabels": {
        "io.kubernetes.pod.namespace": NAMESPACE,
        "io.cilium.k8s.policy.cluster": "b",
    }});
    let policy = json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"namespace": NAMESPACE, "name": "from-cluster-b"},
        "spec": {"endpointSelector": {}, "ingress": [{"fromEndpoints": [peer]}]},
    });
    let cluster = scene.cluster(Backend::A);
    cluster.apply("from-cluster-b", &manifests::file(&[policy]))?;

    create_services(scene, 0..1)?;
    wait_for_services(scene, Backend::A, "cache", 1).map(drop)
}

/// Creates the next large services in cluster b. Returns the revision of its store once they are published.
fn create_services(scene: &Scene, numbers: Range<usize>) -> Result<u64> {
    let total_count = numbers.end;
    let services: Vec<_> = numbers.map(large_service).collect();
    scene
        .cluster(Backend::B)
        .apply(&format!("large-{total_count}"), &manifests::file(&services))?;

    wait_for_services(scene, Backend::B, "state", total_count)
}

/// Returns a global service with many long labels, which are part of its record.
fn large_service(number: usize) -> Value {
    let labels: Map<_, _> = (0..LABELS_PER_SERVICE)
        .map(|label| {
            let key = random_word(&format!("key {number} {label}"));
            let value = random_word(&format!("value {number} {label}"));
            (key, json!(value))
        })
        .collect();

    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "namespace": NAMESPACE,
            "name": format!("large-{number}"),
            "labels": labels,
            "annotations": {"service.cilium.io/global": "true"},
        },
        "spec": {"ports": [{"port": 80}]},
    })
}

/// Returns 63 letters and digits that depend on `seed`. The store cannot compress them much, as it
/// would do with repeated text in a large mesh.
fn random_word(seed: &str) -> String {
    let alphabet: Vec<char> = ('0'..='9').chain('a'..='z').chain('A'..='Z').collect();

    let letters = (0..63).map(|position| {
        let mut hasher = DefaultHasher::new();
        (seed, position).hash(&mut hasher);
        let [byte, ..] = hasher.finish().to_le_bytes();
        alphabet[usize::from(byte) % alphabet.len()]
    });
    letters.collect()
}

/// Waits until a store has `count` large services in its `state` or its `cache`. Returns the store's revision.
fn wait_for_services(scene: &Scene, cluster: Backend, area: &str, count: usize) -> Result<u64> {
    let prefix = format!("cilium/{area}/services/v1/b/{NAMESPACE}/");
    wait_for_keys(scene, cluster, &prefix, count)
}

/// Waits until a store has `count` keys with a prefix. Returns the store's revision.
fn wait_for_keys(scene: &Scene, cluster: Backend, prefix: &str, count: usize) -> Result<u64> {
    let request = format!("get --prefix --keys-only --limit 1 --write-out json {prefix}");

    let what = format!("cluster {cluster} to have {count} keys with the prefix {prefix}");
    Ok(try_wait_until(
        &what,
        2 * WAIT_TIMEOUT,
        || -> Result<u64> {
            let response: Value = serde_json::from_str(&etcdctl(scene, cluster, &request)?)?;
            let found_count = response["count"].as_u64().unwrap_or_default();
            ensure!(found_count == count as u64, "the response is {response}");

            let revision = response["header"]["revision"].as_u64();
            revision.context("the response has no revision")
        },
    )?)
}

/// Runs `etcdctl` as the administrator of a cluster's store, and returns its output.
fn etcdctl(scene: &Scene, cluster: Backend, arguments: &str) -> Result<String> {
    let cluster = scene.cluster(cluster);
    let node = cluster.nodes().next().context("a cluster has no nodes")?;
    let [node_ip, _] = node.addresses().context("a node has no addresses")?;
    let data = cluster.data().display();

    Ok(node.shell(&format!(
        "cd '{data}/pki'
         etcdctl --endpoints https://{node_ip}:2379 --cacert ca.crt --cert admin.crt --key admin.key {arguments}"
    ))?)
}

/// Slows down what the store of cluster b sends to cluster a. The `htb` qdisc only directs those packets to the `tbf` qdisc,
/// which enforces the bandwidth and keeps the queue short.
fn limit_store_bandwidth(scene: &Scene) -> Result<()> {
    tenant::block_store_tunnel(scene)?;
    let interface = interface_to_cluster_a(scene)?;
    let subnet = scene.addresses(Backend::B)?.outside_subnet();
    let port_field = scene.store_port_field();

    // Behind firewalls, cluster c reads the same store through cluster a, and so shares the link.
    let reader_count = if scene.layout.is_some() { 2 } else { 1 };
    let kbit_per_second = reader_count * READER_KBIT_PER_SECOND;

    scene.lab.host(ROUTER)?.shell(&format!(
        "tc qdisc add dev {interface} root handle 1: htb
         tc class add dev {interface} parent 1: classid 1:1 htb rate 1mbit
         tc qdisc add dev {interface} parent 1:1 tbf rate {kbit_per_second}kbit burst 4k latency 300ms
         tc filter add dev {interface} parent 1: protocol ip u32 \
            match ip src {subnet} match ip {port_field} 2379 0xffff flowid 1:1"
    ))?;
    Ok(())
}

fn interface_to_cluster_a(scene: &Scene) -> Result<String> {
    let [node_ip, _] = scene.client_node_ips()?;
    let routes = scene.ip(ROUTER, &format!("-json route get {node_ip}"))?;
    let routes: Value = serde_json::from_str(&routes)?;

    let interface = routes[0]["dev"].as_str().map(str::to_owned);
    interface.context("the router has no route to cluster a")
}
