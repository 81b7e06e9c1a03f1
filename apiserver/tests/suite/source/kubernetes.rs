//! The Kubernetes API as the source of objects, with faults that a real cluster does not have on demand.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use kube::CustomResourceExt;
use landbridge_apiserver::controllers::report_service_policies;
use landbridge_lab::{ApiFault, SimulatedKubernetesApi, WAIT_TIMEOUT, wait_until_async};
use landbridge_objects::source::{PolicyManifests, Problems, Source, connect_kubernetes};
use landbridge_objects::{GlobalServicePolicy, LatestObjects, Objects};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::support::pod_names;

const PODS: &str = "pods";
const CRDS: &str = "customresourcedefinitions.apiextensions.k8s.io";
const CILIUM_POLICIES: &str = "ciliumnetworkpolicies.cilium.io";

struct WatchedApi {
    api: SimulatedKubernetesApi,
    objects: LatestObjects,
    problems: watch::Receiver<Problems>,
    source: Source,
    stop: CancellationToken,
}

impl WatchedApi {
    async fn start(api: SimulatedKubernetesApi) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let kubeconfig = folder.path().join("kubeconfig");
        api.write_kubeconfig(&kubeconfig).unwrap();
        let client = connect_kubernetes(Some(&kubeconfig)).await.unwrap();
        let stop = CancellationToken::new();
        let source = Source::watch_kubernetes(
            client,
            landbridge_objects::addresses::Ipam::Kubernetes,
            landbridge_objects::OptionalApis::default(),
            stop.clone(),
        );
        Self {
            api,
            objects: source.objects(),
            problems: source.problems(),
            source,
            stop,
        }
    }

    /// Waits for the first objects, and returns the names of the pods in them.
    async fn first_pods(&mut self) -> Vec<String> {
        let first = timeout(WAIT_TIMEOUT, self.objects.wait_for(Option::is_some));
        pod_names(
            first
                .await
                .expect("all kinds are listed")
                .unwrap()
                .as_ref()
                .unwrap(),
        )
    }

    async fn until(&mut self, fits: impl Fn(&Objects) -> bool) {
        let fits = |objects: &Option<Arc<Objects>>| objects.as_deref().is_some_and(&fits);
        timeout(WAIT_TIMEOUT, self.objects.wait_for(fits))
            .await
            .expect("the objects change with the API")
            .unwrap();
    }

    async fn until_pods(&mut self, names: &[&str]) {
        self.until(|objects| pod_names(objects) == names).await;
    }

    async fn until_problem(&mut self, text: &str) -> String {
        let describes = |problems: &Problems| {
            problems
                .iter()
                .any(|found| found.to_string().contains(text))
        };
        let problems = timeout(WAIT_TIMEOUT, self.problems.wait_for(describes));
        let problems = problems.await.expect("the problem is reported").unwrap();
        problems
            .iter()
            .map(ToString::to_string)
            .find(|found| found.contains(text))
            .unwrap()
    }

    /// Waits until the client has sent this number of requests for pods.
    async fn until_pod_requests(&self, number: usize) {
        let requests = || self.pod_requests().len();
        wait_until_async("the client asks for pods again", async || {
            requests() >= number
        })
        .await;
    }

    /// Returns time and status of all requests for pods.
    fn pod_requests(&self) -> Vec<(std::time::Instant, u16)> {
        let requests = self.api.requests().into_iter();
        let of_pods = requests.filter(|request| request.line.starts_with("GET /api/v1/pods?"));
        of_pods
            .map(|request| (request.time, request.status))
            .collect()
    }

    async fn stop(self) {
        self.stop.cancel();
        timeout(WAIT_TIMEOUT, self.source.ended())
            .await
            .expect("the source stops");
        assert_eq!(self.api.invalid_requests(), [""; 0]);
    }
}

fn api_with_pods(names: &[&str]) -> SimulatedKubernetesApi {
    let api = SimulatedKubernetesApi::start().unwrap();
    for name in names {
        api.apply(pod(name));
    }
    api
}

fn pod(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": {"nodeName": "a1", "containers": [{"name": "c", "image": "i"}]},
    })
}

fn cilium_definition() -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": CILIUM_POLICIES},
        "spec": {
            "group": "cilium.io", "scope": "Namespaced", "versions": [{"name": "v2"}],
            "names": {"kind": "CiliumNetworkPolicy", "plural": "ciliumnetworkpolicies"},
        },
    })
}

fn cilium_policy(name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy",
        "metadata": {"name": name, "namespace": "shop"}, "spec": spec,
    })
}

#[tokio::test]
async fn nothing_is_published_until_every_kind_was_listed() {
    let api = api_with_pods(&["p", "q"]);
    // Half of the list arrives, then none of it, then all.
    api.fail_next(PODS, ApiFault::Cut);
    api.fail_next(PODS, ApiFault::Stall);
    let mut watched = WatchedApi::start(api).await;
    watched.until_pod_requests(2).await;
    assert!(watched.objects.borrow().is_none());
    // The half that arrived had this pod.
    watched.api.delete(PODS, "shop/p");
    watched.api.end_watches(PODS);
    assert_eq!(watched.first_pods().await, ["q"]);
    watched.stop().await;
}

