//! Publishers with a real etcd: their writes, repairs, and takeover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use landbridge_apiserver::publish::{Publisher, PublisherHandle, PublisherState, Timing};
use landbridge_kvstore_client::{ClientOptions, KvClient};
use landbridge_kvstore_schema::{
    HEARTBEAT, LocalService, NamespacedName, NodeReport, PUBLISHER_LOCK, RoutingKey,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Etcd, wait_until_async};
use landbridge_objects::{Object, Objects};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::shared_pools;
use super::support::{demo, facts, objects};

/// Values by key.
type StoreContent = BTreeMap<String, Vec<u8>>;

const DEADLINE: Duration = Duration::from_secs(20);

fn client(etcd: &Etcd) -> KvClient {
    let request_timeout = Duration::from_secs(5);
    KvClient::new(ClientOptions {
        endpoints: vec![etcd.endpoint.clone()],
        tls: None,
        request_timeout,
    })
    .unwrap()
}

/// A publisher of the demo's cluster b.
struct Replica {
    objects: watch::Sender<Option<Arc<Objects>>>,
    /// Whether its source of objects responds.
    source: watch::Sender<bool>,
    state: watch::Receiver<PublisherState>,
    handle: PublisherHandle,
    stop: CancellationToken,
}

impl Replica {
    fn start(etcd: &Etcd, declared: Objects) -> Self {
        let (objects, seen) = watch::channel(Some(Arc::new(declared)));
        let stop = CancellationToken::new();
        let timing = Timing {
            resync_interval: Duration::from_millis(300),
            source_timeout: Duration::from_millis(300),
            ..Timing::default()
        };
        let (source, available) = watch::channel(true);
        let (client, prune) = (client(etcd), watch::channel(0).1);
        let handle = Publisher::spawn(
            client,
            seen,
            available,
            facts("b", 2),
            prune,
            timing,
            stop.clone(),
        );
        Self {
            objects,
            source,
            state: handle.state(),
            handle,
            stop,
        }
    }

    async fn until(&mut self, fits: impl FnMut(&PublisherState) -> bool) -> PublisherState {
        let found = timeout(DEADLINE, self.state.wait_for(fits)).await;
        found.expect("the publisher gets there").unwrap().clone()
    }

    async fn until_synced(&mut self) -> PublisherState {
        self.until(|state| state.publishing && state.synced).await
    }

    async fn stop(self) {
        self.stop.cancel();
        timeout(DEADLINE, self.handle.ended())
            .await
            .expect("the publisher ends");
    }
}

/// Returns all records except the lock and the heartbeat, which differ for each publisher.
async fn content(client: &KvClient) -> StoreContent {
    let mut found = StoreContent::new();
    for prefix in ["cilium/", "landbridge/"] {
        let listing = client.list(prefix).await.unwrap();
        found.extend(
            listing
                .key_values
                .into_iter()
                .map(|found| (found.key, found.value.to_vec())),
        );
    }
    found.retain(|key, _| key != HEARTBEAT && !key.starts_with("landbridge/lock/"));
    found
}

