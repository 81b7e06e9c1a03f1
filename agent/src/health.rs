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

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use itertools::EitherOrBoth::{Both, Left, Right};
use itertools::merge_join_by;
use landbridge_agent_mesh::{
    HealthOptions, InquiryMessage, NodePath, NodeRef, PathMtus, PathQuality, Prober, Reachability,
};
use landbridge_kvstore_schema::{ClusterName, NodeReport, PathReport};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::health::icmp::{Echo, EchoSocket, Message};
use crate::node::NodeContext;
use crate::node::plan::{TargetAddresses, Targets};

/// The flags for health probes between nodes.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Health probes")]
pub(crate) struct HealthArgs {
    /// Round-trip time above which new connections avoid a node, as long as the service has other
    /// backends
    #[arg(long, value_name = "DURATION", default_value = "400ms")]
    max_round_trip: humantime::Duration,
}

/// The handles through which other agent components read health probe results and exchange outlier
/// detection messages with other nodes.
pub(crate) struct Probes {
    pub(crate) results: watch::Receiver<Health>,
    pub(crate) inquiries: InquiryChannel,
}

/// Adds the task that probes the other nodes.
///
/// # Errors
/// If a raw socket cannot be opened.
pub(crate) fn start(node: &mut NodeContext<'_>, args: &HealthArgs) -> anyhow::Result<Probes> {
    let (inquiries, prober_inquiries) = InquiryChannel::pair();
    let (prober, results) = HealthProber::new(
        node.settings.node_ref(),
        node.pods.routers().into_iter(),
        node.network.pod_mtu,
        *args.max_round_trip,
        node.plan.probe_targets.subscribe(),
        prober_inquiries,
    )
    .context("cannot open a raw socket for probes")?;

    node.report.follow(results.clone(), report_paths);
    node.tasks.add_graceful("health probes", |stop| async move {
        prober.run(stop).await.context("cannot probe other nodes")
    });

    Ok(Probes { results, inquiries })
}

