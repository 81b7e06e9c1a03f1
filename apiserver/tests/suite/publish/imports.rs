//! Records for exports and imports of the MCS API, and for peers that run Cilium.

use std::collections::BTreeMap;
use std::hash::RandomState;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use landbridge_apiserver::publish::{CiliumPeers, ClusterFacts, ImportedServices, Publication};
use landbridge_kvstore_client::Write;
use landbridge_kvstore_schema::{
    ClusterService, Drains, ExportedService, Keyspace, NamespacedName, Ramp,
};
use landbridge_objects::Objects;
use landbridge_objects::control_plane::{Allocations, complete};
use landbridge_objects::service_import::Exports;
use serde_json::{Value, json};

use super::support::{facts, objects};

const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}\n---\n";
const WEB: &str = "
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{name: http, port: 80}, {name: admin, port: 81}]}}
---
{apiVersion: v1, kind: Endpoints, metadata: {name: web, namespace: shop},
  subsets: [{addresses: [{ip: 10.1.1.3}], ports: [{name: http, port: 8080}, {name: admin, port: 8081}]}]}
---
{apiVersion: multicluster.x-k8s.io/v1alpha1, kind: ServiceExport, metadata: {name: web, namespace: shop}}
";
const IMPORT: &str = "landbridge/local/services/shop/web.clusterset";

/// The publisher of cluster a, with its store.
struct Cluster {
    facts: ClusterFacts,
    imports: ImportedServices,
    publication: Publication,
    allocations: Allocations,
    store: BTreeMap<String, Vec<u8>>,
}

impl Cluster {
    fn new() -> Self {
        let (facts, (imports, allocations, store)) = (facts("a", 1), Default::default());
        Self {
            publication: Publication::new(facts.clone(), RandomState::new()),
            facts,
            imports,
            allocations,
            store,
        }
    }

    fn publish(&mut self, declared: &Objects, of_peers: Exports) {
        let objects = self
            .imports
            .add_to(declared, &self.facts, Arc::new(of_peers));
        let completed = complete(&objects, &self.allocations, &self.facts.cidrs);
        self.allocations = completed.allocations.clone();
        self.publication
            .set_objects(completed.objects, completed.allocations);
        for write in self.publication.writes(UNIX_EPOCH).flatten() {
            match write {
                Write::Put { key, value } => self.store.insert(key, value),
                Write::Delete { key } => self.store.remove(&key),
            };
        }
    }

    fn record(&self, key: &str) -> Value {
        self.store
            .get(key)
            .map_or(Value::Null, |value| serde_json::from_slice(value).unwrap())
    }

    /// The kinds of the records that peers read.
    fn shared(&self) -> Vec<&str> {
        self.store
            .keys()
            .filter_map(|key| key.strip_prefix("cilium/state/")?.split('/').next())
            .collect()
    }
}

/// An export by cluster b, which is older than all manifests.
fn of_b(ports: &Value) -> Exports {
    let record = json!({
        "cluster": "b", "namespace": "shop", "name": "web", "exportCreationTimestamp": "2026-01-01T00:00:00Z", "ports": ports,
        "type": "ClusterSetIP", "sessionAffinity": "None", "ipFamilies": ["IPv6", "IPv4"],
        "labels": {"trusted": "yes"}, "annotations": {"landbridge.io/order": "b"},
    });
    let (b, name) = (
        Keyspace::cache("b".parse().unwrap()),
        "shop/web".parse().unwrap(),
    );
    let export = ExportedService::decode(&b, &name, record.to_string().as_bytes()).unwrap();
    [(name, [(b.cluster, Arc::new(export))].into())].into()
}

fn port(name: &str, number: u16) -> Value {
    json!({"name": name, "protocol": "TCP", "port": number})
}

#[test]
fn a_client_cluster_needs_only_a_global_namespace() {
    let (mut a, exports) = (Cluster::new(), || of_b(&json!([port("", 80)])));
    let private = NAMESPACE.replace(
        "shop}",
        "shop, annotations: {clustermesh.cilium.io/global: 'false'}}",
    );
    for manifest in [&NAMESPACE.replace("shop", "other"), &private] {
        a.publish(&objects(manifest), exports());
        assert_eq!(a.record(IMPORT), Value::Null);
    }
    a.publish(&objects(NAMESPACE), exports());
    let import = a.record(IMPORT);
    assert_eq!(
        json!([
            import["global"],
            import["shared"],
            import["balance"]["failover"]["order"]
        ]),
        json!([true, false, ["b"]])
    );
    assert_eq!(
        (import["addresses"].as_array().unwrap().len(), a.shared()),
        (2, vec![])
    );
    let with_import = a
        .imports
        .add_to(&objects(NAMESPACE), &a.facts, Arc::new(exports()));
    assert!(
        with_import
            .services
            .values()
            .all(|service| service.labels.is_empty()),
        "no policy selects it by the labels of a peer"
    );

    a.publish(
        &Objects {
            has_all_imports: false,
            ..objects(NAMESPACE)
        },
        Exports::new(),
    );
    assert_eq!(
        a.allocations.cluster_ips.len(),
        1,
        "the exports of b may only be unknown"
    );
    a.publish(&objects(NAMESPACE), Exports::new());
    assert_eq!(
        (a.record(IMPORT), a.allocations.cluster_ips.len()),
        (Value::Null, 0)
    );
}

