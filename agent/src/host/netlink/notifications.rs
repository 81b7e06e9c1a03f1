//! Notices changes of the node's network.

use std::future::pending;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use rtnetlink::{MulticastGroup, new_multicast_connection};
use tokio_util::task::AbortOnDropHandle;

use super::NetlinkError;

/// Notifications of the kernel.
pub(crate) struct Notifications {
    messages: BoxStream<'static, ()>,
    _connection: AbortOnDropHandle<()>,
}

impl Notifications {
    /// Notices new and removed addresses. Connects in the network namespace of the calling thread.
    pub(crate) fn of_addresses() -> Result<Self, NetlinkError> {
        Self::of(&[MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr])
    }

    /// Notices changed interfaces and routing rules instead.
    pub(crate) fn of_links_and_rules() -> Result<Self, NetlinkError> {
        Self::of(&[
            MulticastGroup::Link,
            MulticastGroup::Ipv4Rule,
            MulticastGroup::Ipv6Rule,
        ])
    }

    fn of(groups: &[MulticastGroup]) -> Result<Self, NetlinkError> {
        let (connection, _, messages) = new_multicast_connection(groups)
            .map_err(|source| NetlinkError::new("watch the network", source))?;
        Ok(Self {
            messages: messages.map(drop).boxed(),
            _connection: AbortOnDropHandle::new(tokio::spawn(connection)),
        })
    }

    /// Waits for the next change. Never returns if the kernel ends the connection.
    pub(crate) async fn changed(&mut self) {
        if self.messages.next().await.is_none() {
            pending::<()>().await;
        }
    }
}
