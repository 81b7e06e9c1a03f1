//! HTTP/2 uploads that their server never reads, so that a proxy between them has to hold the data.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use hyper::body::Bytes;
use hyper::{Request, Response};
use landbridge_output::print_line;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::flood::RETRY_INTERVAL;
use super::{LISTENING, REFUSED, SERVER_NAME};

/// With 1,024 streams each, these connections can carry all the requests that the proxy allows one client.
const CONNECTIONS: usize = 5;
/// The server's stream window. The rest of each upload stays in the proxy.
const WINDOW_BYTES: u32 = 1 << 10;
static BODY: [u8; 64 << 10] = [0; 64 << 10];

/// An unfinished upload. Dropping it resets the stream.
struct Upload {
    _sender: SendStream<Bytes>,
    _unread: RecvStream,
}

/// Starts uploads until the process is killed.
pub(super) async fn send(target: SocketAddr) -> Result<()> {
    let mut connections = JoinSet::new();
    for _ in 0..CONNECTIONS {
        connections.spawn(send_on_one_connection(target));
    }

    while let Some(outcome) = connections.join_next().await {
        outcome??;
    }
    Ok(())
}

async fn send_on_one_connection(target: SocketAddr) -> Result<()> {
    let stream = TcpStream::connect(target).await?;
    stream.set_nodelay(true)?;
    let (requests, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);

    let mut uploads = Vec::new();
    loop {
        match start_upload(requests.clone()).await {
            Ok(upload) => uploads.push(upload),
            Err(error) => {
                print_line(format!("{REFUSED}: {error}"))?;
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn start_upload(requests: SendRequest<Bytes>) -> Result<Upload> {
    let request = Request::post(format!("http://{SERVER_NAME}/")).body(())?;
    let (response, mut sender) = requests.ready().await?.send_request(request, false)?;
    sender.send_data(Bytes::from_static(&BODY), false)?;

    let response = response.await?;
    ensure!(response.status().is_success(), "{}", response.status());
    Ok(Upload {
        _sender: sender,
        _unread: response.into_body(),
    })
}

/// Accepts uploads until the process is killed, and reads none of them.
pub(super) async fn stall(address: SocketAddr) -> Result<()> {
    let listener = TcpListener::bind(address).await?;
    print_line(LISTENING)?;

    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(stall_connection(stream));
    }
}

async fn stall_connection(stream: TcpStream) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut connection = h2::server::Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .handshake(stream)
        .await?;

    let mut uploads = Vec::new();
    while let Some(accepted) = connection.accept().await {
        let (request, mut responder) = accepted?;

        // The response fails if the proxy has already reset this stream.
        if let Ok(sender) = responder.send_response(Response::new(()), false) {
            uploads.push(Upload {
                _sender: sender,
                _unread: request.into_body(),
            });
        }
    }
    Ok(())
}
