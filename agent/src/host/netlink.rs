//! Configures interfaces, addresses and routes over netlink. A connection operates in the network
//! namespace of the thread that opened it.

pub(crate) mod blocking;
mod fair_queue;
mod notifications;
mod proxy_neighbours;
mod qdiscs;
mod rate_limit;
mod route_dump;
mod wireguard;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, BorrowedFd};

use futures_util::TryStreamExt;
use landbridge_kvstore_schema::TunnelProtocol;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressScope};
use rtnetlink::packet_route::link::{
    InfoData, InfoGeneve, InfoKind, InfoVeth, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage,
};
use rtnetlink::packet_route::neighbour::NeighbourState;
use rtnetlink::packet_route::route::{RouteMessage, RouteProtocol, RouteScope, RouteType};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute};
use rtnetlink::{
    AddressMessageBuilder, Error as KernelError, Handle, LinkGeneve, LinkMessageBuilder,
    LinkUnspec, LinkVeth, LinkVxlan, RouteMessageBuilder, new_connection,
};
use rustix::io::Errno;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::fair_queue::FairQueueError;
pub(crate) use self::notifications::{NetworkChange, Notifications};
pub(crate) use self::qdiscs::Qdisc;
use self::route_dump::RouteDumps;
pub(crate) use self::wireguard::KernelWireGuard;

/// The routing protocol number that identifies the agent's routes and proxy neighbour entries.
/// Neither `/etc/iproute2/rt_protos` nor routing daemons use this number.
pub(crate) const PROTOCOL: RouteProtocol = RouteProtocol::Other(0x4c);

/// A MAC address.
pub(crate) type Mac = [u8; 6];

/// A netlink request failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action}")]
pub(crate) struct NetlinkError {
    action: String,
    #[source]
    source: io::Error,
}

impl NetlinkError {
    fn new(action: impl Into<String>, source: io::Error) -> Self {
        Self {
            action: action.into(),
            source,
        }
    }

    /// Returns whether the request failed because the address or port is already in use.
    pub(crate) fn is_taken(&self) -> bool {
        matches!(
            self.source.kind(),
            io::ErrorKind::AddrInUse | io::ErrorKind::AlreadyExists
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Interface {
    pub(crate) index: u32,
    pub(crate) mtu: u32,
    /// The MAC address, or all zeros if the interface has no MAC address.
    pub(crate) mac: Mac,
    pub(crate) up: bool,
    /// Whether the interface can carry packets, which also needs a carrier (`IFF_RUNNING`).
    pub(crate) is_running: bool,
    pub(crate) kind: InterfaceKind,
    /// For a veth pair, the index of its other end, which may be in another namespace.
    pub(crate) link: Option<u32>,
    /// Whether the interface is a port of a bridge or a bond.
    pub(crate) has_controller: bool,
}

/// Kind of an interface. Kinds that this program does not create are [`InterfaceKind::Other`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InterfaceKind {
    /// A tunnel interface in external mode: each packet carries its tunnel metadata.
    Overlay {
        protocol: TunnelProtocol,
        /// The UDP port of the tunnel.
        port: u16,
    },
    Veth,
    WireGuard,
    Other,
}

/// An address of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HostAddress {
    /// The index of the interface to which the IP address is assigned.
    pub(crate) interface: u32,
    pub(crate) address: IpAddr,
    pub(crate) prefix_len: u8,
    /// True for a temporary (RFC 8981) or deprecated IPv6 address, and for an IPv4 address that is
    /// not the first address of its subnet.
    pub(crate) is_secondary: bool,
}

/// Matches the packets whose firewall mark equals `mark` in the bits of `mask`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MarkMatch {
    pub(crate) mark: u32,
    pub(crate) mask: u32,
}

/// A netlink connection. Dropping it stops the background task that serves the socket.
pub(crate) struct Netlink {
    handle: Handle,
    routes: RouteDumps,
    _connection: AbortOnDropHandle<()>,
}

