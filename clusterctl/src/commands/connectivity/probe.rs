//! The client and server that run in the test pods. The server greets each TCP client with its
//! cluster name on one line, and then echoes what it receives.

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

/// The echo server's TCP and UDP port that the test's network policy leaves open to every pod.
pub(in super::super) const OPEN_PORT: u16 = 8080;
/// The TCP port that only the pods allowed by the network policy may reach.
pub(super) const GUARDED_PORT: u16 = 8081;
/// How long a failing probe is retried while new pods, services and policies propagate to all
/// nodes.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(3);
/// Total timeout for a stream that keeps making progress. It is generous because all streams of a
/// test share the link between two clusters.
const STREAM_TIMEOUT: Duration = Duration::from_secs(30);
/// An unanswered datagram is retransmitted once after this delay, like a SYN. The test's own
/// streams can fill a queue on the path and cause the loss.
const RESEND_AFTER: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How many more times in a row a probe must succeed after its first success. Without these
/// repeats, the retries would hide packet loss.
const REPEATS: usize = 3;
const MAX_CONCURRENT_PROBES: usize = 32;
/// How many connections a probe opens, per expected cluster, to see a reply from every cluster
/// behind a service. A cluster with a fifth of the usual number of backends is missed in fewer than
/// one in a million runs.
const CALLS_PER_CLUSTER: usize = 100;
const STREAM_LEN: usize = 300_000;
/// The UDP payload size. It exceeds a jumbo frame, so the datagram has to be fragmented.
const DATAGRAM_LEN: usize = 10_000;
const MAX_CLIENTS: usize = 1000;
const MAX_GREETING_BYTES: u64 = 100;

/// A network operation that a test pod performs, with its expected result.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "type")]
pub(super) enum Probe {
    /// Checks that connections to `to` are answered by each of `clusters`, and by no other cluster.
    Answer {
        to: SocketAddr,
        clusters: BTreeSet<String>,
    },
    /// Checks that a network policy blocks connections to the address `to`, while the same pod
    /// still accepts connections on the address `open`.
    Denied { to: SocketAddr, open: SocketAddr },
    /// Checks that the echo server returns a large TCP stream unchanged.
    Stream { to: SocketAddr },
    /// Checks that the echo server returns a large UDP datagram unchanged.
    Datagram { to: SocketAddr },
    /// Checks that the DNS name resolves to a non-empty subset of `addresses`.
    Resolve {
        name: String,
        addresses: Vec<IpAddr>,
    },
}

/// Reads probes as JSON from standard input, runs them, and prints an error or `null` for each.
pub(super) async fn run_input() -> anyhow::Result<()> {
    let mut line = String::new();
    io::stdin()
        .read_line(&mut line)
        .context("cannot read the probes")?;
    let probes: Vec<Probe> = serde_json::from_str(&line)
        .context("unknown probes: use the clusterctl of this release")?;

    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    let run = async |probe: &Probe| {
        probe
            .run(deadline)
            .await
            .err()
            .map(|error| format!("{error:#}"))
    };
    let errors: Vec<_> = stream::iter(&probes)
        .map(run)
        .buffered(MAX_CONCURRENT_PROBES)
        .collect()
        .await;
    print_line(serde_json::to_string(&errors)?)
}

