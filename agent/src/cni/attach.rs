//! Implements the CNI commands ADD and CHECK, which create and verify a pod's network interface.

use std::net::IpAddr;

use landbridge_api::node;
use landbridge_api::node::node_client::NodeClient;
use landbridge_kvstore_schema::{NamespacedName, RateLimits};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteHeader, RouteMessage, RouteType};
use tonic::transport::Channel;

use super::answer::{Answer, Attached, CniError, Code};
use super::client::{STORE_TIMEOUT, TIMEOUT, connect, message, refused, request};
use super::detach;
use super::invocation::{NetworkConfig, Target};
use super::namespace::{ContainerNamespace, network_error};
use crate::host::netlink::{Interface, Mac, Netlink};
use crate::host::node_network::{NodeNetworkError, host_prefix_len};
use crate::host::pod_network::set_up_host_side;
use crate::host::sysctl;

/// A secondary pod interface uses the routing table with this number plus its interface index.
const FIRST_TABLE: u32 = 1_000;

/// The IP addresses and interface settings that the agent has allocated for a pod.
struct Allocation {
    /// Each address with its gateway, at most one per address family.
    addresses: Vec<(IpAddr, IpAddr)>,
    host_interface: String,
    host_mac: Mac,
    mtu: u32,
    rate_limits: RateLimits,
}

/// Creates the interface of a container. A failure undoes every step.
pub(super) async fn add(
    config: &NetworkConfig,
    target: &Target,
    pod: &NamespacedName,
) -> Result<Answer, CniError> {
    let namespace = ContainerNamespace::open(&target.namespace)?;
    let interface = &target.attachment.interface;
    if namespace
        .within(async |netlink| Ok(netlink.interface(interface).await?))?
        .is_some()
    {
        // The specification forbids a second ADD without a DEL. The existing interface stays unchanged.
        return Err(CniError::new(
            Code::Exists,
            format!("the container already has an interface {interface}"),
        )
        .with_details("call DEL first"));
    }

    let mut agent = connect(config).await?;
    let outcome = attach(&mut agent, config, target, pod, &namespace).await;
    if let Err(error) = &outcome
// Do not roll back if the interface already existed, because an earlier ADD owns it.
        && !error.is(Code::Exists)
        && let Err(error) = detach::undo(&mut agent, &target.attachment).await
    {
        eprintln!("cleanup incomplete: {error}; the agent removes the rest");
    }
    outcome.map(Answer::Attached)
}

/// Allocates pod IPs from the agent, creates the veth pair, and has the agent activate the
/// endpoint.
async fn attach(
    agent: &mut NodeClient<Channel>,
    config: &NetworkConfig,
    target: &Target,
    pod: &NamespacedName,
    namespace: &ContainerNamespace,
) -> Result<Attached, CniError> {
    let attachment = &target.attachment;
    let allocation = allocate(agent, target, pod).await?;
    let (host_mac, pod_mac) =
        create_interface(namespace, &attachment.interface, &allocation).await?;
    let is_rate_limited = allocation.rate_limits.ingress > 0;
    activate(agent, config, target, host_mac, pod_mac, is_rate_limited).await?;

    Ok(Attached {
        host_interface: allocation.host_interface,
        host_mac,
        interface: attachment.interface.clone(),
        pod_mac,
        namespace: target.namespace.clone(),
        addresses: allocation.addresses,
    })
}

pub(super) fn allocation_request(
    target: &Target,
    pod: &NamespacedName,
) -> node::AllocateEndpointRequest {
    node::AllocateEndpointRequest {
        attachment: Some(message(&target.attachment)),
        namespace: pod.namespace.to_string(),
        pod: pod.name.to_string(),
        pod_uid: target.pod_uid.clone(),
        ..node::AllocateEndpointRequest::default()
    }
}