#[test]
fn a_port_leads_only_to_the_clusters_that_export_it() {
    let (mut a, declared) = (Cluster::new(), objects(&[NAMESPACE, WEB].concat()));
    a.publish(&declared, Exports::new());
    assert_eq!(
        (a.shared(), a.imports.problems.len()),
        (vec!["serviceexports", "services"], 0)
    );
    a.publish(&declared, of_b(&json!([port("web", 80), port("admin", 9)])));
    let import = a.record(IMPORT);
    assert_eq!(import["ports"], json!([port("web", 80), port("admin", 9)]));
    assert_eq!(
        import["backends"]["10.1.1.3"]["ports"],
        json!({"web": {"protocol": "TCP", "port": 8080}})
    );
    assert_eq!(
        import["addresses"].as_array().unwrap().len(),
        1,
        "cluster a exports only IPv4"
    );
    assert_eq!(
        a.imports.problems,
        [
            "ServiceExport shop/web: clusters b and a differ in ports: the import has all ports; for the same name or number, the older export of b wins"
        ]
    );

    a.publish(
        &objects(&[NAMESPACE, &WEB.replace("kind: Service,", "kind: Unknown,")].concat()),
        Exports::new(),
    );
    assert_eq!((a.shared(), a.record(IMPORT)), (vec![], Value::Null));
    assert!(
        a.imports.problems[0].contains("there is no Service"),
        "{:?}",
        a.imports.problems
    );
}

#[test]
fn a_service_with_the_name_of_a_derived_one_stays() {
    let name = "shop/web.clusterset"
        .parse::<NamespacedName>()
        .unwrap()
        .shared_name()
        .into_owned();
    for (labels, is_blocked) in [
        ("{}", true),
        ("{multicluster.kubernetes.io/service-name: web}", false),
    ] {
        let metadata = format!("{{name: {}, namespace: shop, labels: {labels}}}", name.name);
        let own = format!(
            "{{apiVersion: v1, kind: Service, metadata: {metadata}, spec: {{ports: [{{port: 81}}]}}}}"
        );
        let mut a = Cluster::new();
        a.publish(
            &objects(&[NAMESPACE, &own].concat()),
            of_b(&json!([port("", 80)])),
        );
        let stays = a
            .record(&format!("landbridge/local/services/{name}"))
            .is_object();
        assert_eq!(
            [
                stays,
                a.record(IMPORT).is_null(),
                a.imports.problems.concat().contains("rename")
            ],
            [is_blocked; 3]
        );
    }
}

#[test]
fn invalid_labels_and_annotations_are_reported_where_they_are_exported() {
    for (spec, problem, is_imported) in [
        ("exportedLabels: {'a key': x}", "a key=x", false),
        ("exportedLabels: {key: 'a value'}", "key=a value", false),
        ("exportedAnnotations: {a/b/c: x}", "a/b/c", false),
        (
            "exportedAnnotations: {landbridge.io/weights: 'a=-1'}",
            "landbridge.io/weights",
            true,
        ),
    ] {
        let export = format!(
            "{}, spec: {{{spec}}}}}",
            WEB.trim_end().strip_suffix('}').unwrap()
        );
        let mut a = Cluster::new();
        a.publish(&objects(&[NAMESPACE, &export].concat()), Exports::new());
        assert!(
            a.imports.problems.concat().contains(problem),
            "{spec}: {:?}",
            a.imports.problems
        );
        assert_eq!(a.record(IMPORT).is_object(), is_imported, "{spec}");
    }
}

#[test]
fn cilium_gets_slices_but_no_drained_backends() {
    let (mut a, declared) = (Cluster::new(), objects(&[NAMESPACE, WEB].concat()));
    let name = "shop/web.clusterset"
        .parse::<NamespacedName>()
        .unwrap()
        .shared_name()
        .into_owned();
    let key = format!("cilium/state/services/v1/a/{name}");
    let drained = Drains {
        cluster: Some(Ramp::constant(0)),
        ..Drains::default()
    };
    for (exist, drains, slices, offered) in [
        (true, Drains::default(), 1, 1),
        (true, drained, 0, 0),
        (true, Drains::default(), 1, 1),
        (false, Drains::default(), 0, 1),
    ] {
        a.publication.set_cilium_peers(CiliumPeers {
            exist,
            drains,
            ..CiliumPeers::default()
        });
        a.publish(&declared, Exports::new());
        assert_eq!(
            (
                a.shared().len() - 2,
                a.record(&key)["backends"].as_object().unwrap().len()
            ),
            (slices, offered)
        );
        assert_eq!(
            a.record("cilium/cluster-config/a")["capabilities"]["endpointSlicesExportMode"]
                .is_string(),
            exist
        );
        let for_landbridge =
            ClusterService::decode(&a.facts.origin, &name, &a.store[&key]).unwrap();
        assert_eq!(for_landbridge.backends.len(), 1);
    }
}