/// Checks that the echo server at each address returns a large TCP stream unchanged.
pub(super) async fn reach(addresses: Vec<SocketAddr>) -> anyhow::Result<()> {
    for to in addresses {
        Probe::Stream { to }
            .run(Instant::now() + PROPAGATION_TIMEOUT)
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

    /// Retries the probe until it succeeds or `deadline` passes, then checks that it keeps working.
    async fn run(&self, deadline: Instant) -> anyhow::Result<()> {
        while let Err(error) = self.attempt().await {
            if Instant::now() >= deadline {
                return Err(error);
            }
            sleep(RETRY_INTERVAL).await;
        }

        if matches!(self, Self::Denied { .. }) {
            return Ok(());
        }
        for _ in 0..REPEATS {
            self.attempt()
                .await
                .context("the probe fails intermittently")?;
        }
        Ok(())
    }

    /// Runs the probe once, and fails if the network does not behave as the probe expects.
    async fn attempt(&self) -> anyhow::Result<()> {
        match self {
            Self::Answer { to, clusters } => check_answering_clusters(*to, clusters).await,
            Self::Denied { to, open } => {
                // First connect to the port that the policy allows, so that an unreachable pod is
                // not mistaken for a policy denial.
                in_time(greet(*open))
                    .await
                    .context("inconclusive, because the allowed port also fails")?;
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
            Self::Resolve { name, addresses } => check_dns(name, addresses).await,
        }
    }
}

/// Connects to `to` repeatedly until a server in each of `clusters` has replied. Fails if a server
/// in any other cluster replies.
async fn check_answering_clusters(
    to: SocketAddr,
    clusters: &BTreeSet<String>,
) -> anyhow::Result<()> {
    let mut missing_clusters = clusters.clone();
    for _ in 0..CALLS_PER_CLUSTER * clusters.len() {
        let (cluster, _) = in_time(greet(to)).await?;
        ensure!(clusters.contains(&cluster), "cluster {cluster:?} answers");
        missing_clusters.remove(&cluster);
        if missing_clusters.is_empty() {
            return Ok(());
        }
    }
    bail!(
        "no answer from cluster {}",
        Vec::from_iter(missing_clusters).join(", ")
    )
}

/// Checks that the DNS `name` resolves to a non-empty subset of `addresses`.
async fn check_dns(name: &str, addresses: &[IpAddr]) -> anyhow::Result<()> {
    let resolved_ips = in_time(async { Ok(lookup_host((name, 0)).await?) }).await?;
    let resolved_ips: Vec<IpAddr> = resolved_ips.map(|address| address.ip()).collect();

    let is_expected = !resolved_ips.is_empty()
        && resolved_ips
            .iter()
            .all(|address| addresses.contains(address));
    ensure!(
        is_expected,
        "the name resolves to {resolved_ips:?} instead of {addresses:?}"
    );
    Ok(())
}

async fn in_time<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    timeout(TIMEOUT, work)
        .await
        .unwrap_or_else(|_| Err(anyhow!("no answer within {} s", TIMEOUT.as_secs())))
}

/// Connects to a server, and returns the name of its cluster.
async fn greet(to: SocketAddr) -> anyhow::Result<(String, BufReader<TcpStream>)> {
    let mut stream = BufReader::new(TcpStream::connect(to).await?);
    let mut cluster = String::new();
    (&mut stream)
        .take(MAX_GREETING_BYTES)
        .read_line(&mut cluster)
        .await?;
    Ok((cluster.trim_end().to_owned(), stream))
}

fn payload(len: usize) -> Vec<u8> {
    (0..251).cycle().take(len).collect()
}

async fn echo_stream(to: SocketAddr) -> anyhow::Result<()> {
    let (_, connection) = in_time(greet(to)).await?;
    let (mut reader, mut writer) = tokio::io::split(connection);
    let sent = payload(STREAM_LEN);
    let mut received = Vec::with_capacity(STREAM_LEN);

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
    let wildcard_ip: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((wildcard_ip, 0)).await?;
    let sent = payload(DATAGRAM_LEN);
    let mut received = vec![0; DATAGRAM_LEN];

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

/// Runs the echo server until the process receives a termination signal.
pub(super) async fn serve(cluster: String) -> anyhow::Result<ExitCode> {
    // Bind to the IPv6 wildcard address, which also serves IPv4. Fall back to the IPv4 wildcard
    // address on nodes without IPv6.
    let wildcard_addresses = |port| {
        [
            IpAddr::from(Ipv6Addr::UNSPECIFIED),
            Ipv4Addr::UNSPECIFIED.into(),
        ]
        .map(|ip| SocketAddr::new(ip, port))
    };
    let datagrams = UdpSocket::bind(&wildcard_addresses(OPEN_PORT)[..]).await?;
    let guarded = TcpListener::bind(&wildcard_addresses(GUARDED_PORT)[..]).await?;
    let open = TcpListener::bind(&wildcard_addresses(OPEN_PORT)[..]).await?;

    let mut signals = Signals::new()?;
    let mut clients = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_LEN];
    loop {
        let accepted = tokio::select! {
            () = signals.next() => return Ok(ExitCode::SUCCESS),
            accepted = open.accept(), if clients.len() < MAX_CLIENTS => accepted,
            accepted = guarded.accept(), if clients.len() < MAX_CLIENTS => accepted,
            Some(_) = clients.join_next() => continue,
            received = datagrams.recv_from(&mut buffer) => {
                if let Ok((len, from)) = received {
                    // Ignore a send error, because the client reports the missing reply.
                    let _ = datagrams.send_to(&buffer[..len], from).await;
                }
                continue;
            }
        };

        let Ok((mut stream, _)) = accepted else {
            continue;
        };
        let greeting = format!("{cluster}\n");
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
        timeout(PROPAGATION_TIMEOUT, both).await.unwrap().unwrap();
    }

    /// Probes a server that echoes in three parts, and pauses before each.
    async fn echo_with_pauses(pause: Duration) -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let probe = Probe::Stream {
            to: listener.local_addr()?,
        };
        let server = async {
            let mut stream = listener.accept().await?.0;
            let mut part = vec![0; STREAM_LEN / 3];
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
