//! Incremental updates of the records, over any history of the objects.

use std::collections::BTreeMap;
use std::hash::RandomState;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use landbridge_apiserver::publish::{Publication, publisher_keys};
use landbridge_kvstore_client::Write;
use landbridge_kvstore_schema::{
    ClusterName, Identity, Keyspace, LocalService, NamespacedName, NumericIdentity, ObjectName,
    Policy, RecordName, Tier,
};
use landbridge_objects::control_plane::Allocations;
use landbridge_objects::{
    EndpointSlice, Namespace, Node, Object, Objects, Pod, PolicyKind, PolicyName, Service, Warnings,
};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::support::{allocate, facts, objects, publish};

type Content = BTreeMap<String, Vec<u8>>;

const NOW: SystemTime = UNIX_EPOCH;
const MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const KUBERNETES_MANAGER: &str = "endpointslice-controller.k8s.io";

fn apply(content: &mut Content, writes: Vec<Write>) {
    for write in writes {
        match write {
            Write::Put { key, value } => drop(content.insert(key, value)),
            Write::Delete { key } => {
                assert!(content.remove(&key).is_some(), "{key} is not in the store");
            }
        }
    }
}

/// A publisher that starts with the content of the store, as after a restart.
fn restarted(content: &Content) -> Publication {
    let facts = facts("a", 1);
    let mut publication = Publication::new(facts.clone(), RandomState::new());
    for (key, value) in content {
        let private = Keyspace::private(facts.origin.keyspace.cluster.clone());
        let name = [&facts.origin.keyspace, &private]
            .iter()
            .find_map(|all| all.parse(key.as_bytes()).ok());
        if let Some(RecordName::Identity(number)) = name {
            let identity = Identity::decode(&facts.origin, number, value).unwrap();
            publication.insert_identity(number, identity.labels().clone());
        }
    }
    publication.replace_stored(
        content
            .iter()
            .map(|(key, value)| (key.as_str(), &value[..])),
    );
    publication
}

fn parse<K: serde::de::DeserializeOwned, T>(
    object: Value,
    convert: fn(K, &mut Warnings) -> Result<Option<T>, landbridge_objects::FieldError>,
) -> Arc<T> {
    Arc::new(
        convert(
            serde_json::from_value(object).unwrap(),
            &mut Warnings::new(),
        )
        .unwrap()
        .unwrap(),
    )
}

fn any_namespace() -> impl Strategy<Value = Object> {
    (
        select(vec!["shop", "bank"]),
        select(vec!["x", "y"]),
        select(vec!["true", "false"]),
    )
        .prop_map(|(name, team, global)| {
            let annotations = json!({"clustermesh.cilium.io/global": global});
            let metadata =
                json!({"name": name, "labels": {"team": team}, "annotations": annotations});
            Object::Namespace(parse(
                json!({"metadata": metadata}),
                Namespace::from_kubernetes,
            ))
        })
}

fn any_node() -> impl Strategy<Value = Object> {
    (1..3, select(vec![json!([]), json!([{"type": "InternalIP", "address": "172.30.1.1"}])]), select(vec![0, 128])).prop_map(
        |(number, addresses, first_address)| {
            // The pods' addresses are in only one of the two halves.
            let spec = json!({"podCIDR": format!("10.1.{number}.{first_address}/25")});
            let node = json!({"metadata": {"name": format!("n{number}")}, "spec": spec, "status": {"addresses": addresses}});
            Object::Node(parse(node, Node::from_kubernetes))
        },
    )
}

fn any_pod() -> impl Strategy<Value = Object> {
    let place = (
        select(vec!["shop", "bank"]),
        1..5,
        1..4,
        select(vec!["web", "api"]),
    );
    let state = (
        1..4,
        select(vec![Value::Null, json!("2026-10-01T08:00:00Z")]),
        select(vec!["Running", "Failed"]),
    );
    (place, state, any::<bool>()).prop_map(|((namespace, pod, node, app), (address, deleted, phase), host)| {
        let metadata = json!({
            "name": format!("p{pod}"), "namespace": namespace, "labels": {"app": app}, "deletionTimestamp": deleted,
        });
        let spec = json!({"nodeName": format!("n{node}"), "hostNetwork": host && pod == 4, "containers": []});
        let status = json!({"phase": phase, "podIPs": [{"ip": format!("10.1.1.{address}")}]});
        Object::Pod(parse(json!({"metadata": metadata, "spec": spec, "status": status}), Pod::from_kubernetes))
    })
}