impl Netlink {
    /// Opens a netlink connection in the network namespace of the calling thread.
    pub(crate) fn connect() -> Result<Self, NetlinkError> {
        let (connection, handle, _) = new_connection()
            .map_err(|source| NetlinkError::new("open a netlink socket", source))?;
        let routes = RouteDumps::open()
            .map_err(|source| NetlinkError::new("open a netlink socket", source))?;

        Ok(Self {
            routes,
            handle,
            _connection: AbortOnDropHandle::new(tokio::spawn(connection)),
        })
    }

    /// Returns the interface `name`, if it exists.
    pub(crate) async fn interface(&self, name: &str) -> Result<Option<Interface>, NetlinkError> {
        let mut replies = self
            .handle
            .link()
            .get()
            .match_name(name.to_owned())
            .execute();
        match replies.try_next().await {
            Ok(message) => Ok(message.as_ref().map(interface)),
            Err(error) if errno(&error) == Some(Errno::NODEV) => Ok(None),
            Err(error) => Err(failed(format!("read interface {name}"))(error)),
        }
    }

    /// Returns the interface `name`. It is an error if it does not exist.
    pub(crate) async fn existing(&self, name: &str) -> Result<Interface, NetlinkError> {
        let missing = || NetlinkError::new(format!("find interface {name}"), Errno::NODEV.into());
        self.interface(name).await?.ok_or_else(missing)
    }

    /// Looks up an interface by its index, and returns its name and properties.
    pub(crate) async fn interface_at(
        &self,
        index: u32,
    ) -> Result<(String, Interface), NetlinkError> {
        let action = format!("find interface {index}");
        let reply = self
            .handle
            .link()
            .get()
            .match_index(index)
            .execute()
            .try_next()
            .await
            .map_err(failed(&action))?;

        let name = |attribute: &LinkAttribute| {
            if let LinkAttribute::IfName(name) = attribute {
                Some(name.clone())
            } else {
                None
            }
        };
        let reply = reply.and_then(|message| {
            Some((
                message.attributes.iter().find_map(name)?,
                interface(&message),
            ))
        });
        reply.ok_or_else(|| NetlinkError::new(action, Errno::NODEV.into()))
    }

