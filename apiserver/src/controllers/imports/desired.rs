//! Computes the desired Kubernetes objects for service imports and exports. This module does no
//! I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    ClusterEndpointSlice, ClusterName, ExportedService, IpFamily, NamespacedName,
    SERVICE_NAME_LABEL, SliceEndpoint,
};
use landbridge_objects::label_keys::{
    HEADLESS_LABEL, IMPORT_LABEL, SLICE_MANAGER, SLICE_MANAGER_LABEL,
};
use landbridge_objects::{InvalidExport, Objects, ServiceImport};
use serde_json::{Value, json};

use crate::publish::ClusterFacts;

/// The label key and value that mark an object as owned by the import controller, which deletes
/// such objects when they are no longer needed.
pub(super) const MANAGED_BY: (&str, &str) = ("landbridge.io/managed-by", "import-controller");
const SOURCE_CLUSTER_LABEL: &str = "multicluster.kubernetes.io/source-cluster";
/// The annotation on a `ServiceImport` that tells Gateway controllers which Service provides its
/// cluster IP.
const DERIVED_ANNOTATION: &str = "multicluster.kubernetes.io/derived-service";

/// The Kubernetes kinds that the import controller writes, in write order. Endpoint slices come
/// before the `ServiceImport`, because its DNS name only resolves once the slices exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Written {
    Service,
    EndpointSlice,
    ServiceImport,
    ServiceExport,
}

/// The desired content of a Kubernetes object, without its kind and name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Content {
    /// All fields of the Kubernetes object except `status`. The controller writes only the status
    /// of a `ServiceExport`, so for that kind this value only serves to detect changes to the
    /// object.
    pub(super) object: Value,
    /// The object's desired `status` field, without the transition times of its conditions.
    pub(super) status: Option<Value>,
}

pub(super) type Desired = BTreeMap<(Written, NamespacedName), Content>;

/// A global service or `ServiceImport` for which the controller has to create endpoint slices.
#[derive(Debug)]
pub(super) struct SliceUser<'a> {
    /// The service's name in the store records that agents read, and in traffic drains.
    pub(super) name: NamespacedName,
    is_headless: bool,
    /// The `ServiceImport` that needs the endpoint slices, or `None` for a global service.
    /// Kubernetes already writes the slices for the local backends of a global service.
    pub(super) import: Option<&'a ServiceImport>,
}

fn condition(kind: &str, is_true: bool, reason: &str, message: &str) -> Value {
    json!({"type": kind, "status": if is_true { "True" } else { "False" }, "reason": reason, "message": message})
}

/// Returns all desired objects for service imports and exports, except for endpoint slices. Each
/// import gets a `ServiceImport` and, if it needs a cluster IP, a derived Service that provides the
/// IP.
pub(super) fn of_imports(
    objects: &Objects,
    facts: &ClusterFacts,
    imports: &BTreeMap<NamespacedName, ServiceImport>,
) -> Desired {
    let mut desired = Desired::new();
    for (name, import) in imports {
        let Some(derived) = name
            .import_name()
            .map(|name| name.shared_name().into_owned())
        else {
            continue;
        };
        desired.insert(
            (Written::ServiceImport, name.clone()),
            service_import(objects, import, &derived),
        );

        // Kubernetes requires a Service to have a port, so an import without ports gets no Service.
        let has_ports = !import.merged.properties.ports.is_empty();
        let is_name_free = import.blocked_by.is_none();
        if is_name_free && !import.is_headless() && has_ports {
            let labels = json!({MANAGED_BY.0: MANAGED_BY.1, IMPORT_LABEL: name.name});
            let spec = json!({"type": "ClusterIP", "ipFamilyPolicy": "PreferDualStack", "ports": import.named_ports()});
            desired.insert(
                (Written::Service, derived),
                Content {
                    object: json!({"metadata": {"labels": labels}, "spec": spec}),
                    status: None,
                },
            );
        }
    }

    if facts.has_mcs_api {
        add_export_statuses(objects, facts, imports, &mut desired);
    }
    desired
}

/// Adds the desired status conditions of each `ServiceExport` to `desired`.
fn add_export_statuses(
    objects: &Objects,
    facts: &ClusterFacts,
    imports: &BTreeMap<NamespacedName, ServiceImport>,
    desired: &mut Desired,
) {
    for export in objects.service_exports.values() {
        let invalid = export
            .record(objects, &facts.origin.keyspace, &facts.cidrs)
            .err();
        let status = Some(
            json!({"conditions": export_conditions(invalid.as_ref(), imports.get(&export.name))}),
        );
        // This value is never sent to Kubernetes. It changes with each new version of the
        // `ServiceExport`, which makes the controller write the status again.
        let object = json!([export.uid, export.generation, export.has_status]);
        desired.insert(
            (Written::ServiceExport, export.name.clone()),
            Content { object, status },
        );
    }
}

/// Returns the `Ready` condition of a `ServiceImport`, given the cluster IPs that it has obtained
/// from the Service named `derived`.
fn import_condition(
    objects: &Objects,
    import: &ServiceImport,
    derived: &NamespacedName,
    ips: &[IpAddr],
) -> Value {
    if import.blocked_by.is_some() {
        let message = format!("it needs the name of Service {derived}; rename that Service");
        condition("Ready", false, "Failed", &message)
    } else if import.is_headless() || !ips.is_empty() {
        condition("Ready", true, "Ready", "clients can use it")
    } else if objects.services.contains_key(derived) {
        let message = "this cluster has no service CIDR of its IP family";
        condition("Ready", false, "IPFamilyNotSupported", message)
    } else {
        let message = format!("it waits for the address of Service {derived}");
        condition("Ready", false, "Pending", &message)
    }
}

