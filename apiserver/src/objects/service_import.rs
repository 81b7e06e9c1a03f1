//! Imports: the exports of all clusters, merged as KEP-1645 says.
//!
//! ```text
//! ServiceExports of this cluster ─┬─ merge ─► ServiceImport ─┬─► a global service `<name>.clusterset`, for the publisher
//! records of connected clusters ──┘                          └─► objects of Kubernetes, see `controllers`
//! ```
//!
//! - The oldest export decides in a conflict. Ports are the union of all exports, and IP families their intersection.
//! - Each cluster merges for itself, with the exports of the clusters that it is connected to.
//! - A peer can only create an import in a namespace that exists here, and is global.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    ClusterName, ExportedPort, ExportedService, ImportType, IpFamily, Keyspace, NamespacedName,
    ServiceProperties,
};
use serde_json::json;

use super::addresses::ClusterCidrs;
use super::annotations::{GLOBAL, SHARED, SYNC_SLICES};
use super::label_keys::IMPORT_LABEL;
use super::{ClusterIps, Objects, RequestedAddress, Service, Warnings};

/// The exports of each service, by cluster.
pub type Exports = BTreeMap<NamespacedName, BTreeMap<ClusterName, Arc<ExportedService>>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceImport {
    /// The oldest export, with the ports and IP families of all.
    pub merged: ExportedService,
    /// The oldest one first. Never empty.
    pub exports: Vec<(ClusterName, Arc<ExportedService>)>,
    /// A Service of a user that has the name of its derived Service. That stays as it is, and the import has no address.
    pub blocked_by: Option<NamespacedName>,
}

/// A difference between exports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// As in the condition `Conflict`.
    pub reason: &'static str,
    pub message: String,
}

/// Returns the imports of the cluster of `keyspace`, by the name of their `ServiceImport`.
pub fn imports(
    objects: &Objects,
    keyspace: &Keyspace,
    cidrs: &ClusterCidrs,
    of_peers: &Exports,
) -> BTreeMap<NamespacedName, ServiceImport> {
    let mut all = Exports::new();
    for export in objects.service_exports.values() {
        if let Ok(record) = export.record(objects, keyspace, cidrs) {
            all.insert(
                export.name.clone(),
                [(keyspace.cluster.clone(), Arc::new(record))].into(),
            );
        }
    }
    for (name, exports) in of_peers {
        if all.contains_key(name)
            || objects
                .namespaces
                .get(&name.namespace)
                .is_some_and(|namespace| namespace.global)
        {
            all.entry(name.clone()).or_default().extend(exports.clone());
        }
    }
    all.into_iter()
        .filter_map(|(name, exports)| Some((name, ServiceImport::merge(exports, objects)?)))
        .collect()
}

impl ServiceImport {
    fn merge(
        exports: BTreeMap<ClusterName, Arc<ExportedService>>,
        objects: &Objects,
    ) -> Option<Self> {
        let mut exports = Vec::from_iter(exports);
        // Exports of the same age stay in the order of their clusters.
        exports.sort_by_key(|(_, export)| export.created);
        let mut merged = ExportedService::clone(&exports.first()?.1);
        let ServiceProperties {
            ports, ip_families, ..
        } = &mut merged.properties;
        for ServiceProperties {
            ports: more,
            ip_families: others,
            ..
        } in exports.iter().map(|(_, export)| &export.properties)
        {
            for port in more {
                if !ports.iter().any(|known| {
                    known.name == port.name
                        || (known.protocol, known.port) == (port.protocol, port.port)
                }) {
                    ports.push(port.clone());
                }
            }
            if ip_families.is_empty() {
                ip_families.clone_from(others);
            } else if ip_families.iter().any(|family| others.contains(family)) {
                ip_families.retain(|family| others.contains(family));
            }
        }
        let holder = objects
            .services
            .get(&*merged.name.import_name()?.shared_name());
        // Cilium gives its derived Services the same label.
        let holder = holder.filter(|service| {
            service
                .labels
                .get(IMPORT_LABEL)
                .is_none_or(|name| name != merged.name.name.as_str())
        });
        Some(Self {
            blocked_by: holder.map(|service| service.name.clone()),
            merged,
            exports,
        })
    }

    pub fn export_of(&self, cluster: &ClusterName) -> Option<&ExportedService> {
        self.exports
            .iter()
            .find(|(exporting, _)| exporting == cluster)
            .map(|(_, export)| &**export)
    }

    pub fn is_headless(&self) -> bool {
        self.merged.properties.import_type == ImportType::Headless
    }

    pub fn has_family(&self, family: IpFamily) -> bool {
        let families = &self.merged.properties.ip_families;
        families.is_empty() || families.contains(&family)
    }

