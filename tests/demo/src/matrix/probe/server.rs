//! A backend. It answers every request of every protocol with the name of its cluster.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use domain::base::iana::Rcode;
use domain::base::{Message, MessageBuilder};
use domain::rdata::A;
use h2::RecvStream;
use h2::server::SendResponse;
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use landbridge_output::print_line;
use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::LISTENING;
use super::connection::{Stream, grpc_message, read_head};
use crate::matrix::clients::{Backend, CLIENTS, Protocol};

/// The kernel has to go on accepting connections while the backend is stopped. With a full queue it would drop SYNs, and a
/// connection retry would hide the hang.
const BACKLOG: u32 = 4096;

/// Serves until a port fails.
pub(super) async fn run(backend: Backend, tls: TlsAcceptor) -> anyhow::Result<()> {
    let mut ports = JoinSet::new();
    for client in CLIENTS {
        let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, client.port()));
        if client.protocol.is_udp() {
            let socket = UdpSocket::bind(address).await?;
            ports.spawn(serve_datagrams(socket, client.protocol, backend));
        } else {
            let socket = TcpSocket::new_v6()?;
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            let listener = socket.listen(BACKLOG)?;
            ports.spawn(accept(listener, client.protocol, backend, tls.clone()));
        }
    }
    print_line(LISTENING)?;

    ports.join_next().await.context("there are no ports")??
}

async fn serve_datagrams(
    socket: UdpSocket,
    protocol: Protocol,
    backend: Backend,
) -> anyhow::Result<()> {
    let mut buffer = [0; 512];
    loop {
        let (len, client) = socket.recv_from(&mut buffer).await?;
        let response = if protocol == Protocol::Dns {
            dns_response(&buffer[..len], backend)?
        } else {
            backend.cluster().into()
        };

        // A response that cannot be sent is a failure that the client reports.
        let _ = socket.send_to(&response, client).await;
    }
}

/// Answers with an address whose last byte is the letter of the cluster.
fn dns_response(query: &[u8], backend: Backend) -> anyhow::Result<Vec<u8>> {
    let query = Message::from_octets(query)?;
    let name = query.sole_question()?.into_qname();
    let address = Ipv4Addr::new(198, 18, 0, backend.cluster().as_bytes()[0]);

    let mut response = MessageBuilder::new_vec().start_answer(&query, Rcode::NOERROR)?;
    response.push((name, 60, A::new(address)))?;
    Ok(response.finish())
}

async fn accept(
    listener: TcpListener,
    protocol: Protocol,
    backend: Backend,
    tls: TlsAcceptor,
) -> anyhow::Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(serve_connection(stream, protocol, backend, tls.clone()));
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    protocol: Protocol,
    backend: Backend,
    tls: TlsAcceptor,
) -> io::Result<()> {
    stream.set_nodelay(true)?;

    // If this process is killed, the kernel resets the connection. So a clean end of file at a client is never the backend's.
    set_socket_linger(&stream, Some(Duration::ZERO))?;
    let outcome = match protocol {
        Protocol::Tls => match tls.accept(&mut stream).await {
            Ok(stream) => serve_lines(BufReader::new(stream), backend).await,
            Err(error) => Err(error),
        },
        Protocol::Http | Protocol::Https | Protocol::WebSocket => {
            serve_http(BufReader::new(&mut stream), backend).await
        }
        Protocol::Grpc | Protocol::GrpcStream => serve_grpc(&mut stream, backend)
            .await
            .map_err(io::Error::other),
        _ => serve_lines(BufReader::new(&mut stream), backend).await,
    };
    set_socket_linger(&stream, None)?;
    outcome
}

async fn serve_lines(mut stream: BufReader<impl Stream>, backend: Backend) -> io::Result<()> {
    let response = format!("{backend}\n");
    while stream.read_line(&mut String::new()).await? > 0 {
        stream.write_all(response.as_bytes()).await?;
        stream.flush().await?;
    }
    Ok(())
}

async fn serve_http(mut stream: BufReader<impl Stream>, backend: Backend) -> io::Result<()> {
    const UPGRADED: &[u8] =
        b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";

    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{backend}");
    loop {
        let request = read_head(&mut stream).await?;
        if request.header("upgrade").is_some() {
            stream.write_all(UPGRADED).await?;
            return serve_lines(stream, backend).await;
        }
        stream.write_all(response.as_bytes()).await?;
    }
}

async fn serve_grpc(stream: impl Stream, backend: Backend) -> Result<(), h2::Error> {
    let mut connection = h2::server::handshake(stream).await?;
    while let Some(call) = connection.accept().await {
        let (request, respond) = call?;
        tokio::spawn(serve_call(request.into_body(), respond, backend));
    }
    Ok(())
}

/// Answers each message of a call with one message, which serves both unary and streaming calls.
async fn serve_call(
    mut messages: RecvStream,
    mut respond: SendResponse<Bytes>,
    backend: Backend,
) -> anyhow::Result<()> {
    let head = hyper::Response::builder()
        .header(CONTENT_TYPE, "application/grpc")
        .body(())?;
    let mut responses = respond.send_response(head, false)?;

    while let Some(message) = messages.data().await {
        let len = message?.len();
        messages.flow_control().release_capacity(len)?;
        if len > 0 {
            responses.send_data(grpc_message(backend.cluster().as_bytes()[0]), false)?;
        }
    }

    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    Ok(responses.send_trailers(trailers)?)
}
