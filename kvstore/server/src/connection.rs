//! One connection of a client, after its handshake.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;
use tracing::warn;

use crate::accept::AcceptedStream;
use crate::access::Credentials;
use crate::fair_semaphore::{FairPermit, FairSemaphore};

/// The user name under which a connection counts towards the per-user connection limit. All clients
/// without a certificate count as one user, `None`.
pub(crate) type User = Option<Arc<str>>;

/// A connection with the credentials of its client. The server can close it at any time.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: AcceptedStream,
    credentials: Credentials,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    _permit: FairPermit<User>,
}

impl Connection {
    /// Admits a connection whose certificate the handshake has verified. Canceling `close` closes
    /// it.
    ///
    /// # Errors
    /// Fails if the per-user or the total connection limit is reached.
    pub(crate) fn admit(
        stream: AcceptedStream,
        permits: &FairSemaphore<User>,
        close: CancellationToken,
    ) -> io::Result<Self> {
        let credentials = match &stream {
            AcceptedStream::Plain(_) => Credentials::default(),
            AcceptedStream::Tls { stream, names_user } => {
                let (_, session) = stream.get_ref();
                match session.peer_certificates().and_then(<[_]>::first) {
                    Some(leaf) if *names_user => Credentials::from_certificate(leaf),
                    _ => Credentials::default(),
                }
            }
        };

        let Some(permit) = permits.try_acquire(credentials.user.clone()) else {
            warn!(
                user = credentials.user.as_deref(),
                "closing a connection: too many are open"
            );
            return Err(io::ErrorKind::QuotaExceeded.into());
        };

        Ok(Self {
            stream,
            credentials,
            closed: Box::pin(close.cancelled_owned()),
            _permit: permit,
        })
    }

    pub(crate) const fn has_tls(&self) -> bool {
        matches!(self.stream, AcceptedStream::Tls { .. })
    }

    pub(crate) const fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Returns the application protocol that was selected in the TLS handshake, if any.
    pub(crate) fn protocol(&self) -> Option<&[u8]> {
        match &self.stream {
            AcceptedStream::Plain(_) => None,
            AcceptedStream::Tls { stream, .. } => stream.get_ref().1.alpn_protocol(),
        }
    }

    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.closed.as_mut().poll(context).is_ready() {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the server has stopped",
            ));
        }
        Ok(())
    }
}

impl Connected for Connection {
    type ConnectInfo = Credentials;

    fn connect_info(&self) -> Credentials {
        self.credentials.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        match &mut self.stream {
            AcceptedStream::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            AcceptedStream::Tls { stream, .. } => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        match &mut self.stream {
            AcceptedStream::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            AcceptedStream::Tls { stream, .. } => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        match &mut self.stream {
            AcceptedStream::Plain(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            AcceptedStream::Tls { stream, .. } => {
                Pin::new(stream).poll_write_vectored(context, slices)
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.stream {
            AcceptedStream::Plain(stream) => stream.is_write_vectored(),
            AcceptedStream::Tls { stream, .. } => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        match &mut self.stream {
            AcceptedStream::Plain(stream) => Pin::new(stream).poll_flush(context),
            AcceptedStream::Tls { stream, .. } => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        match &mut self.stream {
            AcceptedStream::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            AcceptedStream::Tls { stream, .. } => Pin::new(stream).poll_shutdown(context),
        }
    }
}
