//! DNS over TCP (RFC 7766). The queries on a connection are answered sequentially.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use landbridge_proxy_contract::Intercepted;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::message::Failure;
use super::{Action, DnsProxy, Question, SERVER_TIMEOUT};

/// The size of the header of a DNS message (RFC 1035, section 4.1.1).
const HEADER_BYTES: usize = 12;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle timeout of DNS connections during shutdown. It leaves time for the AAAA query that
/// resolvers send right after an A query.
const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_millis(200);

/// Answers the DNS queries on a TCP connection until it is idle. `ends` returns the
/// connection's addresses and current peer identity, and `connect` opens a connection to the
/// DNS server.
pub(crate) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    proxy: Rc<DnsProxy>,
    stream: TcpStream,
    ends: impl Fn() -> Intercepted,
    connect: impl AsyncFn() -> io::Result<S>,
    stop: &CancellationToken,
) {
    proxy.count_open(1);
    if let Err(error) = answer_queries(&proxy, stream, &ends, &connect, stop).await {
        debug!(%error, client = %ends().client, "connection closed");
    }
    proxy.count_open(-1);
}

/// Reads DNS queries from a TCP connection one at a time, checks each against the policies, and
/// writes back the server's answer or a denial. Returns when the connection should be closed.
async fn answer_queries<S: AsyncRead + AsyncWrite + Unpin>(
    proxy: &DnsProxy,
    mut stream: TcpStream,
    ends: &impl Fn() -> Intercepted,
    connect: &impl AsyncFn() -> io::Result<S>,
    stop: &CancellationToken,
) -> io::Result<()> {
    let mut server = None;
    loop {
        let shutdown = async {
            stop.cancelled().await;
            sleep(SHUTDOWN_IDLE_TIMEOUT).await;
        };
        let query = tokio::select! {
            query = timeout(IDLE_TIMEOUT, read(&mut stream)) => query??,
            () = shutdown => return Ok(()),
        };

        // Fetch the connection's addresses and the DNS server's security identity for each query,
        // because the identity may change.
        let connection = ends();

        // Close the connection if its DNS policy rules have been removed, so that the client
        // reconnects.
        if proxy
            .rules()
            .for_open(&connection, &[])
            .is_some_and(|access| access.lists.is_empty())
        {
            return Ok(());
        }

        let answer = match proxy.check_query(&connection, &query) {
            Action::Ignore => return Err(io::ErrorKind::InvalidData.into()),
            Action::Reply(reply) => reply,
            Action::Forward(question) => {
                let result = timeout(
                    SERVER_TIMEOUT,
                    forward_query(proxy, &mut server, connect, &connection, &question, &query),
                )
                .await;
                // Reply with SERVFAIL if the DNS server fails or times out.
                result
                    .ok()
                    .and_then(Result::ok)
                    .or_else(|| Failure::Server.reply_to(&query))
                    .ok_or(io::ErrorKind::InvalidData)?
            }
        };

        timeout(IDLE_TIMEOUT, write(&mut stream, &answer)).await??;
    }
}

/// Forwards a query and returns the answer for the client. On success, the server connection is
/// left in `server` for reuse.
async fn forward_query<S: AsyncRead + AsyncWrite + Unpin>(
    proxy: &DnsProxy,
    server: &mut Option<S>,
    connect: &impl AsyncFn() -> io::Result<S>,
    packet: &Intercepted,
    question: &Question,
    query: &[u8],
) -> io::Result<Vec<u8>> {
    let exchange = async |mut stream: S| {
        write(&mut stream, query).await?;
        io::Result::Ok((read(&mut stream).await?, stream))
    };

    // Try the existing connection first, and reconnect if the DNS server has closed it.
    let (answer, stream) = if let Some(stream) = server.take()
        && let Ok(exchanged) = exchange(stream).await
    {
        exchanged
    } else {
        exchange(connect().await?).await?
    };

    // Reject an answer whose message ID, the first two bytes, differs from the query's ID.
    if answer.first_chunk::<2>() != query.first_chunk() {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let answer = match proxy.check_answer(packet, question, &answer) {
        Action::Forward(()) => answer,
        Action::Reply(reply) => reply,
        Action::Ignore => return Err(io::ErrorKind::InvalidData.into()),
    };
    *server = Some(stream);
    Ok(answer)
}

/// Reads one DNS message. Fails as soon as its header shows that the peer speaks another protocol.
/// Waiting for the rest of the message would make a healthy server look unresponsive.
async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    let (header, rest) = message
        .split_first_chunk_mut::<HEADER_BYTES>()
        .ok_or(io::ErrorKind::InvalidData)?;

    stream.read_exact(header).await?;
    if !is_plausible(header) {
        return Err(io::ErrorKind::InvalidData.into());
    }

    stream.read_exact(rest).await?;
    Ok(message)
}

/// Whether a header can belong to a DNS message. A message has at most one question (RFC 9619), and
/// cannot hold more records than fit into 64 KiB.
fn is_plausible(header: &[u8; HEADER_BYTES]) -> bool {
    const SMALLEST_RECORD_BYTES: usize = 11;

    let count_at = |offset: usize| u16::from_be_bytes([header[offset], header[offset + 1]]);
    let questions = count_at(4);
    let records: usize = [6, 8, 10].map(count_at).map(usize::from).iter().sum();

    questions <= 1 && u16::try_from(records * SMALLEST_RECORD_BYTES).is_ok()
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&len.to_be_bytes(), message].concat())
        .await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn another_protocol_is_rejected_without_waiting_for_more_data() {
        let query = b"\0\x11\x12\x34\x01\0\0\x01\0\0\0\0\0\0\0\0\x02\0\x01";
        let rows: [(&[u8], bool); 5] = [
            (query, true),
            (b"GET / HTTP/1.1\r\nHost: web\r\n\r\n", false),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", false),
            // These are the first bytes of a TLS ClientHello, and of PostgreSQL's request for TLS.
            (b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03abc", false),
            (b"\0\0\0\x08\x04\xd2\x16\x2f", false),
        ];

        for (first_bytes, is_dns) in rows {
            let (mut client, mut server) = tokio::io::duplex(1024);
            client.write_all(first_bytes).await.unwrap();

            let message = read(&mut server).now_or_never();
            let is_accepted = message.map(|message| message.is_ok());
            assert_eq!(is_accepted, Some(is_dns), "{}", first_bytes.escape_ascii());
        }
    }
}
