//! Health probes: ICMP echo requests to other nodes, over the same path as pod traffic.
//!
//! ```text
//! targets ──► Prober (pure) ── probes ──► raw ICMP sockets at the router addresses ──► lb_vxlan ──► node
//!               ▲    └── Health ──► reconciler, report                                            │
//!               └────────────────────────── replies ◄─────────────────────────────────────────────┘
//! ```
//!
//! The other node's BPF programs reply to probes, so a restarting agent does not look like a dead node.
//!
//! The same sockets carry two kinds of messages between agents: notices, which announce health
//! changes, and inquiries, with which outlier detection asks a backend's node about that backend.

pub(crate) mod icmp;
mod unreachable_file;

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use landbridge_agent_mesh::{
    Delivery, Excused, HealthOptions, InquiryMessage, Interest, NodePath, NodeRef, PathMtus,
    PathQuality, ProbeTargets, Prober, Reachability,
};
use landbridge_kvstore_schema::{ClusterName, NodeReport, PathReport, ProbeSampling};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::health::icmp::{Echo, EchoSocket, Message};
use crate::health::unreachable_file::UnreachableFile;
use crate::node::NodeContext;

/// The flags for health probes between nodes.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Health probes")]
pub(crate) struct HealthArgs {
    /// Round-trip time above which new connections avoid a node, as long as the service has other
    /// backends
    #[arg(long, value_name = "DURATION", default_value = "400ms")]
    max_round_trip: humantime::Duration,
}

/// The handles through which other agent components read health probe results, influence the
/// probes, and exchange outlier detection messages with other nodes.
pub(crate) struct Probes {
    pub(crate) results: watch::Receiver<Health>,
    pub(crate) services: ServiceHandles,
    pub(crate) wireguard: watch::Sender<WireGuardNeeds>,
}

/// The handles that connect outlier detection to the prober.
pub(crate) struct ServiceHandles {
    pub(crate) inquiries: InquiryChannel,
    /// The nodes with backends of the services that clients of this node call.
    pub(crate) interest: watch::Sender<Interest>,
}

/// What the prober has to know about this node's WireGuard device, which carries its probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WireGuardNeeds {
    /// Whether many nodes are being added to the device. Their probes are dropped until then.
    pub(crate) is_adding_nodes: bool,
    /// Until when the many handshakes after a key rotation may delay all probes.
    pub(crate) handshakes_until: Option<Instant>,
    /// The nodes that hold up a key rotation, unless probes show that they are dead.
    pub(crate) silent_nodes: BTreeSet<NodeRef>,
}

impl WireGuardNeeds {
    /// Returns the nodes that must not be blamed for unanswered probes at the moment.
    fn excused(&self, now: Instant) -> Option<Excused> {
        if self.handshakes_until.is_some_and(|until| now < until) {
            Some(Excused::AllTargets)
        } else {
            self.is_adding_nodes.then_some(Excused::NewTargets)
        }
    }
}

/// The channels from which the prober learns what to probe.
struct Inputs {
    targets: watch::Receiver<ProbeTargets>,
    needed_nodes: watch::Receiver<BTreeSet<NodeRef>>,
    awaits_larger_maps: watch::Receiver<bool>,
    service_interest: watch::Receiver<Interest>,
    wireguard: watch::Receiver<WireGuardNeeds>,
    inquiries: InquiryChannel,
}

/// Adds the task that probes the other nodes.
///
/// # Errors
/// If a raw socket cannot be opened.
pub(crate) fn start(node: &mut NodeContext<'_>, args: &HealthArgs) -> anyhow::Result<Probes> {
    let (inquiries, prober_inquiries) = InquiryChannel::pair();
    let (interest, service_interest) = watch::channel(Interest::default());
    let (wireguard, wireguard_needs) = watch::channel(WireGuardNeeds::default());
    let inputs = Inputs {
        targets: node.plan.probe_targets.subscribe(),
        needed_nodes: node.plan.needed_nodes.subscribe(),
        awaits_larger_maps: node.plan.awaits_larger_maps.subscribe(),
        service_interest,
        wireguard: wireguard_needs,
        inquiries: prober_inquiries,
    };

    let file = UnreachableFile::open(&node.settings.state_dir);
    let (prober, results) = HealthProber::new(
        node.settings.node_ref(),
        node.pods.routers().into_iter(),
        node.network.pod_mtu,
        *args.max_round_trip,
        inputs,
        file.nodes().clone(),
    )
    .context("cannot open a raw socket for probes")?;

    node.report.follow(results.clone(), report_paths);
    node.tasks
        .add("unreachable nodes", file.follow(results.clone()));
    node.tasks.add_graceful("health probes", |stop| async move {
        prober.run(stop).await.context("cannot probe other nodes")
    });

    Ok(Probes {
        results,
        services: ServiceHandles {
            inquiries,
            interest,
        },
        wireguard,
    })
}

