//! Addresses of load balancers in the status of services of a Kubernetes API.

use landbridge_apiserver::controllers::LoadBalancerAssigner;
use landbridge_lab::{SimulatedKubernetesApi, wait_until_async};
use landbridge_objects::addresses::ClusterCidrs;
use landbridge_objects::load_balancer_pool::LoadBalancerPool;
use landbridge_objects::source::{Source, connect_kubernetes};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const SERVICES: &str = "services";
const CONDITION: &str = "landbridge.io/LoadBalancerAddress";

struct Cluster {
    api: SimulatedKubernetesApi,
    problems: watch::Receiver<Vec<String>>,
    is_publisher: watch::Sender<bool>,
    stop: CancellationToken,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn service(name: &str, spec: &Value) -> Value {
    let mut service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "shop"},
        "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.7", "ports": [{"port": 80}]},
    });
    service["spec"]
        .as_object_mut()
        .unwrap()
        .extend(spec.as_object().unwrap().clone());
    service
}

impl Cluster {
    /// Starts an apiserver's part that assigns the addresses 192.0.2.1 and 192.0.2.2.
    async fn start(services: impl IntoIterator<Item = Value>) -> Self {
        let api = SimulatedKubernetesApi::start().unwrap();
        services.into_iter().for_each(|service| api.apply(service));
        let folder = tempfile::tempdir().unwrap();
        let kubeconfig = folder.path().join("kubeconfig");
        api.write_kubeconfig(&kubeconfig).unwrap();
        let client = connect_kubernetes(Some(&kubeconfig)).await.unwrap();
        let stop = CancellationToken::new();
        let source = Source::watch_kubernetes(
            client.clone(),
            landbridge_objects::addresses::Ipam::Kubernetes,
            landbridge_objects::OptionalApis::default(),
            stop.clone(),
        );
        let (sender, problems) = watch::channel(Vec::new());
        let (is_publisher, receiver) = watch::channel(true);
        let assigner = LoadBalancerAssigner {
            client,
            store: None,
            objects: source.objects(),
            is_publisher: receiver,
            cidrs: ClusterCidrs {
                load_balancers: LoadBalancerPool {
                    ranges: vec!["192.0.2.1-192.0.2.2".parse().unwrap()],
                    is_default: true,
                },
                ..ClusterCidrs::default()
            },
            problems: sender,
        };
        let stopped = stop.clone();
        tokio::spawn(async move {
            stopped.run_until_cancelled(Box::pin(assigner.run())).await;
            source.ended().await;
        });
        Self {
            api,
            problems,
            is_publisher,
            stop,
        }
    }

    fn status(&self, name: &str) -> Value {
        self.api.object(SERVICES, &format!("shop/{name}")).unwrap()["status"].clone()
    }

