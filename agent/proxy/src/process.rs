//! The life cycle of the proxy process: startup, the main loop, upgrades and shutdown.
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
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Parser;
use landbridge_bpf_loader::ProxyMaps;
use landbridge_daemon::{CrashLog, LogArgs, chain, shutdown_signal, take_over_socket};
use landbridge_kvstore_schema::Layer7Rules;
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::control::{
    Folder, Handover, INTERFACE, Request, Sender, Svids, TIMEOUT, read_body,
};
use landbridge_proxy_contract::events::{Details, Events};
use landbridge_proxy_contract::listeners::{
    self, is_for_held_packets, listen_for_datagrams, listen_for_held_packets, port_of,
};
use landbridge_proxy_contract::results::Allowance;
use nix::errno::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, move_into_link_name_space, set_capabilities,
    set_no_new_privs,
};
use socket2::{SockRef, Socket, Type};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, info, warn};

use crate::balancer::Balancer;
use crate::connection::{Connection, Context};
use crate::dialer::KernelNetwork;
use crate::dns::{self, DnsProxy};
use crate::followed_file::FollowedFile;
use crate::gate::{Gate, HeldPacket};
use crate::gateway::DatagramRoutes;
use crate::relabelled_peers::RelabelledPeers;
use crate::sockets::{self, Arrival, DatagramListener, room_above};
use crate::transport;
use crate::workers::Workers;

/// How often the proxy reads the agent's files and tells the datapath that it is alive.
const INTERVAL: Duration = Duration::from_millis(100);
/// How long a replaced proxy waits for the answers to pending DNS queries. It matches the
/// timeout of resolvers.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping proxy waits for pending DNS queries if no new proxy has taken over. The wait
/// is short, because the next proxy may be unable to start until this proxy has exited.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a replaced proxy keeps its remaining connections open while the new proxy is down. The
/// datapath drops their packets during that time, but TCP retransmits them.
const SUCCESSOR_RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a signal that has already arrived. Tokio's signal driver passes it on only
/// when the runtime next polls for events.
const SIGNAL_DELIVERY: Duration = Duration::from_millis(1);
/// Pause after a failed `accept`, for example because no file descriptor is free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of worker threads if `--threads` is not set.
const MAX_THREADS: usize = 4;

/// Run the node proxy, which enforces DNS, HTTP, TLS and Kafka policies, provides mTLS and L7 load
/// balancing, and serves Gateways
///
/// The proxy receives its rules and sockets from the agent, and keeps working if the agent stops.
/// To upgrade, start the new proxy. It takes over from the old proxy, which exits when its last
/// connection has closed.
#[derive(Debug, Parser)]
#[command(
    name = "landbridge-proxy",
    version,
    after_help = "Example:\n  landbridge-proxy --dir /run/landbridge/proxy"
)]
pub struct Args {
    /// Directory shared with the agent: `proxy`, next to the agent's --socket
    #[arg(
        long,
        env = "LANDBRIDGE_PROXY_DIR",
        value_name = "DIR",
        default_value = "/run/landbridge/proxy"
    )]
    dir: PathBuf,
    /// Stay idle until signalled after a new proxy has taken over. Use this if Kubernetes or
    /// systemd restarts the process
    #[arg(long, env = "LANDBRIDGE_PROXY_SUPERVISED")]
    supervised: bool,
    /// Time to drain open connections after a new proxy has taken over. Remaining connections are
    /// reset
    #[arg(
        long,
        env = "LANDBRIDGE_PROXY_DRAIN_TIMEOUT",
        value_name = "DURATION",
        default_value = "1h"
    )]
    drain_timeout: humantime::Duration,
    /// Number of threads for HTTP, TLS and Kafka [default: the number of CPUs, at most 4]
    #[arg(long, env = "LANDBRIDGE_PROXY_THREADS", value_name = "N")]
    threads: Option<NonZeroUsize>,
    /// Run a liveness probe: exit with status 1 if the agent has marked this container's process as
    /// unresponsive
    #[arg(long)]
    liveness_probe: bool,
    /// Run a startup probe: exit with status 1 if a proxy in another container still serves the
    /// node
    #[arg(long, conflicts_with = "liveness_probe")]
    startup_probe: bool,
    #[command(flatten)]
    pub log: LogArgs,
}

