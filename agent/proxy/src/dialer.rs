//! Opens connections to servers: plain, with mTLS in the name of a pod, or with a Gateway's TLS.

use std::error::Error;
use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::events::Details;

use crate::authorization::Security;
use crate::events::{Recorder, printable_reason};
use crate::mtls::{Authenticator, HandshakeError, Peer, is_rejection};
use crate::quota::{Account, Priority, TlsMemory};
use crate::routes::BackendTls;
use crate::sockets::{self, Origin};
use crate::transport::{self, Transport};

/// Opens TCP connections. Tests replace the kernel with pipes in memory.
pub(crate) trait Network: Send + Sync {
    /// Opens a TCP connection to the server address in `ends`, with the client's IP as the source.
    fn connect(&self, ends: Intercepted, origin: Origin) -> BoxFuture<'_, io::Result<Transport>>;
}

/// Opens real TCP connections in the network namespace of the proxy.
pub(crate) struct KernelNetwork;

pub(crate) struct Dialer {
    network: Box<dyn Network>,
    pub(crate) authenticator: Authenticator,
    recorder: Recorder,
}

/// A server, and how to connect to it.
#[derive(Clone)]
pub(crate) struct Hop {
    pub(crate) ends: Intercepted,
    pub(crate) method: DialMethod,
    /// The quotas that a new connection counts against, even if a pool keeps it for other clients.
    pub(crate) account: Arc<Account>,
}

#[derive(Clone)]
pub(crate) enum DialMethod {
    /// Connect on behalf of the client, from the client's IP.
    AsClient,
    /// Connect on behalf of the client, using mTLS with the client's certificate.
    WithMtls,
    AsGateway,
    /// Connect from a Gateway, with the TLS settings of a `BackendTLSPolicy`.
    AsGatewayWithTls(Arc<BackendTls>),
}

/// An open connection to a server.
pub(crate) struct Dialed {
    pub(crate) transport: Transport,
    /// The authenticated server, if the connection has mTLS.
    pub(crate) peer: Option<Peer>,
}

/// The reason why connecting to a server failed. In each case, the server has received no
/// application data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DialError {
    Refused,
    Unanswered,
    /// The TLS handshake with the server has failed. The string describes the cause.
    Handshake(String),
    /// The pod on this node has no valid certificate for mTLS, for this reason.
    NoCertificate(String),
    /// The proxy has run out of ports, file descriptors or memory quota, which is not the server's
    /// fault.
    Exhausted,
}

impl Network for KernelNetwork {
    fn connect(&self, ends: Intercepted, origin: Origin) -> BoxFuture<'_, io::Result<Transport>> {
        Box::pin(async move {
            transport::tcp(
                sockets::connect(ends, origin).await?,
                transport::Remote::Server,
            )
        })
    }
}

impl DialMethod {
    pub(crate) const fn security(&self) -> Security {
        match self {
            Self::WithMtls => Security::Mtls,
            Self::AsClient | Self::AsGateway | Self::AsGatewayWithTls(_) => Security::Plain,
        }
    }

    pub(crate) const fn origin(&self) -> Origin {
        match self {
            Self::AsClient | Self::WithMtls => Origin::Client,
            Self::AsGateway | Self::AsGatewayWithTls(_) => Origin::Gateway,
        }
    }
}

impl Dialer {
    pub(crate) fn new(
        network: Box<dyn Network>,
        authenticator: Authenticator,
        recorder: Recorder,
    ) -> Self {
        Self {
            network,
            authenticator,
            recorder,
        }
    }

    /// Waits briefly until a new pod or Gateway has its mTLS certificate. Call this before starting
    /// the connect timeout, so that the wait does not count as a server failure.
    pub(crate) async fn prepare(&self, hop: &Hop) {
        if !matches!(hop.method, DialMethod::AsClient) {
            self.authenticator.wait_for_certificate(&hop.ends).await;
        }
    }

