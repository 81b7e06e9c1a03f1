//! Merges the service exports of all clusters into service imports, as KEP-1645 specifies.
//!
//! ```text
//! ServiceExports of this cluster ─┬─ merge ─► ServiceImport ─┬─► a global service `<name>.clusterset`, for the publisher
//! records of connected clusters ──┘                          └─► objects of Kubernetes, see `controllers`
//! ```
//!
//! - The oldest export decides in a conflict. Ports are the union of all exports, and IP families their intersection.
//! - Each cluster merges independently, using the exports of the clusters that it is connected to.
//! - A peer's export only creates an import if its namespace exists in this cluster and is global.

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
    /// The combined definition of the service. Ports and IP families are merged from all clusters'
    /// exports, and everything else comes from the oldest export.
    pub merged: ExportedService,
    /// Each cluster's export of the service, oldest first. The list is never empty.
    pub exports: Vec<(ClusterName, Arc<ExportedService>)>,
    /// A user's Service that occupies the name of the Service that would be created for this
    /// import. The user's Service is left unchanged, and the import gets no address.
    pub blocked_by: Option<NamespacedName>,
}

/// A property on which the exports of one service from different clusters disagree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// Names the property on which the exports disagree, in the form used for the `reason` of the
    /// `Conflict` status condition.
    pub reason: &'static str,
    pub message: String,
}

/// Merges the valid service exports of this cluster with the exports of connected clusters. Returns
/// one `ServiceImport` per service name.
pub fn imports(
    objects: &Objects,
    keyspace: &Keyspace,
    cidrs: &ClusterCidrs,
    peer_exports: &Exports,
) -> BTreeMap<NamespacedName, ServiceImport> {
    let mut all_exports = Exports::new();
    for export in objects.service_exports.values() {
        if let Ok(record) = export.record(objects, keyspace, cidrs) {
            all_exports.insert(
                export.name.clone(),
                [(keyspace.cluster.clone(), Arc::new(record))].into(),
            );
        }
    }

    for (name, exports) in peer_exports {
        let is_exported_locally = all_exports.contains_key(name);
        let has_global_namespace = objects
            .namespaces
            .get(&name.namespace)
            .is_some_and(|namespace| namespace.global);
        if is_exported_locally || has_global_namespace {
            all_exports
                .entry(name.clone())
                .or_default()
                .extend(exports.clone());
        }
    }

    all_exports
        .into_iter()
        .filter_map(|(name, exports)| Some((name, ServiceImport::merge(exports, objects)?)))
        .collect()
}