/// The main thread's state.
struct Proxy {
    folder: Folder,
    /// The file descriptors to pass to a new proxy during an upgrade, including the TCP listener
    /// and the packet socket. The UDP sockets are stored elsewhere, and are added only for the
    /// transfer.
    handover: Handover,
    context: Arc<Context>,
    workers: Workers,
    gate: Gate,
    /// A second packet socket, opened when a new proxy asks to take over the first one. It lets
    /// this proxy keep noticing when the remote end of an open connection gets a new security
    /// identity.
    drain_socket: Option<DrainSocket>,
    dns: Rc<DnsProxy>,
    balancer: Balancer,
    certificates_file: FollowedFile,
    relabelled_file: FollowedFile,
    relabelled_peers: RelabelledPeers,
    datagram_routes: DatagramRoutes,
    dns_ports: BTreeMap<u16, DnsPort>,
    /// The DNS ports that could not be opened, and whose error has already been logged.
    failed_ports: Vec<u16>,
    /// The tasks that serve DNS listeners and DNS connections, and that reply to the agent.
    tasks: JoinSet<()>,
}

/// The packet socket that a replaced proxy reads while it drains its connections, to notice when
/// the remote end of a connection gets a new security identity.
struct DrainSocket {
    socket: OwnedFd,
    opened_at: Instant,
}

struct DnsPort {
    sockets: Vec<OwnedFd>,
    /// Dropping this guard stops the tasks that serve the sockets of this DNS port.
    _stop: DropGuard,
}

/// The signal that stops the proxy. It can be checked again after it has arrived.
struct StopSignal<'a> {
    arrival: Pin<&'a mut dyn Future<Output = &'static str>>,
    has_arrived: bool,
}

/// Runs the proxy until it is stopped or replaced, or runs the health probe that `args`
/// selects. The calling thread must be the only thread of the process.
///
/// # Errors
/// If the proxy lacks a capability, or the agent has removed its network interface.
pub fn run(args: &Args) -> anyhow::Result<()> {
    if args.liveness_probe {
        return CrashLog::new(&args.dir).check_liveness();
    }
    if args.startup_probe {
        return CrashLog::new(&args.dir).check_takeover();
    }

    // Listen for signals before anything can block. As the first process of a container, the proxy
    // would otherwise ignore SIGTERM. This runtime starts no threads.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let arrival = runtime.block_on(async { shutdown_signal() });
    let mut stop_signal = StopSignal {
        arrival: pin!(arrival.context("cannot listen for signals")?),
        has_arrived: false,
    };

    // Obtain the network namespace, BPF maps and sockets from the running proxy or the
    // agent.
    let folder = Folder(args.dir.clone());
    let Some(mut handover) = runtime.block_on(wait_for_handover(&folder, &mut stop_signal)) else {
        return Ok(());
    };
    handover.sender = Sender::this_version(args.supervised);

    let maps = ProxyMaps::from_fds(
        handover.proxy_map.try_clone()?,
        handover.addresses_map.try_clone()?,
    )?;
    confine(&handover.namespace)
        .context("cannot enter the network namespace: it needs CAP_SYS_ADMIN and CAP_NET_RAW")?;

    // Start the worker threads only now, so that they inherit the network namespace and the
    // reduced capabilities.
    let context = Arc::new(Context::new(Box::new(KernelNetwork)));
    let threads = args.threads.unwrap_or_else(default_threads);
    let workers =
        Workers::start(Arc::clone(&context), threads).context("cannot start the worker threads")?;

    // The thread ends with the process.
    let access_log = Arc::clone(&context.access_log);
    std::thread::Builder::new()
        .name("access-log".to_owned())
        .spawn(move || access_log.write_forever())
        .context("cannot start the thread for the access log")?;

    LocalSet::new().block_on(&runtime, async {
        let proxy = Proxy::new(folder, handover, maps, context, workers)?;
        proxy.run(*args.drain_timeout, stop_signal).await
    })
}

