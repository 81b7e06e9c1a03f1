//! The programs in the pods of a test. A server sends the name of its cluster as one line, and then echoes.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures_util::{StreamExt as _, stream};
use landbridge_output::print_line;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy};
use tokio::net::{TcpListener, TcpStream, UdpSocket, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::terminal::signals::Signals;

/// TCP and UDP, for all pods.
pub(in super::super) const OPEN_PORT: u16 = 8080;
/// TCP, for the pods that the policy selects.
pub(super) const GUARDED_PORT: u16 = 8081;
/// New pods, services and policies have this long to reach all nodes.
const PATIENCE: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(3);
/// Longest time for a stream that makes progress. All streams of a test share the link between two clusters.
const STREAM_TIMEOUT: Duration = Duration::from_secs(30);
/// A datagram is sent a second time after this long, like a SYN. The streams of the same test can fill a queue on its path.
const RESEND_AFTER: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(250);
/// After its first success, a probe has to succeed this often in a row. Otherwise its retries would hide loss.
const REPEATS: usize = 3;
const AT_ONCE: usize = 32;
/// Connections for each cluster of a service. A cluster with a fifth of the usual backends is missed less than once in a million.
const CALLS_PER_CLUSTER: usize = 100;
const STREAM_LEN: usize = 300_000;
/// More than one jumbo frame.
const DATAGRAM_LEN: usize = 10_000;
const MAX_CLIENTS: usize = 1000;

/// Something that a pod tries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "type")]
pub(super) enum Probe {
    /// Each of these clusters answers connections to an address, and no other.
    Answer {
        to: SocketAddr,
        clusters: BTreeSet<String>,
    },
    /// A port is silent, while another one of the same pod answers.
    Denied { to: SocketAddr, open: SocketAddr },
    /// A large TCP stream comes back unchanged.
    Stream { to: SocketAddr },
    /// A large UDP datagram comes back unchanged.
    Datagram { to: SocketAddr },
    /// A name has some of these addresses, and no others.
    Resolve {
        name: String,
        addresses: Vec<IpAddr>,
    },
}

/// Runs the probes of the standard input, and prints an error or `null` for each.
pub(super) async fn run_input() -> anyhow::Result<()> {
    let mut line = String::new();
    io::stdin()
        .read_line(&mut line)
        .context("cannot read the probes")?;
    let probes: Vec<Probe> = serde_json::from_str(&line)
        .context("unknown probes: use the clusterctl of this release")?;
    let deadline = Instant::now() + PATIENCE;
    let run = async |probe: &Probe| {
        probe
            .run(deadline)
            .await
            .err()
            .map(|error| format!("{error:#}"))
    };
    let errors: Vec<_> = stream::iter(&probes)
        .map(run)
        .buffered(AT_ONCE)
        .collect()
        .await;
    print_line(serde_json::to_string(&errors)?)
}

/// Runs [`Probe::Stream`] for each address.
pub(super) async fn reach(addresses: Vec<SocketAddr>) -> anyhow::Result<()> {
    for to in addresses {
        Probe::Stream { to }
            .run(Instant::now() + PATIENCE)
            .await
            .with_context(|| format!("cannot reach {to}"))?;
    }
    Ok(())
}

impl Probe {
    pub(super) fn target(&self) -> String {
        match self {
            Self::Answer { to, .. }
            | Self::Denied { to, .. }
            | Self::Stream { to }
            | Self::Datagram { to } => to.to_string(),
            Self::Resolve { name, .. } => name.clone(),
        }
    }

    async fn run(&self, deadline: Instant) -> anyhow::Result<()> {
        while let Err(error) = self.attempt().await {
            if Instant::now() >= deadline {
                return Err(error);
            }
            sleep(PAUSE).await;
        }
        for _ in (0..REPEATS).filter(|_| !matches!(self, Self::Denied { .. })) {
            self.attempt().await.context("it works only sometimes")?;
        }
        Ok(())
    }

    async fn attempt(&self) -> anyhow::Result<()> {
        match self {
            Self::Answer { to, clusters } => {
                let mut missing = clusters.clone();
                for _ in 0..CALLS_PER_CLUSTER * clusters.len() {
                    let (cluster, _) = in_time(greet(*to)).await?;
                    ensure!(clusters.contains(&cluster), "cluster {cluster:?} answers");
                    missing.remove(&cluster);
                    if missing.is_empty() {
                        return Ok(());
                    }
                }
                bail!(
                    "no answer from cluster {}",
                    Vec::from_iter(missing).join(", ")
                )
            }
            Self::Denied { to, open } => {
                in_time(greet(*open))
                    .await
                    .context("cannot tell, because the open port fails, too")?;
                ensure!(
                    in_time(greet(*to)).await.is_err(),
                    "the connection was accepted"
                );
                Ok(())
            }
            Self::Stream { to } => timeout(STREAM_TIMEOUT, echo_stream(*to))
                .await
                .with_context(|| {
                    format!(
                        "{STREAM_LEN} bytes take more than {} s",
                        STREAM_TIMEOUT.as_secs()
                    )
                })?,
            Self::Datagram { to } => in_time(echo_datagram(*to)).await,
            Self::Resolve { name, addresses } => {
                let found = in_time(async { Ok(lookup_host((name.as_str(), 0)).await?) }).await?;
                let found: Vec<IpAddr> = found.map(|address| address.ip()).collect();
                let is_right =
                    !found.is_empty() && found.iter().all(|address| addresses.contains(address));
                ensure!(
                    is_right,
                    "it has the addresses {found:?} instead of {addresses:?}"
                );
                Ok(())
            }
        }
    }
}

async fn in_time<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    timeout(TIMEOUT, work)
        .await
        .unwrap_or_else(|_| Err(anyhow!("no answer within {} s", TIMEOUT.as_secs())))
}