#[tokio::test]
async fn an_expired_watch_lists_again_without_a_gap() {
    let mut watched = WatchedApi::start(api_with_pods(&["p", "q", "r"])).await;
    watched.until_pods(&["p", "q", "r"]).await;
    let mut objects = watched.objects.clone();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&seen);
    let recorder = tokio::spawn(async move {
        while objects.changed().await.is_ok() {
            let names = objects.borrow_and_update().as_deref().map(pod_names);
            recorded.lock().unwrap().push(names.unwrap());
        }
    });

    watched.api.stop();
    watched.api.delete(PODS, "shop/q");
    watched.api.fail_next(PODS, ApiFault::Expired);
    watched.api.fail_next(PODS, ApiFault::Cut);
    watched.api.restart().unwrap();
    watched.until_pods(&["p", "r"]).await;
    watched.api.apply(pod("s"));
    watched.until_pods(&["p", "r", "s"]).await;

    recorder.abort();
    let seen = seen.lock().unwrap().clone();
    let has_gap = |names: &&Vec<String>| {
        !["p", "r"]
            .iter()
            .all(|name| names.iter().any(|found| found == name))
    };
    assert_eq!(seen.iter().find(has_gap), None, "{seen:?}");
    watched.stop().await;
}

#[tokio::test]
async fn an_unavailable_api_keeps_the_last_objects() {
    let mut api = api_with_pods(&["p", "q"]);
    api.stop();
    let mut watched = WatchedApi::start(api).await;
    watched
        .until_problem("cannot read pods from the Kubernetes API")
        .await;
    assert!(watched.objects.borrow().is_none());
    watched.api.restart().unwrap();
    assert_eq!(watched.first_pods().await, ["p", "q"]);

    watched.api.stop();
    watched
        .until_problem("the last known objects stay in use")
        .await;
    assert_eq!(watched.first_pods().await, ["p", "q"]);
    watched.api.delete(PODS, "shop/p");
    // The watch cannot resume: its version is too old.
    watched.api.forget_history();
    watched.api.restart().unwrap();
    watched.until_pods(&["q"]).await;
    watched.stop().await;
}

#[tokio::test]
async fn a_broken_watch_resumes() {
    let mut watched = WatchedApi::start(api_with_pods(&["p"])).await;
    watched.until_pods(&["p"]).await;
    watched.api.fail_next(PODS, ApiFault::InternalError);
    watched.api.fail_next(PODS, ApiFault::Cut);
    watched.api.end_watches(PODS);
    watched.until_pod_requests(3).await;
    // The connection closes in the middle of this event.
    watched.api.apply(pod("q"));
    watched.until_pods(&["p", "q"]).await;
    watched.stop().await;
}

#[tokio::test]
async fn the_client_waits_as_long_as_an_overloaded_api_asks() {
    let pause = Duration::from_secs(2);
    let api = api_with_pods(&["p"]);
    api.fail_next(PODS, ApiFault::TooManyRequests(pause));
    let mut watched = WatchedApi::start(api).await;
    assert_eq!(watched.first_pods().await, ["p"]);
    let requests = watched.pod_requests();
    assert_eq!(requests[0].1, 429);
    assert!(requests[1].0 - requests[0].0 >= pause, "{requests:?}");
    watched.stop().await;
}

#[tokio::test]
async fn cilium_policies_are_used_while_their_definition_exists() {
    let mut watched = WatchedApi::start(api_with_pods(&["p"])).await;
    assert_eq!(watched.first_pods().await, ["p"]);
    watched.api.apply(cilium_definition());
    watched
        .api
        .apply(cilium_policy("allow", &json!({"endpointSelector": {}})));
    watched.until(|objects| objects.policies.len() == 1).await;
    watched.api.delete(CRDS, CILIUM_POLICIES);
    watched.until(|objects| objects.policies.is_empty()).await;
    assert_eq!(watched.first_pods().await, ["p"]);
    watched.stop().await;
}

#[tokio::test]
async fn cluster_network_policies_are_read_in_whichever_version_is_served() {
    const GROUP: &str = "policy.networking.k8s.io";
    let crd_name = format!("clusternetworkpolicies.{GROUP}");
    let mut watched = WatchedApi::start(api_with_pods(&["p"])).await;
    assert_eq!(watched.first_pods().await, ["p"]);

    for version in ["v1alpha2", "v1beta1"] {
        let names = json!({"kind": "ClusterNetworkPolicy", "plural": "clusternetworkpolicies"});
        watched.api.apply(json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": crd_name},
            "spec": {"group": GROUP, "scope": "Cluster", "versions": [{"name": version}], "names": names},
        }));
        watched.api.apply(json!({
            "apiVersion": format!("{GROUP}/{version}"),
            "kind": "ClusterNetworkPolicy",
            "metadata": {"name": "all"},
            "spec": {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}},
        }));
        watched.until(|objects| objects.policies.len() == 1).await;

        watched.api.delete(CRDS, &crd_name);
        watched.until(|objects| objects.policies.is_empty()).await;
    }
    watched.stop().await;
}