fn report_paths(report: &mut NodeReport, health: Health) {
    report.has_own_path_fault = health.quality.is_own_fault;
    report.sampling = health.sampling;

    let confirmed_nodes = health.confirmed_nodes.iter();
    report.set_confirmed_nodes(confirmed_nodes.map(|name| (&name.cluster, &name.node)));

    for (target, path) in health.paths {
        let round_trip_micros = path.round_trip.unwrap_or_default().as_micros();
        let fault = if path.reachable {
            health.quality.fault(&target)
        } else {
            None
        };
        let path_report = PathReport {
            reachable: path.reachable,
            round_trip_micros: u32::try_from(round_trip_micros).unwrap_or(u32::MAX),
            mtu: path.mtu.unwrap_or_default().into(),
            loss_percent: path.loss_percent,
            fault,
        };

        let cluster_paths = report.paths.entry(target.cluster).or_default();
        cluster_paths.insert(target.node, path_report);
    }
}

/// The results of probing other nodes: reachability, round-trip times, path MTUs and path quality.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Health {
    pub(crate) reachability: Arc<Reachability>,
    pub(crate) paths: BTreeMap<NodeRef, NodePath>,
    /// The keys of `paths`, or `None` until the first node list arrives. The pointer changes only
    /// if the set does.
    pub(crate) probed_nodes: Option<Arc<BTreeSet<NodeRef>>>,
    /// See [`Prober::confirmed_nodes`].
    pub(crate) confirmed_nodes: Vec<NodeRef>,
    pub(crate) sampling: ProbeSampling,
    pub(crate) mtus: PathMtus,
    pub(crate) quality: PathQuality,
    /// Whether every probed node has replied or timed out. It is false until the first node list arrives.
    pub(crate) settled: bool,
}

/// The minimum time between two batches of health probes. Probes that become due in between are
/// sent together.
const TICK: Duration = Duration::from_millis(10);
/// How often the prober wakes up while it has no nodes to probe.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How often round-trip times are published.
const PATHS_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of replies to read at a time, so that a packet flood cannot delay the probes. It is
/// about as many small replies as the socket can hold.
const REPLY_BATCH_LEN: usize = 4096;

/// The number of outlier detection messages that an [`InquiryChannel`] queues in each direction.
/// Further messages are dropped, like lost packets.
const INQUIRY_QUEUE_LEN: usize = 256;

/// One end of the channel over which outlier detection exchanges messages with other nodes through
/// the health probe sockets. Each message is paired with the node that sent it or should receive it.
pub(crate) struct InquiryChannel {
    pub(crate) sender: mpsc::Sender<(NodeRef, InquiryMessage)>,
    pub(crate) receiver: mpsc::Receiver<(NodeRef, InquiryMessage)>,
}

impl InquiryChannel {
    /// Creates a bidirectional channel, with one end for outlier detection and one for the health prober.
    pub(crate) fn pair() -> (Self, Self) {
        let (to_second, from_first) = mpsc::channel(INQUIRY_QUEUE_LEN);
        let (to_first, from_second) = mpsc::channel(INQUIRY_QUEUE_LEN);
        let first = Self {
            sender: to_second,
            receiver: from_second,
        };
        let second = Self {
            sender: to_first,
            receiver: from_first,
        };
        (first, second)
    }
}