    /// Returns whether the kernel lacks support for a tunnel protocol. The probe changes nothing,
    /// because it requests an interface with an invalid MTU.
    pub(crate) async fn lacks_tunnels(&self, protocol: TunnelProtocol) -> bool {
        let refused = self.add_overlay("lb_probe", protocol, 1, 1).await;
        refused.is_err_and(|error| {
            error.source.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error())
        })
    }

    /// Returns all interfaces.
    pub(crate) async fn links(&self) -> Result<Vec<LinkMessage>, NetlinkError> {
        self.handle
            .link()
            .get()
            .execute()
            .try_collect()
            .await
            .map_err(failed("list interfaces"))
    }

    /// Creates a tunnel interface in external mode: each packet carries its tunnel metadata.
    pub(crate) async fn add_overlay(
        &self,
        name: &str,
        protocol: TunnelProtocol,
        port: u16,
        mtu: u32,
    ) -> Result<(), NetlinkError> {
        let message = match protocol {
            // The interface must accept every VXLAN network identifier (VNI), because that field
            // carries the sender's security identity. Configuring VNI 0 achieves this.
            TunnelProtocol::Vxlan => LinkVxlan::new(name, 0)
                .collect_metadata(true)
                .learning(false)
                .port(port)
                .mtu(mtu)
                .arp(false)
                .build(),
            TunnelProtocol::Geneve => LinkMessageBuilder::<LinkGeneve>::new(name)
                .collect_metadata()
                .port(port)
                .mtu(mtu)
                .arp(false)
                .build(),
        };
        self.add_link(
            message,
            format!("create the {protocol} interface {name} at UDP port {port}"),
        )
        .await
    }

    /// Creates a veth pair with `name` and `mac` in this network namespace, and `peer` in
    /// `peer_namespace`. Both ends are initially down.
    pub(crate) async fn add_veth(
        &self,
        name: &str,
        peer: &str,
        mac: Mac,
        peer_namespace: BorrowedFd<'_>,
        mtu: u32,
    ) -> Result<(), NetlinkError> {
        let peer_end = LinkUnspec::new_with_name(peer)
            .setns_by_fd(peer_namespace.as_raw_fd())
            .mtu(mtu)
            .build();
        let pair = LinkVeth::new(name, peer)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer_end)))
            .mtu(mtu);
        self.add_link(
            pair.address(mac.to_vec()).build(),
            format!("create the veth pair {name} and {peer}"),
        )
        .await
    }

    async fn add_link(&self, message: LinkMessage, action: String) -> Result<(), NetlinkError> {
        self.handle
            .link()
            .add(message)
            .execute()
            .await
            .map_err(failed(action))
    }

    /// Brings an interface up, and also sets its MTU if `mtu` is given.
    pub(crate) async fn set_up(&self, index: u32, mtu: Option<u32>) -> Result<(), NetlinkError> {
        let mut message = LinkUnspec::new_with_index(index).up();
        if let Some(mtu) = mtu {
            message = message.mtu(mtu);
        }

        let outcome = self.handle.link().set(message.build()).execute().await;
        outcome.map_err(failed(format!("set interface {index} up")))
    }

    pub(crate) async fn set_mac(&self, index: u32, mac: Mac) -> Result<(), NetlinkError> {
        let outcome = self
            .handle
            .link()
            .set(
                LinkUnspec::new_with_index(index)
                    .address(mac.to_vec())
                    .build(),
            )
            .execute()
            .await;
        outcome.map_err(failed(format!("set the MAC address of interface {index}")))
    }

    /// Deletes the interface `name`, and the other end of a veth pair with it. Returns whether it existed.
    pub(crate) async fn remove_link(&self, name: &str) -> Result<bool, NetlinkError> {
        let Some(link) = self.interface(name).await? else {
            return Ok(false);
        };
        match self.handle.link().del(link.index).execute().await {
            Ok(()) => Ok(true),
            Err(error) if errno(&error) == Some(Errno::NODEV) => Ok(false),
            Err(error) => Err(failed(format!("delete interface {name}"))(error)),
        }
    }

    /// Returns the addresses of an interface with their prefix lengths, without link-local ones.
    pub(crate) async fn addresses(&self, index: u32) -> Result<Vec<(IpAddr, u8)>, NetlinkError> {
        let host_addresses = self.host_addresses().await?;
        Ok(host_addresses
            .into_iter()
            .filter(|entry| entry.interface == index)
            .map(|entry| (entry.address, entry.prefix_len))
            .collect())
    }

    /// Returns the addresses of all interfaces, without link-local ones.
    pub(crate) async fn host_addresses(&self) -> Result<Vec<HostAddress>, NetlinkError> {
        let request = self.handle.address().get().execute();
        let messages: Vec<_> = request
            .try_collect()
            .await
            .map_err(failed("list addresses"))?;

        // Read an interface's IPv4 address from the netlink attribute `Local`, because on a
        // point-to-point link the attribute `Address` holds the remote end's address.
        let address = |attributes: &[AddressAttribute]| {
            attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Local(address @ IpAddr::V4(_))
                | AddressAttribute::Address(address @ IpAddr::V6(_)) => Some(*address),
                _ => None,
            })
        };

        let entries = messages
            .iter()
            .filter(|message| message.header.scope != AddressScope::Link);
        let entries = entries.filter_map(|message| {
            let is_secondary = message
                .header
                .flags
                .intersects(AddressHeaderFlags::Secondary | AddressHeaderFlags::Deprecated);
            Some(HostAddress {
                interface: message.header.index,
                address: address(&message.attributes)?,
                prefix_len: message.header.prefix_len,
                is_secondary,
            })
        });
        Ok(entries.collect())
    }

    /// Adds an address to an interface, if it is missing. Skips duplicate address detection.
    pub(crate) async fn add_address(
        &self,
        index: u32,
        address: IpAddr,
        prefix_len: u8,
    ) -> Result<(), NetlinkError> {
        let mut request = self
            .handle
            .address()
            .add(index, address, prefix_len)
            .replace();
        if address.is_ipv6() {
            request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
        }
        request.execute().await.map_err(failed(format!(
            "add address {address}/{prefix_len} to interface {index}"
        )))
    }

    pub(crate) async fn remove_address(
        &self,
        index: u32,
        address: IpAddr,
        prefix_len: u8,
    ) -> Result<(), NetlinkError> {
        let message = match address {
            IpAddr::V4(address) => AddressMessageBuilder::<Ipv4Addr>::new()
                .index(index)
                .address(address, prefix_len)
                .build(),
            IpAddr::V6(address) => AddressMessageBuilder::<Ipv6Addr>::new()
                .index(index)
                .address(address, prefix_len)
                .build(),
        };
        let outcome = self.handle.address().del(message).execute().await;
        outcome.map_err(failed(format!(
            "remove address {address}/{prefix_len} from interface {index}"
        )))
    }

    /// Adds a permanent neighbour entry.
    pub(crate) async fn set_neighbour(
        &self,
        index: u32,
        address: IpAddr,
        mac: Mac,
    ) -> Result<(), NetlinkError> {
        let request = self
            .handle
            .neighbours()
            .add(index, address)
            .link_layer_address(&mac)
            .replace();
        request.execute().await.map_err(failed(format!(
            "add neighbour {address} to interface {index}"
        )))
    }

    /// Counts the permanent neighbour entries of each interface, by its index.
    pub(crate) async fn count_permanent_neighbours(
        &self,
    ) -> Result<BTreeMap<u32, usize>, NetlinkError> {
        let mut entries = self.handle.neighbours().get().execute();
        let mut counts = BTreeMap::new();

        while let Some(entry) = entries
            .try_next()
            .await
            .map_err(failed("list neighbours"))?
        {
            if entry.header.state == NeighbourState::Permanent {
                *counts.entry(entry.header.ifindex).or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// Adds a route. It is an error if another route has the same destination.
    pub(crate) async fn add_route(
        &self,
        route: RouteMessage,
        destination: &str,
    ) -> Result<(), NetlinkError> {
        self.handle.route().add(route).execute().await.map_err(|error| {
            let taken = if errno(&error) == Some(Errno::EXIST) {
                format!(" because another program has one: check `ip route show {destination}` and remove it")
            } else {
                String::new()
            };
            failed(format!("add route {destination}{taken}"))(error)
        })
    }

    /// Adds a route, replacing any existing route to the same destination.
    pub(crate) async fn replace_route(
        &self,
        route: RouteMessage,
        destination: &str,
    ) -> Result<(), NetlinkError> {
        let outcome = self.handle.route().add(route).replace().execute().await;
        outcome.map_err(failed(format!("replace route {destination}")))
    }

    /// Adds a default route through `gateway`, which is reachable on the link of the interface.
    pub(crate) async fn add_default_route(
        &self,
        index: u32,
        gateway: IpAddr,
        table: u32,
    ) -> Result<(), NetlinkError> {
        let route = match gateway {
            IpAddr::V4(gateway) => {
                let route = RouteMessageBuilder::<Ipv4Addr>::new().gateway(gateway);
                route
                    .output_interface(index)
                    .onlink()
                    .table_id(table)
                    .build()
            }
            IpAddr::V6(gateway) => {
                let route = RouteMessageBuilder::<Ipv6Addr>::new().gateway(gateway);
                route
                    .output_interface(index)
                    .onlink()
                    .table_id(table)
                    .build()
            }
        };
        let outcome = self.handle.route().add(route).execute().await;
        outcome.map_err(failed(format!("add the default route through {gateway}")))
    }

    /// Adds a rule that routes packets from `address` with the routing table `table`.
    pub(crate) async fn add_rule_from(
        &self,
        address: IpAddr,
        table: u32,
    ) -> Result<(), NetlinkError> {
        let rule = self
            .handle
            .rule()
            .add()
            .table_id(table)
            .action(RuleAction::ToTable);
        let outcome = match address {
            IpAddr::V4(address) => rule.v4().source_prefix(address, 32).execute().await,
            IpAddr::V6(address) => rule.v6().source_prefix(address, 128).execute().await,
        };
        outcome.map_err(failed(format!("add the rule for packets from {address}")))
    }

    /// Adds a rule that routes packets of one IP family with `table` if their mark has all `bits`
    /// set. Rules that are added later take precedence.
    pub(crate) async fn add_rule_for_mark(
        &self,
        bits: u32,
        is_ipv4: bool,
        table: u32,
    ) -> Result<(), NetlinkError> {
        let mut rule = self
            .handle
            .rule()
            .add()
            .fw_mark(bits)
            .table_id(table)
            .action(RuleAction::ToTable);
        rule.message_mut()
            .attributes
            .push(RuleAttribute::FwMask(bits));
        let outcome = if is_ipv4 {
            rule.v4().execute().await
        } else {
            rule.v6().execute().await
        };
        outcome.map_err(failed(format!("add the rule for the mark {bits:#x}")))
    }

    /// Adds a rule that routes packets of local sockets with `table` if their source is `address`
    /// and their mark matches.
    ///
    /// Packets that arrive from this address do not match.
    pub(crate) async fn add_rule_from_with_mark(
        &self,
        address: IpAddr,
        MarkMatch { mark, mask }: MarkMatch,
        table: u32,
    ) -> Result<(), NetlinkError> {
        let rule = self.handle.rule().add().input_interface("lo".to_owned());
        let mut rule = rule
            .fw_mark(mark)
            .table_id(table)
            .action(RuleAction::ToTable);
        rule.message_mut()
            .attributes
            .push(RuleAttribute::FwMask(mask));

        let outcome = match address {
            IpAddr::V4(address) => rule.v4().source_prefix(address, 32).execute().await,
            IpAddr::V6(address) => rule.v6().source_prefix(address, 128).execute().await,
        };
        outcome.map_err(failed(format!("add the rule for packets from {address}")))
    }

    /// Removes the routing rules of one IP family that point to `table` or match `interface`.
    pub(crate) async fn remove_rules(
        &self,
        is_ipv4: bool,
        table: u32,
        interface: &str,
    ) -> Result<(), NetlinkError> {
        let listed = self.handle.rule().get(if is_ipv4 {
            rtnetlink::IpVersion::V4
        } else {
            rtnetlink::IpVersion::V6
        });
        let rules: Vec<_> = listed
            .execute()
            .try_collect()
            .await
            .map_err(failed("list the rules".to_owned()))?;

        let selectors = [
            RuleAttribute::Table(table),
            RuleAttribute::Iifname(interface.to_owned()),
        ];
        for rule in rules.into_iter().filter(|rule| {
            selectors
                .iter()
                .any(|selector| rule.attributes.contains(selector))
        }) {
            self.handle
                .rule()
                .del(rule)
                .execute()
                .await
                .map_err(failed(format!("remove a rule of interface {interface}")))?;
        }
        Ok(())
    }

    /// Delivers all packets of one IP family that arrive at `interface` to local sockets, whatever
    /// their destination. This adds a rule for `table`, and a local default route in that table.
    pub(crate) async fn accept_all_addresses(
        &self,
        interface: &str,
        loopback: u32,
        is_ipv4: bool,
        table: u32,
    ) -> Result<(), NetlinkError> {
        let rule = self
            .handle
            .rule()
            .add()
            .input_interface(interface.to_owned())
            .table_id(table)
            .action(RuleAction::ToTable);

        let (added, mut route) = if is_ipv4 {
            let route = RouteMessageBuilder::<Ipv4Addr>::new().scope(RouteScope::Host);
            (
                rule.v4().execute().await,
                route.output_interface(loopback).table_id(table).build(),
            )
        } else {
            let route = RouteMessageBuilder::<Ipv6Addr>::new();
            (
                rule.v6().execute().await,
                route.output_interface(loopback).table_id(table).build(),
            )
        };
        added.map_err(failed(format!(
            "add the rule for packets from interface {interface}"
        )))?;

        route.header.kind = RouteType::Local;
        self.replace_route(route, "local default").await
    }

    /// Removes a route, if it exists.
    pub(crate) async fn remove_route(
        &self,
        route: RouteMessage,
        destination: &str,
    ) -> Result<(), NetlinkError> {
        match self.handle.route().del(route).execute().await {
            Err(error) if !matches!(errno(&error), Some(Errno::SRCH | Errno::NODEV)) => {
                Err(failed(format!("remove route {destination}"))(error))
            }
            _ => Ok(()),
        }
    }
}

fn interface(message: &LinkMessage) -> Interface {
    let mut interface = Interface {
        index: message.header.index,
        mtu: 0,
        mac: Mac::default(),
        up: message.header.flags.contains(LinkFlags::Up),
        is_running: message.header.flags.contains(LinkFlags::Running),
        kind: InterfaceKind::Other,
        link: None,
        has_controller: false,
    };

    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::Mtu(mtu) => interface.mtu = *mtu,
            LinkAttribute::Address(address) => {
                interface.mac = Mac::try_from(address.as_slice()).unwrap_or_default();
            }
            LinkAttribute::Link(index) => interface.link = Some(*index),
            LinkAttribute::Controller(_) => interface.has_controller = true,
            LinkAttribute::LinkInfo(infos) => interface.kind = kind(infos),
            _ => {}
        }
    }
    interface
}