#[tokio::test]
async fn an_invalid_object_is_reported_and_affects_no_other() {
    let api = api_with_pods(&["p"]);
    api.apply(cilium_definition());
    api.apply(cilium_policy(
        "good",
        &json!({"endpointSelector": {}, "ingress": [{}]}),
    ));
    api.apply(cilium_policy(
        "bad",
        &json!({"endpointSelector": {"matchLabels": 7}}),
    ));
    let mut watched = WatchedApi::start(api).await;
    assert_eq!(watched.first_pods().await, ["p"]);
    watched
        .until(|objects| objects.policies.len() == 1 && objects.is_complete)
        .await;
    let problem = watched.until_problem("matchLabels").await;
    assert!(
        problem.contains("CiliumNetworkPolicy shop/bad"),
        "{problem}"
    );
    let events = || watched.api.objects("events.events.k8s.io");
    wait_until_async("the object has an Event", async || !events().is_empty()).await;
    let event = events().remove(0);
    assert_eq!(event["regarding"]["name"], "bad");
    assert_eq!(event["type"], "Warning");
    assert!(
        event["note"].as_str().unwrap().contains("matchLabels"),
        "{event}"
    );

    watched.api.apply(cilium_policy(
        "bad",
        &json!({"endpointSelector": {}, "ingress": [{}]}),
    ));
    watched.until(|objects| objects.policies.len() == 2).await;
    assert!(
        !watched
            .problems
            .borrow()
            .iter()
            .any(|problem| problem.to_string().contains("matchLabels"))
    );
    watched.stop().await;
}

/// Its definition is installed while the apiserver runs. Somebody may have written a policy past its schema.
#[tokio::test]
async fn service_policies_have_a_condition() {
    const POLICIES: &str = "globalservicepolicies.landbridge.io";
    let policy = |name: &str, spec: &Value| {
        json!({
            "apiVersion": "landbridge.io/v1alpha1", "kind": "GlobalServicePolicy",
            "metadata": {"name": name, "namespace": "shop"}, "spec": spec,
        })
    };
    let api = api_with_pods(&["p"]);
    api.apply(json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "shop", "annotations": {"service.cilium.io/global": "true"}},
        "spec": {"ports": [{"port": 80}]},
    }));
    let mut watched = WatchedApi::start(api).await;
    watched.first_pods().await;
    watched
        .api
        .apply(serde_json::to_value(GlobalServicePolicy::crd()).unwrap());
    watched
        .api
        .apply(policy("all", &json!({"selector": {}, "slowStart": "30s"})));
    watched.api.apply(policy("broken", &json!({"order": 7})));
    watched
        .until(|objects| objects.service_policies.len() == 1)
        .await;
    watched
        .until_problem("GlobalServicePolicy shop/broken")
        .await;

    let client = kube::Config::new(watched.api.url().parse().unwrap())
        .try_into()
        .unwrap();
    let is_publisher = watch::Sender::new(true);
    let report = report_service_policies(client, watched.objects.clone(), is_publisher.subscribe());
    let written = wait_until_async("all policies have a condition", async || {
        let condition = |name: &str| {
            let condition = watched.api.object(POLICIES, name)?["status"]["conditions"][0].clone();
            Some(format!(
                "{} {}",
                condition["status"].as_str()?,
                condition["message"].as_str()?
            ))
        };
        condition("shop/all").zip(condition("shop/broken"))
    });
    let (all, broken) = tokio::select! {
        found = written => found,
        ended = report => panic!("{ended:?}"),
    };
    assert_eq!(all, "True 1 service uses the policy");
    assert!(
        broken.starts_with("False ") && broken.contains("invalid type"),
        "{broken}"
    );
    watched.stop().await;
}

#[tokio::test]
async fn policies_are_read_as_their_authors_wrote_them() {
    let api = SimulatedKubernetesApi::start().unwrap();
    // Without Cilium's kinds.
    api.apply(json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "db", "namespace": "shop"},
        "spec": {"podSelector": {}, "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]},
    }));
    let client = kube::Config::new(api.url().parse().unwrap())
        .try_into()
        .unwrap();
    let found = PolicyManifests::of_kubernetes(&client)
        .await
        .unwrap()
        .policies;
    let names: Vec<_> = found.iter().map(|policy| policy.id.to_string()).collect();
    assert_eq!(names, ["NetworkPolicy shop/db"]);
    assert_eq!(
        found[0].object["spec"]["ingress"][0]["from"][0]["podSelector"]["matchLabels"]["app"],
        "web"
    );
    let mut warnings = Vec::new();
    assert!(
        found[0].read(&found[0].object, &mut warnings).is_ok() && warnings.is_empty(),
        "{warnings:?}"
    );
}
