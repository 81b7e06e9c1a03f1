//! The proxy from start to stop.
//!
//! ```text
//! handover ─► enter the namespace, drop privileges ─► serve ─► a signal, or a successor ─► drain
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Parser;
use landbridge_bpf_loader::ProxyMaps;
use landbridge_daemon::{LogArgs, chain, shutdown_signal, take_over_socket};
use landbridge_kvstore_schema::Layer7Rules;
use nix::errno::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, move_into_link_name_space, set_capabilities,
    set_no_new_privs,
};
use serde::{Deserialize, Serialize};
use socket2::{SockRef, Socket, Type};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};

use crate::control::{Folder, Handover, Request, Sender, TIMEOUT, read_body};
use crate::dns::{self, DnsEvents, DnsProxy};
use crate::sockets::{
    Arrival, DatagramListener, Intercepted, listen_for_datagrams, port_of, room_above,
};
use crate::streams::{Balancer, DatagramRoutes, StreamEvents, Streams};

const INTERVAL: Duration = Duration::from_millis(100);
/// Longest wait for the answers to open queries, at the end. Resolvers wait as long.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The same without a successor, which cannot start before the end.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after an error, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Most worker threads without `--threads`.
const MAX_THREADS: usize = 4;

/// The reply to [`Request::Events`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events {
    #[serde(flatten)]
    pub dns: DnsEvents,
    #[serde(default)]
    pub streams: StreamEvents,
}

/// Run the proxy of a node: it enforces the rules for DNS, HTTP, TLS and Kafka in policies, encrypts with mTLS, balances requests, and serves Gateways
///
/// It gets its rules and sockets from the agent, and then also works without it. To upgrade it, start the new one: it takes over
/// from the old one, which ends when its connections have.
#[derive(Debug, Parser)]
#[command(
    name = "landbridge-proxy",
    version,
    after_help = "Example:\n  landbridge-proxy --dir /run/landbridge/proxy"
)]
pub struct Args {
    /// Directory that it shares with the agent: `proxy`, beside the agent's --socket
    #[arg(
        long,
        env = "LANDBRIDGE_PROXY_DIR",
        value_name = "DIR",
        default_value = "/run/landbridge/proxy"
    )]
    dir: PathBuf,
    /// Kubernetes or systemd restarts it. So it stays idle after a successor has taken over, until it gets a signal
    #[arg(long, env = "LANDBRIDGE_PROXY_SUPERVISED")]
    supervised: bool,
    /// How long open connections go on after a signal, or after a successor has taken over
    #[arg(
        long,
        env = "LANDBRIDGE_PROXY_DRAIN_TIMEOUT",
        value_name = "DURATION",
        default_value = "30s"
    )]
    drain_timeout: humantime::Duration,
    /// Number of threads for HTTP, TLS and Kafka [default: that of the CPUs, at most 4]
    #[arg(long, env = "LANDBRIDGE_PROXY_THREADS", value_name = "N")]
    threads: Option<NonZeroUsize>,
    #[command(flatten)]
    pub log: LogArgs,
}

/// Runs the proxy on the calling thread, which has to be the only one.
///
/// # Errors
/// If it lacks a privilege, or the agent has removed its interface.
pub fn run(args: &Args) -> anyhow::Result<()> {
    let folder = Folder(args.dir.clone());
    let mut handover = wait_for_handover(&folder);
    handover.sender = Sender {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        is_supervised: args.supervised,
    };
    let maps = ProxyMaps::from_fds([handover.maps[0].try_clone()?, handover.maps[1].try_clone()?])?;
    confine(&handover.namespace)
        .context("cannot enter the network namespace: it needs CAP_SYS_ADMIN and CAP_NET_RAW")?;
    // New threads inherit the namespace and the privileges.
    let threads = args.threads.or_else(|| {
        std::thread::available_parallelism()
            .ok()
            .min(NonZeroUsize::new(MAX_THREADS))
    });
    let streams = Streams::start(threads.unwrap_or(NonZeroUsize::MIN))
        .context("cannot start the worker threads")?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    LocalSet::new().block_on(&runtime, async {
        let dns = Rc::new(DnsProxy::new(folder.clone(), maps));
        Proxy {
            balancer: Balancer::new(folder.clone()),
            datagram_routes: DatagramRoutes::default(),
            folder,
            handover,
            dns,
            streams,
            ports: BTreeMap::new(),
            failed_ports: Vec::new(),
            tasks: JoinSet::new(),
        }
        .run(*args.drain_timeout)
        .await
    })
}

