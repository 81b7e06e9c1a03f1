//! Validates the settings of a service for external traffic.
//!
//! Values that the Kubernetes API refuses (`ValidateService`) are errors here. Values that kube-proxy ignores
//! are ignored, with a warning.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroU16;

use landbridge_kvstore_schema::{ExternalAccess, IpPrefix, TrafficPolicy};

use super::types;
use crate::model::annotations::SOURCE_RANGES;
use crate::model::fields::addresses;
use crate::model::fields::{FieldError, FieldPath, Warnings, ip, port};
use crate::model::{ClusterIps, RequestedNodePort};

/// The type of a Service, from `spec.type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServiceType {
    ClusterIp,
    NodePort,
    LoadBalancer,
    ExternalName,
}

impl ServiceType {
    pub(super) fn of(spec: &types::ServiceSpec) -> Result<Self, FieldError> {
        match spec.service_type.as_deref() {
            None | Some("" | "ClusterIP") => Ok(Self::ClusterIp),
            Some("NodePort") => Ok(Self::NodePort),
            Some("LoadBalancer") => Ok(Self::LoadBalancer),
            Some("ExternalName") => Ok(Self::ExternalName),
            Some(other) => Err(FieldPath::of(&["spec", "type"]).error(format!(
                "invalid service type {other:?}, use ClusterIP, NodePort, LoadBalancer or ExternalName"
            ))),
        }
    }

    pub(super) fn has_node_ports(self) -> bool {
        matches!(self, Self::NodePort | Self::LoadBalancer)
    }
}

/// Returns the node port that a service port requests. `path` locates the `nodePort` field in error
/// messages.
pub(super) fn node_port(
    path: &FieldPath,
    declared: &types::ServicePort,
    spec: &types::ServiceSpec,
    service_type: ServiceType,
) -> Result<RequestedNodePort, FieldError> {
    let needs_any = match service_type {
        ServiceType::NodePort => true,
        ServiceType::LoadBalancer => spec.allocate_load_balancer_node_ports.unwrap_or(true),
        ServiceType::ClusterIp | ServiceType::ExternalName => false,
    };
    match declared.node_port {
        None | Some(0) if needs_any => Ok(RequestedNodePort::Any),
        None | Some(0) => Ok(RequestedNodePort::None),
        Some(number) if service_type.has_node_ports() => {
            port(path, number).map(RequestedNodePort::Given)
        }
        Some(_) => {
            Err(path.error("only services of type NodePort or LoadBalancer have node ports"))
        }
    }
}

/// Validates how external clients reach a service: its external and load balancer IPs, traffic
/// policy, allowed source ranges and health check port. Unusable IPs are skipped with a warning.
pub(super) fn external(
    object: &types::Service,
    spec: &types::ServiceSpec,
    service_type: ServiceType,
    cluster_ips: &ClusterIps,
    warnings: &mut Warnings,
) -> Result<ExternalAccess, FieldError> {
    let path = FieldPath::of(&["spec"]);
    let list_path = path.field("externalIPs");
    let declared_ips = spec.external_ips.iter().flatten().enumerate();
    let declared_ips: Vec<_> = declared_ips
        .map(|(index, text)| (list_path.index(index), text.as_str()))
        .collect();

    let has_policy = spec
        .external_traffic_policy
        .as_deref()
        .is_some_and(|policy| !policy.is_empty());
    if has_policy && !service_type.has_node_ports() && declared_ips.is_empty() {
        return Err(path.field("externalTrafficPolicy").error(
            "the service receives no external traffic, omit the policy, or use externalIPs or type \
             NodePort or LoadBalancer",
        ));
    }

    // Like Kubernetes, ignore load balancer addresses unless the service has the type
    // `LoadBalancer`.
    let has_load_balancer = service_type == ServiceType::LoadBalancer;
    let balancer_addresses = if has_load_balancer {
        load_balancer_addresses(object)?
    } else {
        Vec::new()
    };

    let traffic = traffic_policy(
        &path.field("externalTrafficPolicy"),
        spec.external_traffic_policy.as_deref(),
    )?;
    let needs_health_check = has_load_balancer && traffic == TrafficPolicy::Local;
    let mut external = ExternalAccess {
        addresses: BTreeSet::new(),
        assigned: BTreeSet::new(),
        announced: BTreeSet::new(),
        routed: BTreeSet::new(),
        announced_external_ips: BTreeSet::new(),
        announcers: BTreeSet::new(),
        routable: None,
        dns: None,
        serves_cluster_ips: false,
        traffic,
        source_ranges: source_ranges(object, spec, service_type)?,
        health_check_port: health_check_port(spec, needs_health_check, warnings)?,
    };

    for (path, text) in declared_ips.into_iter().chain(balancer_addresses) {
        let address = ip(&path, text)?;
        if !is_reachable(address) {
            let message =
                format!("{address} is not reachable by external clients, use a routable address");
            warnings.push(path.error(message));
        } else if cluster_ips.has_family_of(&address) {
            external.addresses.insert(address);
        } else {
            let reason = match service_type {
                ServiceType::ExternalName => "a service of type ExternalName has no addresses",
                _ if address.is_ipv4() => "IPv4 is not among the service's ipFamilies",
                _ => "IPv6 is not among the service's ipFamilies",
            };
            warnings.push(path.error(format!("{address} is ignored: {reason}")));
        }
    }
    Ok(external)
}

