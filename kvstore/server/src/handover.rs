//! Hands connections for a protocol that is not etcd's to the program that embeds the store.
//!
//! A client selects [`TUNNEL_PROTOCOL`] or [`TRANSIT_PROTOCOL`] in its TLS handshake (ALPN, RFC 7301).
//! Its certificate is verified, and its connection counts towards the limits, as for any other
//! client. So the embedding program needs no port of its own.

use std::fmt::Debug;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::accept::READY_CONNECTIONS;
use crate::access::{AccessRules, Credentials};
use crate::connection::Connection;

/// The ALPN name of the protocol whose connections are handed over.
pub const TUNNEL_PROTOCOL: &[u8] = b"landbridge-tunnel/1";
/// The ALPN name of a tunnel that the embedding program passes on to another cluster.
pub const TRANSIT_PROTOCOL: &[u8] = b"landbridge-transit/1";

/// The way by which connections leave the server. Without a receiver, they are closed.
#[derive(Clone, Debug, Default)]
pub struct Handover(Arc<Mutex<Option<mpsc::Sender<TunnelConnection>>>>);

impl Handover {
    /// Returns the queue of future connections. An earlier receiver gets no more.
    pub fn receive(&self) -> mpsc::Receiver<TunnelConnection> {
        let (sender, receiver) = mpsc::channel(READY_CONNECTIONS);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        receiver
    }

    /// Takes `connection` if its client has selected a tunnel protocol, and returns it otherwise.
    pub(crate) fn filter(&self, connection: Connection) -> Option<Connection> {
        if !matches!(
            connection.protocol(),
            Some(TUNNEL_PROTOCOL | TRANSIT_PROTOCOL)
        ) {
            return Some(connection);
        }

        if let Some(sender) = &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            // If the queue is full, the connection is closed and the client tries again.
            let _ = sender.try_send(TunnelConnection(connection));
        }
        None
    }
}

/// A connection whose client has selected a tunnel protocol.
#[derive(Debug)]
pub struct TunnelConnection(Connection);

impl TunnelConnection {
    pub fn client(&self) -> TunnelClient {
        TunnelClient(self.0.credentials().clone())
    }

    /// Whether the client has selected [`TRANSIT_PROTOCOL`].
    pub fn is_transit(&self) -> bool {
        self.0.protocol() == Some(TRANSIT_PROTOCOL)
    }

    pub fn into_stream(self) -> impl AsyncRead + AsyncWrite + Debug + Send + Unpin + 'static {
        self.0
    }
}

/// The client of a [`TunnelConnection`], as its certificate identifies it.
#[derive(Clone, Debug)]
pub struct TunnelClient(Credentials);

impl TunnelClient {
    /// Returns the client's user name if `rules` know that user, and its key is not revoked.
    pub fn authorized_user(&self, rules: &AccessRules) -> Option<&str> {
        let user = self.0.user.as_deref()?;
        let key = self.0.key.as_ref()?;

        let is_authorized = rules.of(Some(user)).is_ok() && !rules.is_revoked(user, key);
        is_authorized.then_some(user)
    }
}