impl ServiceImport {
    fn merge(
        exports: BTreeMap<ClusterName, Arc<ExportedService>>,
        objects: &Objects,
    ) -> Option<Self> {
        let mut exports = Vec::from_iter(exports);
        // The sort is stable, so exports of the same age stay ordered by cluster name.
        exports.sort_by_key(|(_, export)| export.created);
        let mut merged = ExportedService::clone(&exports.first()?.1);
        for (_, export) in &exports {
            merge_properties(&mut merged.properties, &export.properties);
        }

        let existing_service = objects
            .services
            .get(&*merged.name.import_name()?.shared_name());
        // A Service whose import label names this import was created for the import, by Landbridge
        // or by Cilium. Any other Service with that name belongs to a user and blocks the import.
        let blocking_service = existing_service.filter(|service| {
            service
                .labels
                .get(IMPORT_LABEL)
                .is_none_or(|name| name != merged.name.name.as_str())
        });
        Some(Self {
            blocked_by: blocking_service.map(|service| service.name.clone()),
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

    /// Returns one conflict for each property on which the clusters' exports of the service disagree.
    /// Each conflict names the oldest exporting cluster and the first cluster that differs.
    pub fn conflicts(&self) -> Vec<Conflict> {
        let Some(((oldest_cluster, oldest_export), newer_exports)) = self.exports.split_first()
        else {
            return Vec::new();
        };

        let mut conflicts = Vec::new();
        for ConflictCheck {
            reason,
            field,
            differs,
        } in CONFLICT_CHECKS
        {
            let conflicting_export = newer_exports.iter().find(|(_, export)| {
                differs(export, oldest_export) || differs(export, &self.merged)
            });
            let Some((cluster, _)) = conflicting_export else {
                continue;
            };

            let ports_note = if field == "ports" {
                "the import has all ports; for the same name or number, "
            } else {
                ""
            };
            let outcome = format!("{ports_note}the older export of {oldest_cluster} wins");
            let message =
                format!("clusters {oldest_cluster} and {cluster} differ in {field}: {outcome}");
            conflicts.push(Conflict { reason, message });
        }
        conflicts
    }

    /// Returns the multi-cluster service that implements this import, or `None` if the import is
    /// invalid or a user's Service occupies the name that it needs. Validation problems are added
    /// to `warnings`.
    pub fn service(
        &self,
        objects: &Objects,
        local_cluster: &ClusterName,
        warnings: &mut Warnings,
    ) -> Option<Service> {
        if self.blocked_by.is_some() {
            return None;
        }

        let ExportedService {
            name,
            annotations,
            properties,
            ..
        } = &self.merged;
        let export = self.export_of(local_cluster);

        // Build a Service manifest, so that the import is validated like any other service.
        let mut annotations = annotations.clone();
        annotations.remove(SYNC_SLICES);
        let [global_annotation, _] = GLOBAL;
        let [shared_annotation, _] = SHARED;
        annotations.insert(global_annotation.to_owned(), "true".to_owned());
        annotations.insert(shared_annotation.to_owned(), export.is_some().to_string());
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

        // Restore the exported port names. A Service with several ports must name them all, so
        // unnamed ports may have been given generated names for validation.
        for (port, merged) in service.ports.iter_mut().zip(&properties.ports) {
            port.name.clone_from(&merged.name);
        }
        service.name = name.import_name()?;
        // Policies select services by label, so only trust the labels of this cluster's own export.
        service.labels = export.map_or_default(|export| export.labels.clone());
        service.export = export.cloned().map(Box::new);
        service.cluster_ips = self.cluster_ips(objects, &service.name);
        Some(service)
    }

    /// Returns the cluster IPs that the imported service requests. On Kubernetes, these are the IPs
    /// of the derived Service, which is the Service object that is created for the import.
    fn cluster_ips(&self, objects: &Objects, service_name: &NamespacedName) -> ClusterIps {
        let derived_ips = if objects.has_control_plane {
            objects
                .services
                .get(&*service_name.shared_name())
                .map(|derived_service| derived_service.cluster_ips)
        } else {
            None
        };
        ClusterIps {
            ipv4: self.request(IpFamily::V4, derived_ips.and_then(|ips| ips.ipv4.given())),
            ipv6: self.request(IpFamily::V6, derived_ips.and_then(|ips| ips.ipv6.given())),
            has_default_family: false,
        }
    }

    /// Returns the ports in a form that is valid for a Service. If there are several ports, an unnamed
    /// port gets a generated name.
    pub fn named_ports(&self) -> Vec<ExportedPort> {
        let mut ports = self.merged.properties.ports.clone();
        let used_names: Vec<String> = ports.iter().map(|port| port.name.clone()).collect();
        if let Some(port) = ports
            .iter_mut()
            .find(|port| port.name.is_empty() && used_names.len() > 1)
        {
            port.name = (0..=used_names.len())
                .map(|number| format!("port-{number}"))
                .find(|name| !used_names.contains(name))
                .unwrap_or_default();
        }
        ports
    }

    fn request<A>(&self, family: IpFamily, derived_ip: Option<A>) -> RequestedAddress<A> {
        match derived_ip {
            _ if !self.has_family(family) => RequestedAddress::None,
            _ if self.is_headless() => RequestedAddress::Headless,
            Some(address) => RequestedAddress::Given(address),
            None => RequestedAddress::AnyIfPossible,
        }
    }
}

/// Merges the ports (union) and IP families (intersection) of `export` into `merged`. In a conflict,
/// `merged` keeps its values.
fn merge_properties(merged: &mut ServiceProperties, export: &ServiceProperties) {
    for port in &export.ports {
        let is_taken = merged.ports.iter().any(|other| {
            other.name == port.name || (other.protocol == port.protocol && other.port == port.port)
        });
        if !is_taken {
            merged.ports.push(port.clone());
        }
    }

    let is_exported = |family: &IpFamily| export.ip_families.contains(family);
    if merged.ip_families.is_empty() {
        merged.ip_families.clone_from(&export.ip_families);
    } else if merged.ip_families.iter().any(is_exported) {
        merged.ip_families.retain(is_exported);
    }
}

/// A property on which all exports of a service should agree.
struct ConflictCheck {
    reason: &'static str,
    field: &'static str,
    differs: fn(&ExportedService, &ExportedService) -> bool,
}

const CONFLICT_CHECKS: [ConflictCheck; 9] = [
    ConflictCheck {
        reason: "TypeConflict",
        field: "type",
        differs: |a, b| a.properties.import_type != b.properties.import_type,
    },
    ConflictCheck {
        reason: "PortConflict",
        field: "ports",
        differs: |a, b| ports_differ(&a.properties.ports, &b.properties.ports),
    },
    ConflictCheck {
        reason: "SessionAffinityConflict",
        field: "sessionAffinity",
        differs: |a, b| a.properties.session_affinity != b.properties.session_affinity,
    },
    ConflictCheck {
        reason: "SessionAffinityConfigConflict",
        field: "sessionAffinityConfig",
        differs: |a, b| {
            a.properties.session_affinity_config != b.properties.session_affinity_config
        },
    },
    ConflictCheck {
        reason: "LabelsConflict",
        field: "exportedLabels",
        differs: |a, b| a.labels != b.labels,
    },
    ConflictCheck {
        reason: "AnnotationsConflict",
        field: "exportedAnnotations",
        differs: |a, b| a.annotations != b.annotations,
    },
    ConflictCheck {
        reason: "InternalTrafficPolicyConflict",
        field: "internalTrafficPolicy",
        differs: |a, b| has_local_traffic_policy(a) != has_local_traffic_policy(b),
    },
    ConflictCheck {
        reason: "TrafficDistributionConflict",
        field: "trafficDistribution",
        differs: |a, b| a.properties.traffic_distribution != b.properties.traffic_distribution,
    },
    ConflictCheck {
        reason: "IPFamilyConflict",
        field: "ipFamilies",
        differs: |a, b| families_are_disjoint(&a.properties.ip_families, &b.properties.ip_families),
    },
];

fn ports_differ(a: &[ExportedPort], b: &[ExportedPort]) -> bool {
    a.len() != b.len() || a.iter().any(|port| !b.contains(port))
}

fn has_local_traffic_policy(export: &ExportedService) -> bool {
    export.properties.internal_traffic_policy.as_deref() == Some("Local")
}

/// Whether two exports have no IP family in common. An empty list stands for all families.
fn families_are_disjoint(a: &[IpFamily], b: &[IpFamily]) -> bool {
    !a.is_empty() && !b.is_empty() && !a.iter().any(|family| b.contains(family))
}