fn default_threads() -> NonZeroUsize {
    let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    NonZeroUsize::new(cpus.min(MAX_THREADS)).unwrap_or(NonZeroUsize::MIN)
}

/// Obtains the sockets that this proxy needs from the proxy that it replaces or, failing that, from
/// the agent. Retries until one of them answers. Returns `None` if the stop signal arrives first.
async fn wait_for_handover(folder: &Folder, stop_signal: &mut StopSignal<'_>) -> Option<Handover> {
    let mut is_first_attempt = true;

    loop {
        let handover = Handover::request(&folder.proxy_socket())
            .or_else(|_| Handover::request(&folder.agent_socket()));
        match handover {
            Ok(handover) => return Some(handover),
            Err(error) if is_first_attempt => {
                info!(%error, socket = %folder.agent_socket().display(), "waiting for the agent");
            }
            Err(_) => {}
        }

        is_first_attempt = false;
        if timeout(INTERVAL, stop_signal.wait()).await.is_ok() {
            return None;
        }
    }
}

/// Enters the proxy's network namespace, raises the file descriptor limit, and drops all
/// capabilities except `CAP_NET_RAW`.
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

    let capabilities = CapabilitySets {
        effective: CapabilitySet::NET_RAW,
        permitted: CapabilitySet::NET_RAW,
        inheritable: CapabilitySet::empty(),
    };
    set_capabilities(None, capabilities)?;
    Ok(set_no_new_privs(true)?)
}

/// Starts receiving the packets that need the proxy's approval: SYNs, and the first packet after a
/// peer's security identity changes. Uses the inherited packet socket, where packets have queued up
/// while no proxy was running, or opens a new socket if an older version has passed none.
fn open_gate(context: Arc<Context>, handover: &mut Handover) -> io::Result<Gate> {
    if let Some(inherited) = handover
        .listeners
        .iter()
        .find(|socket| is_for_held_packets(socket))
    {
        return Gate::new(context, inherited.try_clone()?);
    }

    let socket = listen_for_held_packets()?;
    handover.listeners.push(socket.try_clone()?);
    Gate::new(context, socket)
}

impl Proxy {
    /// Creates the state of the main thread. Must be called inside the Tokio runtime.
    fn new(
        folder: Folder,
        mut handover: Handover,
        maps: ProxyMaps,
        context: Arc<Context>,
        workers: Workers,
    ) -> anyhow::Result<Self> {
        let gate = open_gate(Arc::clone(&context), &mut handover)
            .context("cannot open a packet socket")?;

        Ok(Self {
            dns: Rc::new(DnsProxy::new(folder.clone(), maps)),
            balancer: Balancer::new(folder.clone(), Arc::clone(&context.directory)),
            folder,
            handover,
            context,
            workers,
            gate,
            drain_socket: None,
            certificates_file: FollowedFile::default(),
            relabelled_file: FollowedFile::default(),
            relabelled_peers: RelabelledPeers::default(),
            datagram_routes: DatagramRoutes::default(),
            dns_ports: BTreeMap::new(),
            failed_ports: Vec::new(),
            tasks: JoinSet::new(),
        })
    }