/// Asks the agent to activate the endpoint, and returns once the pod's policies are enforced.
pub(super) async fn activate(
    agent: &mut NodeClient<Channel>,
    config: &NetworkConfig,
    target: &Target,
    host_mac: Mac,
    pod_mac: Mac,
    rate_limited: bool,
) -> Result<(), CniError> {
    let activation = node::ActivateEndpointRequest {
        attachment: Some(message(&target.attachment)),
        pod_mac: pod_mac.to_vec(),
        host_mac: host_mac.to_vec(),
        network_namespace: target.namespace.to_string_lossy().into_owned(),
        rate_limited,
        network: config.name.clone(),
    };
    let activated = agent
        .activate_endpoint(request(activation, STORE_TIMEOUT))
        .await;
    activated
        .map(drop)
        .map_err(|status| refused("activate the interface", &status))
}

/// Asks the agent for the pod's IP addresses and interface settings, and validates the response.
async fn allocate(
    agent: &mut NodeClient<Channel>,
    target: &Target,
    pod: &NamespacedName,
) -> Result<Allocation, CniError> {
    let answer = agent
        .allocate_endpoint(request(allocation_request(target, pod), STORE_TIMEOUT))
        .await;
    let answer = answer
        .map_err(|status| refused("allocate an address", &status))?
        .into_inner();

    let pairs = answer.addresses.iter().zip(&answer.gateways);
    let addresses: Result<Vec<(IpAddr, IpAddr)>, _> = pairs
        .map(|(address, gateway)| Ok((address.parse()?, gateway.parse()?)))
        .collect();
    let invalid_response = |why: String| {
        CniError::new(Code::Refused, why)
            .with_details("install the same version of the plugin and the agent")
    };
    let addresses = addresses.map_err(|error: std::net::AddrParseError| {
        invalid_response(format!("the agent returned an invalid address: {error}"))
    })?;
    if addresses.is_empty() {
        return Err(invalid_response("the agent returned no address".to_owned()));
    }

    let rate_limits = RateLimits {
        ingress: answer.ingress_rate,
        egress: answer.egress_rate,
    };
    Ok(Allocation {
        addresses,
        host_interface: answer.host_interface,
        host_mac: target.attachment.host_mac(),
        mtu: answer.mtu,
        rate_limits,
    })
}

impl Allocation {
    fn has_ipv6(&self) -> bool {
        self.addresses.iter().any(|(address, _)| address.is_ipv6())
    }
}

/// Creates the veth pair and configures both sides. Returns the MAC addresses of the host side and the pod
/// side.
async fn create_interface(
    namespace: &ContainerNamespace,
    interface: &str,
    allocation: &Allocation,
) -> Result<(Mac, Mac), CniError> {
    let failed = |error: NodeNetworkError| {
        network_error("cannot create the host side of the interface", &error)
    };
    let netlink = Netlink::connect().map_err(|error| failed(error.into()))?;
    let host = create_veth(&netlink, namespace, interface, allocation)
        .await
        .map_err(failed)?;

    let pod_mac = namespace.within(async |netlink| {
        let mac = set_up_container(&netlink, interface, allocation, host.mac).await?;
        let pod = netlink.existing(interface).await?;
        netlink
            .limit_rate(pod.index, allocation.rate_limits.egress)
            .await?;
        Ok(mac)
    })?;

    let addresses: Vec<_> = allocation
        .addresses
        .iter()
        .map(|(address, _)| *address)
        .collect();
    set_up_host_side(&netlink, &allocation.host_interface, &addresses, pod_mac)
        .await
        .map_err(failed)?;
    netlink
        .limit_rate(host.index, allocation.rate_limits.ingress)
        .await
        .map_err(|error| failed(error.into()))?;
    Ok((host.mac, pod_mac))
}