fn any_service() -> impl Strategy<Value = Object> {
    let service_type = select(vec!["ClusterIP", "ExternalName"]);
    (
        select(vec!["web", "api"]),
        select(vec!["true", "false"]),
        service_type,
    )
        .prop_map(|(name, global, kind)| {
            let annotations = json!({"service.cilium.io/global": global});
            let metadata = json!({"name": name, "namespace": "shop", "annotations": annotations});
            let spec = json!({"type": kind, "ports": [{"port": 80}]});
            Object::Service(parse(
                json!({"metadata": metadata, "spec": spec}),
                Service::from_kubernetes,
            ))
        })
}

fn any_slice() -> impl Strategy<Value = Object> {
    (1..4, select(vec!["web", "api"]), 1..4, proptest::option::of(1..5)).prop_map(|(number, service, address, pod)| {
        let labels = json!({"kubernetes.io/service-name": service, MANAGER_LABEL: KUBERNETES_MANAGER});
        let target = pod.map(|pod| json!({"kind": "Pod", "name": format!("p{pod}")}));
        let metadata = json!({"name": format!("s{number}"), "namespace": "shop", "labels": labels});
        let endpoints = json!([{"addresses": [format!("10.1.1.{address}")], "targetRef": target}]);
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints, "ports": [{"port": 80}]});
        Object::EndpointSlice(parse(slice, EndpointSlice::from_kubernetes))
    })
}

/// A change of the objects.
#[derive(Clone, Debug)]
enum Change {
    Insert(Object),
    /// Deletes the object of the same name.
    Remove(Object),
    Complete(bool),
}

fn any_change() -> impl Strategy<Value = Change> {
    let object = prop_oneof![
        any_namespace(),
        any_node(),
        any_pod(),
        any_pod(),
        any_service(),
        any_slice()
    ];
    prop_oneof![
        6 => object.clone().prop_map(Change::Insert),
        3 => object.prop_map(Change::Remove),
        1 => any::<bool>().prop_map(Change::Complete),
    ]
}

fn change(objects: &mut Objects, change: Change) {
    match change {
        Change::Insert(object) => objects.insert(object),
        Change::Remove(object) => objects.remove(&object.id()),
        Change::Complete(is_complete) => objects.is_complete = is_complete,
    }
}

fn all_writes(publication: &mut Publication) -> Vec<Write> {
    publication.writes(NOW).flatten().collect()
}