    fn address(&self, name: &str) -> String {
        self.status(name)["loadBalancer"]["ingress"][0]["ip"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    async fn until_address(&self, name: &str, address: &str) {
        wait_until_async(&format!("{name} has address {address:?}"), async || {
            self.address(name) == address
        })
        .await;
    }
}

#[tokio::test]
async fn services_get_addresses_and_keep_them() {
    let foreign = json!({"loadBalancer": {"ingress": [{"ip": "198.51.100.1"}]}});
    let mut of_metallb = service("a-metallb", &json!({}));
    of_metallb["status"] = foreign.clone();
    let cluster = Cluster::start([
        of_metallb,
        service(
            "b-kube-vip",
            &json!({"loadBalancerClass": "kube-vip.io/kube-vip-class"}),
        ),
        service("c-internal", &json!({"type": "ClusterIP"})),
        service("web", &json!({})),
    ])
    .await;
    cluster.until_address("web", "192.0.2.1").await;
    // A service that sorts before it does not take its address, also with another publisher.
    cluster.is_publisher.send_replace(false);
    cluster.api.apply(service(
        "cart",
        &json!({"loadBalancerClass": "io.cilium/l2-announcer"}),
    ));
    cluster.is_publisher.send_replace(true);
    cluster.until_address("cart", "192.0.2.2").await;
    assert_eq!(cluster.address("web"), "192.0.2.1");
    assert_eq!(cluster.status("a-metallb"), foreign);
    assert_eq!(
        [cluster.status("b-kube-vip"), cluster.status("c-internal")],
        [Value::Null, Value::Null]
    );
    assert_eq!(cluster.api.invalid_requests(), [""; 0]);
}

#[tokio::test]
async fn a_service_without_an_address_says_why_and_gets_a_released_one() {
    let cluster = Cluster::start(["one", "two"].map(|name| service(name, &json!({})))).await;
    cluster.until_address("two", "192.0.2.2").await;
    cluster.api.apply(service("zoo", &json!({})));
    cluster
        .api
        .apply(service("fixed", &json!({"loadBalancerIP": "192.0.2.9"})));
    let condition = |name: &str| {
        let conditions = cluster.status(name)["conditions"].clone();
        assert!(
            conditions.is_null() || conditions[0]["type"] == CONDITION,
            "{conditions}"
        );
        format!("{} {}", conditions[0]["status"], conditions[0]["message"])
    };
    let until = async |name: &str, text: &str| {
        wait_until_async(&format!("{name}: {text}"), async || {
            condition(name).contains(text)
        })
        .await;
    };
    until(
        "zoo",
        "has no IPv4 load balancer address, because the pool 192.0.2.1-192.0.2.2 is exhausted",
    )
    .await;
    until(
        "fixed",
        "requests the load balancer address 192.0.2.9, which is not in the pool",
    )
    .await;
    wait_until_async("both are reported", async || {
        let events = cluster.api.objects("events.events.k8s.io");
        let names = events
            .iter()
            .map(|event| event["regarding"]["name"].clone());
        cluster.problems.borrow().len() == 2
            && names
                .filter(|name| name == "zoo" || name == "fixed")
                .count()
                == 2
    })
    .await;

    let mut released = cluster.api.object(SERVICES, "shop/one").unwrap();
    released["spec"]["type"] = json!("ClusterIP");
    cluster.api.apply(released);
    cluster.until_address("zoo", "192.0.2.1").await;
    cluster.until_address("one", "").await;
    assert_eq!(condition("zoo"), r#""True" "assigned 192.0.2.1""#);
    cluster.api.delete(SERVICES, "shop/two");
    cluster
        .api
        .apply(service("fixed", &json!({"loadBalancerIP": "192.0.2.2"})));
    cluster.until_address("fixed", "192.0.2.2").await;
    wait_until_async("no problem is left", async || {
        cluster.problems.borrow().is_empty()
    })
    .await;
}

#[tokio::test]
async fn another_load_balancer_may_take_a_service_over() {
    let cluster = Cluster::start([service("web", &json!({}))]).await;
    cluster.until_address("web", "192.0.2.1").await;
    let mut taken = cluster.api.object(SERVICES, "shop/web").unwrap();
    taken["status"]["loadBalancer"]["ingress"] = json!([{"ip": "198.51.100.1"}]);
    cluster.api.apply(taken);
    // The address is free again, and comes after the unused one.
    cluster.api.apply(service("yard", &json!({})));
    cluster.until_address("yard", "192.0.2.2").await;
    cluster.api.apply(service("zoo", &json!({})));
    cluster.until_address("zoo", "192.0.2.1").await;
    assert_eq!(cluster.address("web"), "198.51.100.1");
}

fn pool(cidr: &str) -> Value {
    json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": "lan"},
        "spec": {"blocks": [{"cidr": cidr}], "serviceSelector": {"matchLabels": {"io.kubernetes.service.namespace": "shop"}}},
    })
}

#[tokio::test]
async fn a_service_keeps_its_address_from_cilium_until_the_pool_is_deleted() {
    let definition =
        include_str!("../../../../deploy/crds/cilium.io_ciliumloadbalancerippools.yaml");
    let definition: Value = serde_saphyr::from_str(definition).unwrap();
    let since = "2026-01-01T00:00:00Z";
    let mut migrated = service("web", &json!({}));
    migrated["status"] = json!({
        "loadBalancer": {"ingress": [{"ip": "198.51.100.7"}]},
        "conditions": [{"type": "cilium.io/IPAMRequestSatisfied", "status": "True", "lastTransitionTime": since}],
    });
    let cluster = Cluster::start([definition, pool("198.51.100.0/24"), migrated]).await;

    let condition = wait_until_async("the service to be adopted", async || {
        let conditions = cluster.status("web")["conditions"].as_array()?.clone();
        conditions
            .into_iter()
            .find(|condition| condition["type"] == CONDITION)
    })
    .await;
    assert_eq!(condition["message"], "assigned 198.51.100.7");
    assert_eq!(condition["lastTransitionTime"], since);

    cluster.api.apply(pool("198.51.100.0/99"));
    cluster.api.apply(service("zoo", &json!({})));
    cluster.until_address("zoo", "198.51.100.0").await;
    assert_eq!(cluster.address("web"), "198.51.100.7");

    cluster
        .api
        .delete("ciliumloadbalancerippools.cilium.io", "lan");
    cluster.until_address("web", "192.0.2.1").await;
}
