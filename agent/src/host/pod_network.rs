//! The node's own addresses in the pod network.

use std::net::IpAddr;

use landbridge_kvstore_schema::IpPrefix;

use super::netlink::{Mac, Netlink};
use super::node_network::NodeNetworkError;
use super::pod_cidr::PodCidr;
use super::sysctl;

/// How pod IPs are assigned on this node: from the node's pod CIDR, or by another CNI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PodNetwork {
    Cidr(PodCidr),
    /// Another CNI assigns the pod IPs. The node uses its node IPs to send packets to pods and to
    /// receive health probes.
    Chained {
        first: IpAddr,
        /// The IPv6 address of a dual-stack node.
        second: Option<IpAddr>,
    },
}

impl PodNetwork {
    pub(crate) const fn cidr(self) -> Option<PodCidr> {
        match self {
            Self::Cidr(cidr) => Some(cidr),
            Self::Chained { .. } => None,
        }
    }

    /// Returns the node's pod CIDRs, IPv4 first.
    pub(crate) fn prefixes(self) -> impl Iterator<Item = IpPrefix> {
        self.cidr().into_iter().flat_map(PodCidr::prefixes)
    }

    /// Returns the node's primary source address for packets to pods, which is the first of
    /// [`PodNetwork::routers`].
    pub(crate) fn router(self) -> IpAddr {
        match self {
            Self::Cidr(cidr) => cidr.router(),
            Self::Chained { first, .. } => first,
        }
    }

    /// Returns the source IPs that the node uses for its own packets to pods, one per IP family.
    pub(crate) fn routers(self) -> Vec<IpAddr> {
        match self {
            Self::Cidr(cidr) => cidr.of_each_family(cidr.router()).collect(),
            Self::Chained { first, second } => [first].into_iter().chain(second).collect(),
        }
    }

    /// Returns the addresses to which other nodes send health probes, one per IP family.
    pub(crate) fn health(self) -> Vec<IpAddr> {
        self.cidr().map_or_else(
            || self.routers(),
            |cidr| cidr.of_each_family(cidr.health()).collect(),
        )
    }

    /// Returns whether the pod network supports the IP family of `address`.
    pub(crate) fn has_family_of(self, address: IpAddr) -> bool {
        self.routers()
            .iter()
            .any(|router| router.is_ipv4() == address.is_ipv4())
    }

    pub(crate) fn has_ipv4(self) -> bool {
        self.router().is_ipv4()
    }

    pub(crate) fn has_ipv6(self) -> bool {
        self.routers().iter().any(IpAddr::is_ipv6)
    }
}

/// Brings up the host end of a pod's veth pair, and adds a neighbour entry for each pod IP.
///
/// # Errors
/// If the kernel rejects one of the configuration steps.
pub(crate) async fn set_up_host_side(
    netlink: &Netlink,
    name: &str,
    addresses: &[IpAddr],
    pod_mac: Mac,
) -> Result<(), NodeNetworkError> {
    let index = netlink.existing(name).await?.index;
    let has_ipv6 = addresses.iter().any(IpAddr::is_ipv6);

    if has_ipv6 {
        sysctl::disable_link_local_address(name)?;
    }
    sysctl::set_ipv6(name, has_ipv6)?;
    sysctl::allow_forwarding_at(name, has_ipv6)?;

    netlink.set_up(index, None).await?;
    for address in addresses {
        netlink.set_neighbour(index, *address, pod_mac).await?;
    }
    Ok(())
}