fn is_in_order(writes: &[Write]) -> bool {
    let position =
        |fits: &dyn Fn(&Write) -> bool| writes.iter().position(fits).unwrap_or(usize::MAX);
    let last = |fits: &dyn Fn(&Write) -> bool| writes.iter().rposition(fits).map_or(0, |at| at + 1);
    let put = |prefix: &'static str| move |write: &Write| matches!(write, Write::Put { key, .. } if key.starts_with(prefix));
    let delete = |prefix: &'static str| move |write: &Write| matches!(write, Write::Delete { key } if key.starts_with(prefix));
    let is_put = |write: &Write| matches!(write, Write::Put { .. });
    last(&is_put) <= position(&|write| !is_put(write))
        && last(&put("cilium/state/identities/")) <= position(&put("cilium/state/ip/"))
        && last(&put("cilium/state/identities/")) <= position(&put("landbridge/local/pods/"))
        && last(&put("landbridge/local/policies/")) <= position(&put("landbridge/local/pods/"))
        && last(&put("cilium/state/")) <= position(&put("cilium/synced/"))
        && last(&put("landbridge/")) <= position(&put("cilium/synced/"))
        && last(&delete("cilium/state/ip/")) <= position(&delete("cilium/state/identities/"))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// After each change, a publisher that starts again has nothing to write: the records are those that the
    /// objects need, no matter in which steps they changed.
    #[test]
    fn a_history_of_changes_gives_the_same_records_as_a_restart(
        history in proptest::collection::vec(proptest::collection::vec(any_change(), 1..4), 1..12),
    ) {
        let mut content = Content::new();
        let mut publication = restarted(&content);
        let mut objects = Objects { has_control_plane: true, ..Objects::default() };
        for changes in history {
            for step in changes {
                change(&mut objects, step);
            }
            publication.set_objects(objects.clone(), Allocations::default());
            allocate(&mut publication);
            let writes = all_writes(&mut publication);
            prop_assert!(is_in_order(&writes), "{:?}", writes);
            if !objects.is_complete {
                let deletes = writes.iter().any(|write| matches!(write, Write::Delete { .. }));
                prop_assert!(!deletes);
            }
            apply(&mut content, writes);
            let mut problems: Vec<_> = publication.problems().cloned().collect();

            let mut again = restarted(&content);
            again.set_objects(objects.clone(), Allocations::default());
            prop_assert_eq!(again.identities().missing().next(), None);
            prop_assert_eq!(all_writes(&mut again), Vec::new());
            let mut expected: Vec<_> = again.problems().cloned().collect();
            problems.sort();
            expected.sort();
            prop_assert_eq!(problems, expected);
        }
    }
}

#[test]
fn a_change_of_one_pod_writes_only_its_records() {
    let pod = |address: &str| {
        json!({
            "metadata": {"name": "p", "namespace": "shop"},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"podIPs": [{"ip": address}]},
        })
    };
    let node = json!({
        "metadata": {"name": "n1"},
        "status": {"addresses": [{"type": "InternalIP", "address": "172.30.1.1"}]},
    });
    let mut objects = Objects {
        has_control_plane: true,
        ..Objects::default()
    };
    objects.insert(Object::Node(parse(node, Node::from_kubernetes)));
    objects.insert(Object::Pod(parse(pod("10.1.1.3"), Pod::from_kubernetes)));
    let mut publication = restarted(&Content::new());
    publication.set_objects(objects.clone(), Allocations::default());
    allocate(&mut publication);
    all_writes(&mut publication);

    objects.insert(Object::Pod(parse(pod("10.1.1.4"), Pod::from_kubernetes)));
    publication.set_objects(objects, Allocations::default());
    let writes = all_writes(&mut publication);
    let keys: Vec<_> = writes
        .iter()
        .map(|write| match write {
            Write::Put { key, .. } => format!("put {key}"),
            Write::Delete { key } => format!("delete {key}"),
        })
        .collect();
    assert_eq!(
        keys,
        [
            "put cilium/state/ip/v1/default/10.1.1.4",
            "delete cilium/state/ip/v1/default/10.1.1.3"
        ]
    );
}

#[test]
fn batches_are_in_order() {
    let pod = |number| {
        format!(
            "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: p{number}, namespace: shop, labels: {{app: a{number}}}}}\n\
             spec: {{nodeName: n, containers: []}}\n"
        )
    };
    let policy = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: p, namespace: shop}\n\
                  spec: {podSelector: {}}\n";
    let all = objects(&format!(
        "{policy}{}",
        (0..3000).map(pod).collect::<String>()
    ));
    for is_first_pass in [true, false] {
        let mut publication = restarted(&Content::new());
        if !is_first_pass {
            all_writes(&mut publication);
        }
        publication.set_objects(all.clone(), Allocations::default());
        allocate(&mut publication);
        let batches: Vec<_> = publication.writes(NOW).collect();
        assert!(batches.len() > 2);
        assert!(is_in_order(&batches.concat()));
    }
}

