//! Validates Kubernetes Service objects and converts them to the internal model.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use landbridge_kvstore_schema::{
    Affinity, ExportedPort, ExternalAccess, ImportType, IpFamily, ServiceProperties,
    SessionAffinity, SessionAffinityConfig,
};

use super::cluster_ips::cluster_ips;
use super::dns::service_dns;
use super::external::{
    ServiceType, external, external_ips, load_balancers, node_port, traffic_policy,
};
use super::load_balancer::validation::load_balancer;
use super::load_balancing::{REQUEST_SETTINGS, failover_settings, load_balancing};
use super::types;
use crate::model::annotations::{
    ACCESS_LOG, AFFINITY, ALGORITHM, CONNECT_TRIES, DNS_NAMES, DNS_TARGET, EJECT_AFTER,
    EJECTION_TIME, GLOBAL, IDLE_TIMEOUT, MAX_CONNECTIONS, MAX_EJECTED, MAX_ERRORS, MIN_HEALTHY,
    ORDER, PER_REQUEST, PROXY_PROTOCOL, SHARED, SLOW_START, STREAM_TIMEOUT, SYNC_SLICES,
    TRUSTED_HOPS, TRUSTED_PROXIES, WEIGHTS,
};
use crate::model::fields::{
    FieldError, FieldPath, Warnings, check_annotations, labels, namespaced_name, port, protocol,
};
use crate::model::{RequestedNodePort, Service, ServicePort, TargetPort, TrafficDistribution};

/// The label that marks services which another service proxy handles (KEP-2447).
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";

impl Service {
    /// Validates a Kubernetes Service and converts it to the internal model. Returns `None` if
    /// another service proxy handles the Service. Invalid annotations are ignored with a warning, as
    /// in Cilium.
    ///
    /// # Errors
    /// [`FieldError`] with the first invalid field.
    pub fn from_kubernetes(
        object: types::Service,
        warnings: &mut Warnings,
    ) -> Result<Option<Self>, FieldError> {
        if object
            .metadata
            .labels
            .as_ref()
            .is_some_and(|labels| labels.contains_key(PROXY_NAME_LABEL))
        {
            return Ok(None);
        }

        let path = FieldPath::of(&["spec"]);
        let spec = object
            .spec
            .as_ref()
            .ok_or_else(|| path.error("the service has no spec"))?;
        let service_type = ServiceType::of(spec)?;
        let cluster_ips = cluster_ips(spec, service_type)?;
        let mut external = external(&object, spec, service_type, &cluster_ips, warnings)?;

        let annotations = object.metadata.annotations.clone().unwrap_or_default();
        check_service_annotations(&annotations, warnings);
        let global =
            find_annotation(&annotations, GLOBAL).is_some_and(|(_, value)| value == "true");
        let allows_sharing =
            find_annotation(&annotations, SHARED).is_none_or(|(_, value)| value == "true");
        let requests_slice_sync = annotations
            .get(SYNC_SLICES)
            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let affinity = affinity(&annotations, warnings);
        let balance = load_balancing(spec, &annotations, warnings)?;

        let load_balancers = load_balancers(&object, service_type);
        external.dns = service_dns(&annotations, &load_balancers, &external.addresses, warnings);

        let name = namespaced_name(&object.metadata)?;
        let ports = ports(spec, service_type)?;
        if name.exported_name().is_some() {
            return Err(FieldPath::of(&["metadata", "name"])
                .error("only imports end in .clusterset, use a name without dots"));
        }

        Ok(Some(Self {
            name,
            syncs_slices: global && requests_slice_sync,
            properties: properties(
                spec,
                &ports,
                cluster_ips.is_headless(),
                balance.session_affinity_seconds,
            )
            .into(),
            export: None,
            balance,
            has_algorithm: annotations
                .get(ALGORITHM)
                .is_some_and(|name| !name.is_empty()),
            failover: failover_settings(&annotations, warnings),
            ports,
            selector: spec.selector.clone().unwrap_or_default(),
            publish_not_ready: spec.publish_not_ready_addresses.unwrap_or(false),
            global,
            shared: global && allows_sharing,
            affinity: if global { affinity } else { Affinity::None },
            traffic: traffic_policy(
                &path.field("internalTrafficPolicy"),
                spec.internal_traffic_policy.as_deref(),
            )?,
            distribution: traffic_distribution(spec, warnings),
            external_ips: external_ips(&object, spec, service_type)?,
            // As in kube-proxy: a headless service has no external addresses.
            external: if cluster_ips.is_headless() {
                ExternalAccess::default()
            } else {
                external
            },
            cluster_ips,
            load_balancers,
            load_balancer: load_balancer(&object, spec, service_type, warnings),
            labels: labels(object.metadata.labels)?,
        }))
    }
}

/// Warns about misspelled annotation names and invalid boolean values.
fn check_service_annotations(annotations: &BTreeMap<String, String>, warnings: &mut Warnings) {
    let settings = [
        ALGORITHM,
        WEIGHTS,
        ORDER,
        MIN_HEALTHY,
        SLOW_START,
        CONNECT_TRIES,
        EJECT_AFTER,
        EJECTION_TIME,
        MAX_CONNECTIONS,
        MAX_EJECTED,
        MAX_ERRORS,
        PER_REQUEST,
        DNS_NAMES,
        DNS_TARGET,
        // The Service of a Gateway has the Gateway's annotations.
        TRUSTED_HOPS,
        TRUSTED_PROXIES,
        PROXY_PROTOCOL,
        ACCESS_LOG,
        IDLE_TIMEOUT,
        STREAM_TIMEOUT,
    ];
    let known_names = [&AFFINITY[..], &settings[..], &REQUEST_SETTINGS[..]].concat();
    let switches = [GLOBAL[0], GLOBAL[1], SHARED[0], SHARED[1], SYNC_SLICES];
    check_annotations(annotations, &known_names, &switches, warnings);
}

