//! Addresses for which the kernel answers ARP requests and neighbour solicitations.

use std::net::IpAddr;

use futures_util::TryStreamExt;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rustix::io::Errno;

use super::{Netlink, NetlinkError, PROTOCOL, errno, failed};

impl Netlink {
    /// Returns the interface index and the address of each proxy neighbour entry that the agent
    /// owns.
    pub(crate) async fn proxy_neighbours(&self) -> Result<Vec<(u32, IpAddr)>, NetlinkError> {
        let request = self.handle.neighbours().get().proxies().execute();
        let messages: Vec<_> = request
            .try_collect()
            .await
            .map_err(failed("list proxy neighbours"))?;

        let agent_entries = messages.into_iter().filter(|entry| {
            entry.header.flags.contains(NeighbourFlags::Proxy)
                && entry
                    .attributes
                    .contains(&NeighbourAttribute::Protocol(PROTOCOL))
        });
        let address = |attributes: &[NeighbourAttribute]| {
            attributes.iter().find_map(|attribute| match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => {
                    Some((*address).into())
                }
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => {
                    Some((*address).into())
                }
                _ => None,
            })
        };

        Ok(agent_entries
            .filter_map(|entry| Some((entry.header.ifindex, address(&entry.attributes)?)))
            .collect())
    }

    /// Adds a proxy neighbour entry if it is missing. The entry stays until the interface goes
    /// down.
    pub(crate) async fn add_proxy_neighbour(
        &self,
        index: u32,
        address: IpAddr,
    ) -> Result<(), NetlinkError> {
        let mut request = self
            .handle
            .neighbours()
            .add(index, address)
            .flags(NeighbourFlags::Proxy)
            .replace();
        request
            .message_mut()
            .attributes
            .push(NeighbourAttribute::Protocol(PROTOCOL));
        let outcome = request.execute().await;
        outcome.map_err(failed(format!("answer for {address} at interface {index}")))
    }

    /// Removes a proxy neighbour entry, if it exists.
    pub(crate) async fn remove_proxy_neighbour(
        &self,
        index: u32,
        address: IpAddr,
    ) -> Result<(), NetlinkError> {
        let mut message = NeighbourMessage::default();
        let (family, destination) = match address {
            IpAddr::V4(address) => (AddressFamily::Inet, NeighbourAddress::Inet(address)),
            IpAddr::V6(address) => (AddressFamily::Inet6, NeighbourAddress::Inet6(address)),
        };
        message.header.family = family;
        message.header.ifindex = index;
        message.header.state = NeighbourState::Permanent;
        message.header.flags = NeighbourFlags::Proxy;
        message
            .attributes
            .push(NeighbourAttribute::Destination(destination));

        match self.handle.neighbours().del(message).execute().await {
            Err(error) if !matches!(errno(&error), Some(Errno::NOENT | Errno::NODEV)) => Err(
                failed(format!("stop answering for {address} at interface {index}"))(error),
            ),
            _ => Ok(()),
        }
    }
}