    /// Returns each property in which an export differs from the import, with the first such export.
    pub fn conflicts(&self) -> Vec<Conflict> {
        type Differs = fn(&ExportedService, &ExportedService) -> bool;
        const PROPERTIES: [(&str, &str, Differs); 9] = [
            ("TypeConflict", "type", |a, b| {
                a.properties.import_type != b.properties.import_type
            }),
            ("PortConflict", "ports", |a, b| {
                let [a, b] = [a, b].map(|export| &export.properties.ports);
                a.len() != b.len() || a.iter().any(|port| !b.contains(port))
            }),
            ("SessionAffinityConflict", "sessionAffinity", |a, b| {
                a.properties.session_affinity != b.properties.session_affinity
            }),
            (
                "SessionAffinityConfigConflict",
                "sessionAffinityConfig",
                |a, b| a.properties.session_affinity_config != b.properties.session_affinity_config,
            ),
            ("LabelsConflict", "exportedLabels", |a, b| {
                a.labels != b.labels
            }),
            ("AnnotationsConflict", "exportedAnnotations", |a, b| {
                a.annotations != b.annotations
            }),
            (
                "InternalTrafficPolicyConflict",
                "internalTrafficPolicy",
                |a, b| {
                    let [a, b] = [a, b].map(|export| {
                        export.properties.internal_traffic_policy.as_deref() == Some("Local")
                    });
                    a != b
                },
            ),
            (
                "TrafficDistributionConflict",
                "trafficDistribution",
                |a, b| a.properties.traffic_distribution != b.properties.traffic_distribution,
            ),
            ("IPFamilyConflict", "ipFamilies", |a, b| {
                let [a, b] = [a, b].map(|export| &export.properties.ip_families);
                !a.is_empty() && !b.is_empty() && !a.iter().any(|family| b.contains(family))
            }),
        ];
        let Some(((oldest, first), others)) = self.exports.split_first() else {
            return Vec::new();
        };
        let conflict = |(reason, field, differs): (_, _, Differs)| {
            let (other, _) = others
                .iter()
                .find(|(_, export)| differs(export, first) || differs(export, &self.merged))?;
            let outcome = if field == "ports" {
                "the import has all ports; for the same name or number,"
            } else {
                ""
            };
            let outcome = format!("{outcome} the older export of {oldest} wins");
            let message = format!(
                "clusters {oldest} and {other} differ in {field}: {}",
                outcome.trim_start()
            );
            Some(Conflict { reason, message })
        };
        PROPERTIES.into_iter().filter_map(conflict).collect()
    }

    /// Returns the global service for it. On Kubernetes, it has the addresses of the derived Service among `objects`.
    /// `warnings` gets its invalid annotations.
    pub fn service(
        &self,
        objects: &Objects,
        own: &ClusterName,
        warnings: &mut Warnings,
    ) -> Option<Service> {
        if self.blocked_by.is_some() {
            return None;
        }
        let (
            ExportedService {
                name,
                annotations,
                properties,
                ..
            },
            export,
        ) = (&self.merged, self.export_of(own));
        let mut annotations = annotations.clone();
        annotations.remove(SYNC_SLICES);
        annotations.extend(
            [(GLOBAL[0], true), (SHARED[0], export.is_some())]
                .map(|(key, value)| (key.to_owned(), value.to_string())),
        );
        let metadata =
            json!({"name": name.name, "namespace": name.namespace, "annotations": annotations});
        let mut spec = json!(ServiceProperties {
            ports: self.named_ports(),
            ip_families: Vec::new(),
            ..properties.clone()
        });
        spec["type"] = "ClusterIP".into();
        let object = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).ok()?;
        let mut service = Service::from_kubernetes(object, warnings)
            .map_err(|error| warnings.push(error))
            .ok()??;
        for (port, merged) in service.ports.iter_mut().zip(&properties.ports) {
            port.name.clone_from(&merged.name);
        }
        service.name = name.import_name()?;
        // Policies select services by labels, so a peer must not set them.
        service.labels = export
            .map(|export| export.labels.clone())
            .unwrap_or_default();
        service.export = export.cloned().map(Box::new);
        let derived = objects
            .services
            .get(&*service.name.shared_name())
            .map(|derived| derived.cluster_ips);
        let derived = derived.filter(|_| objects.has_control_plane);
        service.cluster_ips = ClusterIps {
            ipv4: self.request(IpFamily::V4, derived.and_then(|ips| ips.ipv4.given())),
            ipv6: self.request(IpFamily::V6, derived.and_then(|ips| ips.ipv6.given())),
            has_default_family: false,
        };
        Some(service)
    }

    /// Returns the ports as a Service can have them: only a single one may lack a name.
    pub fn named_ports(&self) -> Vec<ExportedPort> {
        let mut ports = self.merged.properties.ports.clone();
        let taken: Vec<String> = ports.iter().map(|port| port.name.clone()).collect();
        if let Some(port) = ports
            .iter_mut()
            .find(|port| port.name.is_empty() && taken.len() > 1)
        {
            port.name = (0..=taken.len())
                .map(|number| format!("port-{number}"))
                .find(|name| !taken.contains(name))
                .unwrap_or_default();
        }
        ports
    }

    fn request<A>(&self, family: IpFamily, derived: Option<A>) -> RequestedAddress<A> {
        match derived {
            _ if !self.has_family(family) => RequestedAddress::None,
            _ if self.is_headless() => RequestedAddress::Headless,
            Some(address) => RequestedAddress::Given(address),
            None => RequestedAddress::AnyIfPossible,
        }
    }
}
