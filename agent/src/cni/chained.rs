//! ADD in CNI chaining mode, where an earlier plugin creates the interface, addresses and routes.
//!
//! No container runs before all plugins have succeeded, so the interface is never in use without its policies.

use landbridge_api::node;
use landbridge_kvstore_schema::NamespacedName;

use super::answer::{Answer, CniError, Code};
use super::attach::{activate, allocation_request};
use super::client::{STORE_TIMEOUT, connect, refused, request};
use super::detach;
use super::invocation::{NetworkConfig, Target};
use super::namespace::{ContainerNamespace, network_error};
use crate::host::netlink::{InterfaceKind, Netlink};

/// Makes the interface an endpoint, and passes the previous result on.
pub(super) async fn add(
    config: &NetworkConfig,
    target: &Target,
    pod: &NamespacedName,
) -> Result<Answer, CniError> {
    let previous = config.previous_addresses()?;
    let name = &target.attachment.interface;
    let (interface, mut addresses) =
        ContainerNamespace::open(&target.namespace)?.within(async |netlink| {
            let interface = netlink.existing(name).await?;
            let addresses = netlink.addresses(interface.index).await?;
            Ok((interface, addresses))
        })?;
    addresses.retain(|(address, _)| {
        previous
            .iter()
            .any(|text| text.split('/').next().unwrap_or_default().parse() == Ok(*address))
    });
    addresses.sort_unstable();

    let unsupported_interface = |defect: &str| {
        CniError::new(Code::InvalidConfig, format!("interface {name} {defect}")).with_details(
            "Landbridge can follow plugins that route to each pod, such as ptp; from others, migrate",
        )
    };
    if addresses.is_empty() {
        return Err(unsupported_interface(
            "has no address of the previous plugin",
        ));
    }
    let (InterfaceKind::Veth, Some(peer)) = (interface.kind, interface.link) else {
        return Err(unsupported_interface("is no veth pair"));
    };

    let host = async { Netlink::connect()?.interface_at(peer).await }.await;
    let (host_name, host) =
        host.map_err(|error| network_error("cannot find the host side of the interface", &error))?;
    if host.has_controller {
        return Err(unsupported_interface("is connected to a bridge"));
    }

    let allocation = node::AllocateEndpointRequest {
        chained_host_interface: host_name,
        chained_addresses: addresses
            .iter()
            .map(|(address, _)| address.to_string())
            .collect(),
        ..allocation_request(target, pod)
    };
    let mut agent = connect(config).await?;
    let allocated = agent
        .allocate_endpoint(request(allocation, STORE_TIMEOUT))
        .await;
    let limit = allocated
        .map_err(|status| refused("add the endpoint", &status))?
        .into_inner()
        .ingress_rate;

    // The plugin `bandwidth` may limit the rate.
    if let Err(error) = activate(
        &mut agent,
        config,
        target,
        host.mac,
        interface.mac,
        limit > 0,
    )
    .await
    {
        // The container runtime calls DEL, too.
        let _ = detach::undo(&mut agent, &target.attachment).await;
        return Err(error);
    }

    Ok(Answer::Previous(
        config.prev_result.clone().unwrap_or_default(),
    ))
}
