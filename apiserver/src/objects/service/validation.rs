//! Validates services.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use landbridge_kvstore_schema::{
    Affinity, ExportedPort, ExternalAccess, ImportType, IpFamily, ServiceProperties,
    SessionAffinity, SessionAffinityConfig,
};

use super::cluster_ips::cluster_ips;
use super::external::{
    ServiceType, external, external_ips, load_balancers, node_port, traffic_policy,
};
use super::load_balancer::validation::load_balancer;
use super::load_balancing::{REQUEST_SETTINGS, failover_settings, load_balancing};
use super::types;
use crate::objects::annotations::{
    AFFINITY, ALGORITHM, CONNECT_TRIES, EJECT_AFTER, EJECTION_TIME, GLOBAL, MAX_CONNECTIONS,
    MAX_EJECTED, MAX_ERRORS, MIN_HEALTHY, ORDER, PER_REQUEST, SHARED, SLOW_START, SYNC_SLICES,
    WEIGHTS,
};
use crate::objects::fields::{
    FieldError, FieldPath, Warnings, check_annotations, labels, namespaced_name, port, protocol,
};
use crate::objects::{RequestedNodePort, Service, ServicePort, TargetPort, TrafficDistribution};

/// Label of services for another proxy (KEP-2447).
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";

impl Service {
    /// Returns `None` for a service that another proxy serves. Invalid annotations are ignored with a
    /// warning, as in Cilium.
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
        let external = external(&object, spec, service_type, &cluster_ips, warnings)?;
        let annotations = object.metadata.annotations.clone().unwrap_or_default();
        let known = [
            AFFINITY[0],
            AFFINITY[1],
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
        ];
        check_annotations(
            &annotations,
            &[&known[..], &REQUEST_SETTINGS].concat(),
            &[GLOBAL[0], GLOBAL[1], SHARED[0], SHARED[1], SYNC_SLICES],
            warnings,
        );
        let found = |names: [&'static str; 2]| {
            names
                .into_iter()
                .find_map(|name| Some((name, annotations.get(name)?.to_ascii_lowercase())))
        };
        let global = found(GLOBAL).is_some_and(|(_, value)| value == "true");
        let affinity = match found(AFFINITY)
            .as_ref()
            .map(|(name, value)| (*name, value.as_str()))
        {
            None | Some((_, "none" | "")) => Affinity::None,
            Some((_, "local")) => Affinity::Local,
            Some((_, "remote")) => Affinity::Remote,
            Some((name, other)) => {
                let field = FieldPath::of(&["metadata", "annotations"]).field(name);
                warnings.push(field.error(format!(
                    "invalid affinity {other:?}, use local, remote or none"
                )));
                Affinity::None
            }
        };
        let balance = load_balancing(spec, &annotations, warnings)?;
        let (name, ports) = (
            namespaced_name(&object.metadata)?,
            ports(spec, service_type)?,
        );
        if name.exported_name().is_some() {
            return Err(FieldPath::of(&["metadata", "name"])
                .error("only imports end in .clusterset, use a name without dots"));
        }
        Ok(Some(Self {
            name,
            syncs_slices: global
                && annotations
                    .get(SYNC_SLICES)
                    .is_some_and(|value| value.eq_ignore_ascii_case("true")),
            properties: properties(
                spec,
                &ports,
                cluster_ips.is_headless(),
                balance.session_affinity_seconds,
            )
            .into(),
            export: None,
            balance,
            failover: failover_settings(&annotations, warnings),
            ports,
            selector: spec.selector.clone().unwrap_or_default(),
            publish_not_ready: spec.publish_not_ready_addresses.unwrap_or(false),
            global,
            shared: global && found(SHARED).is_none_or(|(_, value)| value == "true"),
            affinity: if global { affinity } else { Affinity::None },
            traffic: traffic_policy(
                &path.field("internalTrafficPolicy"),
                spec.internal_traffic_policy.as_deref(),
            )?,
            distribution: match spec.traffic_distribution.as_deref() {
                None | Some("") => TrafficDistribution::Any,
                Some("PreferClose" | "PreferSameZone") => TrafficDistribution::SameZone,
                Some("PreferSameNode") => TrafficDistribution::SameNode,
                Some(other) => {
                    let message =
                        format!("unknown value {other:?}, use PreferSameZone or PreferSameNode");
                    warnings.push(path.field("trafficDistribution").error(message));
                    TrafficDistribution::Any
                }
            },
            external_ips: external_ips(&object, spec, service_type)?,
            // As in kube-proxy: a headless service has no external addresses.
            external: if cluster_ips.is_headless() {
                ExternalAccess::default()
            } else {
                external
            },
            cluster_ips,
            load_balancers: load_balancers(&object, service_type),
            load_balancer: load_balancer(&object, spec, service_type, warnings),
            labels: labels(object.metadata.labels)?,
        }))
    }
}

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
        // Cilium refuses an export with another value.
        traffic_distribution: (spec.traffic_distribution.clone()).filter(|value| {
            ["PreferClose", "PreferSameZone", "PreferSameNode"].contains(&value.as_str())
        }),
    }
}

fn ports(
    spec: &types::ServiceSpec,
    service_type: ServiceType,
) -> Result<Vec<ServicePort>, FieldError> {
    let declared = spec.ports.as_deref().unwrap_or_default();
    let path = FieldPath::of(&["spec", "ports"]);
    let mut names = BTreeSet::new();
    let mut node_ports = BTreeSet::new();
    let is_only_one = declared.len() == 1;
    let read = |(at, declared): (usize, &types::ServicePort)| {
        let path = path.index(at);
        let name = declared.name.clone().unwrap_or_default();
        if name.is_empty() && !is_only_one {
            return Err(path.error("each port needs a name if the service has several"));
        }
        if !names.insert(name.clone()) {
            return Err(path
                .field("name")
                .error(format!("duplicate port name {name:?}")));
        }
        let number = port(&path.field("port"), declared.port.unwrap_or_default())?;
        let target = match &declared.target_port {
            None | Some(IntOrString::Int(0)) => TargetPort::Number(number),
            Some(IntOrString::Int(target)) => {
                TargetPort::Number(port(&path.field("targetPort"), *target)?)
            }
            Some(IntOrString::String(name)) => TargetPort::Name(name.clone()),
        };
        let protocol = protocol(&path.field("protocol"), declared.protocol.as_deref())?;
        let node_path = path.field("nodePort");
        let node_port = node_port(&node_path, declared, spec, service_type)?;
        if let RequestedNodePort::Given(number) = node_port
            && !node_ports.insert((protocol, number))
        {
            return Err(node_path.error(format!("duplicate node port {number} for {protocol}")));
        }
        Ok(ServicePort {
            name,
            protocol,
            port: number,
            target,
            node_port,
        })
    };
    declared.iter().enumerate().map(read).collect()
}
