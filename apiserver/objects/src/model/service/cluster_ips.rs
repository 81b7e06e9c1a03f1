//! Cluster IPs that a service requests, and its address families (KEP-563).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::external::ServiceType;
use super::types;
use crate::model::fields::{FieldError, FieldPath, ip};
use crate::model::{ClusterIps, RequestedAddress};

/// Holds one value for IPv4 and one value for IPv6.
#[derive(Default)]
struct PerFamily<V4, V6> {
    ipv4: V4,
    ipv6: V6,
}

type Addresses = PerFamily<Option<Ipv4Addr>, Option<Ipv6Addr>>;

/// The value of `spec.ipFamilyPolicy`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FamilyPolicy {
    Single,
    PreferDual,
    RequireDual,
}

/// Determines the IPv4 and IPv6 cluster IPs that a service requests through `clusterIP`,
/// `clusterIPs`, `ipFamilies` and `ipFamilyPolicy`.
pub(super) fn cluster_ips(
    spec: &types::ServiceSpec,
    service_type: ServiceType,
) -> Result<ClusterIps, FieldError> {
    if service_type == ServiceType::ExternalName {
        return Ok(ClusterIps::EXTERNAL_NAME);
    }

    // Requesting a specific address also requests its IP family.
    let (requested_ips, is_headless) = requested_addresses(spec, service_type)?;
    let mut families = requested_families(spec)?;
    families.ipv4 |= requested_ips.ipv4.is_some();
    families.ipv6 |= requested_ips.ipv6.is_some();

    let policy = family_policy(spec, &families)?;
    let needs_both = policy == FamilyPolicy::RequireDual;
    let prefers_both = policy != FamilyPolicy::Single;

    // A service that names no IP family defaults to IPv4.
    let has_default_family = !families.ipv4 && !families.ipv6;
    let needs_ipv4 = needs_both || families.ipv4 || has_default_family;
    let needs_ipv6 = needs_both || families.ipv6;

    Ok(ClusterIps {
        ipv4: family_request(requested_ips.ipv4, needs_ipv4, prefers_both, is_headless),
        ipv6: family_request(requested_ips.ipv6, needs_ipv6, prefers_both, is_headless),
        has_default_family,
    })
}

/// Parses `spec.ipFamilyPolicy`, and rejects a single-stack service that requests both IP families.
fn family_policy(
    spec: &types::ServiceSpec,
    families: &PerFamily<bool, bool>,
) -> Result<FamilyPolicy, FieldError> {
    let path = FieldPath::of(&["spec"]);
    let policy = match spec.ip_family_policy.as_deref() {
        None | Some("" | "SingleStack") if families.ipv4 && families.ipv6 => {
            return Err(path.field("ipFamilyPolicy").error(
                "the service requests both families, use PreferDualStack or RequireDualStack, or omit one \
                 family",
            ));
        }
        None | Some("" | "SingleStack") => FamilyPolicy::Single,
        Some("PreferDualStack") => FamilyPolicy::PreferDual,
        Some("RequireDualStack") => FamilyPolicy::RequireDual,
        Some(other) => {
            return Err(path.field("ipFamilyPolicy").error(format!(
                "invalid policy {other:?}, use SingleStack, PreferDualStack or RequireDualStack"
            )));
        }
    };
    Ok(policy)
}

fn family_request<A>(
    given: Option<A>,
    is_needed: bool,
    is_preferred: bool,
    is_headless: bool,
) -> RequestedAddress<A> {
    match given {
        Some(address) => RequestedAddress::Given(address),
        None if is_headless && (is_needed || is_preferred) => RequestedAddress::Headless,
        None if is_needed => RequestedAddress::Any,
        None if is_preferred => RequestedAddress::AnyIfPossible,
        None => RequestedAddress::None,
    }
}

/// Parses `clusterIP` and `clusterIPs`, which may name one address per IP family. Also returns
/// whether the service is headless, which the special value `None` indicates.
fn requested_addresses(
    spec: &types::ServiceSpec,
    service_type: ServiceType,
) -> Result<(Addresses, bool), FieldError> {
    let path = FieldPath::of(&["spec"]);
    let list_path = path.field("clusterIPs");
    let single_ip = spec
        .cluster_ip
        .as_deref()
        .map(|text| (path.field("clusterIP"), text));
    let listed_ips = spec
        .cluster_ips
        .iter()
        .flatten()
        .enumerate()
        .map(|(index, text)| (list_path.index(index), text.as_str()));

    let mut requested_ips = Addresses::default();
    for (path, text) in single_ip
        .into_iter()
        .chain(listed_ips)
        .filter(|(_, text)| !text.is_empty())
    {
        if text == "None" {
            return if service_type.has_node_ports() {
                Err(path.error(
                    "a service of type NodePort or LoadBalancer cannot be headless, omit None",
                ))
            } else {
                Ok((PerFamily::default(), true))
            };
        }

        // Kubernetes repeats the primary address in `clusterIP` and `clusterIPs`, so accept a
        // repeated address and only reject a different address of the same IP family.
        let is_same = match ip(&path, text)? {
            IpAddr::V4(address) => *requested_ips.ipv4.get_or_insert(address) == address,
            IpAddr::V6(address) => *requested_ips.ipv6.get_or_insert(address) == address,
        };
        if !is_same {
            return Err(path.error(format!(
                "{text} is the second address of its family, omit one of them"
            )));
        }
    }
    Ok((requested_ips, false))
}

/// Returns which IP families a service lists in `spec.ipFamilies`.
fn requested_families(spec: &types::ServiceSpec) -> Result<PerFamily<bool, bool>, FieldError> {
    let path = FieldPath::of(&["spec", "ipFamilies"]);
    let mut families = PerFamily::default();
    for (index, family) in spec.ip_families.iter().flatten().enumerate() {
        match family.as_str() {
            "IPv4" => families.ipv4 = true,
            "IPv6" => families.ipv6 = true,
            other => {
                return Err(path
                    .index(index)
                    .error(format!("invalid family {other:?}, use IPv4 or IPv6")));
            }
        }
    }
    Ok(families)
}