/// The store refuses large requests, with all other changes in them.
#[test]
fn a_record_that_is_too_large_affects_no_other() {
    let peers = "{}, ".repeat(9000);
    let text = format!(
        "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{name: p, namespace: shop}}\nspec:\n\
         \x20 endpointSelector: {{}}\n  ingress:\n  - fromEndpoints: [{peers}]\n---\napiVersion: v1\nkind: Service\n\
         metadata: {{name: web, namespace: shop}}\nspec: {{ports: [{{port: 80}}]}}\n"
    );
    let (records, problems) = publish(&objects(&text), &facts("a", 1));
    assert!(records.contains_key("landbridge/local/services/shop/web"));
    assert!(
        records["landbridge/local/policies/shop/p"].ends_with(r#""ingress":[],"egress":null}"#)
    );
    assert!(
        problems[0].contains("CiliumNetworkPolicy shop/p is too large and allows nothing"),
        "{problems:?}"
    );
}

#[test]
fn a_node_that_becomes_too_large_keeps_its_record_and_delays_no_deletion() {
    let node = |name| format!("---\napiVersion: v1\nkind: Node\nmetadata: {{name: {name}}}\n");
    let (mut content, mut declared) = (Content::new(), objects(&["a1", "a2"].map(node).concat()));
    let mut publication = restarted(&content);
    let mut publish = |declared: &Objects, content: &mut Content| {
        publication.set_objects(declared.clone(), Allocations::default());
        apply(content, publication.writes(NOW).flatten().collect());
        publication.problems().cloned().collect::<Vec<_>>()
    };
    publish(&declared, &mut content);
    let mut expected = content.clone();
    expected.remove("cilium/state/nodes/v1/a/a2").unwrap();

    let mut large = Node::clone(declared.nodes.values().next().unwrap());
    large.labels = (0..20_000)
        .map(|number| (format!("label-{number}"), "v".repeat(63)))
        .collect();
    declared.nodes.clear();
    declared.insert(Object::Node(Arc::new(large)));
    let problems = publish(&declared, &mut content);
    assert!(content == expected, "{:?}", content.keys());
    assert!(
        problems
            .concat()
            .contains("cilium/state/nodes/v1/a/a1 is not updated"),
        "{problems:?}"
    );
}

/// Agents know the other labels of pods only if a policy needs them.
#[test]
fn pods_have_the_labels_that_policies_use_besides_identities() {
    let pod = "apiVersion: v1\nkind: Pod\nmetadata: {name: db-0, namespace: shop, labels: {app: db, \
               controller-revision-hash: x, pod-template-hash: z}}\nspec: {nodeName: n, containers: []}\n";
    let policy = "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: p, namespace: shop}\nspec:\n\
                  \x20 podSelector: {matchLabels: {app: db, controller-revision-hash: x}}\n";
    let key = "landbridge/local/pods/shop/db-0";
    let (mut content, mut publication) = (Content::new(), restarted(&Content::new()));
    let labels = |content: &Content| {
        serde_json::from_slice::<Value>(&content[key]).unwrap()["labels"].clone()
    };
    let mut update = |text: &str| {
        publication.set_objects(objects(text), Allocations::default());
        allocate(&mut publication);
        let writes = all_writes(&mut publication);
        apply(&mut content, writes);
        labels(&content)
    };
    assert_eq!(update(pod), Value::Null);
    let both = format!("{pod}{policy}");
    assert_eq!(update(&both), json!({"controller-revision-hash": "x"}));
    // While a policy changes, pods need the labels for both versions.
    let other = both.replace(
        "controller-revision-hash: x}}\n",
        "pod-template-hash: z}}\n",
    );
    assert_eq!(
        update(&other),
        json!({"controller-revision-hash": "x", "pod-template-hash": "z"})
    );

    let (records, problems) = publish(&objects(&both), &facts("a", 1));
    assert_eq!(
        problems
            .iter()
            .filter(|problem| problem.contains("Policy"))
            .count(),
        0,
        "{problems:?}"
    );
    let record = &records["landbridge/local/policies/shop.kubernetes/p"];
    assert!(
        record.contains(r#"{"key":"k8s:controller-revision-hash","operator":"In","values":["x"]}"#),
        "{record}"
    );
    assert!(
        record.ends_with(r#""podLabels":["controller-revision-hash"]}"#),
        "{record}"
    );
}

#[test]
fn a_stale_slice_does_not_lead_to_an_address_that_its_pod_has_lost() {
    const ADDRESS: &str = "10.1.1.7";

    let pod = |namespace: &str, name: &str, phase: &str, address: &str| {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"namespace": namespace, "name": name},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"phase": phase, "podIPs": [{"ip": address}]},
        })
    };
    let running = pod("shop", "web-1", "Running", ADDRESS);
    let successors = [
        ("another tenant", pod("bank", "web-1", "Running", ADDRESS)),
        ("another workload", pod("shop", "db-1", "Running", ADDRESS)),
        ("a new address", pod("shop", "web-1", "Running", "10.1.1.8")),
        ("an ended pod", pod("shop", "web-1", "Failed", ADDRESS)),
    ];
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"ports": [{"port": 80}]},
    });

    for (manager, keeps_backend) in [(KUBERNETES_MANAGER, false), ("example.com", true)] {
        let labels = json!({"kubernetes.io/service-name": "web", MANAGER_LABEL: manager});
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"namespace": "shop", "name": "web", "labels": labels},
            "addressType": "IPv4",
            "endpoints": [{"addresses": [ADDRESS], "targetRef": {"kind": "Pod", "name": "web-1"}}],
            "ports": [{"port": 80}],
        });
        let mut content = Content::new();
        let mut publication = restarted(&content);
        let mut has_backend_with = |pod: &Value| {
            let declared = objects(&format!("{service}\n---\n{slice}\n---\n{pod}"));
            publication.set_objects(declared, Allocations::default());
            apply(&mut content, all_writes(&mut publication));

            let key = LocalService::key(&NamespacedName::new("shop", "web").unwrap());
            String::from_utf8_lossy(&content[&key.to_string()]).contains(ADDRESS)
        };

        for (case, successor) in &successors {
            assert!(has_backend_with(&running), "{manager}, before {case}");
            assert_eq!(
                has_backend_with(successor),
                keeps_backend,
                "{manager}, {case}"
            );
        }
    }
}

