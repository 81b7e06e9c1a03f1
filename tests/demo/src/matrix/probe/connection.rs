//! A client's connection in each protocol. No client ever repeats a request that may have reached a backend.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderMap, TE};
use rustls::pki_types::ServerName;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use super::{Failure, Probe, SERVER_NAME, Target};
use crate::matrix::clients::{Backend, Protocol};
use crate::names;

/// A TCP connection, with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Stream for T {}

type Buffered = BufReader<Box<dyn Stream>>;

pub(super) enum Connection {
    Udp(UdpSocket),
    Dns(UdpSocket),
    Lines(Buffered),
    Http {
        stream: Buffered,
        /// Whether the last response had `Connection: close`.
        is_closing: bool,
    },
    Grpc(Channel),
    GrpcStream {
        requests: SendStream<Bytes>,
        responses: RecvStream,
        _channel: Channel,
    },
}

/// An HTTP/2 connection. Dropping it closes the socket.
pub(super) struct Channel {
    calls: SendRequest<Bytes>,
    _driver: JoinSet<Result<(), h2::Error>>,
}

/// The start line and the headers of an HTTP/1.1 message, in lower case.
pub(super) struct Head(String);

impl Connection {
    pub(super) async fn open(probe: &Probe, tls: &TlsConnector) -> Result<Self, Failure> {
        Ok(match probe.protocol {
            Protocol::Udp => Self::Udp(connect_udp(address_of(probe).await?).await?),
            Protocol::Dns => Self::Dns(connect_udp(address_of(probe).await?).await?),
            Protocol::Tcp | Protocol::Tls => Self::Lines(connect(probe, tls).await?),
            Protocol::Http | Protocol::Https => Self::Http {
                stream: connect(probe, tls).await?,
                is_closing: false,
            },
            Protocol::WebSocket => {
                let mut stream = connect(probe, tls).await?;
                let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n";
                send_http(&mut stream, probe, upgrade)
                    .await?
                    .expect_status("101")?;
                Self::Lines(stream)
            }
            Protocol::Grpc => Self::Grpc(Channel::open(connect(probe, tls).await?).await?),
            Protocol::GrpcStream => {
                let mut channel = Channel::open(connect(probe, tls).await?).await?;
                let (response, requests) = channel.start_call(probe).await?;
                Self::GrpcStream {
                    requests,
                    responses: grpc_body(response).await?,
                    _channel: channel,
                }
            }
        })
    }

    /// Whether the other side has asked, in the regular way of the protocol, to send further requests on a new connection.
    pub(super) async fn is_retired(&self) -> bool {
        match self {
            Self::Http { is_closing, .. } => *is_closing,
            Self::Grpc(channel) => {
                let readiness = channel.calls.clone().ready().await;
                readiness.is_err_and(|error| error.reason() == Some(Reason::NO_ERROR))
            }
            _ => false,
        }
    }

    /// Sends one request, and returns the backend that has responded.
    pub(super) async fn request(&mut self, probe: &Probe) -> Result<Backend, Failure> {
        match self {
            Self::Udp(socket) => backend_in(&exchange(socket, b"?").await?),
            Self::Dns(socket) => match resolve(socket, SERVER_NAME, true).await? {
                IpAddr::V4(address) => backend_in(&address.octets()),
                IpAddr::V6(address) => backend_in(&address.octets()),
            },
            Self::Lines(stream) => {
                stream.write_all(b"?\n").await?;
                stream.flush().await?;
                let mut line = String::new();
                if stream.read_line(&mut line).await? == 0 {
                    return Err(Failure::EndOfFile);
                }
                backend_in(line.trim_end().as_bytes())
            }
            Self::Http { stream, is_closing } => {
                let head = send_http(stream, probe, "").await?;
                head.expect_status("200")?;
                *is_closing = head.header("connection") == Some("close");
                backend_in(&[stream.read_u8().await?])
            }
            Self::Grpc(channel) => {
                let (response, mut requests) = channel.start_call(probe).await?;
                requests.send_data(grpc_message(b'?'), true)?;
                let mut responses = grpc_body(response).await?;
                let backend = next_grpc_response(&mut responses).await?;
                match next_grpc_response(&mut responses).await {
                    Ok(_) | Err(Failure::EndOfFile) => Ok(backend),
                    Err(failure) => Err(failure),
                }
            }
            Self::GrpcStream {
                requests,
                responses,
                ..
            } => {
                // If the stream has ended, its receiving side has the reason.
                let _ = requests.send_data(grpc_message(b'?'), false);
                next_grpc_response(responses).await
            }
        }
    }
}

/// Every response ends with the letter of the backend's cluster.
fn backend_in(response: &[u8]) -> Result<Backend, Failure> {
    let letter = response.last().map(|byte| char::from(*byte).to_string());
    letter
        .and_then(|letter| Backend::of_cluster(&letter))
        .ok_or_else(|| Failure::Error(format!("unexpected response {response:?}")))
}

