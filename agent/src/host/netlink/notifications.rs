//! Watches netlink notifications for changes to the node's network configuration.
//!
//! A notification is only a hint to look again, so nothing but its headers is read. That keeps the cost low on a node where a
//! routing daemon changes thousands of routes. The message types are defined in `linux/rtnetlink.h`.

use std::future::pending;
use std::io;

use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::NLM_F_REPLACE;
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rtnetlink::sys::{AsyncSocket as _, AsyncSocketExt as _, TokioSocket};
use rustix::io::Errno;
use tracing::warn;

use super::{NetlinkError, PROTOCOL};

const GROUPS: [MulticastGroup; 11] = [
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Tc,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
    MulticastGroup::Ipv4Netconf,
    MulticastGroup::Ipv6Netconf,
];

const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_DELNEIGH: u16 = 29;
const RTM_DELRULE: u16 = 33;
const RTM_DELQDISC: u16 = 37;
const RTM_NEWTFILTER: u16 = 44;
const RTM_DELTFILTER: u16 = 45;
const RTM_NEWNETCONF: u16 = 80;

/// The size of `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;

/// A netlink socket that receives the kernel's notifications about network changes.
pub(crate) struct Notifications(TokioSocket);

/// The part of the node's network configuration that may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetworkChange {
    /// An IP address was added or removed. When an address is removed, the kernel silently deletes the
    /// IPv4 routes that use it as their source.
    Address,
    /// A default route, or a route that this agent installed, has changed.
    Route,
    /// A neighbour entry of the interface with this index is gone.
    Neighbour(u32),
    /// A queueing discipline or a tc filter of the interface with this index is gone.
    Filter(u32),
    /// An interface, a routing rule or a kernel parameter has changed, or a tc filter was added.
    ///
    /// This includes filters that the agent itself has added, because they may have been attached
    /// to another program's `ingress` queueing discipline by mistake.
    Setting,
    /// Notifications were lost, so anything may have changed.
    Unknown,
}

impl Notifications {
    /// Subscribes to network change notifications in the network namespace of the calling thread.
    pub(crate) fn subscribe() -> Result<Self, NetlinkError> {
        let open = || -> io::Result<Self> {
            let mut socket = TokioSocket::new(NETLINK_ROUTE)?;
            socket.socket_mut().bind_auto()?;
            for group in GROUPS {
                socket.socket_mut().add_membership(group as u32)?;
            }
            Ok(Self(socket))
        };
        open().map_err(|source| NetlinkError::new("watch the network", source))
    }

    /// Waits for the next relevant change to the node's network configuration. Cancel safe.
    pub(crate) async fn changed(&mut self) -> NetworkChange {
        loop {
            match self.0.recv_from_full().await {
                Ok((message, _)) => {
                    if let Some(change) = NetworkChange::of_message(&message) {
                        return change;
                    }
                }
                Err(error) if Errno::from_io_error(&error) == Some(Errno::NOBUFS) => {
                    return NetworkChange::Unknown;
                }
                Err(error) => {
                    warn!(%error, "cannot read the kernel's notifications");
                    return pending().await;
                }
            }
        }
    }
}

impl NetworkChange {
    /// Classifies a raw netlink notification. Returns `None` if the change cannot affect the agent.
    fn of_message(message: &[u8]) -> Option<Self> {
        let (header, payload) = message.split_first_chunk::<HEADER_BYTES>()?;
        let message_type = u16::from_ne_bytes([header[4], header[5]]);
        let flags = u16::from_ne_bytes([header[6], header[7]]);

        // The interface index is at byte offset 4 in both `struct ndmsg` and `struct tcmsg`.
        let interface = || Some(u32::from_ne_bytes(*payload.get(4..)?.first_chunk()?));

        match message_type {
            RTM_NEWADDR | RTM_DELADDR => Some(Self::Address),
            RTM_DELNEIGH => interface().map(Self::Neighbour),
            RTM_DELQDISC | RTM_DELTFILTER => interface().map(Self::Filter),
            RTM_NEWLINK | RTM_DELLINK | RTM_DELRULE | RTM_NEWTFILTER | RTM_NEWNETCONF => {
                Some(Self::Setting)
            }
            RTM_NEWROUTE | RTM_DELROUTE => {
                // Read the route's prefix length and protocol from the start of `struct rtmsg`.
                let [_family, prefix_len, _source_len, _tos, _table, protocol] =
                    *payload.first_chunk()?;

                let is_default = prefix_len == 0;
                let is_own_deleted = message_type == RTM_DELROUTE && protocol == u8::from(PROTOCOL);
                let may_replace_own = flags & NLM_F_REPLACE != 0;
                (is_default || is_own_deleted || may_replace_own).then_some(Self::Route)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use landbridge_lab::requirement::{Requirement, met};
    use landbridge_lab::{Lab, LabName, LabSpec};
    use tokio::runtime::Runtime;
    use tokio::time::timeout;

    use super::NetworkChange::{Address, Neighbour, Route, Setting};
    use super::*;

    #[test]
    fn the_kernel_reports_each_kind_of_damage() {
        if !met(&[Requirement::Namespaces]) {
            return;
        }
        let spec = LabSpec::new(LabName::unique("notify").unwrap()).with_clusters(1, 1, 0);
        let lab = Lab::start(spec).unwrap();
        let node = lab.host("a1").unwrap();
        let runtime = Runtime::new().unwrap();
        let run = |line: &str| {
            assert!(
                node.run("sh", ["-ec", line]).unwrap().status.success(),
                "{line}"
            );
        };

        run(
            "ip route add 10.9.0.0/24 dev eth0 proto 76; ip route add fd09::/64 dev eth0 proto 76
             ip -4 rule add priority 76 lookup 7; ip -6 rule add priority 76 lookup 7
             ip neighbour add 10.9.0.1 dev eth0 lladdr 02:00:00:00:00:01
             cd /proc/sys/net; echo 1 > ipv4/ip_forward; echo 1 > ipv6/conf/eth0/proxy_ndp",
        );

        let link = node.run("ip", ["link", "show", "eth0"]).unwrap().stdout;
        let uplink = String::from_utf8_lossy(&link)
            .split_once(':')
            .unwrap()
            .0
            .parse()
            .unwrap();

        for (damage, expected) in [
            ("ip route replace 10.9.0.0/24 dev lo proto 76", Route),
            ("ip -4 route flush proto 76", Route),
            ("ip -6 route flush proto 76", Route),
            ("ip -4 rule delete priority 76", Setting),
            ("ip -6 rule delete priority 76", Setting),
            ("ip neighbour delete 10.9.0.1 dev eth0", Neighbour(uplink)),
            ("echo 0 > /proc/sys/net/ipv4/ip_forward", Setting),
            ("echo 0 > /proc/sys/net/ipv6/conf/eth0/proxy_ndp", Setting),
            ("ip -4 address flush dev eth0", Address),
            ("ip link set eth0 down", Setting),
        ] {
            let subscribe = || runtime.block_on(async { Notifications::subscribe() });
            let mut notifications = node.inside(subscribe).unwrap().unwrap();
            run(damage);

            let notified = async { while notifications.changed().await != expected {} };
            let waited =
                runtime.block_on(async { timeout(Duration::from_secs(30), notified).await });
            assert!(waited.is_ok(), "{damage}");
        }
    }
}