/// Returns the addresses in `externalIPs` that are not also load balancer addresses.
pub(super) fn external_ips(
    object: &types::Service,
    spec: &types::ServiceSpec,
    service_type: ServiceType,
) -> Result<BTreeSet<IpAddr>, FieldError> {
    let has_load_balancer = service_type == ServiceType::LoadBalancer;
    let confirmed = if has_load_balancer {
        load_balancer_addresses(object)?
    } else {
        Vec::new()
    };

    let declared_ips = spec.external_ips.iter().flatten();
    let declared_ips =
        declared_ips.filter(|text| !confirmed.iter().any(|(_, confirmed)| confirmed == text));
    // Any external address that is missing from the result is trusted as assigned by a load
    // balancer. To miss none, parse `externalIPs` exactly as the validation in `external` does.
    declared_ips
        .map(|text| ip(&FieldPath::of(&["spec", "externalIPs"]), text))
        .collect()
}

/// Validates `healthCheckNodePort`. `is_needed` says whether the load balancer has to find out which
/// nodes have backends.
fn health_check_port(
    spec: &types::ServiceSpec,
    is_needed: bool,
    warnings: &mut Warnings,
) -> Result<Option<NonZeroU16>, FieldError> {
    let path = FieldPath::of(&["spec", "healthCheckNodePort"]);
    match spec.health_check_node_port {
        None | Some(0) => {
            if is_needed {
                warnings.push(
                    path.error(
                        "the load balancer cannot check which nodes have backends, use a free node port",
                    ),
                );
            }
            Ok(None)
        }
        Some(number) if is_needed => port(&path, number).map(Some),
        Some(_) => {
            Err(path.error("the port needs type LoadBalancer and externalTrafficPolicy Local"))
        }
    }
}

/// Returns the load balancer IPs that arrive at the nodes as the destination of packets.
///
/// Entries with `ipMode: Proxy` are skipped, because their packets are sent to a node IP (KEP-1860).
fn load_balancer_addresses(object: &types::Service) -> Result<Vec<(FieldPath, &str)>, FieldError> {
    let status = object
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    let ingress = status
        .and_then(|status| status.ingress.as_ref())
        .into_iter()
        .flatten()
        .enumerate();

    let list_path = FieldPath::of(&["status", "loadBalancer", "ingress"]);
    let mut vips = Vec::new();
    for (index, ingress) in ingress {
        let path = list_path.index(index);
        let Some(address) = ingress.ip.as_deref().filter(|ip| !ip.is_empty()) else {
            continue;
        };
        match ingress.ip_mode.as_deref() {
            None | Some("VIP") => vips.push((path.field("ip"), address)),
            Some("Proxy") => {}
            Some(other) => {
                return Err(path
                    .field("ipMode")
                    .error(format!("invalid mode {other:?}, use VIP or Proxy")));
            }
        }
    }
    Ok(vips)
}

/// Returns the addresses and names of the load balancers of a service.
pub(super) fn load_balancers(object: &types::Service, service_type: ServiceType) -> Vec<String> {
    let status = object
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    let ingress = status
        .and_then(|status| status.ingress.as_ref())
        .into_iter()
        .flatten();
    let hosts = ingress.filter_map(|ingress| ingress.ip.clone().or(ingress.hostname.clone()));
    if service_type == ServiceType::LoadBalancer {
        hosts.collect()
    } else {
        Vec::new()
    }
}

/// Whether other hosts could connect to the IP address, which rules out unspecified, loopback,
/// multicast and link-local addresses.
fn is_reachable(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(address.is_unspecified() || address.is_loopback() || address.is_multicast() || is_link_local)
}

pub(super) fn traffic_policy(
    path: &FieldPath,
    declared: Option<&str>,
) -> Result<TrafficPolicy, FieldError> {
    match declared {
        None | Some("" | "Cluster") => Ok(TrafficPolicy::Cluster),
        Some("Local") => Ok(TrafficPolicy::Local),
        Some(other) => Err(path.error(format!(
            "invalid traffic policy {other:?}, use Cluster or Local"
        ))),
    }
}

/// Returns the client CIDRs that may access the load balancer, from `loadBalancerSourceRanges` or
/// else from the equivalent annotation. An empty set allows all clients.
fn source_ranges(
    object: &types::Service,
    spec: &types::ServiceSpec,
    service_type: ServiceType,
) -> Result<BTreeSet<IpPrefix>, FieldError> {
    let path = FieldPath::of(&["spec", "loadBalancerSourceRanges"]);
    let declared_ranges = spec
        .load_balancer_source_ranges
        .iter()
        .flatten()
        .enumerate();
    let mut declared_ranges: Vec<_> = declared_ranges
        .map(|(index, text)| (path.index(index), text.as_str()))
        .collect();
    if declared_ranges.is_empty() {
        let path = FieldPath::of(&["metadata", "annotations", SOURCE_RANGES]);
        let annotation = object
            .metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(SOURCE_RANGES));
        let texts = annotation.into_iter().flat_map(|text| text.split(','));
        declared_ranges.extend(
            texts
                .filter(|text| !text.trim().is_empty())
                .map(|text| (path.clone(), text)),
        );
    }

    if service_type != ServiceType::LoadBalancer
        && let Some((path, _)) = declared_ranges.first()
    {
        return Err(path.error("source ranges need type LoadBalancer"));
    }

    let ranges = declared_ranges
        .into_iter()
        .map(|(path, text)| addresses(&path, text.trim()));
    let mut ranges = ranges.collect::<Result<BTreeSet<_>, _>>()?;

    // A /0 source range allows every client of its IP family. Represent that by keeping no ranges
    // for the family, which leaves it unrestricted.
    let unrestricted_families: Vec<bool> = ranges
        .iter()
        .filter(|range| range.len() == 0)
        .map(is_ipv4)
        .collect();
    ranges.retain(|range| !unrestricted_families.contains(&is_ipv4(range)));
    Ok(ranges)
}

fn is_ipv4(range: &IpPrefix) -> bool {
    matches!(range, IpPrefix::V4(_))
}