    /// Serves traffic until a stop signal arrives or a new proxy (the successor) takes over. Then
    /// finishes pending DNS queries, and drains open connections for up to `drain_timeout`.
    async fn run(
        mut self,
        drain_timeout: Duration,
        mut stop_signal: StopSignal<'_>,
    ) -> anyhow::Result<()> {
        // A proxy that was stopped during its start must not take over from a healthy one.
        if timeout(SIGNAL_DELIVERY, stop_signal.wait()).await.is_ok() {
            return Ok(());
        }

        let has_successor = self.serve(&mut stop_signal).await?;

        let query_timeout = if has_successor {
            QUERY_TIMEOUT
        } else {
            STOP_TIMEOUT
        };
        self.finish_queries(query_timeout).await;

        if has_successor {
            info!(
                connections = self.count_connections(),
                "another proxy has taken over"
            );
        } else {
            self.dns.save_names();
        }

        self.drain(drain_timeout, has_successor).await;
        drop(self.workers);
        drop(self.gate);

        // A replaced proxy waits instead of exiting. Otherwise Kubernetes or systemd would restart
        // it, and it would take over from its successor again. The wait ends once no proxy on the
        // node sends heartbeats.
        while !stop_signal.has_arrived && self.handover.sender.is_supervised && self.dns.is_alive()
        {
            let _ = timeout(INTERVAL, stop_signal.wait()).await;
        }
        Ok(())
    }

    /// Runs the main loop, which accepts connections and control requests until a stop signal
    /// arrives or a new proxy takes over. Returns true if a new proxy has taken over.
    async fn serve(&mut self, stop_signal: &mut StopSignal<'_>) -> anyhow::Result<bool> {
        let listener = self.inherit_sockets()?;
        self.maintain()?;

        // A new proxy takes over by replacing the control socket, so remember the socket's
        // inode to detect that.
        let path = self.folder.proxy_socket();
        let control = take_over_socket(&path)
            .with_context(|| format!("cannot listen at {}", path.display()))?;
        let control_inode = || fs::metadata(&path).ok().map(|socket| socket.ino());
        let own_inode = control_inode();
        let run = CrashLog::new(&self.folder.0).start_run();
        info!("proxy started");

        let mut maintenance = pin!(sleep(INTERVAL));
        loop {
            // Check the clock directly, because a busy runtime fires timers late. An overloaded
            // proxy would otherwise miss its heartbeat, and the agent would kill it.
            if Instant::now() >= maintenance.deadline() {
                if control_inode() != own_inode {
                    break;
                }
                self.maintain()?;
                maintenance.as_mut().reset(Instant::now() + INTERVAL);
            }

            tokio::select! {
                () = stop_signal.wait() => break,
                packet = self.gate.next_packet() => self.handle_held_packet(packet),
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => self.admit(stream),
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                },
                Ok((stream, _)) = control.accept() => self.answer(stream).await,
                Some(ended) = self.tasks.join_next() => ended?,
                () = &mut maintenance => {}
            }
        }