    /// Connects to a server, and completes the TLS or mTLS handshake if `hop` requires one.
    pub(crate) async fn dial(&self, hop: &Hop) -> Result<Dialed, DialError> {
        let transport = self.open(hop).await?;
        self.secure(hop, transport).await
    }

    /// Opens the TCP connection to the server in `hop`, without starting TLS.
    pub(crate) async fn open(&self, hop: &Hop) -> Result<Transport, DialError> {
        // Check that a Gateway is ready for mTLS before connecting. The datapath redirects the
        // Gateway's connection through the proxy a second time to add mTLS, and a failure at that
        // stage would be mistaken for a reset by the backend.
        if hop.method.origin() == Origin::Gateway && self.authenticator.is_required(&hop.ends) {
            Box::pin(self.authenticator.ready(&hop.ends)).await?;
        }

        Ok(self.network.connect(hop.ends, hop.method.origin()).await?)
    }

    /// Completes the required TLS or mTLS handshake on a server connection that is already open.
    pub(crate) async fn secure(
        &self,
        hop: &Hop,
        transport: Transport,
    ) -> Result<Dialed, DialError> {
        match &hop.method {
            DialMethod::AsClient | DialMethod::AsGateway => Ok(Dialed {
                transport,
                peer: None,
            }),
            DialMethod::WithMtls => {
                let memory = TlsMemory::reserve(&hop.account, Priority::Established)?;
                let handshake = self.authenticator.connect(&hop.ends, transport);
                let (transport, peer) = Box::pin(handshake).await?;
                Ok(Dialed {
                    transport: memory.finish_handshake(transport),
                    peer: Some(peer),
                })
            }
            DialMethod::AsGatewayWithTls(tls) => {
                let memory = TlsMemory::reserve(&hop.account, Priority::Established)?;
                match Box::pin(tls.connect(transport)).await {
                    Ok(transport) => Ok(Dialed {
                        transport: memory.finish_handshake(transport),
                        peer: None,
                    }),
                    Err(error) => {
                        let reason = printable_reason(&error);
                        self.recorder.note_denied(hop.ends, || Details::TlsFailed {
                            reason: reason.clone(),
                        });
                        Err(DialError::Handshake(reason))
                    }
                }
            }
        }
    }
}

impl DialError {
    /// Searches the causes of a connection error for the server's rejection of the client
    /// certificate, and returns that rejection as a handshake error.
    pub(crate) fn behind(error: &(dyn Error + 'static)) -> Option<Self> {
        std::iter::successors(Some(error), |&error| error.source())
            .filter_map(|cause| cause.downcast_ref::<io::Error>())
            .find(|cause| is_rejection(cause))
            .map(|rejection| Self::Handshake(printable_reason(rejection)))
    }

    /// Whether the server or the network caused the error. Only such errors count towards ejecting
    /// the server from load balancing.
    pub(crate) const fn is_fault_of_server(&self) -> bool {
        match self {
            Self::Refused | Self::Unanswered | Self::Handshake(_) => true,
            Self::NoCertificate(_) | Self::Exhausted => false,
        }
    }
}

impl From<HandshakeError> for DialError {
    fn from(error: HandshakeError) -> Self {
        if error.lacks_own_certificate {
            Self::NoCertificate(error.reason)
        } else {
            Self::Handshake(error.reason)
        }
    }
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        if sockets::is_refusal(&error) {
            Self::Refused
        } else if error.kind() == io::ErrorKind::TimedOut {
            Self::Unanswered
        } else {
            Self::Exhausted
        }
    }
}

impl From<DialError> for io::Error {
    fn from(error: DialError) -> Self {
        match error {
            DialError::Refused => io::ErrorKind::ConnectionRefused.into(),
            DialError::Unanswered => io::ErrorKind::TimedOut.into(),
            DialError::Handshake(reason) | DialError::NoCertificate(reason) => {
                Self::new(io::ErrorKind::PermissionDenied, reason)
            }
            DialError::Exhausted => {
                Self::other("the proxy has no free port, file descriptor or memory quota")
            }
        }
    }
}
