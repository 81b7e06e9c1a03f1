//! The size of one service's records, and the budgets for all services of a namespace.

use std::collections::BTreeMap;
use std::hash::RandomState;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use landbridge_apiserver::publish::{ImportedServices, Publication};
use landbridge_kvstore_client::Write;
use landbridge_kvstore_schema::{LocalService, NamespacedName};
use landbridge_objects::control_plane::Allocations;
use landbridge_objects::{Object, Objects, Service};
use serde_json::{Value, json};

use super::support::{facts, objects};

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, annotations: {service.cilium.io/global: 'true'}}
spec: {clusterIP: 10.96.0.9, ports: [{name: port-1, port: 80}]}
---
";
const EXPORT: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: multicluster.x-k8s.io/v1alpha1, kind: ServiceExport, metadata: {name: web, namespace: shop}}
";
const DELETED_BACKEND: Ipv4Addr = Ipv4Addr::new(10, 1, 255, 255);

/// A publisher with its store.
struct Cluster {
    publication: Publication,
    store: BTreeMap<String, String>,
}

impl Cluster {
    fn new() -> Self {
        Self {
            publication: Publication::new(facts("a", 1), RandomState::new()),
            store: BTreeMap::new(),
        }
    }

    /// Replaces the publisher, as when another replica takes over.
    fn restart(&mut self) {
        self.publication = Self::new().publication;
        let records = self.store.iter();
        self.publication
            .replace_stored(records.map(|(key, value)| (key.as_str(), value.as_bytes())));
    }

    /// Publishes the objects, and returns the problems, except for warnings about large records.
    fn publish(&mut self, objects: &Objects) -> Vec<String> {
        let mut problems = self.publish_with_warnings(objects);
        problems.retain(|problem| !problem.contains("has reached 80 %"));
        problems
    }

    fn publish_with_warnings(&mut self, objects: &Objects) -> Vec<String> {
        self.publication
            .set_objects(objects.clone(), Allocations::default());

        for write in self.publication.writes(UNIX_EPOCH).flatten() {
            match write {
                Write::Put { key, value } => {
                    self.store.insert(key, String::from_utf8(value).unwrap())
                }
                Write::Delete { key } => self.store.remove(&key),
            };
        }
        self.publication.problems().cloned().collect()
    }

    fn has_service(&self, name: &NamespacedName) -> bool {
        self.store
            .contains_key(&LocalService::key(name).to_string())
    }
}

fn name(namespace: &str, name: &str) -> NamespacedName {
    NamespacedName {
        namespace: namespace.parse().unwrap(),
        name: name.parse().unwrap(),
    }
}

/// Returns the service `shop/web` with backends that each have this many ports.
fn service_with(addresses: impl Iterator<Item = Ipv4Addr>, port_count: u16) -> Objects {
    let endpoints: Vec<Value> = addresses
        .map(|address| json!({"addresses": [address], "nodeName": "a-node-with-a-long-name"}))
        .collect();
    let ports: Vec<Value> = (1..=port_count)
        .map(|port| json!({"name": format!("port-{port}"), "port": port}))
        .collect();

    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": "web", "namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4",
        "endpoints": endpoints,
        "ports": ports,
    });
    objects(&format!("{SERVICE}{slice}"))
}

fn with_large_label(objects: &mut Objects, bytes: usize) {
    let service = Arc::make_mut(&mut objects.services[&name("shop", "web")]);
    service.labels.insert("large".to_owned(), "a".repeat(bytes));
}