fn report_paths(report: &mut NodeReport, health: Health) {
    report.has_own_path_fault = health.quality.is_own_fault;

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
/// Maximum number of replies to read at a time, so that a packet flood cannot delay the probes.
const REPLY_BATCH_LEN: usize = 256;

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

pub(crate) struct HealthProber {
    /// One socket for each IP family of the pod network.
    sockets: Vec<EchoSocket>,
    cluster: ClusterName,
    prober: Prober,
    /// Maps the health probe address and the router address of each probed node to that node, to
    /// identify the sender of a received packet.
    nodes: BTreeMap<IpAddr, NodeRef>,
    targets: watch::Receiver<Targets>,
    /// The nodes that are currently probed, or `None` until the first list of nodes arrives.
    probed: Option<Targets>,
    health: watch::Sender<Health>,
    inquiries: InquiryChannel,
    /// When round-trip times were last published.
    published_at: Option<Instant>,
    /// The value of the [`Prober::reachability_changes`] counter when probe results were last
    /// published. A different value means that there is a change to publish.
    published_changes: u64,
}

impl HealthProber {
    /// Creates the health prober with an ICMP socket on each router address of the node, and returns
    /// it with a receiver for its results. `packet_len` is the pod MTU. Probing starts when `targets`
    /// first changes.
    ///
    /// # Errors
    /// Without `CAP_NET_RAW`, or if no interface has the addresses.
    pub(crate) fn new(
        this_node: NodeRef,
        routers: impl Iterator<Item = IpAddr>,
        packet_len: u32,
        max_round_trip: Duration,
        targets: watch::Receiver<Targets>,
        inquiries: InquiryChannel,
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
            nodes: BTreeMap::new(),
            targets,
            probed: None,
            health,
            inquiries,
            published_at: None,
            published_changes: 0,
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
    pub(crate) async fn run(mut self, stop: CancellationToken) -> io::Result<()> {
        let mut next_tick = Instant::now();
        // Whether sending probes and publishing results had to be postponed to `next_tick`, because
        // the loop woke up before the minimum interval between two batches had passed.
        let mut has_deferred_work = false;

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

            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Ok(()) = self.targets.changed() => {
                    self.set_targets();
                }
                readable = any_readable(&self.sockets) => {
                    readable?;
                    self.read_replies()?;
                }
                Some((node, message)) = self.inquiries.receiver.recv() => {
                    self.send_inquiry(&node, &message);
                }
                () = tokio::time::sleep_until(wake_at.into()) => {}
            }

            let now = Instant::now();
            has_deferred_work = now < next_tick;
            if has_deferred_work {
                continue;
            }

            next_tick = now + TICK;
            self.send_due(now);
            self.publish();
        }
    }

    /// Applies changes in the list of nodes to probe, both to the prober and to the index that maps
    /// reply addresses to nodes.
    fn set_targets(&mut self) {
        let probed = self.probed.get_or_insert_default();
        let changes = changes(probed, &self.targets.borrow_and_update());

        // Remove the old addresses of all changed nodes from the index before adding new addresses.
        // Otherwise, an address that has moved between nodes could be added and then removed.
        for TargetAddresses { health, router, .. } in
            changes.keys().filter_map(|node| probed.remove(node))
        {
            self.nodes.remove(&health);
            self.nodes.remove(&router);
        }

        for (node, addresses) in changes
            .iter()
            .filter_map(|(node, addresses)| Some((node, (*addresses)?)))
        {
            self.nodes.extend(
                [addresses.health, addresses.router].map(|address| (address, node.clone())),
            );
            probed.insert(node.clone(), addresses);
        }

        let addresses = changes
            .iter()
            .map(|(node, target)| (node.clone(), target.map(|target| target.health)));
        self.prober
            .change_targets(Instant::now(), addresses.collect());
        for (node, target) in &changes {
            self.prober
                .set_packet_len(node, target.and_then(|target| target.packet_len));
        }
    }

    fn send_due(&mut self, now: Instant) {
        for probe in self.prober.due(now) {
            self.send(probe.address, |socket| {
                socket.send(probe.address, probe.sequence, probe.len)
            });
        }

        for (node, notice) in self.prober.due_notices(now) {
            let Some(router) = self
                .targets
                .borrow()
                .get(&node)
                .map(|addresses| addresses.router)
            else {
                continue;
            };
            self.send(router, |socket| socket.send_notice(router, &notice));
        }
    }

    fn send_inquiry(&self, node: &NodeRef, message: &InquiryMessage) {
        let target = self.targets.borrow().get(node).copied();
        if let Some(TargetAddresses {
            router,
            is_cilium: false,
            ..
        }) = target
        {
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
                    Ok(Some((source, message))) => match (self.nodes.get(&source), message) {
                        (Some(node), Message::Reply(sequence)) => {
                            self.prober.on_reply(Instant::now(), node, sequence);
                        }
                        (Some(node), Message::Notice(notice)) => {
                            self.prober.on_notice(Instant::now(), node, &notice);
                        }
                        (Some(node), Message::Inquiry(message)) => {
                            let _ = self.inquiries.sender.try_send((node.clone(), message));
                        }
                        (None, _) => {}
                    },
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

    /// Publishes the probe results if a node's reachability has changed, or if the prober has
    /// started or finished waiting for the first results of new nodes. Otherwise, publishes once
    /// per `PATHS_INTERVAL` to refresh round-trip times.
    fn publish(&mut self) {
        let settled = self.probed.is_some() && self.prober.is_settled();
        let is_due = self
            .published_at
            .is_none_or(|published_at| published_at.elapsed() >= PATHS_INTERVAL);
        let previous_health = self.health.borrow();
        let has_changed = self.prober.reachability_changes() != self.published_changes;
        if !has_changed && previous_health.settled == settled && !is_due {
            return;
        }

        let mut reachability = Arc::clone(&previous_health.reachability);
        if has_changed {
            reachability = Arc::new(self.prober.reachability());
            log_changes(&previous_health.reachability, &reachability);
        }

        let paths = self.prober.paths();
        let quality = previous_health.quality.next(&self.cluster, &paths);
        log_quality(&previous_health.quality, &quality, &reachability);
        drop(previous_health);

        self.published_at = Some(Instant::now());
        self.published_changes = self.prober.reachability_changes();
        self.health.send_replace(Health {
            reachability,
            mtus: PathMtus::of(&paths),
            quality,
            paths,
            settled,
        });
    }
}

/// Returns the nodes to probe that are new or have changed addresses. Removed nodes map to `None`.
fn changes(
    old_targets: &Targets,
    new_targets: &Targets,
) -> BTreeMap<NodeRef, Option<TargetAddresses>> {
    let pairs = merge_join_by(old_targets, new_targets, |(old_node, _), (new_node, _)| {
        old_node.cmp(new_node)
    });
    let changed = pairs.filter_map(|target| match target {
        Both((_, old_addresses), (_, new_addresses)) if old_addresses == new_addresses => None,
        Both(_, (node, addresses)) | Right((node, addresses)) => {
            Some((node.clone(), Some(*addresses)))
        }
        Left((node, _)) => Some((node.clone(), None)),
    });
    changed.collect()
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
    for node in new_state.unreachable.difference(&old_state.unreachable) {
        warn!(%node, "a node does not reply to probes, so its backends are avoided while others are healthy");
    }
    for node in old_state.unreachable.difference(&new_state.unreachable) {
        info!(%node, "node replies to probes again");
    }
}