struct HealthProber {
    /// One socket for each IP family of the pod network.
    sockets: Vec<EchoSocket>,
    cluster: ClusterName,
    prober: Prober,
    /// Whether the first list of nodes has arrived.
    knows_nodes: bool,
    /// The nodes that were unreachable for the previous agent, until the first list arrives.
    formerly_unreachable: BTreeSet<NodeRef>,
    inputs: Inputs,
    health: watch::Sender<Health>,
    /// When round-trip times were last published.
    published_at: Option<Instant>,
    /// The value of [`Prober::reachability_changes`] when probe results were last published.
    published_reachability: u64,
    /// The value of [`Prober::target_changes`] when probe results were last published.
    published_targets: u64,
}

impl HealthProber {
    /// Creates the health prober with an ICMP socket on each router address of the node, and returns
    /// it with a receiver for its results. `packet_len` is the pod MTU. Probing starts when the
    /// first list of nodes arrives.
    ///
    /// # Errors
    /// Without `CAP_NET_RAW`, or if no interface has the addresses.
    fn new(
        this_node: NodeRef,
        routers: impl Iterator<Item = IpAddr>,
        packet_len: u32,
        max_round_trip: Duration,
        inputs: Inputs,
        formerly_unreachable: BTreeSet<NodeRef>,
    ) -> io::Result<(Self, watch::Receiver<Health>)> {
        let (health, results) = watch::channel(Health {
            quality: PathQuality::unproven(),
            ..Health::default()
        });

        let [.., high, low] = std::process::id().to_be_bytes();
        let echo = Echo {
            // ICMP identifier 0 is reserved for messages between agents, so probes must not use it.
            identifier: u16::from_be_bytes([high, low]).max(1),
            secret: RandomState::new().hash_one(std::process::id()),
        };

        let packet_len = u16::try_from(packet_len).unwrap_or(u16::MAX);
        let task = Self {
            sockets: routers
                .map(|router| EchoSocket::open(router, echo))
                .collect::<Result<_, _>>()?,
            cluster: this_node.cluster.clone(),
            prober: Prober::new(
                HealthOptions {
                    packet_len,
                    max_round_trip,
                    ..HealthOptions::default()
                },
                this_node,
            ),
            knows_nodes: false,
            formerly_unreachable,
            inputs,
            health,
            published_at: None,
            published_reachability: 0,
            published_targets: 0,
        };
        Ok((task, results))
    }