async fn create_veth(
    netlink: &Netlink,
    namespace: &ContainerNamespace,
    interface: &str,
    allocation: &Allocation,
) -> Result<Interface, NodeNetworkError> {
    let host_interface = &allocation.host_interface;
    // Remove any veth pair that an interrupted CNI ADD left on the host. It cannot be reused,
    // because its other end is not in this container.
    netlink.remove_link(host_interface).await?;
    netlink
        .add_veth(
            host_interface,
            interface,
            allocation.host_mac,
            namespace.fd(),
            allocation.mtu,
        )
        .await?;
    Ok(netlink.existing(host_interface).await?)
}

/// Configures the pod's side of the veth pair with its addresses and default routes, and returns
/// its MAC address. `netlink` must be connected to the pod's network namespace.
async fn set_up_container(
    netlink: &Netlink,
    interface: &str,
    allocation: &Allocation,
    host_mac: Mac,
) -> Result<Mac, NodeNetworkError> {
    let loopback = netlink.existing("lo").await?;
    netlink.set_up(loopback.index, None).await?;

    let pod = netlink.existing(interface).await?;
    sysctl::set_ipv6(interface, allocation.has_ipv6())?;
    for (address, _) in &allocation.addresses {
        netlink
            .add_address(pod.index, *address, host_prefix_len(*address))
            .await?;
    }
    netlink.set_up(pod.index, None).await?;

    let routes = netlink.routes(Some).await?;
    for (address, gateway) in &allocation.addresses {
        // Add a static neighbour entry, because nothing replies to ARP for the gateway on this
        // link.
        netlink.set_neighbour(pod.index, *gateway, host_mac).await?;

        // If the pod already has a default route, this is a secondary interface. It gets its own
        // routing table, which applies only to packets from its own address, such as replies.
        let is_secondary = routes.iter().any(|route| is_default(route, *gateway));
        let table = if is_secondary {
            FIRST_TABLE + pod.index
        } else {
            RouteHeader::RT_TABLE_MAIN.into()
        };
        netlink
            .add_default_route(pod.index, *gateway, table)
            .await?;
        if is_secondary {
            netlink.add_rule_from(*address, table).await?;
        }
    }
    Ok(pod.mac)
}

/// Whether a route is a default route of the same address family as `gateway`.
fn is_default(route: &RouteMessage, gateway: IpAddr) -> bool {
    let family = if gateway.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    route.header.destination_prefix_length == 0
        && route.header.address_family == family
        && route.header.kind == RouteType::Unicast
}

/// Executes CNI CHECK: verifies that the pod's interface is up and still has the addresses that ADD
/// returned, and then asks the agent to check the endpoint.
///
/// # Errors
/// Returns [`Code::Broken`] with a description of the first defect.
pub(super) async fn check(config: &NetworkConfig, target: &Target) -> Result<Answer, CniError> {
    let expected_addresses = config.previous_addresses()?;
    let namespace = ContainerNamespace::open(&target.namespace)?;
    let interface = &target.attachment.interface;
    let interface_state = namespace.within(async |netlink| {
        let Some(pod) = netlink.interface(interface).await? else {
            return Ok(None);
        };
        Ok(Some((pod.up, netlink.addresses(pod.index).await?)))
    })?;

    let broken = |defect: String| {
        CniError::new(Code::Broken, defect)
            .with_details("delete the pod, so that its controller recreates it")
    };
    let (up, addresses) = interface_state
        .ok_or_else(|| broken(format!("the container has no interface {interface}")))?;
    if !up {
        return Err(broken(format!(
            "interface {interface} of the container is down"
        )));
    }

    for expected_address in expected_addresses {
        if !addresses
            .iter()
            .any(|(address, len)| format!("{address}/{len}") == expected_address)
        {
            return Err(broken(format!(
                "interface {interface} of the container has lost {expected_address}"
            )));
        }
    }

    let mut agent = connect(config).await?;
    let checked = agent.check_endpoint(request(
        node::CheckEndpointRequest {
            attachment: Some(message(&target.attachment)),
        },
        TIMEOUT,
    ));
    checked
        .await
        .map_err(|status| broken(status.message().to_owned()))?;
    Ok(Answer::Done)
}
