//! Adds a global service to the cluster's objects for each service that is imported through the
//! Multi-Cluster Services (MCS) API. This module does no I/O.

use std::sync::Arc;

use landbridge_kvstore_schema::NamespacedName;
use landbridge_objects::service_import::{Exports, imports};
use landbridge_objects::{Objects, Service};

use super::ClusterFacts;

/// A cache of the global services that implement `ServiceImport` objects. They are recomputed only
/// if local services, namespaces or any cluster's exports have changed.
#[derive(Default)]
pub struct ImportedServices {
    objects: Objects,
    peer_exports: Arc<Exports>,
    services: Vec<Arc<Service>>,
    /// Messages that describe problems with this cluster's `ServiceExport` objects.
    pub problems: Vec<String>,
}

impl ImportedServices {
    /// Returns the `declared` objects with a global service added for each `ServiceImport`. Each
    /// added service replaces the derived Kubernetes Service that reserves its cluster IPs.
    pub fn add_to(
        &mut self,
        declared: &Objects,
        facts: &ClusterFacts,
        peer_exports: Arc<Exports>,
    ) -> Objects {
        // Compare only the kinds of objects that imports depend on, so that other changes, such as
        // a new pod, do not cause a recomputation.
        let Objects {
            namespaces,
            services,
            service_exports,
            has_control_plane,
            ..
        } = declared.clone();
        let inputs = Objects {
            has_control_plane,
            namespaces,
            services,
            service_exports,
            ..self.objects.clone()
        };
        if !inputs.is_same(&self.objects) || !Arc::ptr_eq(&peer_exports, &self.peer_exports) {
            self.objects = inputs;
            self.peer_exports = peer_exports;
            self.update(facts);
        }

        let mut objects = declared.clone();
        for service in &self.services {
            objects.services.remove(&*service.name.shared_name());
            objects
                .services
                .insert(service.name.clone(), Arc::clone(service));
        }
        objects
    }

    /// Recomputes the imported services from the `ServiceExport` objects of all clusters, and
    /// collects the problems that this cluster should report.
    fn update(&mut self, facts: &ClusterFacts) {
        let objects = &self.objects;
        let keyspace = &facts.origin.keyspace;
        let exports = objects.service_exports.values();
        if !facts.has_mcs_api {
            // The Multi-Cluster Services API is disabled, so warn that each `ServiceExport` is
            // ignored. Skip those that have a status, because another controller may be handling
            // them.
            let ignored = exports.filter(|export| !export.has_status).map(|export| {
                format!(
                    "ServiceExport {} is ignored; an administrator can set --mcs-api",
                    export.name
                )
            });
            self.problems = ignored.collect();
            return;
        }

        let imports = imports(objects, keyspace, &facts.cidrs, &self.peer_exports);
        let problem = |name: &NamespacedName, text: &dyn std::fmt::Display| {
            format!("ServiceExport {name}: {text}")
        };

        // Report each local `ServiceExport` that is invalid or conflicts with another export.
        let problems = exports.filter_map(|export| {
            if let Err(error) = export.record(objects, keyspace, &facts.cidrs) {
                return Some(problem(&export.name, &error));
            }
            let conflicts = imports.get(&export.name)?.conflicts();
            Some(problem(&export.name, &conflicts.first()?.message))
        });
        self.problems = problems.collect();

        self.services.clear();
        for (name, import) in &imports {
            let mut warnings = Vec::new();
            self.services.extend(
                import
                    .service(objects, &keyspace.cluster, &mut warnings)
                    .map(Arc::new),
            );

            // An imported service takes its settings from the oldest `ServiceExport`. Report
            // warnings only in that export's cluster, where they can be corrected.
            for warning in &warnings {
                if import.exports[0].0 == keyspace.cluster {
                    self.problems.push(problem(name, warning));
                }
            }

            if let Some(service) = &import.blocked_by {
                self.problems.push(format!(
                    "ServiceImport {name}: it needs the name of Service {service}; rename that Service"
                ));
            }
        }
    }
}
