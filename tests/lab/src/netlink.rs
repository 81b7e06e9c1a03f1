//! Configures the network of a namespace with netlink. Each batch of requests has its own thread and runtime.

use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use futures_util::TryStreamExt;
use rtnetlink::packet_route::link::{
    BridgePortState, InfoBridge, InfoBridgePort, InfoData, InfoPortData, InfoVeth, LinkAttribute,
    LinkInfo, State,
};
use rtnetlink::{Handle, LinkBridge, LinkUnspec, LinkVeth, RouteMessageBuilder, new_connection};
use rustix::net::netdevice;

use crate::address::Prefix;
use crate::error::{IoContext, LabError};
use crate::namespace::Namespace;

/// Longest time until the kernel notices that both ends of a cable are up.
const CARRIER_TIMEOUT: Duration = Duration::from_secs(30);

/// The network configuration of one namespace.
pub(crate) struct Netlink {
    handle: Handle,
}

/// Runs `requests` in a namespace.
pub(crate) fn within<T: Send>(
    namespace: &Namespace,
    requests: impl AsyncFnOnce(Netlink) -> Result<T, LabError> + Send,
) -> Result<T, LabError> {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime
            .context(|| "start a netlink runtime".to_owned())?
            .block_on(async {
                let (connection, handle, _) =
                    new_connection().context(|| "open a netlink socket".to_owned())?;
                tokio::spawn(connection);
                requests(Netlink { handle }).await
            })
    };
    namespace
        .run(run)
        .context(|| "enter a network namespace".to_owned())?
}

impl Netlink {
    /// Creates a veth pair: `name` in this namespace, `peer` in another one.
    pub(crate) async fn add_veth(
        &self,
        (name, peer): (&str, &str),
        peer_namespace: &OwnedFd,
        mtu: u32,
    ) -> Result<(), LabError> {
        let peer_message = LinkUnspec::new_with_name(peer)
            .setns_by_fd(peer_namespace.as_raw_fd())
            .mtu(mtu)
            .build();
        let message = LinkVeth::new(name, peer)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer_message)))
            .mtu(mtu)
            .build();
        let outcome = self.handle.link().add(message).execute().await;
        outcome.map_err(failed(|| format!("create the cable {name} to {peer}")))
    }

    /// Creates a bridge without forwarding delay. It floods multicast, which neighbour discovery needs.
    pub(crate) async fn add_bridge(&self, name: &str, mtu: u32) -> Result<(), LabError> {
        let message = LinkBridge::new(name)
            .append_info_data(InfoBridge::MulticastSnooping(false))
            .append_info_data(InfoBridge::ForwardDelay(0))
            .mtu(mtu)
            .build();
        let outcome = self.handle.link().add(message).execute().await;
        outcome.map_err(failed(|| format!("create the bridge {name}")))
    }

    pub(crate) async fn set_up(&self, name: &str) -> Result<(), LabError> {
        let message = LinkUnspec::new_with_name(name).up().build();
        self.handle
            .link()
            .set(message)
            .execute()
            .await
            .map_err(failed(|| format!("set {name} up")))
    }

    /// Waits until an interface is operational.
    ///
    /// The kernel notices with a delay that the other end of a cable is up. Until then it drops packets, and
    /// a bridge does not forward.
    ///
    /// # Errors
    /// [`LabError::NoCarrier`] after [`CARRIER_TIMEOUT`].
    pub(crate) async fn wait_until_operational(&self, name: &str) -> Result<(), LabError> {
        let is_operational = async {
            while !is_operational(&self.attributes_of(name).await?) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Ok(())
        };
        let no_carrier = || LabError::NoCarrier {
            interface: name.to_owned(),
            timeout: CARRIER_TIMEOUT,
        };
        tokio::time::timeout(CARRIER_TIMEOUT, is_operational)
            .await
            .unwrap_or_else(|_| Err(no_carrier()))
    }

    /// Sets the length of the transmit queue.
    pub(crate) async fn set_queue_len(&self, name: &str, packets: u32) -> Result<(), LabError> {
        let message = LinkUnspec::new_with_name(name).txqueuelen(packets).build();
        self.handle
            .link()
            .set(message)
            .execute()
            .await
            .map_err(failed(|| format!("set the queue of {name}")))
    }

    /// Adds an interface to a bridge, or removes it from its bridge.
    pub(crate) async fn set_bridge(
        &self,
        name: &str,
        bridge: Option<&str>,
    ) -> Result<(), LabError> {
        let message = LinkUnspec::new_with_name(name);
        let message = match bridge {
            Some(bridge) => message.controller(index_of(bridge)?),
            None => message.nocontroller(),
        };
        let outcome = self.handle.link().set(message.build()).execute().await;
        outcome.map_err(failed(|| format!("change the bridge of {name}")))
    }

    /// Limits segmentation offload. With 1 segment, the interface sends only frames that fit the MTU.
    pub(crate) async fn set_gso_max_segments(
        &self,
        name: &str,
        segments: u32,
    ) -> Result<(), LabError> {
        let message = LinkUnspec::new_with_name(name);
        let message = message
            .append_extra_attribute(LinkAttribute::GsoMaxSegs(segments))
            .build();
        let outcome = self.handle.link().set(message).execute().await;
        outcome.map_err(failed(|| format!("limit the segments of {name}")))
    }

    pub(crate) async fn set_mtu(&self, name: &str, mtu: u32) -> Result<(), LabError> {
        let message = LinkUnspec::new_with_name(name).mtu(mtu).build();
        self.handle
            .link()
            .set(message)
            .execute()
            .await
            .map_err(failed(|| format!("set the MTU of {name}")))
    }

    pub(crate) async fn has_bridge(&self, name: &str) -> Result<bool, LabError> {
        let attributes = self.attributes_of(name).await?;
        Ok(attributes
            .iter()
            .any(|attribute| matches!(attribute, LinkAttribute::Controller(index) if *index != 0)))
    }

    /// Returns the number of packets that were dropped because the transmit queue was full.
    pub(crate) async fn dropped(&self, name: &str) -> Result<u64, LabError> {
        let attributes = self.attributes_of(name).await?;
        let dropped = attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::Stats64(counters) => Some(counters.tx_dropped),
            _ => None,
        });
        Ok(dropped.unwrap_or(0))
    }

    async fn attributes_of(&self, name: &str) -> Result<Vec<LinkAttribute>, LabError> {
        let mut replies = self
            .handle
            .link()
            .get()
            .match_name(name.to_owned())
            .execute();
        let message = replies
            .try_next()
            .await
            .map_err(failed(|| format!("read the state of {name}")))?;
        Ok(message.map_or_default(|message| message.attributes))
    }

    pub(crate) async fn add_address(
        &self,
        interface: &str,
        address: Prefix,
    ) -> Result<(), LabError> {
        let index = index_of(interface)?;
        let addresses = self.handle.address();
        let outcome = addresses
            .add(index, address.address, address.len)
            .execute()
            .await;
        outcome.map_err(failed(|| {
            format!("add the address {address} to {interface}")
        }))
    }

    pub(crate) async fn add_route(
        &self,
        destination: Prefix,
        gateway: Option<IpAddr>,
        interface: &str,
    ) -> Result<(), LabError> {
        let index = index_of(interface)?;
        let message = match (destination.address, gateway) {
            (IpAddr::V4(address), gateway) => {
                let route = RouteMessageBuilder::<std::net::Ipv4Addr>::new()
                    .destination_prefix(address, destination.len)
                    .output_interface(index);
                match gateway {
                    Some(IpAddr::V4(gateway)) => route.gateway(gateway).build(),
                    _ => route
                        .scope(rtnetlink::packet_route::route::RouteScope::Link)
                        .build(),
                }
            }
            (IpAddr::V6(address), gateway) => {
                let route = RouteMessageBuilder::<std::net::Ipv6Addr>::new()
                    .destination_prefix(address, destination.len)
                    .output_interface(index);
                match gateway {
                    Some(IpAddr::V6(gateway)) => route.gateway(gateway).build(),
                    _ => route.build(),
                }
            }
        };
        let outcome = self.handle.route().add(message).execute().await;
        outcome.map_err(failed(|| {
            format!("add the route to {destination} over {interface}")
        }))
    }
}