/// Looks up an annotation that has two names. Returns the first name that is set, and its value in
/// lower case.
fn find_annotation(
    annotations: &BTreeMap<String, String>,
    names: [&'static str; 2],
) -> Option<(&'static str, String)> {
    names
        .into_iter()
        .find_map(|name| Some((name, annotations.get(name)?.to_ascii_lowercase())))
}

fn affinity(annotations: &BTreeMap<String, String>, warnings: &mut Warnings) -> Affinity {
    let Some((name, value)) = find_annotation(annotations, AFFINITY) else {
        return Affinity::None;
    };
    match value.as_str() {
        "none" | "" => Affinity::None,
        "local" => Affinity::Local,
        "remote" => Affinity::Remote,
        other => {
            let message = format!("invalid affinity {other:?}, use local, remote or none");
            warnings.push(FieldPath::of(&["metadata", "annotations", name]).error(message));
            Affinity::None
        }
    }
}

fn traffic_distribution(spec: &types::ServiceSpec, warnings: &mut Warnings) -> TrafficDistribution {
    match spec.traffic_distribution.as_deref() {
        None | Some("") => TrafficDistribution::Any,
        Some("PreferClose" | "PreferSameZone") => TrafficDistribution::SameZone,
        Some("PreferSameNode") => TrafficDistribution::SameNode,
        Some(other) => {
            let message = format!("unknown value {other:?}, use PreferSameZone or PreferSameNode");
            warnings.push(FieldPath::of(&["spec", "trafficDistribution"]).error(message));
            TrafficDistribution::Any
        }
    }
}

/// Returns the ports and settings that other clusters see if the service is exported.
/// `timeout_seconds` is the session affinity timeout, or 0 without session affinity.
fn properties(
    spec: &types::ServiceSpec,
    ports: &[ServicePort],
    is_headless: bool,
    timeout_seconds: u32,
) -> ServiceProperties {
    let port = |(port, declared): (&ServicePort, &types::ServicePort)| ExportedPort {
        name: port.name.clone(),
        protocol: port.protocol,
        app_protocol: declared.app_protocol.clone(),
        port: port.port,
    };
    let family = |name: &String| {
        [IpFamily::V4, IpFamily::V6]
            .into_iter()
            .find(|family| family.as_str() == name)
    };
    let has_affinity = timeout_seconds > 0;
    let policy = spec
        .internal_traffic_policy
        .clone()
        .filter(|policy| !policy.is_empty());

    ServiceProperties {
        ports: ports
            .iter()
            .zip(spec.ports.iter().flatten())
            .map(port)
            .collect(),
        import_type: if is_headless {
            ImportType::Headless
        } else {
            ImportType::ClusterSetIp
        },
        session_affinity: if has_affinity {
            SessionAffinity::ClientIp
        } else {
            SessionAffinity::None
        },
        session_affinity_config: has_affinity
            .then_some(SessionAffinityConfig::ClientIp { timeout_seconds }),
        ip_families: spec
            .ip_families
            .iter()
            .flatten()
            .filter_map(family)
            .collect(),
        internal_traffic_policy: policy.or_else(|| Some("Cluster".to_owned())),
        // Drop an unknown `trafficDistribution`, because Cilium would reject the service export.
        traffic_distribution: (spec.traffic_distribution.clone()).filter(|value| {
            ["PreferClose", "PreferSameZone", "PreferSameNode"].contains(&value.as_str())
        }),
    }
}

/// Validates the ports of a service. Port names must be unique, and node ports must be unique per
/// protocol. The target port defaults to the service port.
fn ports(
    spec: &types::ServiceSpec,
    service_type: ServiceType,
) -> Result<Vec<ServicePort>, FieldError> {
    let declared_ports = spec.ports.as_deref().unwrap_or_default();
    let path = FieldPath::of(&["spec", "ports"]);
    let mut names = BTreeSet::new();
    let mut node_ports = BTreeSet::new();
    let mut ports = Vec::new();

    for (index, declared_port) in declared_ports.iter().enumerate() {
        let path = path.index(index);
        let name = declared_port.name.clone().unwrap_or_default();
        if name.is_empty() && declared_ports.len() > 1 {
            return Err(path.error("each port needs a name if the service has several"));
        }
        if !names.insert(name.clone()) {
            return Err(path
                .field("name")
                .error(format!("duplicate port name {name:?}")));
        }

        let number = port(&path.field("port"), declared_port.port.unwrap_or_default())?;
        let target = match &declared_port.target_port {
            None | Some(IntOrString::Int(0)) => TargetPort::Number(number),
            Some(IntOrString::Int(target)) => {
                TargetPort::Number(port(&path.field("targetPort"), *target)?)
            }
            Some(IntOrString::String(name)) => TargetPort::Name(name.clone()),
        };

        let protocol = protocol(&path.field("protocol"), declared_port.protocol.as_deref())?;
        let node_path = path.field("nodePort");
        let node_port = node_port(&node_path, declared_port, spec, service_type)?;
        if let RequestedNodePort::Given(number) = node_port
            && !node_ports.insert((protocol, number))
        {
            return Err(node_path.error(format!("duplicate node port {number} for {protocol}")));
        }

        ports.push(ServicePort {
            name,
            protocol,
            port: number,
            target,
            node_port,
        });
    }
    Ok(ports)
}