async fn wait_until_content(
    client: &KvClient,
    what: &str,
    matches: impl Fn(&StoreContent) -> bool,
) {
    wait_until_async(what, async || matches(&content(client).await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_writes_nothing_and_a_change_writes_only_its_records() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let client = client(&etcd);
    let mut first = Replica::start(&etcd, demo("b"));
    let state = first.until_synced().await;
    assert_eq!(state.problems, Vec::<String>::new());
    let published = content(&client).await;
    assert!(published.contains_key("cilium/synced/b/cilium/state/services/v1"));
    assert!(client.get(HEARTBEAT).await.unwrap().unwrap().lease != 0);
    first.stop().await;
    assert_eq!(
        client.get(PUBLISHER_LOCK).await.unwrap(),
        None,
        "a stopped publisher releases the lock"
    );

    let mut second = Replica::start(&etcd, demo("b"));
    second.until_synced().await;
    assert_eq!(content(&client).await, published);
    let versions = client.list("cilium/state/").await.unwrap().key_values;
    assert!(
        versions.iter().all(|found| found.version == 1),
        "{versions:?}"
    );

    // As the kubelet does, assign an address to one pod.
    let web = objects(
        "apiVersion: v1\nkind: Pod\nmetadata: {name: web-b1, namespace: shop, labels: {app: web}}\n\
         spec: {nodeName: b1, containers: [{name: web, ports: [{name: http, containerPort: 8080}]}]}\n\
         status: {podIPs: [{ip: 10.2.1.3}], conditions: [{type: Ready, status: \"True\"}]}\n",
    );
    let mut changed = demo("b");
    changed.insert(Object::Pod(web.pods.values().next().unwrap().clone()));
    second.objects.send(Some(Arc::new(changed))).unwrap();
    // One transaction has all records of the change.
    wait_until_content(&client, "the change", |found| *found != published).await;
    let after = content(&client).await;
    let differs = |key: &&String| after.get(*key) != published.get(*key);
    let keys: Vec<_> = after.keys().filter(differs).map(String::as_str).collect();
    assert_eq!(
        keys,
        [
            "cilium/state/ip/v1/default/10.2.1.3",
            "cilium/state/services/v1/b/shop/web",
            "landbridge/local/services/shop/web"
        ]
    );
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allocations_of_a_service_survive_a_restart() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let client = client(&etcd);
    let services = |names: &[&str]| {
        let service = |name: &&str| {
            format!(
                "---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\n\
                 spec: {{type: NodePort, ipFamilyPolicy: PreferDualStack, ports: [{{port: 80}}]}}\n"
            )
        };
        objects(&names.iter().map(service).collect::<String>())
    };
    let mut first = Replica::start(&etcd, services(&["web"]));
    first.until_synced().await;
    let given = content(&client).await;
    first.stop().await;
    // `api` sorts before `web`, so without earlier allocations it would get the values of `web`.
    let mut second = Replica::start(&etcd, services(&["api", "web"]));
    second.until_synced().await;
    let now = content(&client).await;
    for (of_web, of_api) in [
        ("service-addresses/shop/web", "service-addresses/shop/api"),
        ("service-addresses6/shop/web", "service-addresses6/shop/api"),
        ("node-ports/shop/web/80", "node-ports/shop/api/80"),
    ] {
        let key = |name: &str| format!("landbridge/config/{name}");
        assert_eq!(now[&key(of_web)], given[&key(of_web)]);
        assert_ne!(now[&key(of_api)], given[&key(of_web)]);
    }
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_replica_takes_over_after_a_kill() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let client = client(&etcd);
    let mut first = Replica::start(&etcd, demo("b"));
    first.until_synced().await;
    let published = content(&client).await;
    let mut second = Replica::start(&etcd, demo("b"));
    sleep(Duration::from_millis(700)).await; // it waits for the lock now
    assert!(!second.state.borrow().publishing);

    first.handle.kill();
    second.until_synced().await;
    assert_eq!(content(&client).await, published);
    second.stop().await;
}

/// Its Kubernetes API server may have failed, while that of another replica works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publisher_without_current_objects_gives_the_lock_to_one_that_has_them() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let mut first = Replica::start(&etcd, demo("b"));
    first.until_synced().await;
    first.source.send_replace(false);
    sleep(Duration::from_millis(1500)).await;
    assert!(first.state.borrow().publishing, "there is no other replica");

    let mut second = Replica::start(&etcd, demo("b"));
    second.source.send_replace(false);
    sleep(Duration::from_millis(1500)).await;
    assert!(
        first.state.borrow().publishing,
        "the other replica cannot read the objects either"
    );
    second.source.send_replace(true);
    second.until_synced().await;
    assert!(!first.state.borrow().publishing);

    // It does not take the lock back, but waits for it.
    first.source.send_replace(true);
    sleep(Duration::from_millis(700)).await;
    assert!(second.state.borrow().publishing);
    second.stop().await;
    first.until_synced().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publisher_that_loses_its_lock_stops_and_takes_it_again() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let client = client(&etcd);
    let mut replica = Replica::start(&etcd, demo("b"));
    replica.until_synced().await;
    let lock = client.get(PUBLISHER_LOCK).await.unwrap().unwrap();
    assert!(lock.lease != 0);
    assert!(client.delete(PUBLISHER_LOCK).await.unwrap());
    let until = Instant::now() + DEADLINE;
    while client
        .get(PUBLISHER_LOCK)
        .await
        .unwrap()
        .is_none_or(|found| found.lease == lock.lease)
    {
        assert!(Instant::now() < until, "the lock is taken again");
        sleep(Duration::from_millis(20)).await;
    }
    replica.until_synced().await;
    replica.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_records_are_repaired_and_foreign_records_stay() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let client = client(&etcd);
    let foreign = [
        ("cilium/cluster-config/bb", "another cluster's"),
        ("cilium/cache/nodes/v1/a/a1", "mirrored"),
        ("landbridge/config/peers/a", "set by hand"),
        ("landbridge/shared/drain", "ours, but not the publisher's"),
        ("landbridge/health/b1/report", "an agent's"),
    ];
    for (key, value) in foreign {
        client.put(key, value, None).await.unwrap();
    }
    let mut replica = Replica::start(&etcd, demo("b"));
    replica.until_synced().await;
    let published = content(&client).await;
    for (key, value) in foreign {
        assert_eq!(published[key], value.as_bytes(), "{key}");
    }

    client.delete("cilium/state/nodes/v1/b/b1").await.unwrap();
    client
        .put("cilium/state/identities/v1/id/131328", "k8s:stolen=;", None)
        .await
        .unwrap();
    client
        .put("cilium/state/ip/v1/default/10.2.1.99", "{}", None)
        .await
        .unwrap();
    client
        .delete("cilium/synced/b/cilium/state/ip/v1")
        .await
        .unwrap();
    wait_until_content(&client, "the full pass repairs", |content| {
        content.keys().eq(published.keys())
            && content
                .iter()
                .all(|(key, value)| key.starts_with("cilium/synced/") || published[key] == *value)
    })
    .await;
    replica.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identities_in_the_store_are_used_again() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let client = client(&etcd);
    let key = |number: u32| format!("cilium/state/identities/v1/id/{number}");
    let labels = |app: &str| {
        format!(
            "k8s:app={app};k8s:io.cilium.k8s.namespace.labels.kubernetes.io/metadata.name=shop;\
             k8s:io.cilium.k8s.namespace.labels.team=storefront;k8s:io.cilium.k8s.policy.cluster=b;\
             k8s:io.cilium.k8s.policy.serviceaccount=default;k8s:io.kubernetes.pod.namespace=shop;"
        )
    };
    client
        .put(&key(140_000), labels("web"), None)
        .await
        .unwrap();
    client
        .put(&key(131_328), labels("other"), None)
        .await
        .unwrap();
    let mut replica = Replica::start(&etcd, demo("b"));
    replica.until_synced().await;
    let found = content(&client).await;
    let pod = |name: &str| {
        let record =
            String::from_utf8(found[&format!("landbridge/local/pods/shop/{name}")].clone())
                .unwrap();
        serde_json::from_str::<serde_json::Value>(&record).unwrap()["identity"]
            .as_u64()
            .unwrap()
    };
    assert_eq!((pod("web-b1"), pod("web-b2")), (140_000, 140_000));
    // All others get new numbers.
    assert_eq!((pod("client-b1"), pod("vault")), (140_001, 140_002));
    // The identity is not in use now, but may have been a minute ago.
    assert_eq!(found[&key(131_328)], labels("other").into_bytes());
    replica.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_objects_delete_nothing() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let client = client(&etcd);
    let mut first = Replica::start(&etcd, demo("b"));
    first.until_synced().await;
    let published = content(&client).await;
    first.stop().await;

    let mut second = Replica::start(
        &etcd,
        Objects {
            is_complete: false,
            ..Objects::default()
        },
    );
    let state = second.until_synced().await;
    assert!(
        state.problems[0].contains("nothing is deleted"),
        "{:?}",
        state.problems
    );
    assert_eq!(content(&client).await, published);
    // Missing nodes would stay for a while.
    let only_nodes = Objects {
        nodes: demo("b").nodes,
        ..Objects::default()
    };
    second.objects.send(Some(Arc::new(only_nodes))).unwrap();
    let of_objects = ["landbridge/local/pods/", "landbridge/local/services/"];
    wait_until_content(&client, "complete objects delete the records", |content| {
        !content
            .keys()
            .any(|key| of_objects.iter().any(|prefix| key.starts_with(prefix)))
    })
    .await;
    second.stop().await;
}

#[tokio::test]
async fn a_dead_node_and_its_pods_are_withdrawn_when_a_new_agent_reports_from_its_address() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let store = client(&etcd);
    let mut replica = Replica::start(&etcd, objects(NODES_WITH_ONE_ADDRESS));

    let mentions_of_old_pod_cidr = async || {
        let records = store.list("cilium/state/").await.unwrap().key_values;
        let values = records
            .iter()
            .map(|record| String::from_utf8_lossy(&record.value));
        values.filter(|value| value.contains("10.2.1.")).count()
    };
    replica.until_synced().await;
    assert_eq!(mentions_of_old_pod_cidr().await, 3, "node, pod and service");

    let report = NodeReport::key(&"new".parse().unwrap()).to_string();
    store.put(&report, "{}", None).await.unwrap();
    let state = replica.until(|state| !state.problems.is_empty()).await;

    assert!(
        state.problems[0].contains("node old and its pods are left out, because node new"),
        "{state:?}"
    );
    assert_eq!(mentions_of_old_pod_cidr().await, 0);
    assert!(
        store
            .get("cilium/state/nodes/v1/b/new")
            .await
            .unwrap()
            .is_some()
    );
    replica.stop().await;
}

