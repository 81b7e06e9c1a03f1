//! Queries over TCP (RFC 7766). Those of a connection are answered one after the other.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use socket2::{SockRef, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::message::Failure;
use super::{Action, DnsProxy, Question, SERVER_TIMEOUT};
use crate::sockets::{Intercepted, bind, verdicts_of};

/// Open connections of a pod.
const MAX_CONNECTIONS: usize = 128;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same after the proxy has begun to stop. Resolvers send A and AAAA right after each other.
const LAST_CALL: Duration = Duration::from_millis(200);
/// Pause after an error, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Accepts connections until `stop`, and then waits for their end.
pub(crate) async fn serve(proxy: Rc<DnsProxy>, listener: TcpListener, stop: CancellationToken) {
    // Each connection has a clone of its pod's value.
    let (mut pods, mut tasks) = (HashMap::<IpAddr, Rc<()>>::new(), JoinSet::new());
    loop {
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_) = tasks.join_next() => {
                pods.retain(|_, connections| Rc::strong_count(connections) > 1);
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, client)) = accepted else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let place = Rc::clone(pods.entry(client.ip()).or_default());
        if Rc::strong_count(&place) > MAX_CONNECTIONS + 1 {
            continue;
        }
        let (proxy, stop) = (Rc::clone(&proxy), stop.clone());
        proxy.count_open(1);
        tasks.spawn_local(async move {
            if let Err(error) = converse(&proxy, stream, &stop).await {
                debug!(%error, %client, "connection closed");
            }
            proxy.count_open(-1);
            drop(place);
        });
    }
    drop(listener);
    tasks.join_all().await;
}

async fn converse(proxy: &DnsProxy, mut stream: TcpStream, stop: &CancellationToken) -> io::Result<()> {
    let verdicts = verdicts_of(SockRef::from(&stream).mark()?);
    let packet =
        Intercepted { client: stream.peer_addr()?, server: stream.local_addr()?, is_tcp: true, verdicts };
    let (rule_set, mut server) = (proxy.rule_set(packet.client.ip()), None);
    stream.set_nodelay(true)?;
    loop {
        let last_call = async {
            stop.cancelled().await;
            sleep(LAST_CALL).await;
        };
        let query = tokio::select! {
            query = timeout(IDLE_TIMEOUT, read(&mut stream)) => query??,
            () = last_call => return Ok(()),
        };
        // The verdicts are those of the first packet. The client connects again.
        if proxy.rule_set(packet.client.ip()) != rule_set {
            return Ok(());
        }
        let answer = match proxy.check_query(&packet, &query) {
            Action::Ignore => return Err(io::ErrorKind::InvalidData.into()),
            Action::Reply(reply) => reply,
            Action::Forward(question) => {
                let asked =
                    timeout(SERVER_TIMEOUT, ask(proxy, &mut server, &packet, &question, &query)).await;
                asked
                    .ok()
                    .and_then(Result::ok)
                    .or_else(|| Failure::Server.reply_to(&query))
                    .ok_or(io::ErrorKind::InvalidData)?
            }
        };
        timeout(IDLE_TIMEOUT, write(&mut stream, &answer)).await??;
    }
}

/// Returns the answer for the client. `server` keeps the connection after a success.
async fn ask(
    proxy: &DnsProxy,
    server: &mut Option<TcpStream>,
    packet: &Intercepted,
    question: &Question,
    query: &[u8],
) -> io::Result<Vec<u8>> {
    let exchange = async |mut stream: TcpStream| {
        write(&mut stream, query).await?;
        io::Result::Ok((read(&mut stream).await?, stream))
    };
    // The server may have closed an idle connection.
    let (answer, stream) = if let Some(stream) = server.take()
        && let Ok(exchanged) = exchange(stream).await
    {
        exchanged
    } else {
        let socket = TcpSocket::from_std_stream(bind((packet.client.ip(), 0).into(), Type::STREAM)?.into());
        // A reset frees the port at once. A pod has only a few thousand.
        SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
        exchange(socket.connect(packet.server).await?).await?
    };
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

async fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&len.to_be_bytes(), message].concat()).await
}
