//! Calls a service once, with a new connection and an optional HTTP request, or keeps a long-lived
//! connection to it open.

use std::error::Error;
use std::io;
use std::net::{SocketAddr, TcpStream as StdStream};
use std::pin::pin;
use std::time::Duration;

use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, Connection, SendRequest};
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper::http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use landbridge_api::load::Outcome;
use landbridge_bpf_loader::ConnectedSockets;
use landbridge_daemon::chain;
use rustix::io::Errno;
use rustix::net::sockopt::{
    set_socket_keepalive, set_socket_linger, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl,
    socket_cookie,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

pub(super) struct Target {
    /// Cluster IP and port of the service.
    pub(super) address: SocketAddr,
    pub(super) host: String,
    /// The path of the HTTP request, or `None` to only open a TCP connection.
    pub(super) path: Option<PathAndQuery>,
    pub(super) timeout: Duration,
}

/// The read buffer limit per response. Backends in other clusters are not trusted, and many calls
/// are open at a time.
const MAX_BUFFER_BYTES: usize = 32 << 10;

/// Time between two requests on a long-lived connection.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

type AnyError = Box<dyn Error + Send + Sync>;

/// The result of one load test call to a service, or of a long-lived connection that broke.
#[derive(Debug)]
pub(super) struct CallResult {
    pub(super) start: Instant,
    pub(super) duration: Duration,
    pub(super) outcome: Outcome,
    /// The HTTP status code, or 0 if no HTTP response was received.
    pub(super) status: u16,
    /// The service backend that the BPF load balancer selected for this call, if known.
    pub(super) backend: Option<SocketAddr>,
}

impl Target {
    pub(super) async fn call(&self, connected: &ConnectedSockets) -> CallResult {
        let start = Instant::now();
        let (connecting, backend) = open(self.address, connected);
        let exchanged = async { self.exchange(connecting?).await };
        let exchanged = timeout(self.timeout, exchanged).await;

        let (outcome, status) = match exchanged {
            Err(_) => (Outcome::Timeout, 0),
            Ok(Err(error)) => (outcome(&*error), 0),
            Ok(Ok(status)) if status >= 500 => (Outcome::HttpError, status),
            Ok(Ok(status)) => (Outcome::Success, status),
        };
        CallResult {
            start,
            duration: start.elapsed(),
            outcome,
            status,
            backend,
        }
    }

    /// Waits until the TCP connection is established, sends the HTTP request and reads the whole
    /// response. Returns the HTTP status code, or 0 if no request is configured.
    async fn exchange(&self, stream: TcpStream) -> Result<u16, AnyError> {
        established(&stream).await?;
        let Some(path) = &self.path else { return Ok(0) };

        let (mut sender, connection) = handshake(stream).await?;
        let mut response = pin!(self.request(&mut sender, path, "close"));
        tokio::select! {
                    biased;
                    response = &mut response => response,
                    ended = connection => {
                        ended?;
        // The server may close the connection right after responding, so finish reading.
                        response.await
                    }
                }
    }

    async fn request(
        &self,
        sender: &mut SendRequest<Empty<Bytes>>,
        path: &PathAndQuery,
        connection: &str,
    ) -> Result<u16, AnyError> {
        let request = hyper::Request::builder()
            .uri(path.as_str())
            .header(HOST, &self.host)
            .header(USER_AGENT, "landbridge-drill")
            .header(CONNECTION, connection)
            .body(Empty::new())?;

        let response = sender.send_request(request).await?;
        let status = response.status().as_u16();
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            frame?;
        }
        Ok(status)
    }

    /// Keeps a connection open until it breaks. Reconnects if the connection cannot be established
    /// or if the server closes it gracefully.
    pub(super) async fn hold(&self, connected: &ConnectedSockets) -> CallResult {
        loop {
            let (connecting, backend) = open(self.address, connected);
            if let Ok(stream) = connecting
                && matches!(
                    timeout(self.timeout, established(&stream)).await,
                    Ok(Ok(()))
                )
            {
                let mut last_alive = Instant::now();
                let held = match &self.path {
                    Some(path) => self.keep_requesting(stream, path, &mut last_alive).await,
                    None => keep_idle(&stream, &mut last_alive).await,
                };
                if let Err(error) = held {
                    return CallResult {
                        start: last_alive,
                        duration: last_alive.elapsed(),
                        outcome: outcome(&*error),
                        status: 0,
                        backend,
                    };
                }
            }

            sleep(REQUEST_INTERVAL).await;
        }
    }

    /// Sends HTTP requests on a long-lived connection until the server closes it gracefully. Stores
    /// the time of the latest response in `last_alive`.
    async fn keep_requesting(
        &self,
        stream: TcpStream,
        path: &PathAndQuery,
        last_alive: &mut Instant,
    ) -> Result<(), AnyError> {
        let (mut sender, connection) = handshake(stream).await?;
        let requests = async {
            while sender.ready().await.is_ok() {
                timeout(self.timeout, self.request(&mut sender, path, "keep-alive"))
                    .await
                    .map_err(io::Error::from)??;
                *last_alive = Instant::now();
                sleep(REQUEST_INTERVAL).await;
            }
            Ok(())
        };

        tokio::select! {
            biased;
            ended = requests => ended,
            ended = connection => Ok(ended?),
        }
    }
}

