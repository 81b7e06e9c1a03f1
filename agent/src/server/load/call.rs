//! One call: a new connection, and an HTTP request if there is a path.

use std::error::Error;
use std::io;
use std::net::{SocketAddr, TcpStream as StdStream};
use std::pin::pin;
use std::time::Duration;

use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper::http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use landbridge_api::load::Outcome;
use landbridge_bpf_loader::ConnectedSockets;
use landbridge_daemon::chain;
use rustix::io::Errno;
use rustix::net::sockopt::{set_socket_linger, socket_cookie};
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tracing::debug;

pub(super) struct Target {
    /// Cluster IP and port of the service.
    pub(super) address: SocketAddr,
    pub(super) host: String,
    /// `None` to only open a connection.
    pub(super) path: Option<PathAndQuery>,
    pub(super) timeout: Duration,
}

/// Memory for a response that is being read. Backends of other clusters are not trusted, and many calls are open at a time.
const MAX_BUFFER_BYTES: usize = 32 << 10;

type AnyError = Box<dyn Error + Send + Sync>;

/// The result of a call.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) start: Instant,
    pub(super) duration: Duration,
    pub(super) outcome: Outcome,
    /// Status of the HTTP response, 0 without one.
    pub(super) status: u16,
    /// The backend that the kernel has selected.
    pub(super) backend: Option<SocketAddr>,
}

impl Target {
    pub(super) async fn call(&self, connected: &ConnectedSockets) -> Ended {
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
        Ended { start, duration: start.elapsed(), outcome, status, backend }
    }

    /// Waits for the connection and the whole response. Returns the status of the response.
    async fn exchange(&self, stream: TcpStream) -> Result<u16, AnyError> {
        stream.writable().await?;
        if let Some(error) = stream.take_error()? {
            return Err(error.into());
        }
        // The connection ends with a reset: otherwise the node would soon have no free port.
        set_socket_linger(&stream, Some(Duration::ZERO))?;
        let Some(path) = &self.path else { return Ok(0) };
        let mut http = http1::Builder::new();
        http.max_buf_size(MAX_BUFFER_BYTES);
        let (mut sender, connection) = http.handshake::<_, Empty<Bytes>>(TokioIo::new(stream)).await?;
        let request = hyper::Request::builder()
            .uri(path.as_str())
            .header(HOST, &self.host)
            .header(USER_AGENT, "landbridge-drill")
            .header(CONNECTION, "close")
            .body(Empty::new())?;
        let response = async {
            let response = sender.send_request(request).await?;
            let status = response.status().as_u16();
            let mut body = response.into_body();
            while let Some(frame) = body.frame().await {
                frame?;
            }
            Ok::<_, AnyError>(status)
        };
        let mut response = pin!(response);
        tokio::select! {
            biased;
            response = &mut response => response,
            ended = connection => {
                ended?;
                // The connection may have ended with the response.
                response.await
            }
        }
    }
}

/// Starts to connect to a service, and returns the backend that the kernel has selected.
fn open(address: SocketAddr, connected: &ConnectedSockets) -> (io::Result<TcpStream>, Option<SocketAddr>) {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = match socket_with(family, SocketType::STREAM, flags, None) {
        Ok(socket) => socket,
        Err(error) => return (Err(error.into()), None),
    };
    let connecting = connect(&socket, &address);
    // The kernel forgets the backend when the socket is closed.
    let found = socket_cookie(&socket).ok().and_then(|cookie| {
        connected
            .translation(cookie)
            .inspect_err(|error| debug!(error = chain(error), "backend of a call not found"))
            .ok()?
    });
    let backend =
        found.map(|found| SocketAddr::new(found.backend.into(), u16::from_be_bytes(found.backend_port)));
    let stream = match connecting {
        Ok(()) | Err(Errno::INPROGRESS) => TcpStream::from_std(StdStream::from(socket)),
        Err(error) => Err(error.into()),
    };
    (stream, backend)
}

/// Returns the outcome of a call that has failed.
fn outcome(error: &(dyn Error + 'static)) -> Outcome {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    let found = causes.find_map(|error| {
        if error.downcast_ref().is_some_and(hyper::Error::is_incomplete_message) {
            return Some(Outcome::Reset);
        }
        match error.downcast_ref::<io::Error>()?.kind() {
            // Without a backend, old kernels let the call fail with EPERM.
            io::ErrorKind::ConnectionRefused | io::ErrorKind::PermissionDenied => Some(Outcome::Refused),
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::UnexpectedEof => Some(Outcome::Reset),
            io::ErrorKind::TimedOut => Some(Outcome::Timeout),
            io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => Some(Outcome::Unreachable),
            _ => None,
        }
    });
    found.unwrap_or(Outcome::Other)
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
        let stream = TcpStream::connect(address).await.map_err(|error| outcome(&error))?;
        target.exchange(stream).await.map_err(|error| outcome(&*error))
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
        assert_eq!(exchange(address, Some("/")).await, Err(Outcome::Reset), "no response");
        assert_eq!(exchange(address, Some("/")).await, Err(Outcome::Reset), "half a response");
        serving.join().unwrap();
        assert_eq!(exchange(address, None).await, Err(Outcome::Refused));
    }
}