fn failure(error: impl Into<anyhow::Error>) -> Failure {
    Failure::Error(error.into().to_string())
}

async fn connect(probe: &Probe, tls: &TlsConnector) -> Result<Buffered, Failure> {
    let stream = TcpStream::connect(address_of(probe).await?).await?;
    stream.set_nodelay(true)?;

    if matches!(probe.protocol, Protocol::Tls | Protocol::Https) {
        let name = ServerName::try_from(SERVER_NAME).map_err(failure)?;
        Ok(BufReader::new(Box::new(tls.connect(name, stream).await?)))
    } else {
        Ok(BufReader::new(Box::new(stream)))
    }
}

async fn address_of(probe: &Probe) -> Result<SocketAddr, Failure> {
    let address = match &probe.target {
        Target::Address(address) => *address,
        Target::Name {
            name,
            resolver,
            is_ipv4,
        } => {
            let socket = connect_udp(SocketAddr::new(*resolver, 53)).await?;
            resolve(&socket, name, *is_ipv4).await?
        }
    };
    Ok(SocketAddr::new(address, probe.port))
}

async fn connect_udp(target: SocketAddr) -> io::Result<UdpSocket> {
    let any_address: IpAddr = if target.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any_address, 0)).await?;
    socket.connect(target).await?;
    Ok(socket)
}

async fn exchange(socket: &UdpSocket, request: &[u8]) -> io::Result<Vec<u8>> {
    socket.send(request).await?;
    let mut response = Vec::with_capacity(512);
    socket.recv_buf(&mut response).await?;
    Ok(response)
}

/// Returns the first address of a name.
async fn resolve(server: &UdpSocket, name: &str, is_ipv4: bool) -> Result<IpAddr, Failure> {
    let query = names::query(name, is_ipv4).map_err(failure)?;
    let response = exchange(server, &query).await?;

    let addresses = names::addresses_in(&response, &query).map_err(failure)?;
    let first = addresses.first().copied();
    first.ok_or_else(|| Failure::Error(format!("{name} has no address")))
}

/// Sends a request without a body, and reads the head of the response. Each of `headers` ends with CRLF.
async fn send_http(stream: &mut Buffered, probe: &Probe, headers: &str) -> Result<Head, Failure> {
    let path = &probe.path;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {SERVER_NAME}\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;

    // HTTP frames its messages, so a client cannot mistake the end of the connection for a response.
    read_head(stream).await.map_err(failure)
}

pub(super) async fn read_head(stream: &mut BufReader<impl Stream>) -> io::Result<Head> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    head.make_ascii_lowercase();
    Ok(Head(head))
}

impl Head {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    fn expect_status(&self, expected: &str) -> Result<(), Failure> {
        let status = self.0.split(' ').nth(1).unwrap_or_default();
        if status == expected {
            Ok(())
        } else {
            Err(Failure::Error(format!("HTTP {status}")))
        }
    }
}

impl Channel {
    async fn open(stream: Buffered) -> Result<Self, h2::Error> {
        let (calls, connection) = h2::client::handshake(stream).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Ok(Self {
            calls,
            _driver: driver,
        })
    }

    async fn start_call(
        &mut self,
        probe: &Probe,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), Failure> {
        let request = hyper::Request::post(format!("http://{SERVER_NAME}{}", probe.path))
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers")
            .body(())
            .map_err(failure)?;
        std::future::poll_fn(|context| self.calls.poll_ready(context)).await?;
        Ok(self.calls.send_request(request, false)?)
    }
}

/// Frames a message of one byte: a flag for compression, the length, and the byte (gRPC over HTTP/2, "Length-Prefixed-Message").
pub(super) fn grpc_message(byte: u8) -> Bytes {
    Bytes::copy_from_slice(&[0, 0, 0, 0, 1, byte])
}

async fn grpc_body(response: ResponseFuture) -> Result<RecvStream, Failure> {
    let response = response.await?;
    if !response.status().is_success() {
        return Err(Failure::Error(format!("HTTP {}", response.status())));
    }
    check_grpc_status(response.headers())?;
    Ok(response.into_body())
}

/// Returns [`Failure::EndOfFile`] if the call has ended without an error.
async fn next_grpc_response(responses: &mut RecvStream) -> Result<Backend, Failure> {
    while let Some(message) = responses.data().await {
        let message = message?;
        responses.flow_control().release_capacity(message.len())?;
        if !message.is_empty() {
            return backend_in(&message);
        }
    }
    check_grpc_status(&responses.trailers().await?.unwrap_or_default())?;
    Err(Failure::EndOfFile)
}

fn check_grpc_status(headers: &HeaderMap) -> Result<(), Failure> {
    match headers.get("grpc-status") {
        Some(status) if status != "0" => Err(Failure::Error(format!("gRPC status {status:?}"))),
        _ => Ok(()),
    }
}
