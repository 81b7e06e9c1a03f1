//! Answers queries over UDP and TCP, on a thread of its own.

use std::collections::VecDeque;
use std::hash::RandomState;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use landbridge_daemon::latest;
use landbridge_dns::{Allowance, Query, RateLimiter, Transport, Verdict, Zone, network_of};
use rustix::process::setpriority_process;
use rustix::thread::gettid;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{oneshot, watch};
use tokio::task::{AbortHandle, JoinSet, coop};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::udp;

/// The nice value of the thread. It gets about a tenth of a CPU that another thread wants, too.
const NICENESS: i32 = 10;
/// Longer queries are cut off or refused. A query with the longest name and a cookie has 326 bytes.
const MAX_QUERY_BYTES: usize = 1232;
/// The limits of TCP connections, in total and from one network. A new connection replaces the oldest one.
const MAX_CONNECTIONS: usize = 256;
const MAX_CONNECTIONS_PER_NETWORK: usize = 32;
/// How long a TCP client may take to send a query and to read its response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const ERROR_PAUSE: Duration = Duration::from_millis(100);

type LatestZone = watch::Receiver<Option<Arc<Zone>>>;

pub(super) struct Sockets {
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
}

/// The number of queries since the start, by what became of them.
#[derive(Debug, Default)]
pub(crate) struct QueryCounts {
    answered: AtomicU64,
    nonexistent: AtomicU64,
    refused: AtomicU64,
    invalid: AtomicU64,
    limited: AtomicU64,
}

struct Server {
    zone: LatestZone,
    counts: Arc<QueryCounts>,
}

impl Sockets {
    pub(super) fn bind(address: SocketAddr) -> anyhow::Result<Self> {
        let bind_both = || -> io::Result<Self> {
            let tcp = std::net::TcpListener::bind(address)?;
            tcp.set_nonblocking(true)?;

            Ok(Self {
                udp: udp::bind(address)?,
                tcp,
            })
        };
        bind_both().with_context(|| format!("--dns-listen: cannot listen at {address}"))
    }
}

impl QueryCounts {
    pub(crate) fn by_result(&self) -> [(&'static str, u64); 5] {
        let counters = [
            ("answered", &self.answered),
            ("nonexistent", &self.nonexistent),
            ("refused", &self.refused),
            ("invalid", &self.invalid),
            ("limited", &self.limited),
        ];
        counters.map(|(result, counter)| (result, counter.load(Relaxed)))
    }

    fn count(&self, verdict: Verdict) {
        let counter = match verdict {
            Verdict::Answered => &self.answered,
            Verdict::NoSuchName => &self.nonexistent,
            Verdict::Refused => &self.refused,
            Verdict::Malformed | Verdict::NotImplemented | Verdict::BadVersion => &self.invalid,
        };
        counter.fetch_add(1, Relaxed);
    }
}

/// Serves the zone until `stop` is cancelled.
///
/// The thread is not from Tokio's pool, because a process cannot raise a priority again.
pub(super) async fn run(
    address: SocketAddr,
    mut zone: LatestZone,
    counts: Arc<QueryCounts>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    // Until there is a zone, the port stays closed, so that resolvers try another server at once.
    let has_zone = async { zone.wait_for(Option::is_some).await.is_ok() };
    if stop.run_until_cancelled(has_zone).await != Some(true) {
        return Ok(());
    }

    let sockets = Sockets::bind(address)?;
    let server = Arc::new(Server { zone, counts });
    let (result_sender, result) = oneshot::channel();

    let serve = move || -> io::Result<()> {
        if let Err(error) = setpriority_process(Some(gettid()), NICENESS) {
            warn!(%error, "cannot lower the priority of the DNS server");
        }

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let served = runtime.block_on(stop.run_until_cancelled(server.serve(sockets)));
        served.unwrap_or(Ok(()))
    };
    std::thread::Builder::new()
        .name("dns".to_owned())
        .spawn(move || result_sender.send(serve()))?;

    Ok(result.await.context("the thread has panicked")??)
}

impl Server {
    async fn serve(self: Arc<Self>, sockets: Sockets) -> io::Result<()> {
        let socket = UdpSocket::from_std(sockets.udp)?;
        let listener = TcpListener::from_std(sockets.tcp)?;

        // Each is a task, so that a flood of datagrams leaves time for connections, and the other way round.
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&self).serve_datagrams(socket));
        tasks.spawn(self.accept_connections(listener));