fn wait_for_handover(folder: &Folder) -> Handover {
    let mut is_first = true;
    loop {
        match Handover::request(&folder.proxy_socket())
            .or_else(|_| Handover::request(&folder.agent_socket()))
        {
            Ok(handover) => return handover,
            Err(error) if is_first => {
                info!(%error, socket = %folder.agent_socket().display(), "waiting for the agent");
            }
            Err(_) => {}
        }
        is_first = false;
        std::thread::sleep(INTERVAL);
    }
}

fn confine(namespace: &OwnedFd) -> io::Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    )?;
    let kept = CapabilitySet::NET_RAW;
    set_capabilities(
        None,
        CapabilitySets {
            effective: kept,
            permitted: kept,
            inheritable: CapabilitySet::empty(),
        },
    )?;
    Ok(set_no_new_privs(true)?)
}

struct Proxy {
    folder: Folder,
    /// With the listener for TCP, and the others only while it is sent.
    handover: Handover,
    dns: Rc<DnsProxy>,
    streams: Streams,
    balancer: Balancer,
    datagram_routes: DatagramRoutes,
    /// The listeners of each UDP port. The guard ends their tasks.
    ports: BTreeMap<u16, (Vec<OwnedFd>, DropGuard)>,
    /// Ports whose error is logged.
    failed_ports: Vec<u16>,
    /// Listeners, connections for DNS, and replies to the agent.
    tasks: JoinSet<()>,
}

