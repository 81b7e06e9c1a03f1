//! Connections to services whose packets are translated, because no socket program saw the `connect()`.
//!
//! Each connection has two entries: one for requests (service to backend) and one for replies (backend to
//! service).

use crate::Address;

/// A connection in one direction. Key of the `SERVICE_FLOWS` map, a `BPF_MAP_TYPE_LRU_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceFlowKey {
    /// A pod of this node, or a client outside of the mesh.
    pub client: Address,
    /// The service in the entry for requests, the backend in the entry for replies.
    pub server: Address,
    /// Network byte order.
    pub client_port: [u8; 2],
    pub server_port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// [`ServiceFlowKey::TO_SERVICE`] or [`ServiceFlowKey::FROM_BACKEND`].
    pub direction: u8,
    /// [`Endpoint::tag`](crate::Endpoint::tag) of the client, so that a new pod does not inherit the
    /// connections of an earlier one with the same address; 0 for an external client.
    pub endpoint_tag: u16,
}

impl ServiceFlowKey {
    /// Requests: `server` is the service.
    pub const TO_SERVICE: u8 = 0;
    /// Replies: `server` is the backend.
    pub const FROM_BACKEND: u8 = 1;
}

/// The address that replaces [`ServiceFlowKey::server`]. Value of the `SERVICE_FLOWS` map.
///
/// It is valid as long as `CONNECTIONS` has the connection between client and backend.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceFlow {
    /// The backend in the entry for requests, the service in the entry for replies.
    pub address: Address,
    /// Network byte order.
    pub port: [u8; 2],
    /// The port that replaces [`ServiceFlowKey::client_port`], or [`ServiceFlow::SAME_PORT`]. The
    /// request entry holds the port that the backend sees, and the reply entry holds the client's
    /// original port.
    pub client_port: [u8; 2],
    /// Position of the backend among the service's backends when it was selected, maybe with [`ServiceFlow::DSR`] and
    /// [`ServiceFlow::STANDBY`]; or [`ServiceFlow::REDIRECTED`].
    pub position: u32,
}

impl ServiceFlow {
    /// The backend sees the client's own port.
    pub const SAME_PORT: [u8; 2] = [0; 2];

    /// The position in the entry of a connection that has left its first backend during the handshake, or that another node
    /// has sent here for direct server return.
    pub const REDIRECTED: u32 = u32::MAX;

    /// A flag in the `position` field for direct server return, where replies bypass this node. It
    /// is stored per connection, so that the connection keeps its path if the service changes.
    pub const DSR: u32 = 1 << 30;

    /// A flag in the position: the backend is a [standby](crate::Backend::is_standby) backend, which replaces an ejected backend.
    pub const STANDBY: u32 = 1 << 29;

    /// Whether it has the flag [`ServiceFlow::STANDBY`].
    #[inline]
    #[must_use]
    pub const fn is_standby(&self) -> bool {
        (self.position & !Self::DSR) >> Self::STANDBY.trailing_zeros() == 1
    }

    /// Whether it has the flag [`ServiceFlow::DSR`].
    #[inline]
    #[must_use]
    pub const fn has_dsr(&self) -> bool {
        self.position >> Self::DSR.trailing_zeros() == 1
    }

    /// The port of the client after the translation, if it is `before` now.
    #[inline]
    #[must_use]
    pub const fn client_port_or(&self, before: [u8; 2]) -> [u8; 2] {
        if u16::from_ne_bytes(self.client_port) == 0 {
            before
        } else {
            self.client_port
        }
    }
}