/// Builds a `ServiceImport` from the merged exports of all clusters. Its IPs are the cluster IPs of
/// the Service named `derived`, unless the import is headless or an unrelated Service has that
/// name.
fn service_import(objects: &Objects, import: &ServiceImport, derived: &NamespacedName) -> Content {
    let ExportedService {
        mut labels,
        mut annotations,
        mut properties,
        ..
    } = import.merged.clone();
    labels.insert(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned());
    annotations.remove(DERIVED_ANNOTATION);

    let mut ips: Vec<IpAddr> = Vec::new();
    if import.blocked_by.is_none() && !import.is_headless() {
        annotations.insert(DERIVED_ANNOTATION.to_owned(), derived.name.to_string());
        let service = objects.services.get(derived);
        ips.extend(
            service
                .iter()
                .flat_map(|service| service.cluster_ips.given())
                .filter(|ip| import.has_family(IpFamily::of(*ip))),
        );

        // Order the IPs like the exported IP families, and only list the families that have an IP.
        ips.sort_by_key(|ip| {
            properties
                .ip_families
                .iter()
                .position(|family| *family == IpFamily::of(*ip))
        });
        properties.ip_families = ips.iter().copied().map(IpFamily::of).collect();
    }
    let ready = import_condition(objects, import, derived, &ips);

    let mut spec = json!(properties);
    spec["ips"] = json!(ips);

    let mut clusters: Vec<_> = import.exports.iter().map(|(cluster, _)| cluster).collect();
    clusters.sort_unstable();
    let clusters: Vec<_> = clusters
        .iter()
        .map(|cluster| json!({"cluster": cluster}))
        .collect();
    Content {
        object: json!({"metadata": {"labels": labels, "annotations": annotations}, "spec": spec}),
        status: Some(
            json!({"clusters": clusters, "endpointSliceObjects": "Present", "conditions": [ready]}),
        ),
    }
}

/// Returns the status conditions of a `ServiceExport`: whether it is valid, whether it is ready,
/// and whether it conflicts with the exports of other clusters.
fn export_conditions(
    invalid: Option<&InvalidExport>,
    import: Option<&ServiceImport>,
) -> Vec<Value> {
    if let Some(invalid) = invalid {
        return vec![
            condition("Valid", false, invalid.reason(), &invalid.to_string()),
            condition("Ready", false, "Failed", "it is not valid"),
        ];
    }

    let conflicts = import.map_or_default(ServiceImport::conflicts);
    let (reasons, messages): (Vec<_>, Vec<_>) = conflicts
        .into_iter()
        .map(|conflict| (conflict.reason, conflict.message))
        .unzip();
    vec![
        condition("Valid", true, "Valid", "its Service can be exported"),
        condition(
            "Ready",
            true,
            "Exported",
            "connected clusters can import it",
        ),
        if reasons.is_empty() {
            condition("Conflict", false, "NoConflicts", "all exports agree")
        } else {
            condition("Conflict", true, &reasons.join(","), &messages.join("; "))
        },
    ]
}

pub(super) fn slice_users<'a>(
    objects: &Objects,
    syncs_slices: bool,
    imports: &'a BTreeMap<NamespacedName, ServiceImport>,
) -> Vec<SliceUser<'a>> {
    let imports = imports
        .iter()
        .filter(|(_, import)| import.blocked_by.is_none())
        .filter_map(|(name, import)| {
            Some(SliceUser {
                name: name.import_name()?,
                is_headless: import.is_headless(),
                import: Some(import),
            })
        });
    let services = objects
        .services
        .values()
        .filter(|service| syncs_slices && service.syncs_slices);
    let services = services.map(|service| SliceUser {
        name: service.name.clone(),
        is_headless: service.cluster_ips.is_headless(),
        import: None,
    });
    imports.chain(services).collect()
}

impl SliceUser<'_> {
    /// Returns the `EndpointSlice` content for a set of backends in `cluster`.
    pub(super) fn slice(&self, cluster: &ClusterName, slice: &ClusterEndpointSlice) -> Content {
        let mut labels = json!({MANAGED_BY.0: MANAGED_BY.1, SLICE_MANAGER_LABEL: SLICE_MANAGER, SOURCE_CLUSTER_LABEL: cluster});
        if let Some(import) = self.import {
            labels[IMPORT_LABEL] = json!(import.merged.name.name);
        }
        // A headless import has no Service, so its endpoint slices get no service name label.
        if self.import.is_none() || !self.is_headless {
            labels[SERVICE_NAME_LABEL] = json!(slice.service);
        }
        if self.is_headless {
            labels[HEADLESS_LABEL] = json!("");
        }

        let endpoints = slice.endpoints.iter().map(|SliceEndpoint { address, hostname, zone, .. }| {
            let mut endpoint = json!({"addresses": [address], "conditions": {"ready": true, "serving": true, "terminating": false}});
            for (field, value) in [("hostname", hostname.as_ref()), ("zone", zone.as_ref().map(|zone| &zone.zone))] {
                if let Some(value) = value {
                    endpoint[field] = json!(value);
                }
            }
            endpoint
        });

        let ports = slice.ports.iter().map(|(name, port)| {
            let declared = self
                .import
                .iter()
                .flat_map(|import| &import.merged.properties.ports)
                .find(|port| port.name == *name);
            let mut port = json!({"name": name, "protocol": port.protocol, "port": port.port});
            if let Some(protocol) = declared.and_then(|port| port.app_protocol.as_ref()) {
                port["appProtocol"] = json!(protocol);
            }
            port
        });

        let endpoints: Value = endpoints.collect();
        let ports: Value = ports.collect();
        let object = json!({"metadata": {"labels": labels}, "addressType": slice.family, "endpoints": endpoints, "ports": ports});
        Content {
            object,
            status: None,
        }
    }
}
