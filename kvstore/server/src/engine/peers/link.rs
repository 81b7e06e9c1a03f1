//! A connection between members: TCP or a Unix socket, with or without TLS.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, UnixStream, lookup_host};
use tokio::time::{Sleep, sleep};
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use super::partition::{Direction, Partition};
use super::tls;
use super::traffic::ByteCounter;
use crate::platform::Platform;
use crate::tls::describe;
use crate::tls_settings::PeerTls;

/// How often a connection blocked by a simulated network partition checks whether it can resume.
const PARTITION_CHECK_INTERVAL: Duration = Duration::from_millis(10);

pub(super) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// A connection to another member that closes when the local engine stops.
pub(super) struct Link {
    transport: Box<dyn Transport>,
    stopped: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The simulated network partition that may block this connection, and the remote member's ID.
    partition: Option<(Partition, u64)>,
    next_check: Option<Pin<Box<Sleep>>>,
    counter: ByteCounter,
}

impl Link {
    pub(super) fn new(transport: impl Transport + 'static, stop: CancellationToken) -> Self {
        Self {
            transport: Box::new(transport),
            stopped: Box::pin(stop.cancelled_owned()),
            partition: None,
            next_check: None,
            counter: ByteCounter::default(),
        }
    }

    pub(super) fn with_counter(mut self, counter: ByteCounter) -> Self {
        self.counter = counter;
        self
    }

    /// Allows a simulated network partition to block this connection to `member`.
    pub(super) fn with_partition(mut self, partition: Partition, member: u64) -> Self {
        self.partition = Some((partition, member));
        self
    }

    /// Returns `Ready` when no simulated partition blocks the connection. Fails if the engine has
    /// stopped.
    fn poll_open(
        &mut self,
        direction: Direction,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.stopped.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        let Some((partition, member)) = &self.partition else {
            return Poll::Ready(Ok(()));
        };
        while partition.is_cut(*member, direction) {
            let next_check = self
                .next_check
                .get_or_insert_with(|| Box::pin(sleep(PARTITION_CHECK_INTERVAL)));
            match next_check.as_mut().poll(context) {
                Poll::Ready(()) => self.next_check = None,
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Connects to a member by trying each of its peer URLs in order.
///
/// # Errors
/// If all URLs fail, returns the error for the last URL.
pub(super) async fn dial(
    urls: &[String],
    tls: Option<&PeerTls>,
    platform: &Platform,
    stop: &CancellationToken,
) -> io::Result<Link> {
    #[cfg(test)]
    if let Some(host) = &platform.simulated {
        return Ok(Link::new(host.dial(urls).await?, stop.clone()));
    }
    let _ = platform;

    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the member has no known URL");
    for url in urls {
        match dial_url(url, tls, stop).await {
            Ok(link) => return Ok(link),
            Err(error) => {
                last_error = io::Error::new(
                    error.kind(),
                    format!("{url}: {}", describe(&error, "server")),
                );
            }
        }
    }
    Err(last_error)
}

/// Connects to one peer URL over a Unix socket, plain TCP or TLS, depending on the URL scheme.
async fn dial_url(url: &str, tls: Option<&PeerTls>, stop: &CancellationToken) -> io::Result<Link> {
    let invalid = |reason: &str| io::Error::new(io::ErrorKind::InvalidInput, reason.to_owned());
    let (scheme, address) = url
        .split_once("://")
        .ok_or_else(|| invalid("invalid URL"))?;
    match scheme {
        "unix" => Ok(Link::new(UnixStream::connect(address).await?, stop.clone())),
        "http" => Ok(Link::new(connect(address, None).await?, stop.clone())),
        "https" => {
            let tls = tls
                .ok_or_else(|| invalid("no peer certificate is configured"))?
                .clone();
            let uri: http::Uri = url.parse().map_err(|_| invalid("invalid URL"))?;
            let host = uri.host().ok_or_else(|| invalid("the URL has no host"))?;
            // Strip the brackets around an IPv6 address, which a TLS server name must not have.
            let host = host
                .trim_start_matches('[')
                .trim_end_matches(']')
                .to_owned();
            let name = ServerName::try_from(host).map_err(|_| invalid("invalid host name"))?;

            let tcp = connect(address, tls.local_address).await?;
            // Read the certificates for each connection, so that replacing them needs no restart.
            let config = tokio::task::spawn_blocking(move || tls::client_config(&tls));
            let config = config
                .await
                .map_err(io::Error::other)?
                .map_err(io::Error::other)?;
            let stream = TlsConnector::from(Arc::new(config))
                .connect(name, tcp)
                .await?;
            Ok(Link::new(stream, stop.clone()))
        }
        _ => Err(invalid("unknown scheme, use http, https or unix")),
    }
}

async fn connect(address: &str, local_ip: Option<IpAddr>) -> io::Result<TcpStream> {
    let address = address.trim_end_matches('/');
    let tcp = match local_ip {
        None => TcpStream::connect(address).await?,
        Some(local_ip) => connect_from(address, local_ip).await?,
    };
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// Opens a TCP connection to `address`, with `local_ip` as the source IP.
async fn connect_from(address: &str, local_ip: IpAddr) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(
        io::ErrorKind::AddrNotAvailable,
        format!("no address is reachable from {local_ip}"),
    );
    for remote_address in lookup_host(address)
        .await?
        .filter(|remote_address| remote_address.is_ipv4() == local_ip.is_ipv4())
    {
        let socket = if remote_address.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        socket.bind(SocketAddr::new(local_ip, 0))?;
        match socket.connect(remote_address).await {
            Ok(tcp) => return Ok(tcp),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

impl Connected for Link {
    type ConnectInfo = ByteCounter;

    fn connect_info(&self) -> ByteCounter {
        self.counter.clone()
    }
}

impl AsyncRead for Link {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.poll_open(Direction::From, context) {
            Poll::Ready(Ok(())) => {
                let filled_before = buffer.filled().len();
                let read = Pin::new(&mut self.transport).poll_read(context, buffer);
                self.counter
                    .add_received(buffer.filled().len() - filled_before);
                // Describe read errors like TLS handshake errors, because with TLS 1.3 the server
                // rejects a client certificate only after the handshake.
                read.map_err(|error| io::Error::new(error.kind(), describe(&error, "server")))
            }
            other => other,
        }
    }
}

impl AsyncWrite for Link {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.poll_open(Direction::To, context) {
            Poll::Ready(Ok(())) => {
                let written = Pin::new(&mut self.transport).poll_write(context, bytes);
                self.counter.count_written(written)
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => Poll::Pending,
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.poll_open(Direction::To, context) {
            Poll::Ready(Ok(())) => {
                let written = Pin::new(&mut self.transport).poll_write_vectored(context, slices);
                self.counter.count_written(written)
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => Poll::Pending,
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(context)
    }
}