#[test]
fn a_cluster_asks_for_labels_of_other_clusters_while_policies_need_them() {
    let policy = |keys: &[&str], clusters: &str| {
        let conditions: Vec<_> = keys
            .iter()
            .map(|key| format!("{{key: {key}, operator: Exists}}"))
            .collect();
        format!(
            "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{name: p, namespace: shop}}\nspec:\n\
             \x20 endpointSelector: {{}}\n  ingress:\n  - fromEndpoints:\n    - matchExpressions: [{}{clusters}]\n",
            conditions.join(", ")
        )
    };
    let everywhere = ", {key: io.cilium.k8s.policy.cluster, operator: Exists}";
    let (mut content, mut publication) = (Content::new(), restarted(&Content::new()));
    let mut wanted = |text: &str| {
        publication.set_objects(objects(text), Allocations::default());
        apply(&mut content, all_writes(&mut publication));
        let record = content.get("landbridge/shared/wanted-labels");
        let keys =
            record.map(|record| serde_json::from_slice::<Value>(record).unwrap()["keys"].clone());
        (keys, publication.problems().count())
    };
    assert_eq!(wanted(&policy(&["app"], everywhere)), (None, 0));
    assert_eq!(
        wanted(&policy(&["app", "controller-uid"], everywhere)),
        (Some(json!(["controller-uid"])), 0)
    );
    let nine: Vec<_> = (0..9).map(|at| format!("controller-uid{at}")).collect();
    let nine: Vec<_> = nine.iter().map(String::as_str).collect();
    assert_eq!(
        wanted(&policy(&nine, everywhere)),
        (Some(json!(nine[..8])), 1)
    );

    // The keys of one namespace do not displace the key of another one, although they sort first.
    let modest = policy(&["controller-uidz"], everywhere).replace("shop", "zoo");
    let shared = [&nine[..7], &["controller-uidz"]].concat();
    assert_eq!(
        wanted(&format!("{}---\n{modest}", policy(&nine, everywhere))),
        (Some(json!(shared)), 2)
    );

    assert_eq!(wanted(&policy(&["controller-uid"], "")), (None, 0));
}

