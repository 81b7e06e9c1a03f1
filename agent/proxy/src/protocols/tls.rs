//! Allows TLS by the server name that the client asks for (SNI, RFC 6066). Nothing is decrypted.

use std::io;

use landbridge_proxy_contract::events::Details;
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::{Side, tunnel};
use crate::authorization::{Traffic, authorize};
use crate::connection::Connection;
use crate::mtls::HANDSHAKE_TIMEOUT;
use crate::quota::{Priority, Reservation};

/// The first byte of a `ClientHello`, which is the type of its record.
pub(crate) const HANDSHAKE: u8 = 22;
/// A TLS record with the fatal alert `access_denied`, which is sent to denied clients.
const ACCESS_DENIED: [u8; 7] = [21, 3, 3, 0, 2, 2, 49];
const MAX_HELLO_BYTES: usize = 64 << 10;

pub(crate) async fn serve(
    connection: &Connection,
    mut client: Side,
    server: Side,
) -> io::Result<()> {
    let server_name = read_server_name(connection, &mut client).await?;
    let traffic = Traffic::Tls {
        server_name: server_name.clone(),
    };

    let (grant, rights) = connection.grant(traffic, None);
    let decision = authorize(&rights.access, rights.security, &grant.traffic);
    let recorder = &connection.context.recorder;
    recorder.begin(rights.ends, &rights.access, &decision, || Details::Tls {
        server_name,
    });

    if decision.is_denied() {
        client.transport.write_all(&ACCESS_DENIED).await?;
        return client.transport.shutdown().await;
    }
    tunnel::run_while_granted(&grant, client, server).await
}

/// Reads a complete `ClientHello`, which stays in [`Side::unread`].
///
/// Returns its server name in lower case, or `None` if it has none or is invalid.
pub(crate) async fn read_server_name(
    connection: &Connection,
    client: &mut Side,
) -> io::Result<Option<String>> {
    let memory = connection.share.empty_reservation();
    timeout(HANDSHAKE_TIMEOUT, Box::pin(parse_hello(client, memory))).await?
}

async fn parse_hello(client: &mut Side, mut memory: Reservation) -> io::Result<Option<String>> {
    let mut acceptor = Acceptor::default();
    let mut parsed_bytes = 0;

    while parsed_bytes < MAX_HELLO_BYTES {
        let needs_more = parsed_bytes == client.unread.len();
        if needs_more && client.transport.read_buf(&mut client.unread).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        // The acceptor keeps its own copy of the bytes in the read buffer.
        let buffered_bytes = client.unread.capacity() + client.unread.len();
        memory.grow_with_priority(buffered_bytes, Priority::NewClient)?;

        let Ok(len @ 1..) = acceptor.read_tls(&mut &client.unread[parsed_bytes..]) else {
            break;
        };
        parsed_bytes += len;

        match acceptor.accept() {
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                let name = hello.server_name().map(|name| name.trim_end_matches('.'));
                return Ok(name.map(str::to_ascii_lowercase));
            }
            Ok(None) => {}
            Err(_) => break,
        }
    }
    Ok(None)
}