/// Returns the index of an interface in the namespace of the calling thread.
fn index_of(interface: &str) -> Result<u32, LabError> {
    let context = || format!("find the interface {interface}");
    let socket = rustix::net::socket_with(
        rustix::net::AddressFamily::INET,
        rustix::net::SocketType::DGRAM,
        rustix::net::SocketFlags::CLOEXEC,
        None,
    )
    .context(context)?;
    netdevice::name_to_index(&socket, interface).context(context)
}

fn failed(action: impl FnOnce() -> String) -> impl FnOnce(rtnetlink::Error) -> LabError {
    |source| LabError::Netlink {
        action: action(),
        source,
    }
}

/// Whether an interface is up and, if it is a port of a bridge, forwards.
fn is_operational(attributes: &[LinkAttribute]) -> bool {
    let is_up = attributes
        .iter()
        .any(|attribute| matches!(attribute, LinkAttribute::OperState(State::Up)));
    is_up && !attributes.iter().any(is_blocked_port)
}

fn is_blocked_port(attribute: &LinkAttribute) -> bool {
    let LinkAttribute::LinkInfo(infos) = attribute else {
        return false;
    };
    let ports = infos.iter().filter_map(|info| match info {
        LinkInfo::PortData(InfoPortData::BridgePort(port)) => Some(port),
        _ => None,
    });
    let is_blocked = |info: &InfoBridgePort| match info {
        InfoBridgePort::State(state) => *state != BridgePortState::Forwarding,
        _ => false,
    };
    ports.flatten().any(is_blocked)
}