/// Connects to a server, and returns the name of its cluster.
async fn greet(to: SocketAddr) -> anyhow::Result<(String, BufReader<TcpStream>)> {
    let (mut stream, mut cluster) = (BufReader::new(TcpStream::connect(to).await?), String::new());
    (&mut stream).take(100).read_line(&mut cluster).await?;
    Ok((cluster.trim_end().to_owned(), stream))
}

fn payload(len: usize) -> Vec<u8> {
    (0..251).cycle().take(len).collect()
}

async fn echo_stream(to: SocketAddr) -> anyhow::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(in_time(greet(to)).await?.1);
    let (sent, mut received) = (payload(STREAM_LEN), Vec::with_capacity(STREAM_LEN));
    let receive = async {
        while received.len() < STREAM_LEN {
            ensure!(
                in_time(async { Ok(reader.read_buf(&mut received).await?) }).await? > 0,
                "the server has closed the connection"
            );
        }
        Ok(())
    };
    tokio::try_join!(async { Ok(writer.write_all(&sent).await?) }, receive)?;
    ensure!(received == sent, "the data has changed");
    Ok(())
}

async fn echo_datagram(to: SocketAddr) -> anyhow::Result<()> {
    let any: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let (socket, sent, mut received) = (
        UdpSocket::bind((any, 0)).await?,
        payload(DATAGRAM_LEN),
        vec![0; DATAGRAM_LEN],
    );
    socket.connect(to).await?;
    socket.send(&sent).await?;

    if let Ok(result) = timeout(RESEND_AFTER, socket.recv(&mut received)).await {
        result?;
    } else {
        socket.send(&sent).await?;
        socket.recv(&mut received).await?;
    }

    ensure!(received == sent, "the data has changed");
    Ok(())
}

/// Answers probes until a signal comes.
pub(super) async fn serve(cluster: String) -> anyhow::Result<ExitCode> {
    // The first address serves IPv6 and IPv4. The second is for nodes without IPv6.
    let any = |port| {
        [
            IpAddr::from(Ipv6Addr::UNSPECIFIED),
            Ipv4Addr::UNSPECIFIED.into(),
        ]
        .map(|ip| SocketAddr::new(ip, port))
    };
    let datagrams = UdpSocket::bind(&any(OPEN_PORT)[..]).await?;
    let guarded = TcpListener::bind(&any(GUARDED_PORT)[..]).await?;
    let open = TcpListener::bind(&any(OPEN_PORT)[..]).await?;
    let (mut signals, mut clients, mut buffer) =
        (Signals::new()?, JoinSet::new(), vec![0; DATAGRAM_LEN]);
    loop {
        let accepted = tokio::select! {
            () = signals.next() => return Ok(ExitCode::SUCCESS),
            accepted = open.accept(), if clients.len() < MAX_CLIENTS => accepted,
            accepted = guarded.accept(), if clients.len() < MAX_CLIENTS => accepted,
            Some(_) = clients.join_next() => continue,
            received = datagrams.recv_from(&mut buffer) => {
                if let Ok((len, from)) = received {
                    // The client notices a failure.
                    let _ = datagrams.send_to(&buffer[..len], from).await;
                }
                continue;
            }
        };
        let (Ok((mut stream, _)), greeting) = (accepted, format!("{cluster}\n")) else {
            continue;
        };
        clients.spawn(timeout(STREAM_TIMEOUT, async move {
            let (mut reader, mut writer) = stream.split();
            writer.write_all(greeting.as_bytes()).await?;
            copy(&mut reader, &mut writer).await
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_lost_datagram_does_not_fail_a_probe() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let to = server.local_addr().unwrap();
        let echo_second = async {
            let mut buffer = vec![0; DATAGRAM_LEN];
            server.recv_from(&mut buffer).await?;
            let (_, client) = server.recv_from(&mut buffer).await?;
            anyhow::Ok(server.send_to(&buffer, client).await?)
        };

        let both = async { tokio::try_join!(echo_datagram(to), echo_second) };
        timeout(PATIENCE, both).await.unwrap().unwrap();
    }

    /// Probes a server that echoes in three parts, and pauses before each.
    async fn echo_with_pauses(pause: Duration) -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let probe = Probe::Stream {
            to: listener.local_addr()?,
        };
        let server = async {
            let (mut stream, mut part) = (listener.accept().await?.0, vec![0; STREAM_LEN / 3]);
            stream.write_all(b"a\n").await?;
            for _ in 0..3 {
                stream.read_exact(&mut part).await?;
                sleep(pause).await;
                stream.write_all(&part).await?;
            }
            Ok(())
        };
        tokio::try_join!(probe.attempt(), server).map(drop)
    }

    #[tokio::test]
    async fn a_slow_link_passes_and_one_that_stalls_does_not() {
        let (slow, stalled) = tokio::join!(
            echo_with_pauses(TIMEOUT * 2 / 5),
            echo_with_pauses(STREAM_TIMEOUT)
        );
        slow.unwrap();
        assert_eq!(stalled.unwrap_err().to_string(), "no answer within 3 s");
    }
}