#[test]
fn peers_learn_only_the_rules_with_mtls_that_concern_them() {
    let policy = |rule: &str| {
        format!(
            "{{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {{name: p, namespace: shop}}, spec: \
             {{endpointSelector: {{}}, ingress: [{{authentication: {{mode: required}}, {rule}}}]}}}}"
        )
    };
    let (mut content, mut publication) = (Content::new(), restarted(&Content::new()));
    let mut shared = |rule: &str| {
        publication.set_objects(objects(&policy(rule)), Allocations::default());
        apply(&mut content, all_writes(&mut publication));
        let record = content.get("landbridge/shared/authentication-rules");
        let ports = record.map(|record| {
            serde_json::from_slice::<Value>(record).unwrap()["rules"][0]["ports"].clone()
        });
        let own: Policy =
            serde_json::from_slice(&content["landbridge/local/policies/shop/p"]).unwrap();
        (
            ports,
            own.ingress.unwrap().len(),
            publication.problems().count(),
        )
    };
    let in_lyon = "fromEndpoints: [{matchLabels: {io.cilium.k8s.policy.cluster: lyon}}]";
    let tcp = |port: Value| Some(json!([{"protocol": "TCP", "port": port}]));
    assert_eq!(
        shared(&format!(
            "{in_lyon}, toPorts: [{{ports: [{{port: '80'}}]}}]"
        )),
        (tcp(80.into()), 1, 0)
    );
    assert_eq!(shared("fromEndpoints: [{}]"), (None, 1, 0));
    assert_eq!(
        shared(&format!(
            "{in_lyon}, toPorts: [{{ports: [{{port: http}}]}}]"
        )),
        (tcp(Value::Null), 1, 0)
    );
    assert_eq!(
        shared(&in_lyon.replace("lyon", "lyon, pod-template-hash: x")),
        (None, 0, 1)
    );
}

