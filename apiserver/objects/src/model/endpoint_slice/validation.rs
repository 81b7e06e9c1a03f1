//! Validates `EndpointSlice` and `Endpoints` objects. Anything that kube-proxy ignores is also
//! ignored here (`pkg/proxy/endpointslicecache.go`).

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use landbridge_kvstore_schema::{ObjectName, Protocol, SERVICE_NAME_LABEL, TopologyHints};

use super::types;
use crate::model::fields::{FieldError, FieldPath, Warnings, ip, namespaced_name, port, protocol};
use crate::model::label_keys::{HEADLESS_LABEL, SLICE_MANAGER, SLICE_MANAGER_LABEL};
use crate::model::{Endpoint, EndpointSlice, EndpointSubset, Endpoints};

/// The controllers whose endpoint slices hold backends copied from other clusters. These slices are
/// ignored, so that a cluster does not publish remote backends as its own.
const COPYING_MANAGERS: [&str; 2] = [SLICE_MANAGER, "endpointslice-mesh-controller.cilium.io"];

/// The built-in endpoint slice controller. Slices from other controllers may refer to pods in other
/// clusters, or to addresses on secondary networks.
const KUBERNETES_MANAGER: &str = "endpointslice-controller.k8s.io";

impl EndpointSlice {
    /// Validates an `EndpointSlice`. Returns `None` if it belongs to no service, has DNS names in
    /// place of addresses, or lists backends of other clusters.
    ///
    /// # Errors
    /// [`FieldError`] with the first invalid field.
    pub fn from_kubernetes(
        object: types::EndpointSlice,
        warnings: &mut Warnings,
    ) -> Result<Option<Self>, FieldError> {
        let label = |name| {
            object
                .metadata
                .labels
                .as_ref()
                .and_then(|labels| labels.get(name))
        };
        if label(SLICE_MANAGER_LABEL)
            .is_some_and(|manager| COPYING_MANAGERS.contains(&manager.as_str()))
        {
            return Ok(None);
        }

        let refers_to_pods =
            label(SLICE_MANAGER_LABEL).is_some_and(|manager| manager == KUBERNETES_MANAGER);
        let is_headless = label(HEADLESS_LABEL).is_some();
        let service = label(SERVICE_NAME_LABEL);
        let Some(service) = service.filter(|service| !service.is_empty()) else {
            return Ok(None);
        };
        let service = ObjectName::new(service).map_err(|error| {
            FieldPath::of(&["metadata", "labels", SERVICE_NAME_LABEL]).error(format!("{error}"))
        })?;

        let type_path = FieldPath::of(&["addressType"]);
        match object.address_type.as_deref().unwrap_or_default() {
            "IPv4" | "IPv6" => {}
            "FQDN" => {
                let message = "endpoints with DNS names are ignored, use IP addresses";
                warnings.push(type_path.error(message));
                return Ok(None);
            }
            other => {
                return Err(
                    type_path.error(format!("invalid address type {other:?}, use IPv4 or IPv6"))
                );
            }
        }

        let endpoints_path = FieldPath::of(&["endpoints"]);
        let mut endpoints = object.endpoints.unwrap_or_default();
        // Keep pod references only in slices from Kubernetes' built-in controller. Other
        // controllers may refer to pods outside this cluster.
        if !refers_to_pods {
            for endpoint in &mut endpoints {
                endpoint.target_ref = None;
            }
        }

        Ok(Some(Self {
            name: namespaced_name(&object.metadata)?,
            service,
            is_headless,
            ports: ports(
                &FieldPath::of(&["ports"]),
                object.ports.unwrap_or_default(),
                warnings,
            )?,
            endpoints: endpoints
                .into_iter()
                .enumerate()
                .map(|(index, declared)| endpoint(&endpoints_path.index(index), declared, warnings))
                .collect::<Result<_, _>>()?,
        }))
    }
}

/// Kubernetes does not mirror an `Endpoints` object with this label to endpoint slices (KEP-1412).
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Marks an `Endpoints` object as a leader election lock, which is not mirrored to endpoint slices.
const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";

impl Endpoints {
    /// Validates an `Endpoints` object. Returns `None` if it opts out of being mirrored to endpoint
    /// slices, or is a leader election lock.
    ///
    /// # Errors
    /// [`FieldError`] with the first invalid field.
    pub fn from_kubernetes(
        object: types::Endpoints,
        warnings: &mut Warnings,
    ) -> Result<Option<Self>, FieldError> {
        let types::Endpoints { metadata, subsets } = object;
        let is_skipped = metadata
            .labels
            .iter()
            .flatten()
            .any(|(key, value)| key == SKIP_MIRROR_LABEL && value == "true");
        let is_lock = metadata
            .annotations
            .iter()
            .flatten()
            .any(|(key, _)| key == LEADER_ANNOTATION);
        if is_skipped || is_lock {
            return Ok(None);
        }

        let path = FieldPath::of(&["subsets"]);
        let subsets = subsets.into_iter().flatten().enumerate();
        let subsets =
            subsets.map(|(index, declared)| subset(&path.index(index), declared, warnings));
        Ok(Some(Self {
            name: namespaced_name(&metadata)?,
            subsets: subsets.collect::<Result<_, _>>()?,
        }))
    }
}