impl Proxy {
    async fn run(mut self, drain_timeout: Duration) -> anyhow::Result<()> {
        let mut signal = pin!(shutdown_signal().context("cannot listen for signals")?);
        let listener = self.inherit()?;
        self.check()?;
        let path = self.folder.proxy_socket();
        let control = take_over_socket(&path)
            .with_context(|| format!("cannot listen at {}", path.display()))?;
        let inode = || fs::metadata(&path).ok().map(|socket| socket.ino());
        let own = inode();
        info!("proxy started");
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_stopped = loop {
            tokio::select! {
                signal = &mut signal => {
                    info!(signal, "proxy stopping");
                    break true;
                }
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => self.admit(stream),
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                },
                Ok((stream, _)) = control.accept() => self.answer(stream).await,
                Some(ended) = self.tasks.join_next() => ended?,
                _ = ticks.tick() => if inode() == own { self.check()? } else { break false },
            }
        };
        drop((control, listener));
        let has_successor = inode() != own;
        self.finish_queries(if has_successor {
            QUERY_TIMEOUT
        } else {
            STOP_TIMEOUT
        })
        .await;
        if has_successor {
            info!(
                connections = self.streams.open(),
                "another proxy has taken over"
            );
        } else {
            self.dns.save_names();
        }
        // Without a successor, the agent starts one. Otherwise the programs soon drop all packets.
        let deadline = Instant::now() + drain_timeout;
        while self.streams.open() > 0 && self.dns.is_alive() && Instant::now() < deadline {
            self.streams.set_rules(&self.dns.rules());
            self.streams.follow_certificates(&self.folder);
            self.balancer.maintain();
            is_stopped = is_stopped || timeout(Duration::ZERO, &mut signal).await.is_ok();
            sleep(INTERVAL).await;
        }
        if self.streams.open() > 0 {
            info!(
                connections = self.streams.open(),
                "closing the connections that are still open"
            );
        }
        drop(self.streams);
        // A restart would take over from the successor again.
        while !is_stopped && self.handover.sender.is_supervised && self.dns.is_alive() {
            is_stopped = timeout(INTERVAL, &mut signal).await.is_ok();
        }
        Ok(())
    }

    /// Serves the sockets of the handover, and returns the one for TCP.
    fn inherit(&mut self) -> anyhow::Result<TcpListener> {
        let mut inherited = BTreeMap::<_, Vec<_>>::new();
        for socket in std::mem::take(&mut self.handover.listeners) {
            if SockRef::from(&socket).r#type()? == Type::DGRAM {
                inherited.entry(port_of(&socket)?).or_default().push(socket);
            } else {
                self.handover.listeners.push(socket);
            }
        }
        for (port, sockets) in inherited {
            self.serve(port, sockets)?;
        }
        let listener = self
            .handover
            .listeners
            .first()
            .context("the handover has no socket for TCP")?;
        Ok(TcpListener::from_std(listener.try_clone()?.into())?)
    }

    /// Takes no more queries, and waits for the answers to the open ones.
    async fn finish_queries(&mut self, limit: Duration) {
        self.ports.clear();
        self.datagram_routes = DatagramRoutes::default();
        self.streams.drain();
        let deadline = Instant::now() + limit;
        while self.dns.is_busy() && Instant::now() < deadline {
            sleep(INTERVAL / 20).await;
        }
        self.tasks.shutdown().await;
    }

    /// Tells the programs that the proxy runs, and follows the rules.
    fn check(&mut self) -> anyhow::Result<()> {
        // The call also fails without a free file descriptor.
        let is_removed =
            nix::net::if_::if_nametoindex(crate::control::INTERFACE) == Err(Errno::ENODEV);
        ensure!(
            !is_removed,
            "the agent has removed the interface of this proxy: start it again"
        );
        self.dns.maintain()?;
        self.streams.set_rules(&self.dns.rules());
        self.streams.follow_certificates(&self.folder);
        self.streams.release_memory();
        self.balancer.maintain();
        self.datagram_routes
            .follow(self.balancer.directory(), &mut self.streams);
        let wanted = self.dns.ports();
        self.ports.retain(|port, _| wanted.contains(port));
        self.failed_ports.retain(|port| wanted.contains(port));
        for port in wanted {
            if !self.ports.contains_key(&port)
                && let Err(error) =
                    listen_for_datagrams(port).and_then(|sockets| self.serve(port, sockets))
                && !self.failed_ports.contains(&port)
            {
                warn!(
                    port,
                    error = chain(&error),
                    "queries to a port get no answer, retrying"
                );
                self.failed_ports.push(port);
            }
        }
        Ok(())
    }

    fn serve(&mut self, port: u16, sockets: Vec<OwnedFd>) -> io::Result<()> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        for socket in &sockets {
            let listener = DatagramListener::new(Socket::from(socket.try_clone()?), port)?;
            self.tasks.spawn_local(dns::udp::serve(
                Rc::clone(&self.dns),
                listener,
                stop.clone(),
            ));
        }
        self.ports.insert(port, (sockets, guard));
        Ok(())
    }

    /// Starts the task of a connection, or closes it.
    fn admit(&mut self, stream: TcpStream) {
        let Some((packet, arrival)) = Intercepted::of_connection(&stream) else {
            return;
        };
        self.streams.set_rules(&self.dns.rules());
        let room = room_above(&stream);
        let Some(connection) = self
            .streams
            .admit(packet, self.dns.selectors(&packet), room)
        else {
            // A reset: the client must not take it for an empty answer.
            let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
            return;
        };
        if let Arrival::Balanced(tag) = arrival {
            self.streams.serve(
                connection.for_service(self.balancer.directory(), tag),
                stream,
            );
        } else if arrival == Arrival::Gateway {
            if let Some(connection) = connection.for_gateway(self.balancer.directory()) {
                self.streams.serve(connection, stream);
            }
        } else if connection
            .access()
            .has(|rules| matches!(rules, Layer7Rules::Dns(_)))
        {
            let dns = Rc::clone(&self.dns);
            self.tasks.spawn_local(async move {
                let connect = async || connection.connect_briefly().await;
                dns::tcp::serve(dns, stream, packet, connect, connection.draining().clone()).await;
            });
        } else {
            self.streams.serve(connection, stream);
        }
    }

    /// If the other side has left, it asks again or needs no answer.
    async fn answer(&mut self, mut stream: UnixStream) {
        let reply = match Request::read(&mut stream).await {
            Some(Request::Handover) => {
                self.dns.save_names();
                // Port 53 first, which must not be left out.
                let mut ports: Vec<_> = self.ports.iter().collect();
                ports.sort_by_key(|(port, _)| **port != dns::PORT);
                let listeners = ports.into_iter().flat_map(|(_, (sockets, _))| sockets);
                let own = self.handover.listeners.len();
                self.handover
                    .listeners
                    .extend(listeners.map_while(|socket| socket.try_clone().ok()));
                let _ = self.handover.send(&stream);
                return self.handover.listeners.truncate(own);
            }
            Some(Request::Events) => serde_json::to_vec(&Events {
                dns: self.dns.take_events(),
                streams: self.streams.take_events(),
            }),
            Some(Request::Names) => serde_json::to_vec(&self.dns.names()),
            Some(Request::Results) => serde_json::to_vec(&self.balancer.take_results()),
            Some(Request::Allowances) => {
                if let Ok(Ok(allowances)) = timeout(TIMEOUT, read_body(&mut stream)).await {
                    self.balancer.set_allowances(allowances);
                }
                return;
            }
            None => return,
        };
        self.tasks.spawn_local(async move {
            let _ = timeout(TIMEOUT, stream.write_all(&reply.unwrap_or_default())).await;
        });
    }
}
