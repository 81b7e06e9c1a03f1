//! Connections to services whose packets are translated, because no socket program saw the `connect()`.
//!
//! Each connection has two entries: one for requests (service to backend) and one for replies (backend to
//! service).

use crate::Address;

/// A connection in one direction. Key of the `SERVICE_FLOWS` map, a `BPF_MAP_TYPE_LRU_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceFlowKey {
    /// The client's IP address, which belongs to a local pod or to an external client.
    pub client: Address,
    /// The service address if the key matches requests, or the backend address if it matches replies.
    pub server: Address,
    /// The client port, in network byte order.
    pub client_port: [u8; 2],
    pub server_port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// Whether the key matches requests ([`ServiceFlowKey::TO_SERVICE`]) or replies
    /// ([`ServiceFlowKey::FROM_BACKEND`]).
    pub direction: u8,
    /// [`Endpoint::tag`](crate::Endpoint::tag) of the client, so that a new pod does not inherit the
    /// connections of an earlier one with the same address; 0 for an external client.
    pub endpoint_tag: u16,
}

impl ServiceFlowKey {
    /// Marks a key as matching requests, which go from a client to a service address.
    pub const TO_SERVICE: u8 = 0;
    /// The direction of a key that matches a backend's replies to the client.
    pub const FROM_BACKEND: u8 = 1;
}

/// The NAT translation for one direction of a service connection. Value of the `SERVICE_FLOWS` map.
///
/// The translation is valid as long as the connection between client and backend is tracked.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceFlow {
    /// The translated server address: the backend for requests, and the service for replies.
    pub address: Address,
    /// The translated server port, in network byte order.
    pub port: [u8; 2],
    /// The port to which NAT rewrites [`ServiceFlowKey::client_port`], or
    /// [`ServiceFlow::SAME_PORT`] to leave it unchanged. For requests this is the port that the
    /// backend sees, and for replies the client's original port.
    pub client_port: [u8; 2],
    /// The index that the backend had in the service's backend list when it was selected, optionally
    /// with the flags [`ServiceFlow::DSR`] and [`ServiceFlow::STANDBY`]. A redirected connection has
    /// the value [`ServiceFlow::REDIRECTED`] instead.
    pub position: u32,
}

impl ServiceFlow {
    /// The value of `client_port` which means that the client's port is not translated.
    pub const SAME_PORT: [u8; 2] = [0; 2];

    /// Takes the place of the backend index in `position` if the connection was retried on another
    /// backend during its handshake, or if another node selected the backend and forwarded the
    /// connection here for direct server return.
    pub const REDIRECTED: u32 = u32::MAX;

    /// A flag, stored with the backend index in `position`, that marks a connection as using direct
    /// server return, where replies bypass this node. It is stored per connection, so that changing
    /// the service does not reroute open connections.
    pub const DSR: u32 = 1 << 30;

    /// A flag, stored with the backend index in `position`, that marks a connection as having
    /// fallen back to a [standby](crate::BackendRole::STANDBY) backend because outlier detection
    /// ejected the regular backend.
    pub const STANDBY: u32 = 1 << 29;

    /// Returns whether the connection uses a fallback backend because the regular backend was
    /// ejected as unhealthy.
    #[inline]
    #[must_use]
    pub const fn is_standby(&self) -> bool {
        (self.position & !Self::DSR) >> Self::STANDBY.trailing_zeros() == 1
    }

    /// Returns whether the connection uses direct server return.
    #[inline]
    #[must_use]
    pub const fn has_dsr(&self) -> bool {
        self.position >> Self::DSR.trailing_zeros() == 1
    }

    /// Returns the translated client port, or `original_port` if the port is not translated.
    #[inline]
    #[must_use]
    pub const fn client_port_or(&self, original_port: [u8; 2]) -> [u8; 2] {
        if u16::from_ne_bytes(self.client_port) == 0 {
            original_port
        } else {
            self.client_port
        }
    }
}