/// Another pod may get the address of a deleted backend, so no record may keep that address.
#[test]
fn a_service_that_outgrows_its_record_keeps_no_deleted_backend() {
    // Each row has the number of backends, their number of ports, the size of a label, and the
    // fewest backends that have to stay in use.
    for (backend_count, port_count, label_bytes, least_backends) in [
        (9_000, 1, 0, 6_000),
        (120, 280, 0, 70),
        (500, 1_000, 0, 20),
        (1, 1, 2 << 20, 0),
    ] {
        let case = format!("{backend_count} backends with {port_count} ports");
        let mut cluster = Cluster::new();
        cluster.publish(&service_with([DELETED_BACKEND].into_iter(), 1));
        let lists_deleted_backend = |cluster: &Cluster| {
            let address = DELETED_BACKEND.to_string();
            cluster.store.values().any(|value| value.contains(&address))
        };
        assert!(lists_deleted_backend(&cluster));

        let addresses = (1..=backend_count).map(|number| Ipv4Addr::from(0x0a01_0000 + number));
        let mut grown = service_with(addresses, port_count);
        with_large_label(&mut grown, label_bytes);
        let problems = cluster.publish(&grown).concat();

        assert!(!lists_deleted_backend(&cluster), "{case}");
        assert!(problems.contains("service shop/web"), "{case}: {problems}");

        let record = cluster.store.get("landbridge/local/services/shop/web");
        let backends = record.map_or(0, |record| record.matches("\"10.1.").count());
        assert!(backends >= least_backends, "{case}: {backends}");
    }
}

#[test]
fn a_service_is_reported_before_it_outgrows_its_record() {
    let problems_with = |backend_count: u32| {
        let addresses = (1..=backend_count).map(|number| Ipv4Addr::from(0x0a01_0000 + number));
        let mut service = service_with(addresses, 1);
        with_large_label(&mut service, 800 << 10);
        Cluster::new().publish_with_warnings(&service).concat()
    };

    assert_eq!(problems_with(10), "");
    assert!(problems_with(1000).contains("split it into several services"));
}

/// Returns the import that the publisher derives from an export of this cluster.
fn exported_service(annotation_bytes: usize) -> Service {
    let declared = objects(&format!("{SERVICE}{EXPORT}"));
    let derived = ImportedServices::default().add_to(&declared, &facts("a", 1), Arc::default());

    let import_name = name("shop", "web").import_name().unwrap();
    let mut import = Service::clone(&derived.services[&import_name]);
    let export = import.export.as_mut().unwrap();
    export
        .annotations
        .insert("large".to_owned(), "a".repeat(annotation_bytes));
    import
}

/// Adds a copy of `template` to `objects`, and returns the name of the copy.
fn add_copy(objects: &mut Objects, template: &Service, copy: NamespacedName) -> NamespacedName {
    let mut service = template.clone();
    service.name = match &mut service.export {
        Some(export) => {
            export.name = copy.clone();
            copy.import_name().unwrap()
        }
        None => copy,
    };

    let name = service.name.clone();
    objects.insert(Object::Service(Arc::new(service)));
    name
}

/// Each row has a text from the expected problem, the number of services that fit, and their template.
fn assert_only_the_surplus_is_refused(rows: [(&str, usize, Service); 2]) {
    for (resource, fitting, template) in rows {
        let mut cluster = Cluster::new();
        let mut declared = objects(SERVICE);
        let admitted: Vec<_> = (0..fitting)
            .map(|number| name("aaa", &format!("fits-{number}")))
            .map(|name| add_copy(&mut declared, &template, name))
            .collect();
        assert_eq!(cluster.publish(&declared), [""; 0], "{resource}");

        // The name of the new service sorts first, but it must not displace the others.
        let surplus = add_copy(&mut declared, &template, name("aaa", "a-surplus"));
        let victim = add_copy(&mut declared, &template, name("shop", "victim"));
        let problems = cluster.publish(&declared);
        cluster.restart();
        assert_eq!(cluster.publish(&declared), problems, "{resource}");

        assert_eq!(problems.len(), 1, "{resource}: {problems:?}");
        let problem = &problems[0];
        assert!(
            problem.contains("aaa/a-surplus") && problem.contains(resource),
            "{problem}"
        );
        assert!(!cluster.store.keys().any(|key| key.contains("a-surplus")));
        assert!(cluster.has_service(&victim), "{resource}");
        assert!(admitted.iter().all(|name| cluster.has_service(name)));

        declared.services.remove(&admitted[0]);
        assert_eq!(cluster.publish(&declared), [""; 0], "{resource}");
        assert!(cluster.has_service(&surplus), "{resource}");
    }
}

