//! Cluster IPs that a service requests, and its address families (KEP-563).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::external::ServiceType;
use super::types;
use crate::model::fields::{FieldError, FieldPath, ip};
use crate::model::{ClusterIps, RequestedAddress};

/// One value for each address family.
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

pub(super) fn cluster_ips(
    spec: &types::ServiceSpec,
    service_type: ServiceType,
) -> Result<ClusterIps, FieldError> {
    if service_type == ServiceType::ExternalName {
        return Ok(ClusterIps::EXTERNAL_NAME);
    }

    let path = FieldPath::of(&["spec"]);
    let (requested_ips, is_headless) = requested_addresses(spec, service_type)?;
    let mut families = requested_families(spec)?;
    families.ipv4 |= requested_ips.ipv4.is_some();
    families.ipv6 |= requested_ips.ipv6.is_some();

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

    let needs_both = policy == FamilyPolicy::RequireDual;
    let prefers_both = policy != FamilyPolicy::Single;
    let has_default_family = !families.ipv4 && !families.ipv6;
    let is_needed = PerFamily {
        ipv4: needs_both || families.ipv4 || !families.ipv6,
        ipv6: needs_both || families.ipv6,
    };
    Ok(ClusterIps {
        ipv4: family_request(
            requested_ips.ipv4,
            is_needed.ipv4,
            prefers_both,
            is_headless,
        ),
        ipv6: family_request(
            requested_ips.ipv6,
            is_needed.ipv6,
            prefers_both,
            is_headless,
        ),
        has_default_family,
    })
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

/// Returns the requested addresses, and whether the service is headless.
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

        // The first address is in both fields, `clusterIP` and `clusterIPs`.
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

/// Returns the families in `ipFamilies`.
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