#[test]
fn an_unreadable_policy_isolates_pods_until_it_is_readable() {
    let name = PolicyName {
        kind: PolicyKind::Kubernetes,
        namespace: Some(ObjectName::new("shop").unwrap()),
        name: ObjectName::new("p").unwrap(),
    };
    let key = format!("{}shop.kubernetes/p", Policy::prefix());
    let mut content = Content::new();
    let mut publication = restarted(&content);
    let unreadable = Objects {
        unreadable_policies: [name].into(),
        ..Objects::default()
    };
    publication.set_objects(unreadable.clone(), Allocations::default());
    apply(&mut content, all_writes(&mut publication));
    let record = String::from_utf8(content[&key].clone()).unwrap();
    assert!(record.contains(r#""values":["shop"]"#), "{record}");
    assert!(record.ends_with(r#""ingress":[],"egress":[]}"#), "{record}");

    // After a restart, too.
    let mut publication = restarted(&content);
    publication.set_objects(unreadable, Allocations::default());
    assert!(
        !all_writes(&mut publication)
            .iter()
            .any(|write| format!("{write:?}").contains(&key))
    );
    publication.set_objects(Objects::default(), Allocations::default());
    apply(&mut content, all_writes(&mut publication));
    assert!(!content.contains_key(&key), "the policy is gone");
}

#[test]
fn no_tenant_can_override_an_unreadable_cluster_network_policy() {
    let name = PolicyName {
        kind: PolicyKind::Tiered,
        namespace: None,
        name: ObjectName::new("p").unwrap(),
    };
    let objects = Objects {
        unreadable_policies: [name].into(),
        ..Objects::default()
    };
    let mut content = Content::new();
    let mut publication = restarted(&content);
    publication.set_objects(objects, Allocations::default());
    apply(&mut content, all_writes(&mut publication));

    let key = format!("{}clusterwide.tiered/p", Policy::prefix());
    let policy: Policy = serde_json::from_slice(&content[&key]).unwrap();
    assert_eq!(policy.tier(), Some(Tier::Admin));
    for rules in [policy.ingress.unwrap(), policy.egress.unwrap()] {
        assert!(
            matches!(&rules[..], [rule] if rule.deny && rule.peers.is_none()),
            "{rules:?}"
        );
    }
}

#[test]
fn pods_get_an_identity_when_one_is_free_again() {
    let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: p, namespace: shop}\nspec: {nodeName: n, containers: []}\n";
    let mut publication = restarted(&Content::new());
    publication.set_objects(objects(text), Allocations::default());
    all_writes(&mut publication);
    let missing = publication.identities().missing().next().unwrap().clone();
    publication.insert_identity(NumericIdentity(65_900), missing);
    publication.compare_all();
    let writes = all_writes(&mut publication);
    assert!(writes.iter().any(
        |write| matches!(write, Write::Put { key, .. } if key == "landbridge/local/pods/shop/p")
    ));
}

#[test]
fn records_of_an_unreadable_policy_stay_and_others_are_deleted() {
    let keys = [
        "shop/kept",
        "shop.rule-2/kept",
        "shop.kubernetes/kept",
        "shop/gone",
        "clusterwide.spec-1/kept",
    ];
    let key = |name: &str| format!("{}{name}", Policy::prefix());
    let mut content: Content = keys.iter().map(|name| (key(name), Vec::new())).collect();
    let kept = PolicyName {
        kind: PolicyKind::Cilium,
        namespace: Some(ObjectName::new("shop").unwrap()),
        name: ObjectName::new("kept").unwrap(),
    };
    let mut publication = restarted(&content);
    let objects = Objects {
        unreadable_policies: [kept].into(),
        ..Objects::default()
    };
    publication.set_objects(objects, Allocations::default());
    apply(&mut content, all_writes(&mut publication));
    content.retain(|key, _| key.starts_with(Policy::prefix().as_str()));
    assert_eq!(
        content.into_keys().collect::<Vec<_>>(),
        [key("shop.rule-2/kept"), key("shop/kept")]
    );

    publication.set_objects(Objects::default(), Allocations::default());
    let writes = all_writes(&mut publication);
    assert_eq!(
        writes.len(),
        2,
        "both are deleted when the policy is gone: {writes:?}"
    );
}

#[test]
fn the_publisher_owns_only_its_keys() {
    let own = publisher_keys(&Keyspace::state(ClusterName::new("a").unwrap()));
    let is_own = |key: &str| {
        own.keys.iter().any(|own| own == key)
            || own
                .prefixes
                .iter()
                .any(|prefix| key.starts_with(prefix.as_str()))
    };
    let ours = BTreeMap::from([
        ("cilium/cluster-config/a", true),
        ("cilium/cluster-config/ab", false),
        ("cilium/synced/a/cilium/state/ip/v1", true),
        ("cilium/synced/ab/cilium/cache/ip/v1", false),
        ("cilium/cache/ip/v1/b/10.2.0.1", false),
        ("cilium/state/ip/v1/default/10.1.0.1", true),
        ("cilium/.heartbeat", false),
        ("landbridge/config/peers/b", false),
        ("landbridge/config/service-addresses/shop/web", true),
        ("landbridge/health/a1/report", false),
        ("landbridge/local/pods/shop/web", true),
        ("landbridge/lock/publisher", false),
        ("landbridge/shared/drain", false),
        ("landbridge/shared/facts", true),
    ]);
    let found: BTreeMap<_, _> = ours.keys().map(|key| (*key, is_own(key))).collect();
    assert_eq!(found, ours);
}

#[test]
fn policies_follow_the_groups_services_and_nodes_that_they_select() {
    let text = |label: &str, cidr: &str| {
        let labels = format!("labels: {{tier: {label}}}");
        format!(
            "{{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {{name: p, namespace: shop}}, spec: {{endpointSelector: {{}}, egress: [\
             {{toServices: [{{k8sServiceSelector: {{selector: {{matchLabels: {{tier: x}}}}}}}}]}}, {{toNodes: [{{matchLabels: {{tier: x}}}}]}}, \
             {{toCIDRSet: [{{cidrGroupSelector: {{matchLabels: {{tier: x}}}}, except: [192.0.2.1/32, 10.0.0.0/8]}}]}}], \
             egressDeny: [{{toCIDRSet: [{{cidrGroupRef: g}}]}}]}}}}\n---\n\
             {{apiVersion: cilium.io/v2alpha1, kind: CiliumCIDRGroup, metadata: {{name: g, {labels}}}, spec: {{externalCIDRs: [{cidr}, 10.1.0.0/16]}}}}\n---\n\
             {{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: other, {labels}}}, spec: {{ports: [{{port: 80}}]}}}}\n---\n\
             {{apiVersion: v1, kind: Node, metadata: {{name: n1, {labels}}}, status: {{addresses: [{{type: InternalIP, address: 172.30.1.1}}]}}}}"
        )
    };
    let (mut content, mut publication) = (Content::new(), restarted(&Content::new()));
    let mut egress = |text: String| {
        publication.set_objects(objects(&text), Allocations::default());
        apply(&mut content, all_writes(&mut publication));
        serde_json::from_slice::<Value>(&content["landbridge/local/policies/shop/p"]).unwrap()["egress"]
            .clone()
    };
    let rules = egress(text("x", "192.0.2.0/24"));
    assert_eq!(
        rules[0]["services"],
        json!([{"namespace": "other", "name": "web"}])
    );
    assert_eq!(
        rules[1]["peers"][0],
        json!({"addresses": {"range": "172.30.1.1/32", "except": [], "mesh": true}})
    );
    assert_eq!(
        rules[2]["peers"],
        json!([{"addresses": {"range": "192.0.2.0/24", "except": ["192.0.2.1/32"]}}])
    );
    let rules = egress(text("z", "198.51.100.0/24"));
    assert!(
        rules.as_array().unwrap()[..3]
            .iter()
            .all(|rule| *rule == json!({"deny": false, "peers": [], "ports": null})),
        "{rules}"
    );
    assert_eq!(
        rules[3]["peers"][0]["addresses"]["range"],
        "198.51.100.0/24"
    );
}

#[test]
fn a_pod_loses_its_record_to_a_pod_of_a_namespace_with_another_scope() {
    let namespace = |name: &str, is_global: bool| {
        let annotations = json!({"clustermesh.cilium.io/global": is_global.to_string()});
        let object = json!({"metadata": {"name": name, "annotations": annotations}});
        Object::Namespace(parse(object, Namespace::from_kubernetes))
    };
    let pod = |namespace: &str| {
        let object = json!({
            "metadata": {"name": "p", "namespace": namespace},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"podIPs": [{"ip": "10.1.1.3"}]},
        });
        Object::Pod(parse(object, Pod::from_kubernetes))
    };
    let node = json!({
        "metadata": {"name": "n1"},
        "status": {"addresses": [{"type": "InternalIP", "address": "172.30.1.1"}]},
    });

    for is_loser_global in [true, false] {
        let mut objects = Objects {
            has_control_plane: true,
            ..Objects::default()
        };
        objects.insert(Object::Node(parse(node.clone(), Node::from_kubernetes)));
        objects.insert(namespace("shop", is_loser_global));
        objects.insert(namespace("bank", !is_loser_global));
        let mut content = Content::new();
        let mut publication = restarted(&content);

        // Of two pods with one address, the first by name owns it.
        for name in ["shop", "bank"] {
            objects.insert(pod(name));
            publication.set_objects(objects.clone(), Allocations::default());
            allocate(&mut publication);
            apply(&mut content, all_writes(&mut publication));
        }

        let keys: Vec<_> = content
            .keys()
            .filter(|key| key.ends_with("/10.1.1.3"))
            .collect();
        assert_eq!(keys.len(), 1, "{keys:?}");
    }
}