    /// Sends health probes to other nodes and processes their replies until `stop` is cancelled.
    ///
    /// Replies are read immediately, but probes are sent and results are published at most once per
    /// `TICK`.
    ///
    /// # Errors
    /// If the socket fails.
    async fn run(mut self, stop: CancellationToken) -> io::Result<()> {
        let mut next_tick = Instant::now();
        // Whether publishing results had to be postponed to `next_tick`, because the loop woke up
        // before the minimum interval between two batches had passed.
        let mut has_deferred_work = false;
        // Setting a new timer for each reply would make the runtime wake itself up each time.
        let mut timer = pin!(tokio::time::sleep_until(next_tick.into()));

        loop {
            let probe_deadline = self
                .prober
                .next_deadline()
                .unwrap_or_else(|| Instant::now() + IDLE_INTERVAL);
            let wake_at = if has_deferred_work {
                next_tick
            } else {
                probe_deadline.max(next_tick)
            };
            if timer.is_elapsed() || timer.deadline() != wake_at.into() {
                timer.as_mut().reset(wake_at.into());
            }

            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Ok(()) = self.inputs.targets.changed() => self.update_nodes(),
                Ok(()) = self.inputs.needed_nodes.changed() => self.update_interest(),
                Ok(()) = self.inputs.service_interest.changed() => self.update_interest(),
                Ok(()) = self.inputs.wireguard.changed() => self.update_interest(),
                readable = any_readable(&self.sockets) => {
                    readable?;
                    self.read_replies()?;
                }
                Some((node, message)) = self.inputs.inquiries.receiver.recv() => {
                    self.send_inquiry(&node, &message);
                }
                () = &mut timer => {}
            }

            let now = Instant::now();
            let is_too_early = now < next_tick;
            has_deferred_work = is_too_early && self.must_publish();
            if is_too_early {
                continue;
            }

            // Every reply that has arrived by `now` must be read before a timeout is judged.
            self.read_replies()?;

            next_tick = now + TICK;
            self.send_due(now);
            if self.must_publish() {
                self.publish();
            }
        }
    }

    /// Passes the current list of other nodes to the prober.
    fn update_nodes(&mut self) {
        let now = Instant::now();
        let nodes = self.inputs.targets.borrow_and_update().clone();
        self.prober.set_nodes(now, nodes);
        self.knows_nodes = true;

        self.prober
            .recheck(now, std::mem::take(&mut self.formerly_unreachable));
    }

    /// Tells the prober which nodes the other parts of the agent depend on.
    fn update_interest(&mut self) {
        let mut interest = self.inputs.service_interest.borrow().clone();
        let needed_nodes = self.inputs.needed_nodes.borrow();
        let wireguard = self.inputs.wireguard.borrow();

        let other_nodes = needed_nodes.iter().chain(&wireguard.silent_nodes);
        interest.used.extend(other_nodes.cloned());
        self.prober.set_interest(Instant::now(), interest);
    }

    fn send_due(&mut self, now: Instant) {
        // A delay of WireGuard excuses at least the new targets, so one call covers both reasons.
        let for_wireguard = self.inputs.wireguard.borrow().excused(now);
        let awaits_larger_maps = *self.inputs.awaits_larger_maps.borrow();
        let for_maps = awaits_larger_maps.then_some(Excused::NewTargets);
        if let Some(excused) = for_wireguard.or(for_maps) {
            self.prober.excuse_silence(now, excused);
        }

        for probe in self.prober.due(now) {
            self.send(probe.address, |socket| {
                socket.send(probe.address, probe.sequence, probe.len)
            });
        }

        for (Delivery { receiver, hops }, notice) in self.prober.due_notices(now) {
            if let Some(target) = self.prober.addresses_of(&receiver) {
                let router = target.router;
                self.send(router, |socket| socket.send_notice(router, &notice, hops));
            }
        }
    }

    fn send_inquiry(&self, node: &NodeRef, message: &InquiryMessage) {
        if let Some(target) = self.prober.addresses_of(node)
            && !target.node.is_cilium
        {
            let router = target.router;
            self.send(router, |socket| socket.send_inquiry(router, message));
        }
    }

    fn send(&self, address: IpAddr, send: impl FnOnce(&EchoSocket) -> io::Result<()>) {
        let Some(socket) = self
            .sockets
            .iter()
            .find(|socket| socket.has_family_of(address))
        else {
            return;
        };
        if let Err(error) = send(socket) {
            // A failed send is only logged, because the prober handles it like a lost packet.
            debug!(%address, %error, "cannot send a health probe, notice or inquiry");
        }
    }

    fn read_replies(&mut self) -> io::Result<()> {
        for socket in &self.sockets {
            for _ in 0..REPLY_BATCH_LEN {
                match socket.receive() {
                    Ok(Some((source, message))) => {
                        let Some(node) = self.prober.node_at(source).cloned() else {
                            continue;
                        };

                        match message {
                            Message::Reply(sequence) => {
                                self.prober.on_reply(Instant::now(), &node, sequence);
                            }
                            Message::Notice { notice, hops } => {
                                self.prober.on_notice(Instant::now(), &node, &notice, hops);
                            }
                            Message::Inquiry(message) => {
                                let _ = self.inputs.inquiries.sender.try_send((node, message));
                            }
                        }
                    }
                    // Ignore ICMP errors caused by earlier probes, because the socket still works.
                    Err(error) if is_path_error(&error) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error),
                    Ok(None) => {}
                }
            }
        }
        Ok(())
    }

    /// Whether the probe results have to be published: the probed nodes or their reachability have
    /// changed, the prober has started or finished waiting for the first results of new nodes, or the
    /// round-trip times are older than `PATHS_INTERVAL`.
    fn must_publish(&self) -> bool {
        let is_due = self
            .published_at
            .is_none_or(|published_at| published_at.elapsed() >= PATHS_INTERVAL);

        is_due
            || self.has_new_reachability()
            || self.has_new_targets()
            || self.health.borrow().settled != self.is_settled()
    }

    const fn has_new_reachability(&self) -> bool {
        self.prober.reachability_changes() != self.published_reachability
    }

    fn has_new_targets(&self) -> bool {
        let is_first_list = self.knows_nodes && self.health.borrow().probed_nodes.is_none();
        is_first_list || self.prober.target_changes() != self.published_targets
    }

    fn is_settled(&self) -> bool {
        self.knows_nodes && self.prober.is_settled()
    }

    fn publish(&mut self) {
        let has_new_targets = self.has_new_targets();
        let previous_health = self.health.borrow();

        let mut reachability = Arc::clone(&previous_health.reachability);
        if self.has_new_reachability() {
            reachability = Arc::new(self.prober.reachability());
            log_changes(&previous_health.reachability, &reachability);
        }

        let paths = self.prober.paths();
        let probed_nodes = if has_new_targets {
            Some(Arc::new(paths.keys().cloned().collect()))
        } else {
            previous_health.probed_nodes.clone()
        };
        let quality = previous_health.quality.next(&self.cluster, &paths);
        log_quality(&previous_health.quality, &quality, &reachability);
        drop(previous_health);

        self.published_at = Some(Instant::now());
        self.published_reachability = self.prober.reachability_changes();
        self.published_targets = self.prober.target_changes();
        self.health.send_replace(Health {
            reachability,
            probed_nodes,
            confirmed_nodes: self.prober.confirmed_nodes(),
            sampling: self.prober.sampling(),
            mtus: PathMtus::of(&paths),
            quality,
            paths,
            settled: self.is_settled(),
        });
    }
}