fn kind(infos: &[LinkInfo]) -> InterfaceKind {
    let kind = infos.iter().find_map(|info| {
        if let LinkInfo::Kind(kind) = info {
            Some(kind)
        } else {
            None
        }
    });
    match kind {
        Some(InfoKind::Veth) => InterfaceKind::Veth,
        Some(InfoKind::Wireguard) => InterfaceKind::WireGuard,
        Some(InfoKind::Vxlan | InfoKind::Geneve) => infos
            .iter()
            .find_map(overlay)
            .unwrap_or(InterfaceKind::Other),
        _ => InterfaceKind::Other,
    }
}

/// Extracts the protocol and UDP port of a VXLAN or Geneve interface in external mode. Returns `None`
/// for any other link information.
fn overlay(info: &LinkInfo) -> Option<InterfaceKind> {
    let (protocol, port) = match info {
        LinkInfo::Data(InfoData::Vxlan(settings))
            if settings.contains(&InfoVxlan::CollectMetadata(true)) =>
        {
            let port = |setting: &InfoVxlan| {
                if let InfoVxlan::Port(port) = setting {
                    Some(*port)
                } else {
                    None
                }
            };
            (TunnelProtocol::Vxlan, settings.iter().find_map(port)?)
        }
        LinkInfo::Data(InfoData::Geneve(settings))
            if settings.contains(&InfoGeneve::CollectMetadata) =>
        {
            let port = |setting: &InfoGeneve| {
                if let InfoGeneve::Port(port) = setting {
                    Some(*port)
                } else {
                    None
                }
            };
            (TunnelProtocol::Geneve, settings.iter().find_map(port)?)
        }
        _ => return None,
    };
    Some(InterfaceKind::Overlay { protocol, port })
}

fn failed(action: impl Into<String>) -> impl FnOnce(KernelError) -> NetlinkError {
    let action = action.into();
    move |error| {
        let source = match error {
            KernelError::NetlinkError(message) => message.to_io(),
            other => io::Error::other(other),
        };
        NetlinkError { action, source }
    }
}

fn errno(error: &KernelError) -> Option<Errno> {
    match error {
        KernelError::NetlinkError(message) => Errno::from_io_error(&message.to_io()),
        _ => None,
    }
}
