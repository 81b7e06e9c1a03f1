//! Notices new and removed addresses of the node.

use std::future::pending;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use rtnetlink::{MulticastGroup, new_multicast_connection};
use tokio_util::task::AbortOnDropHandle;

use super::NetlinkError;

/// Notifications of the kernel about addresses.
pub(crate) struct AddressChanges {
    messages: BoxStream<'static, ()>,
    _connection: AbortOnDropHandle<()>,
}

impl AddressChanges {
    /// Connects in the network namespace of the calling thread.
    pub(crate) fn watch() -> Result<Self, NetlinkError> {
        let groups = [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];
        let (connection, _, messages) = new_multicast_connection(&groups)
            .map_err(|source| NetlinkError::new("watch addresses", source))?;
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