const NODES_WITH_ONE_ADDRESS: &str = "
{apiVersion: v1, kind: Node, metadata: {name: old}, spec: {podCIDR: 10.2.1.0/24},
 status: {addresses: [{type: InternalIP, address: 172.30.2.1}]}}
---
{apiVersion: v1, kind: Node, metadata: {name: new}, spec: {podCIDR: 10.2.9.0/24},
 status: {addresses: [{type: InternalIP, address: 172.30.2.1}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web, namespace: shop}, spec: {nodeName: old}, status: {podIP: 10.2.1.3}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop, annotations: {service.cilium.io/global: 'true'}},
 spec: {ports: [{port: 80}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: web, namespace: shop, labels: {kubernetes.io/service-name: web}},
 addressType: IPv4, ports: [{port: 80}], endpoints: [{addresses: [10.2.1.3], nodeName: old}]}
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_and_requested_addresses_keep_their_owners_after_a_restart() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = Etcd::start(&[]).unwrap();
    let client = client(&etcd);
    let spec = serde_json::json!({"type": "NodePort", "clusterIP": "10.96.0.9", "ports": [{"port": 80, "nodePort": 30_009}]});
    let mut manifests = vec![shared_pools::service("shop", "web", spec.clone())];

    let mut first = Replica::start(&etcd, shared_pools::parse(&manifests));
    first.until_synced().await;
    first.stop().await;
    let before = content(&client).await;

    // A version without a reserve has given all 64 Gateways to two namespaces.
    let mut gateway_keys = Vec::new();
    for namespace in ["bank", "shop"] {
        for number in 0..32 {
            let name = format!("web-{number}");
            let key =
                RoutingKey::Gateway(NamespacedName::new(namespace, &name).unwrap()).to_string();
            client.put(&key, b"{}".to_vec(), None).await.unwrap();
            gateway_keys.push(key);
            manifests.push(shared_pools::gateway(namespace, &name));
        }
    }

    // The new objects sort first by name.
    manifests.push(shared_pools::service("aaa", "web", spec));
    manifests.push(shared_pools::gateway("aaa", "web"));
    let mut second = Replica::start(&etcd, shared_pools::parse(&manifests));
    second.until_synced().await;

    let after = content(&client).await;
    let service_key = LocalService::key(&NamespacedName::new("shop", "web").unwrap()).to_string();
    assert_eq!(after.get(&service_key), Some(&before[&service_key]));
    for key in gateway_keys {
        assert!(after.contains_key(&key), "{key}");
    }
    second.stop().await;
}
