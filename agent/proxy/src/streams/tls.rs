//! Allows TLS by the name that the client asks for (SNI, RFC 6066). Nothing is decrypted.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use landbridge_agent_mesh::RuleList;
use landbridge_kvstore_schema::DnsPattern;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::transport::Transport;
use super::{Connection, Details};
use crate::rules::{Access, Verdict};

/// The first byte of a `ClientHello`: the type of its record.
pub(super) const HANDSHAKE: u8 = 22;
/// A record with the fatal alert `access_denied`.
const ACCESS_DENIED: [u8; 7] = [21, 3, 3, 0, 2, 2, 49];
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HELLO_BYTES: usize = 64 << 10;

pub(super) async fn serve(
    connection: &Connection,
    mut client: Transport,
    mut hello: BytesMut,
) -> io::Result<()> {
    let name = timeout(HELLO_TIMEOUT, Box::pin(read_name(&mut client, &mut hello))).await??;
    let access = connection.access();
    let rule = allowing(&access, name.as_deref());
    let details = || Details::Tls {
        server_name: name.clone(),
    };
    if connection
        .begin(
            &access,
            rule.map(|(list, pattern)| (list, pattern as _)),
            details,
        )
        .verdict
        == Verdict::Denied
    {
        client.write_all(&ACCESS_DENIED).await?;
        return client.shutdown().await;
    }
    let is_allowed =
        |access: &Access| !access.is_enforced() || allowing(access, name.as_deref()).is_some();
    connection
        .connect_tunnel(client, hello.freeze(), is_allowed)
        .await
}

fn allowing<'a>(
    access: &'a Access,
    name: Option<&'a str>,
) -> Option<(&'a RuleList, &'a DnsPattern)> {
    access
        .lists
        .iter()
        .find_map(|list| Some((&list.source, list.server_pattern(name?)?)))
}

/// Reads until the `ClientHello` is complete. Returns its name in lower case; `None` if it has none, or is invalid.
pub(super) async fn read_name(
    client: &mut (impl AsyncRead + Unpin),
    hello: &mut BytesMut,
) -> io::Result<Option<String>> {
    let (mut acceptor, mut given) = (Acceptor::default(), 0);
    while given < MAX_HELLO_BYTES {
        if given == hello.len() && client.read_buf(hello).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let Ok(len @ 1..) = acceptor.read_tls(&mut &hello[given..]) else {
            break;
        };
        given += len;
        match acceptor.accept() {
            Ok(Some(accepted)) => {
                return Ok(accepted
                    .client_hello()
                    .server_name()
                    .map(|name| name.trim_end_matches('.').to_ascii_lowercase()));
            }
            Ok(None) => {}
            Err(_) => break,
        }
    }
    Ok(None)
}
