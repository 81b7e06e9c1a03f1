//! ADD in CNI chaining mode, where an earlier plugin creates the interface, addresses and routes.
//!
//! No container runs before all plugins have succeeded, so the interface is never in use without its policies.

use std::net::IpAddr;

use landbridge_api::node;
use landbridge_kvstore_schema::NamespacedName;

use super::answer::{Answer, CniError, Code};
use super::attach::{activate, allocation_request};
use super::client::{STORE_TIMEOUT, connect, refused, request};
use super::detach;
use super::invocation::{NetworkConfig, Target};
use super::namespace::{ContainerNamespace, network_error};
use crate::host::netlink::{Interface, InterfaceKind, Netlink};

/// Registers the pod interface that the previous CNI plugin created as an endpoint with the agent,
/// and returns that plugin's result unchanged. Only routed veth pairs are supported.
pub(super) async fn add(
    config: &NetworkConfig,
    target: &Target,
    pod: &NamespacedName,
) -> Result<Answer, CniError> {
    let name = &target.attachment.interface;
    let (interface, addresses) = read_pod_interface(config, target)?;

    let unsupported_interface = |defect: &str| {
        CniError::new(Code::InvalidConfig, format!("interface {name} {defect}")).with_details(
"Landbridge can be chained only to plugins that route to each pod, such as ptp; use migration for other plugins",
        )
    };
    if addresses.is_empty() {
        return Err(unsupported_interface(
            "has no address from the previous plugin",
        ));
    }
    let (InterfaceKind::Veth, Some(peer)) = (interface.kind, interface.link) else {
        return Err(unsupported_interface("is not a veth pair"));
    };

    let host = async { Netlink::connect()?.interface_at(peer).await }.await;
    let (host_name, host) =
        host.map_err(|error| network_error("cannot find the host side of the interface", &error))?;
    if host.has_controller {
        return Err(unsupported_interface("is connected to a bridge"));
    }

    let allocation = node::AllocateEndpointRequest {
        chained_host_interface: host_name,
        chained_addresses: addresses.iter().map(IpAddr::to_string).collect(),
        ..allocation_request(target, pod)
    };
    let mut agent = connect(config).await?;
    let allocated = agent
        .allocate_endpoint(request(allocation, STORE_TIMEOUT))
        .await;
    let ingress_rate = allocated
        .map_err(|status| refused("add the endpoint", &status))?
        .into_inner()
        .ingress_rate;

    // If the pod has an ingress rate limit, its packets must pass through the host interface's
    // qdisc, where the `bandwidth` CNI plugin may enforce the limit.
    let is_rate_limited = ingress_rate > 0;
    let activation = activate(
        &mut agent,
        config,
        target,
        host.mac,
        interface.mac,
        is_rate_limited,
    )
    .await;
    if let Err(error) = activation {
        // A failed rollback is ignored, because the container runtime also calls DEL.
        let _ = detach::undo(&mut agent, &target.attachment).await;
        return Err(error);
    }

    Ok(Answer::Previous(
        config.prev_result.clone().unwrap_or_default(),
    ))
}

/// Returns the pod's interface, and the sorted IPs that the previous CNI plugin assigned to it.
fn read_pod_interface(
    config: &NetworkConfig,
    target: &Target,
) -> Result<(Interface, Vec<IpAddr>), CniError> {
    let assigned_cidrs = config.previous_addresses()?;
    let name = &target.attachment.interface;
    let (interface, addresses) =
        ContainerNamespace::open(&target.namespace)?.within(async |netlink| {
            let interface = netlink.existing(name).await?;
            let addresses = netlink.addresses(interface.index).await?;
            Ok((interface, addresses))
        })?;

    let is_assigned = |address: &IpAddr| {
        assigned_cidrs
            .iter()
            .any(|cidr| cidr.split('/').next().unwrap_or_default().parse() == Ok(*address))
    };
    let mut pod_ips: Vec<IpAddr> = addresses
        .into_iter()
        .map(|(address, _)| address)
        .filter(is_assigned)
        .collect();
    pod_ips.sort_unstable();
    Ok((interface, pod_ips))
}