async fn established(stream: &TcpStream) -> Result<(), AnyError> {
    stream.writable().await?;
    if let Some(error) = stream.take_error()? {
        return Err(error.into());
    }
    // Close with a TCP reset, because sockets in `TIME_WAIT` would use up the node's ports.
    Ok(set_socket_linger(stream, Some(Duration::ZERO))?)
}

async fn handshake(
    stream: TcpStream,
) -> hyper::Result<(
    SendRequest<Empty<Bytes>>,
    Connection<TokioIo<TcpStream>, Empty<Bytes>>,
)> {
    http1::Builder::new()
        .max_buf_size(MAX_BUFFER_BYTES)
        .handshake(TokioIo::new(stream))
        .await
}

/// Waits until the server closes an idle connection or stops answering TCP keepalive probes. No
/// data is sent, because the application protocol is unknown.
///
/// If the connection breaks, sets `last_alive` to the estimated time at which it last worked.
async fn keep_idle(stream: &TcpStream, last_alive: &mut Instant) -> Result<(), AnyError> {
    const PROBES: u32 = 2;
    const SECOND: Duration = Duration::from_secs(1);
    set_tcp_keepidle(stream, SECOND)?;
    set_tcp_keepintvl(stream, SECOND)?;
    set_tcp_keepcnt(stream, PROBES)?;
    set_socket_keepalive(stream, true)?;

    loop {
        // Wait for errors explicitly, because an error alone does not make a socket readable.
        stream.ready(Interest::READABLE | Interest::ERROR).await?;
        let read = stream
            .take_error()?
            .map_or_else(|| stream.try_read(&mut [0; 1024]), Err);
        match read {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                let silence = if error.kind() == io::ErrorKind::TimedOut {
                    SECOND * (PROBES + 1)
                } else {
                    Duration::ZERO
                };
                *last_alive = Instant::now().checked_sub(silence).unwrap_or(*last_alive);
                return Err(error.into());
            }
            // Pause between reads, so that a server that keeps sending cannot keep the agent busy.
            _ => sleep(REQUEST_INTERVAL).await,
        }
    }
}

/// Starts to connect to a service, and returns the backend that the kernel has selected.
fn open(
    address: SocketAddr,
    connected: &ConnectedSockets,
) -> (io::Result<TcpStream>, Option<SocketAddr>) {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = match socket_with(family, SocketType::STREAM, flags, None) {
        Ok(socket) => socket,
        Err(error) => return (Err(error.into()), None),
    };
    let connecting = connect(&socket, &address);

    // Look up the selected backend now, because the kernel forgets it when the socket is closed.
    let translation = socket_cookie(&socket).ok().and_then(|cookie| {
        connected
            .translation(cookie)
            .inspect_err(|error| {
                debug!(
                    error = chain(error),
                    "cannot determine the backend of a call"
                );
            })
            .ok()?
    });
    let backend = translation.map(|translation| {
        SocketAddr::new(
            translation.backend.into(),
            u16::from_be_bytes(translation.backend_port),
        )
    });

    let stream = match connecting {
        Ok(()) | Err(Errno::INPROGRESS) => TcpStream::from_std(StdStream::from(socket)),
        Err(error) => Err(error.into()),
    };
    (stream, backend)
}

/// Classifies the error of a failed service call, for example as refused, reset or timed out.
fn outcome(error: &(dyn Error + 'static)) -> Outcome {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    let known_outcome = causes.find_map(|error| {
        if error
            .downcast_ref()
            .is_some_and(hyper::Error::is_incomplete_message)
        {
            return Some(Outcome::Reset);
        }
        match error.downcast_ref::<io::Error>()?.kind() {
            // On old kernels, connecting to a service without backends fails with `EPERM`, so count
            // that error as a refused connection.
            io::ErrorKind::ConnectionRefused | io::ErrorKind::PermissionDenied => {
                Some(Outcome::Refused)
            }
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::UnexpectedEof => Some(Outcome::Reset),
            io::ErrorKind::TimedOut => Some(Outcome::Timeout),
            io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
                Some(Outcome::Unreachable)
            }
            _ => None,
        }
    });
    known_outcome.unwrap_or(Outcome::Other)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    async fn exchange(address: SocketAddr, path: Option<&'static str>) -> Result<u16, Outcome> {
        let target = Target {
            address,
            host: "cart.shop".to_owned(),
            path: path.map(PathAndQuery::from_static),
            timeout: Duration::from_secs(5),
        };
        let stream = TcpStream::connect(address)
            .await
            .map_err(|error| outcome(&error))?;
        target
            .exchange(stream)
            .await
            .map_err(|error| outcome(&*error))
    }

    #[tokio::test]
    async fn responses_and_errors_are_told_apart() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let responses = [
            "HTTP/1.1 503 Busy\r\nContent-Length: 2\r\n\r\nno",
            "",
            "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf",
        ];
        let serving = thread::spawn(move || {
            for response in responses {
                let (mut stream, _) = server.accept().unwrap();
                let read = stream.read(&mut [0; 1024]).unwrap();
                assert!(read > 0);
                stream.write_all(response.as_bytes()).unwrap();
            }
        });
        assert_eq!(exchange(address, Some("/")).await, Ok(503));
        assert_eq!(
            exchange(address, Some("/")).await,
            Err(Outcome::Reset),
            "no response"
        );
        assert_eq!(
            exchange(address, Some("/")).await,
            Err(Outcome::Reset),
            "half a response"
        );
        serving.join().unwrap();
        assert_eq!(exchange(address, None).await, Err(Outcome::Refused));
    }
}