#[test]
fn only_the_export_beyond_a_budget_is_refused_until_there_is_room() {
    assert_only_the_surplus_is_refused([
        ("1001 ServiceExports", 1_000, exported_service(0)),
        ("bytes of ServiceExports", 8, exported_service(1_000_000)),
    ]);
}

mod full {
    use super::*;

    fn shared_service(label_bytes: usize) -> Service {
        let mut declared = objects(SERVICE);
        with_large_label(&mut declared, label_bytes);
        Service::clone(&declared.services[&name("shop", "web")])
    }

    #[test]
    fn only_the_service_beyond_a_budget_is_refused_until_there_is_room() {
        assert_only_the_surplus_is_refused([
            ("bytes of services", 67, shared_service(1_000_000)),
            ("services that are shared", 10_000, shared_service(0)),
        ]);
    }

    #[test]
    fn an_import_whose_export_outgrows_its_budget_keeps_serving_its_own_cluster() {
        let shared_records = |cluster: &Cluster| {
            let keys = cluster.store.keys();
            keys.filter(|key| key.starts_with("cilium/")).count()
        };

        let mut cluster = Cluster::new();
        let mut declared = objects(SERVICE);
        let large_export = exported_service(1_000_000);
        let others: Vec<_> = (0..8)
            .map(|number| name("aaa", &format!("fits-{number}")))
            .map(|name| add_copy(&mut declared, &large_export, name))
            .collect();
        let growing = name("aaa", "a-growing");
        let import = add_copy(&mut declared, &exported_service(0), growing.clone());
        assert_eq!(cluster.publish(&declared), [""; 0]);
        let all_records = shared_records(&cluster);

        // Peers lose the export and the backends of the service.
        add_copy(&mut declared, &large_export, growing);
        let problems = cluster.publish(&declared);
        assert!(cluster.has_service(&import), "{problems:?}");
        assert_eq!(shared_records(&cluster), all_records - 2);
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].contains("aaa/a-growing"), "{problems:?}");
        assert!(problems[0].contains("is not shared"), "{problems:?}");

        // The name of the growing service sorts first, but it must not displace the others.
        let store = cluster.store.clone();
        cluster.restart();
        assert_eq!(cluster.publish(&declared), problems);
        assert!(cluster.store == store);

        declared.services.remove(&others[0]);
        assert_eq!(cluster.publish(&declared), [""; 0]);
        assert_eq!(shared_records(&cluster), all_records - 2);
        assert!(
            cluster
                .store
                .keys()
                .any(|key| key.ends_with("/aaa/a-growing"))
        );
    }

    #[test]
    fn a_published_service_that_outgrows_its_budget_keeps_the_backends_that_fit() {
        let addresses = |count| (1..=count).map(|number| Ipv4Addr::from(0x0a01_0000 + number));
        let template = shared_service(1_000_000);
        let mut cluster = Cluster::new();

        // 67 other services leave about 60 kB of the budget.
        for (backend_count, other_count, is_limited) in [
            (10, 67, false),
            (2_000, 67, true),
            (10, 67, false),
            (2_000, 67, true),
            (2_000, 66, false),
        ] {
            let mut declared = service_with(addresses(backend_count), 1);
            for number in 0..other_count {
                add_copy(
                    &mut declared,
                    &template,
                    name("shop", &format!("x-large-{number}")),
                );
            }
            let problems = cluster.publish(&declared);

            // The name of the growing service sorts first, but it must not displace the others.
            if is_limited {
                cluster.restart();
                assert_eq!(cluster.publish(&declared), problems);
            }

            assert_eq!(problems.len(), usize::from(is_limited), "{problems:?}");
            let record = &cluster.store["landbridge/local/services/shop/web"];
            assert!(record.matches("\"10.1.").count() >= 10, "{problems:?}");
        }
    }
}
