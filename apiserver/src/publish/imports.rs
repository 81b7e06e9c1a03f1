//! Adds a global service for each import of the MCS API to the objects. Pure.

use std::sync::Arc;

use landbridge_kvstore_schema::NamespacedName;
use landbridge_objects::service_import::{Exports, imports};
use landbridge_objects::{Objects, Service};

use super::ClusterFacts;

/// The services for imports. They are computed again only if their inputs have changed.
#[derive(Default)]
pub struct ImportedServices {
    objects: Objects,
    peer_exports: Arc<Exports>,
    services: Vec<Arc<Service>>,
    /// Problems with the exports of this cluster, one sentence each.
    pub problems: Vec<String>,
}

impl ImportedServices {
    /// Returns the objects with the services for imports, and without the derived Services that hold their addresses.
    pub fn add_to(
        &mut self,
        declared: &Objects,
        facts: &ClusterFacts,
        peer_exports: Arc<Exports>,
    ) -> Objects {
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

    fn update(&mut self, facts: &ClusterFacts) {
        let objects = &self.objects;
        let keyspace = &facts.origin.keyspace;
        let exports = objects.service_exports.values();
        if !facts.has_mcs_api {
            // An export that has a status may be handled by another controller.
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
        let problems =
            exports.filter_map(
                |export| match export.record(objects, keyspace, &facts.cidrs) {
                    Err(invalid) => Some(problem(&export.name, &invalid)),
                    Ok(_) => Some(problem(
                        &export.name,
                        &imports.get(&export.name)?.conflicts().first()?.message,
                    )),
                },
            );
        self.problems = problems.collect();

        self.services.clear();
        for (name, import) in &imports {
            let mut warnings = Vec::new();
            self.services.extend(
                import
                    .service(objects, &keyspace.cluster, &mut warnings)
                    .map(Arc::new),
            );

            // Warnings are reported only by the cluster that can correct the export.
            for warning in &warnings {
                if import.exports[0].0 == keyspace.cluster {
                    self.problems.push(problem(name, warning));
                }
            }

            let blocked = |service| {
                format!("ServiceImport {name}: it needs the name of Service {service}; rename that")
            };
            self.problems
                .extend(import.blocked_by.as_ref().map(blocked));
        }
    }
}