        tasks.join_next().await;
        Err(io::Error::other("bug: a task of the DNS server has ended"))
    }

    async fn serve_datagrams(self: Arc<Self>, socket: UdpSocket) {
        let start = Instant::now();
        let mut limiter = RateLimiter::new(RandomState::new());
        let mut buffer = [0; MAX_QUERY_BYTES];

        loop {
            coop::consume_budget().await;
            let Ok(datagram) = udp::receive(&socket, &mut buffer).await else {
                continue;
            };
            let Some(zone) = latest(&self.zone) else {
                continue;
            };
            let Some(query) = Query::read(&buffer[..datagram.len]) else {
                self.counts.count(Verdict::Malformed);
                continue;
            };

            let reply = query.look_up(&zone);
            let allowance = limiter.check(datagram.client.ip(), reply.class(), start.elapsed());
            if allowance == Allowance::Respond {
                self.counts.count(reply.verdict);
            } else {
                self.counts.limited.fetch_add(1, Relaxed);
            }

            let response = match allowance {
                Allowance::Respond => reply.encode(Transport::Udp, fastrand::u32(..)),
                Allowance::Truncate => reply.encode_truncated(),
                Allowance::Drop => continue,
            };
            if let Err(error) = udp::respond(&socket, &datagram, &response) {
                debug!(%error, "cannot send a DNS response");
            }
        }
    }

    async fn accept_connections(self: Arc<Self>, listener: TcpListener) {
        let mut tasks = JoinSet::new();
        let mut connections: VecDeque<(IpAddr, AbortHandle)> = VecDeque::new();

        loop {
            let Ok((stream, client)) = listener.accept().await else {
                sleep(ERROR_PAUSE).await;
                continue;
            };
            while tasks.try_join_next().is_some() {}
            connections.retain(|(_, task)| !task.is_finished());

            let network = network_of(client.ip());
            let networks = connections.iter().map(|(network, _)| *network);
            if let Some(index) = connection_to_replace(&networks.collect::<Vec<_>>(), network)
                && let Some((_, task)) = connections.remove(index)
            {
                task.abort();
            }

            let task = tasks.spawn(Arc::clone(&self).serve_connection(stream));
            connections.push_back((network, task));
        }
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        loop {
            timeout(EXCHANGE_TIMEOUT, self.exchange(&mut stream)).await??;
        }
    }

    /// Answers one query. Each message on a connection follows its length (RFC 1035, section 4.2.2).
    async fn exchange(&self, stream: &mut TcpStream) -> io::Result<()> {
        let mut buffer = [0; MAX_QUERY_BYTES];
        let len = stream.read_u16().await?;
        let bytes = buffer
            .get_mut(..len.into())
            .ok_or(io::ErrorKind::InvalidData)?;
        stream.read_exact(bytes).await?;

        let response = self
            .respond_over_tcp(bytes)
            .ok_or(io::ErrorKind::InvalidData)?;
        let len = u16::try_from(response.len()).map_err(io::Error::other)?;
        stream
            .write_all(&[&len.to_be_bytes()[..], &response].concat())
            .await
    }

    fn respond_over_tcp(&self, query: &[u8]) -> Option<Vec<u8>> {
        let zone = latest(&self.zone)?;
        let reply = Query::read(query)?.look_up(&zone);

        self.counts.count(reply.verdict);
        Some(reply.encode(Transport::Tcp, fastrand::u32(..)))
    }
}

/// Returns the connection that has to make room for a new one from `network`. `networks` has the
/// network of each open connection, starting with the oldest.
fn connection_to_replace(networks: &[IpAddr], network: IpAddr) -> Option<usize> {
    let own_count = networks.iter().filter(|other| **other == network).count();

    if own_count >= MAX_CONNECTIONS_PER_NETWORK {
        networks.iter().position(|other| *other == network)
    } else {
        (networks.len() >= MAX_CONNECTIONS).then_some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_at_its_limit_replaces_only_its_own_connections() {
        let network = |number: u8| IpAddr::from([10, 0, number, 0]);
        let mut networks = vec![network(0)];
        networks.extend([network(1); MAX_CONNECTIONS_PER_NETWORK]);

        assert_eq!(connection_to_replace(&networks, network(1)), Some(1));
        assert_eq!(connection_to_replace(&networks, network(2)), None);

        let all_networks: Vec<_> = (0..=u8::MAX).map(network).collect();
        assert_eq!(connection_to_replace(&all_networks, network(2)), Some(0));
    }
}