/// Waits until one of the sockets has a packet.
async fn any_readable(sockets: &[EchoSocket]) -> io::Result<()> {
    poll_fn(|context| {
        let mut states = sockets.iter().map(|socket| socket.poll_readable(context));
        states.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}

fn is_path_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, Interrupted, NetworkUnreachable};
    matches!(
        error.kind(),
        ConnectionRefused | HostUnreachable | Interrupted | NetworkUnreachable
    ) || error.raw_os_error() == Some(rustix::io::Errno::MSGSIZE.raw_os_error())
}

fn log_quality(old_quality: &PathQuality, new_quality: &PathQuality, reachability: &Reachability) {
    if new_quality.is_own_fault && !old_quality.is_own_fault {
        warn!(
            "nearly all paths of this node are lossy or slow, so it avoids none: check its load and its interfaces"
        );
    }

    for (node, fault) in new_quality
        .degraded
        .iter()
        .filter(|(node, _)| !old_quality.degraded.contains_key(node))
    {
        warn!(%node, fault = fault.name(), "the path to a node is degraded, so its backends are avoided while others are healthy");
    }

    let is_good = |node: &&NodeRef| {
        !new_quality.is_own_fault
            && !new_quality.degraded.contains_key(node)
            && reachability.is_reachable(node)
    };
    for node in old_quality.degraded.keys().filter(is_good) {
        info!(%node, "the path to a node has recovered");
    }
}

fn log_changes(old_state: &Reachability, new_state: &Reachability) {
    // While a cluster is down, nodes of it are tried and forgotten all the time.
    let is_news = |node: &&NodeRef| {
        !old_state.down_clusters.contains(&node.cluster)
            || !new_state.down_clusters.contains(&node.cluster)
    };

    for node in new_state
        .unreachable
        .difference(&old_state.unreachable)
        .filter(is_news)
    {
        warn!(%node, "a node does not reply to probes, so its backends are avoided while others are healthy");
    }
    for node in old_state
        .unreachable
        .difference(&new_state.unreachable)
        .filter(is_news)
    {
        info!(%node, "node replies to probes again");
    }

    for cluster in new_state.down_clusters.difference(&old_state.down_clusters) {
        warn!(%cluster, "no probed node of a cluster replies, so all of its nodes count as unreachable");
    }
    for cluster in old_state.down_clusters.difference(&new_state.down_clusters) {
        info!(%cluster, "a cluster replies to probes again");
    }
}