/// Validates one subset of a `v1 Endpoints` object. Its ready and not-ready addresses are converted
/// to the `EndpointSlice` format, so that both APIs share the same validation.
fn subset(
    path: &FieldPath,
    declared: types::EndpointSubset,
    warnings: &mut Warnings,
) -> Result<EndpointSubset, FieldError> {
    let mut endpoints = Vec::new();
    let lists = [
        ("addresses", declared.addresses, true),
        ("notReadyAddresses", declared.not_ready_addresses, false),
    ];
    for (field, addresses, ready) in lists {
        for (index, address) in addresses.into_iter().flatten().enumerate() {
            let path = path.field(field).index(index);
            let declared = types::Endpoint {
                conditions: Some(types::EndpointConditions {
                    ready: Some(ready),
                    ..Default::default()
                }),
                hostname: address.hostname,
                node_name: address.node_name,
                ..Default::default()
            };
            let ip = ip(&path.field("ip"), address.ip.as_deref().unwrap_or_default())?;
            endpoints.push(Endpoint {
                addresses: [ip].into(),
                ..endpoint(&path, declared, warnings)?
            });
        }
    }

    let ports = ports(
        &path.field("ports"),
        declared.ports.unwrap_or_default(),
        warnings,
    )?;
    Ok(EndpointSubset { ports, endpoints })
}

/// Validates endpoint ports. Ports without a number, which stand for all ports, are ignored.
fn ports(
    path: &FieldPath,
    declared: Vec<types::EndpointPort>,
    warnings: &mut Warnings,
) -> Result<BTreeMap<String, (Protocol, NonZeroU16)>, FieldError> {
    let mut ports = BTreeMap::new();
    for (index, declared) in declared.into_iter().enumerate() {
        let path = path.index(index);
        let Some(number) = declared.port else {
            warnings.push(path.error("a port without a number is ignored, add one"));
            continue;
        };
        let protocol = protocol(&path.field("protocol"), declared.protocol.as_deref())?;
        let number = port(&path.field("port"), number)?;
        ports.insert(declared.name.unwrap_or_default(), (protocol, number));
    }
    Ok(ports)
}

/// Validates one endpoint of an `EndpointSlice`. Missing conditions take Kubernetes' defaults: ready,
/// serving, and not terminating.
fn endpoint(
    path: &FieldPath,
    declared: types::Endpoint,
    warnings: &mut Warnings,
) -> Result<Endpoint, FieldError> {
    let conditions = declared.conditions.unwrap_or_default();
    let addresses = declared.addresses.as_deref().unwrap_or_default();
    if addresses.len() > 1 {
        let message =
            "only the first address of an endpoint is used, add an endpoint for each backend";
        warnings.push(path.field("addresses").index(1).error(message));
    }

    let addresses = addresses
        .iter()
        .take(1)
        .map(|text| ip(&path.field("addresses").index(0), text));
    let node = declared
        .node_name
        .as_deref()
        .map(ObjectName::new)
        .transpose();

    Ok(Endpoint {
        addresses: addresses.collect::<Result<_, _>>()?,
        ready: conditions.ready.unwrap_or(true),
        serving: conditions.serving.unwrap_or(true),
        terminating: conditions.terminating.unwrap_or(false),
        node: node.map_err(|error| path.field("nodeName").error(format!("{error}")))?,
        pod: declared
            .target_ref
            .and_then(|target| ObjectName::new(&target.name?).ok()),
        hostname: declared.hostname.map(Into::into),
        zone: declared.zone.map(Into::into),
        hints: declared
            .hints
            .and_then(|declared| hints(&path.field("hints"), declared).transpose())
            .transpose()?,
    })
}

/// Validates the topology hints of an endpoint. Returns `None` if there are no hints.
fn hints(
    path: &FieldPath,
    declared: types::EndpointHints,
) -> Result<Option<Box<TopologyHints>>, FieldError> {
    let nodes = declared
        .for_nodes
        .into_iter()
        .flatten()
        .map(|hint| ObjectName::new(&hint.name));
    let nodes: Vec<_> = nodes
        .collect::<Result<_, _>>()
        .map_err(|error| path.field("forNodes").error(format!("{error}")))?;
    let zones: Vec<_> = declared
        .for_zones
        .into_iter()
        .flatten()
        .map(|hint| hint.name)
        .collect();

    let is_empty = nodes.is_empty() && zones.is_empty();
    Ok((!is_empty).then(|| Box::new(TopologyHints { nodes, zones })))
}