        run.finish();
        Ok(control_inode() != own_inode)
    }

    /// Starts serving DNS on the UDP sockets inherited from the agent or the previous proxy, and
    /// returns the inherited TCP listener.
    fn inherit_sockets(&mut self) -> anyhow::Result<TcpListener> {
        let mut udp_sockets = BTreeMap::<u16, Vec<OwnedFd>>::new();
        for socket in std::mem::take(&mut self.handover.listeners) {
            if SockRef::from(&socket).r#type()? == Type::DGRAM {
                udp_sockets
                    .entry(port_of(&socket)?)
                    .or_default()
                    .push(socket);
            } else {
                self.handover.listeners.push(socket);
            }
        }
        for (port, sockets) in udp_sockets {
            self.serve_dns_port(port, sockets)?;
        }

        let mut listeners = self.handover.listeners.iter();
        let listener = listeners
            .find(|socket| !is_for_held_packets(socket))
            .context("the handover has no TCP listener")?;

        // Set the socket options again, because an older version may have created the listener
        // with different options.
        listeners::tune(&SockRef::from(listener))?;
        Ok(TcpListener::from_std(listener.try_clone()?.into())?)
    }

    /// Takes no more DNS queries, and waits for the answers to the open queries.
    async fn finish_queries(&mut self, limit: Duration) {
        self.dns_ports.clear();
        self.datagram_routes.pin_sessions();
        self.context.draining.cancel();

        // The new proxy now reads the shared packet socket. Switch to a separate socket that
        // receives the same packets, to keep noticing when the remote end of a connection gets a
        // new security identity.
        let own_socket = match self.drain_socket.take() {
            Some(DrainSocket { socket, .. }) => Ok(socket),
            None => listen_for_held_packets(),
        };
        if let Err(error) = own_socket.and_then(|socket| self.gate.replace_socket(socket)) {
            warn!(%error, "cannot track peer identity changes while draining");
        }

        let deadline = Instant::now() + limit;
        while self.dns.is_busy() && Instant::now() < deadline {
            self.observe_for(INTERVAL / 20).await;
        }
        self.tasks.shutdown().await;
    }

    /// Keeps enforcing policies on the open connections until they have all closed or the timeout
    /// has passed. Stops early if no new proxy sends heartbeats, because the datapath then drops
    /// the packets of these connections.
    async fn drain(&mut self, drain_timeout: Duration, mut has_successor: bool) {
        let start = Instant::now();
        let mut last_seen_alive = start;

        while self.count_connections() > 0 && start.elapsed() < drain_timeout {
            if self.dns.is_alive() {
                last_seen_alive = Instant::now();
                // This proxy sends no heartbeats while it drains, and its last one expires within
                // `QUERY_TIMEOUT`. A valid heartbeat after that proves that a new proxy is running.
                has_successor |= start.elapsed() > QUERY_TIMEOUT;
            } else if !has_successor || last_seen_alive.elapsed() > SUCCESSOR_RESTART_TIMEOUT {
                break;
            }

            self.follow_agent();
            self.datagram_routes
                .end_removed_listeners(&self.context.directory);
            self.observe_for(INTERVAL).await;
        }

        let connections = self.count_connections();
        if connections > 0 {
            info!(connections, "resetting the connections that are still open");
        }
    }

    /// Returns the number of open TCP connections and UDP sessions.
    fn count_connections(&mut self) -> usize {
        self.workers.clean_up() + self.datagram_routes.open_sessions()
    }

    /// Reads the packets that the datapath holds for the proxy's approval, until `duration` has
    /// passed, and updates the peer's security identity on their open connections. The new proxy
    /// that has replaced this one approves the packets.
    async fn observe_for(&mut self, duration: Duration) {
        let observe = async {
            loop {
                let packet = self.gate.next_packet().await;
                self.follow_peer(packet.ends());
            }
        };
        let _: Result<(), _> = timeout(duration, observe).await;
    }

    /// Reloads the rules, services, routes, relabelled pods and certificates if the agent has
    /// replaced their files.
    fn follow_agent(&mut self) {
        self.context.set_rules(&self.dns.rules());
        self.balancer.maintain();
        self.gate.clean_up();

        if let Some(Ok(peers)) = self
            .relabelled_file
            .changed(|| self.folder.relabelled_pods())
        {
            self.relabelled_peers.add(peers);
        }
        if let Some(peers) = self.relabelled_peers.take_due(Instant::now()) {
            self.workers.probe_peers(&peers);
        }

        match self
            .certificates_file
            .changed::<Svids>(|| self.folder.certificates())
        {
            Some(Ok(svids)) => self.context.dialer.authenticator.set_certificates(&svids),
            // Leave the parse error out of the warning, because it may quote a private key.
            Some(Err(_)) => warn!(
                "cannot read the certificates, keeping the old ones: use the same version for agent and proxy"
            ),
            None => {}
        }
    }

    /// Tells the datapath that the proxy is alive, and reloads the files that the agent has
    /// replaced.
    fn maintain(&mut self) -> anyhow::Result<()> {
        // Only `ENODEV` means that the proxy's interface is gone. The lookup also fails if no
        // file descriptor is free.
        let is_removed = nix::net::if_::if_nametoindex(INTERFACE) == Err(Errno::ENODEV);
        ensure!(
            !is_removed,
            "the agent has removed the interface of this proxy: start it again"
        );

        // A second packet socket is opened when a new proxy asks to take over. Close it if the
        // takeover has not completed in time.
        self.drain_socket
            .take_if(|socket| socket.opened_at.elapsed() > SUCCESSOR_RESTART_TIMEOUT);

        self.dns.maintain()?;
        self.follow_agent();
        self.workers.clean_up();
        self.datagram_routes
            .follow(&self.context.directory, |task| self.workers.spawn(task));
        self.follow_dns_ports();
        Ok(())
    }

    /// Opens UDP listeners for the ports in DNS policies, and closes the listeners of ports that
    /// are no longer used.
    fn follow_dns_ports(&mut self) {
        let wanted_ports = self.dns.ports();
        self.dns_ports.retain(|port, _| wanted_ports.contains(port));
        self.failed_ports.retain(|port| wanted_ports.contains(port));

        for port in wanted_ports {
            if self.dns_ports.contains_key(&port) {
                continue;
            }

            let served =
                listen_for_datagrams(port).and_then(|sockets| self.serve_dns_port(port, sockets));
            if let Err(error) = served
                && !self.failed_ports.contains(&port)
            {
                warn!(
                    port,
                    error = chain(&error),
                    "cannot listen for DNS queries on a port, retrying"
                );
                self.failed_ports.push(port);
            }
        }
    }

    fn serve_dns_port(&mut self, port: u16, sockets: Vec<OwnedFd>) -> io::Result<()> {
        let stop = CancellationToken::new();
        let stop_guard = stop.clone().drop_guard();

        for socket in &sockets {
            let listener = DatagramListener::new(Socket::from(socket.try_clone()?), port)?;
            self.tasks.spawn_local(dns::udp::serve(
                Rc::clone(&self.dns),
                listener,
                stop.clone(),
            ));
        }
        self.dns_ports.insert(
            port,
            DnsPort {
                sockets,
                _stop: stop_guard,
            },
        );
        Ok(())
    }

    fn handle_held_packet(&mut self, packet: HeldPacket) {
        let is_open = self.follow_peer(packet.ends());

        // Refuse the SYN if the destination server has used up its quota of proxied connections.
        // The client's node can retry a refused SYN with another backend, but not a connection that
        // is reset after the handshake.
        if !is_open && packet.is_syn() && self.workers.is_server_full(packet.ends()) {
            self.context
                .recorder
                .note_denied(*packet.ends(), || Details::Overloaded);
            self.gate.refuse(&packet);
        } else {
            self.gate.handle(packet, is_open);
        }
    }

    /// Updates an open connection with the current security identity of its remote end, as seen in
    /// an intercepted packet. Returns false if the packet belongs to no open connection.
    fn follow_peer(&self, ends: &Intercepted) -> bool {
        // Reload the policy rules first, in case the peer's security identity is new. They are up
        // to date, because the agent writes an identity's rules before the datapath admits its
        // packets.
        self.context.set_rules(&self.dns.rules());
        self.workers.follow_peer(ends)
    }

    /// Hands a newly accepted connection to a worker thread, or serves it on this thread if DNS
    /// policies apply. Resets the connection if a connection quota is exhausted.
    fn admit(&mut self, client: TcpStream) {
        let Some((mut ends, arrival)) = sockets::identify(&client) else {
            return;
        };

        let mut server = None;
        if arrival == Arrival::WithRules {
            // The proxy holds back a client's SYN until the server has answered. Reuse any server
            // connection that was opened during that wait, and any newer security identity that was
            // seen for the peer.
            let prepared = self.gate.take(&ends);
            ends.peer = prepared.peer.unwrap_or(ends.peer);
            server = prepared.server;
        } else {
            // Reload services and routes, because the client may be calling a new service or
            // Gateway.
            self.balancer.follow_files();
        }
        self.context.set_rules(&self.dns.rules());

        let selectors = self.dns.selectors(&ends);
        let free_descriptors = room_above(&client);
        let Some(connection) = self.workers.admit(ends, selectors, free_descriptors) else {
            // Refuse the connection with a reset, because the client could mistake a regular close
            // for an empty response.
            let _ = sockets::reset_on_close(&client);
            return;
        };

        let has_dns_rules = connection
            .access()
            .has(|rules| matches!(rules, Layer7Rules::Dns(_)));
        if arrival == Arrival::WithRules && has_dns_rules {
            self.tasks
                .spawn_local(serve_dns(Rc::clone(&self.dns), connection, client, server));
        } else if let Err(error) = self.workers.serve(connection, arrival, client, server) {
            debug!(%error, client = %ends.client, "cannot hand a connection to a worker");
        }
    }

    /// Answers a control request from the agent, or from a new proxy that is taking over. Write
    /// errors are ignored, because a caller that has disconnected either asks again or no longer
    /// needs the answer.
    async fn answer(&mut self, mut stream: UnixStream) {
        let reply = match Request::read(&mut stream).await {
            Some(Request::Handover) => return self.hand_over(&stream),
            Some(Request::Events) => serde_json::to_vec(&Events {
                dns: self.dns.take_events(),
                streams: self.context.recorder.take(),
            }),
            Some(Request::Names) => serde_json::to_vec(&self.dns.names()),
            Some(Request::Results) => serde_json::to_vec(&self.context.directory.take_results()),
            Some(Request::ExhaustedQuotas) => serde_json::to_vec(&self.workers.exhausted_quotas()),
            Some(Request::Allowances) => {
                let body = read_body::<Vec<Allowance>>(&mut stream);
                if let Ok(Ok(allowances)) = timeout(TIMEOUT, body).await {
                    self.context.directory.set_allowances(&allowances);
                }
                return;
            }
            Some(Request::Reload) => return self.balancer.follow_files(),
            None => return,
        };

        self.tasks.spawn_local(async move {
            let _ = timeout(TIMEOUT, stream.write_all(&reply.unwrap_or_default())).await;
        });
    }

    fn hand_over(&mut self, stream: &UnixStream) {
        self.datagram_routes.pin_sessions();
        self.dns.save_names();
        self.drain_socket = listen_for_held_packets().ok().map(|socket| DrainSocket {
            socket,
            opened_at: Instant::now(),
        });

        // Hand over the sockets of the standard DNS port first, so that they are not left out if
        // the message reaches its limit of file descriptors.
        let mut ports: Vec<_> = self.dns_ports.iter().collect();
        ports.sort_by_key(|(port, _)| **port != landbridge_proxy_contract::dns::PORT);
        let udp_sockets = ports.into_iter().flat_map(|(_, port)| &port.sockets);

        let permanent_sockets = self.handover.listeners.len();
        self.handover
            .listeners
            .extend(udp_sockets.map_while(|socket| socket.try_clone().ok()));
        let _ = self.handover.send(stream);
        self.handover.listeners.truncate(permanent_sockets);
    }
}

/// Answers DNS queries over TCP. This runs on the main thread, which owns the mapping of domain
/// names to IPs that is learned from DNS answers.
async fn serve_dns(
    dns: Rc<DnsProxy>,
    connection: Arc<Connection>,
    client: TcpStream,
    server: Option<TcpStream>,
) {
    let opened = std::cell::Cell::new(
        server.and_then(|stream| transport::tcp(stream, transport::Remote::Server).ok()),
    );
    let connect = async || Ok(connection.connect_server(opened.take()).await?);

    dns::tcp::serve(
        dns,
        client,
        || connection.ends(),
        connect,
        &connection.draining,
    )
    .await;
}

impl StopSignal<'_> {
    async fn wait(&mut self) {
        if !self.has_arrived {
            let signal = self.arrival.as_mut().await;
            self.has_arrived = true;
            info!(signal, "proxy stopping");
        }
    }
}
