//! WireGuard between nodes: the task that owns the node's keys, its device, and the routes into it.
//!
//! ```text
//! reconciler ─ EncryptionPlan ─► Encryptor ─┬─► keys ──────► state directory, store
//!                                           ├─► routes ────► tunnel packets go into the device
//!                                           ├─► device ────► kernel, or landbridge-wireguard
//!                                           ├─► forwarder ─► landbridge-wireguard
//!                                           └─► key_checks ◄─► other agents
//! ```
//!
//! - `agent/mesh` decides which peers to configure and when to switch to a new key.
//! - The device, its peers and the routes stay when the agent stops. Nothing changes before the store is read.
//! - A failure here stops traffic but leaks nothing, because the reconciler has attached programs
//!   that drop unencrypted packets.

mod device;
mod forwarder;
mod key_checks;
mod keys;
mod metrics;
mod process;
mod routes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use landbridge_agent_mesh::{
    EncryptionPlan, EpochProgress, ForwardedRoutes, ForwardingPlan, LinkCut, NodeRef, PeerInputs,
    Peers, Reachability, RollCallInputs, Rotation, RotationStep, wireguard_mtu,
};
use landbridge_checks::{self as checks, Problem};
use landbridge_daemon::latest;
use landbridge_kvstore_client::KvClient;
use landbridge_kvstore_schema::{EncryptionReport, PublicKey, WireGuardKind};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::block_in_place;
use tokio::time::sleep_until;
use tracing::{info, warn};

use self::device::{Device, DeviceOpener, DeviceSettings, WireGuardMode};
use self::forwarder::Forwarder;
use self::key_checks::{KeyChecks, Message};
use self::keys::KeyFiles;
use self::metrics::ForwarderMetrics;
use self::process::WireGuardProcess;
use self::routes::TunnelRoutes;
use crate::datapath::OpenDatapath;
use crate::datapath::reconciler::NewWireGuard;
use crate::health::{Health, WireGuardNeeds};
use crate::host::netlink::{Netlink, NetlinkError, NetworkChange, Notifications};
use crate::host::node_network::WIREGUARD_INTERFACE;
use crate::host::repair_schedule::{RepairSchedule, audit_interval};
use crate::host::sysctl;
use crate::node::{NodeContext, NodeSettings};

/// How often the WireGuard device is compared with its desired state while no input changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// If listing the device's peers is slow, the idle interval is this many times as long as that.
const IDLE_FACTOR: u32 = 200;
/// How often the WireGuard device is polled while a handshake is expected. Traffic to a node with a
/// new key is interrupted until the agent sees that node's handshake.
const FAST_INTERVAL: Duration = Duration::from_millis(40);
/// How long the WireGuard device is polled at the fast interval after another agent announces a key
/// rotation, or after the local key changes.
const FAST_POLLING_TIME: Duration = Duration::from_secs(4);
/// The pause after each WireGuard update, as a multiple of the update's duration. This limits CPU
/// use if many nodes change.
const PAUSE_FACTOR: u32 = 3;
/// The number of new nodes or handshakes above which the work for them may delay health probes.
const BULK_LEN: usize = 64;
/// The time that is allowed for each handshake after a key rotation. A handshake takes about a
/// seventh of it on an idle core.
const HANDSHAKE_TIME: Duration = Duration::from_millis(2);
/// The maximum number of nodes that are reported as holding up a key rotation
/// ([`EncryptionReport::key_waits_for`]).
const MAX_REPORTED_NODES: usize = 5;

const NO_IPV6: &str = "a peer with overlapping node IPs needs an IPv6 address inside WireGuard: boot the node without ipv6.disable=1";

/// The flags for WireGuard. Whether traffic is encrypted is a setting of the cluster and of its connections.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Encryption")]
pub(crate) struct EncryptionArgs {
    /// WireGuard implementation to use for encrypted traffic
    #[arg(long, value_name = "MODE", default_value = "auto")]
    wireguard: WireGuardMode,

    /// Rotation interval for the node's WireGuard key; 0s disables rotation
    #[arg(long, value_name = "DURATION", default_value = "30d")]
    key_lifetime: humantime::Duration,

    /// Keep a WireGuard session with every node, also in a mesh of more than 256 nodes. Use this if
    /// a firewall without NAT blocks WireGuard handshakes from other clusters
    #[arg(long)]
    keep_all_sessions: bool,
}

/// Starts the task that manages WireGuard, and adds its state to the node report. `health` tells the
/// task which nodes are probed and respond, and `probe_needs` tells the prober about WireGuard.
/// `key_epoch` gets the number of the epoch that a key rotation needs from the apiserver.
///
/// # Errors
/// If the state directory is not writable, or if a netlink socket cannot be opened.
pub(crate) fn start(
    node: &mut NodeContext<'_>,
    args: &EncryptionArgs,
    datapath: &OpenDatapath,
    health: watch::Receiver<Health>,
    probe_needs: watch::Sender<WireGuardNeeds>,
    key_epoch: watch::Sender<u64>,
) -> anyhow::Result<()> {
    let settings = node.settings;
    let has_ipv6_uplink = node.uplinks.iter().any(|uplink| uplink.ipv6.is_some());
    let device = DeviceSettings {
        mode: args.wireguard,
        tunnel_port: settings.ports.tunnel,
        mtu: wireguard_mtu(node.network.link_mtu()),
        has_ipv6: node.pods.has_ipv6() || has_ipv6_uplink,
    };

    let inputs = Inputs {
        plans: node.plan.encryption.subscribe(),
        health,
        probe_needs,
        epoch_progress: node.plan.epoch_progress.subscribe(),
        key_epoch,
        link_cuts: node.plan.link_cuts.subscribe(),
        reconciler: datapath.new_wireguard.clone(),
    };
    let routes = datapath.forwarded_routes.clone();
    let (encryptor, state) = Encryptor::new(settings, args, device, inputs, routes)?;

    let metrics = ForwarderMetrics(encryptor.forwarder.subscribe());
    node.metrics.register_collector(Box::new(metrics));
    node.report
        .follow(state, |report, state| report.encryption = state);
    node.tasks
        .add("encryption", encryptor.run(node.store.clone()));
    Ok(())
}

/// The channels that connect the encryption task to the rest of the agent.
pub(crate) struct Inputs {
    pub(crate) plans: watch::Receiver<Option<Arc<EncryptionPlan>>>,
    pub(crate) health: watch::Receiver<Health>,
    pub(crate) probe_needs: watch::Sender<WireGuardNeeds>,
    pub(crate) epoch_progress: watch::Receiver<Option<EpochProgress>>,
    pub(crate) key_epoch: watch::Sender<u64>,
    pub(crate) link_cuts: watch::Receiver<Vec<LinkCut>>,
    pub(crate) reconciler: mpsc::Sender<NewWireGuard>,
}

/// A series of consecutive failed attempts to update WireGuard.
struct Failure {
    since: Instant,
    last_error: String,
}

impl Failure {
    /// Returns the series of failures after one more attempt. Logs a new error or a recovery.
    fn after(previous: Option<&Self>, outcome: anyhow::Result<()>, now: Instant) -> Option<Self> {
        let Err(error) = outcome else {
            if previous.is_some() {
                info!("WireGuard is up to date again");
            }
            return None;
        };

        let error = format!("{error:#}");
        if previous.is_none_or(|previous| previous.last_error != error) {
            warn!(error, "WireGuard is not up to date, retrying");
        }
        Some(Self {
            since: previous.map_or(now, |previous| previous.since),
            last_error: error,
        })
    }

    /// Backs off: the longer the attempts have been failing, the later the next one.
    fn next_attempt(&self, now: Instant) -> Instant {
        now + (now - self.since).max(FAST_INTERVAL)
    }
}

pub(crate) struct Encryptor {
    this: NodeRef,
    inputs: Inputs,
    netlink: Netlink,
    notifications: Notifications,
    repairs: RepairSchedule,
    keys: KeyFiles,
    process: WireGuardProcess,
    forwarder: Forwarder,
    opener: DeviceOpener,
    device: Option<Device>,
    routes: TunnelRoutes,
    peers: Peers,
    keeps_all_sessions: bool,
    /// The nodes that this node probes, or `None` until the prober has started.
    probed_nodes: Option<Arc<BTreeSet<NodeRef>>>,
    /// How long the kernel has taken to list the peers of a large mesh the last time. It cannot list
    /// only some, so that has to happen less often.
    listing_time: Duration,
    checks: KeyChecks,
    /// The nodes that have to confirm this node's next key, by router IP.
    asked_nodes: BTreeMap<IpAddr, NodeRef>,
    /// The progress of switching to a new WireGuard key, or `None` unless the node's next public
    /// key is in the store.
    rotation: Option<Rotation>,
    /// The reachability of other nodes at the previous check, kept to detect newly unreachable
    /// nodes.
    reachability: Arc<Reachability>,
    fast_polling_until: Instant,
    /// When the routes into the WireGuard device are next re-read from the kernel.
    next_audit: Instant,
    failure: Option<Failure>,
    /// This is separate, so that it delays nothing for the peers that need no forwarder.
    forwarder_failure: Option<Failure>,
    /// Whether a peer needs a tunnel address, which this kernel cannot have.
    lacks_ipv6: bool,
    /// Whether the WireGuard device and its routes are known to be gone, so that they need not be
    /// removed again.
    is_clean: bool,
    report: watch::Sender<EncryptionReport>,
}

impl Encryptor {
    /// Creates the encryption task and a receiver for its status. Loads the node's WireGuard keys, or
    /// generates the first key.
    ///
    /// # Errors
    /// If the state directory is not writable.
    pub(crate) fn new(
        node: &NodeSettings,
        args: &EncryptionArgs,
        settings: DeviceSettings,
        inputs: Inputs,
        forwarded_routes: watch::Sender<Arc<ForwardedRoutes>>,
    ) -> anyhow::Result<(Self, watch::Receiver<EncryptionReport>)> {
        let this = node.node_ref();
        let keys = block_in_place(|| KeyFiles::open(&node.state_dir, &this, *args.key_lifetime))?;
        let (report, reports) = watch::channel(EncryptionReport::default());
        let now = Instant::now();

        let task = Self {
            this,
            inputs,
            netlink: Netlink::connect()?,
            notifications: Notifications::subscribe()?,
            repairs: RepairSchedule::default(),
            peers: Peers::new(keys.endpoints().clone()),
            keeps_all_sessions: args.keep_all_sessions,
            probed_nodes: None,
            listing_time: Duration::ZERO,
            keys,
            routes: TunnelRoutes::new(settings.tunnel_port),
            process: WireGuardProcess::new(node.wireguard_folder()),
            forwarder: Forwarder::new(forwarded_routes),
            opener: DeviceOpener::new(settings),
            device: None,
            checks: KeyChecks::default(),
            asked_nodes: BTreeMap::new(),
            rotation: None,
            reachability: Arc::default(),
            fast_polling_until: now,
            next_audit: now,
            failure: None,
            forwarder_failure: None,
            lacks_ipv6: false,
            is_clean: false,
            report,
        };
        Ok((task, reports))
    }

    /// Keeps the node's public keys in the store, and keeps WireGuard in line with the reconciler's
    /// encryption plan. Runs until the future is dropped.
    pub(crate) async fn run(mut self, store: KvClient) -> anyhow::Result<()> {
        let publishing = self
            .keys
            .publisher(store, &self.this.node, self.inputs.plans.clone());
        let stepping = async {
            loop {
                let begin = Instant::now();
                let plan = self.inputs.plans.borrow_and_update().clone();
                if self.repairs.take_due(begin) {
                    self.next_audit = begin;
                }

                let plan = match plan {
                    Some(plan) => {
                        self.lacks_ipv6 =
                            plan.tunnel_address.is_some() && !sysctl::kernel_has_ipv6();
                        let plan = self.without_unreachable_nodes(plan);
                        self.step(&plan).await;
                        plan
                    }
                    // The desired WireGuard configuration is unknown until the store has been read,
                    // so leave the device and its routes unchanged.
                    None => Arc::default(),
                };

                // Pause in proportion to the duration of the WireGuard update, to limit CPU use
                // while many nodes change.
                let work_time = begin.elapsed().min(FAST_INTERVAL).max(self.listing_time);
                let pause = work_time * PAUSE_FACTOR;
                self.wait(&plan, Instant::now() + pause).await;
            }
        };
        tokio::select! {
            () = publishing => Ok(()),
            () = stepping => Ok(()),
        }
    }

    /// Leaves out the nodes that this kernel cannot reach. They would make every update fail, which
    /// delays handshakes and key rotations with all other nodes.
    fn without_unreachable_nodes(&self, plan: Arc<EncryptionPlan>) -> Arc<EncryptionPlan> {
        if self.lacks_ipv6 {
            Arc::new(plan.without_tunnel_addresses())
        } else {
            plan
        }
    }

    /// Returns when the next WireGuard update is due if no input changes before then.
    fn next_step_time(&self, now: Instant) -> Instant {
        let mut due = now + IDLE_INTERVAL.max(self.listing_time * IDLE_FACTOR);
        let next_attempt = if self.device.is_some() {
            self.peers.next_attempt()
        } else {
            None
        };

        if let Some(failure) = &self.forwarder_failure {
            due = due.min(failure.next_attempt(now));
        }
        if let Some(failure) = &self.failure {
            due = due.min(failure.next_attempt(now));
        } else {
            if let Some(attempt) = next_attempt {
                due = due.min(attempt.due_at);
            }
            if let Some(rotation) = &self.rotation {
                due = due.min(rotation.next_question());
            }
        }

        if let Some(repair_time) = self.repairs.due() {
            due = due.min(repair_time);
        }

        let expects_handshake = next_attempt.is_some_and(|attempt| attempt.expects_handshake);
        if expects_handshake || now < self.fast_polling_until {
            due = due.min(now + FAST_INTERVAL);
        }
        due
    }

    /// Sleeps until the next WireGuard update is due, and handles key rotation messages from other
    /// agents in the meantime.
    ///
    /// A new plan, a failed health probe or a network change can bring the update forward, but never
    /// to before `earliest`.
    async fn wait(&mut self, plan: &EncryptionPlan, earliest: Instant) {
        let now = Instant::now();
        let mut due = self.next_step_time(now);

        loop {
            let next_poll = self.forwarder.next_poll();
            tokio::select! {
                () = sleep_until(due.max(earliest).into()) => return,
                () = sleep_until(next_poll.unwrap_or(now).into()), if next_poll.is_some() => {
                    if self.forwarder.poll(&self.process) {
                        due = now;
                    }
                    self.publish_report(plan, Instant::now());
                }
                Ok(()) = self.inputs.link_cuts.changed() => {
                    if self.forwarder.cut_links(&self.process, latest(&self.inputs.link_cuts)) {
                        due = now;
                    }
                }
                Ok(()) = self.inputs.plans.changed() => due = now,
                Ok(()) = self.inputs.health.changed() => {
                    if self.suspects_hanging_process() || self.must_follow_probes(plan) {
                        due = now;
                    }
                }
                change = self.notifications.changed() => {
                    let is_unrelated =
                        matches!(change, NetworkChange::Neighbour(_) | NetworkChange::Filter(_));
                    if self.is_clean || is_unrelated {
                        continue;
                    }

                    // Every WireGuard update checks the interfaces and routing rules, so update at
                    // once if one of them has changed. After a route change, wait for the scheduled
                    // repair, because an ordinary update does not re-read the routes.
                    let repair_time = self.repairs.request(Instant::now());
                    due = if change == NetworkChange::Setting { now } else { due.min(repair_time) };
                }
                (sender, message) = self.checks.receive() => {
                    if self.handle_key_check(plan, sender, message) {
                        due = due.min(Instant::now() + FAST_INTERVAL);
                    }
                }
            }
        }
    }

    /// Handles a message from another agent, see [`Message`]. Returns `false` if the message was
    /// ignored, or needs no update of the device.
    fn handle_key_check(
        &mut self,
        plan: &EncryptionPlan,
        sender: IpAddr,
        message: Message,
    ) -> bool {
        let now = Instant::now();

        match message {
            Message::Question(key) => {
                let node = self.sender_with(plan, sender, key);
                let is_known =
                    self.failure.is_none() && node.is_some_and(|node| plan.is_required(&node));
                if is_known {
                    self.fast_polling_until = now + FAST_POLLING_TIME;
                    self.checks.send(sender, Message::Answer(key));
                }
                is_known
            }
            Message::Answer(key) => {
                let node = self.asked_nodes.get(&sender);
                let (Some(rotation), Some(node)) = (&mut self.rotation, node) else {
                    return false;
                };

                let is_next_key = self.keys.public().next == Some(key);
                if is_next_key {
                    rotation.on_answer(now, node.clone());
                }
                is_next_key
            }
            // This also counts while encryption is only prepared, because the switch waits for the
            // sessions. A forged message can only cause additional sessions.
            Message::BehindNat(key) => {
                let Some(node) = self.sender_with(plan, sender, key) else {
                    return false;
                };
                self.peers.note_behind_nat(now, node.cluster)
            }
        }
    }

    /// Returns the node with the router IP `sender`, if the device has `key` for that node.
    fn sender_with(
        &self,
        plan: &EncryptionPlan,
        sender: IpAddr,
        key: PublicKey,
    ) -> Option<NodeRef> {
        let node = self.peers.owner(key)?;
        let is_sender = plan.nodes.get(node)?.router == Some(sender);
        is_sender.then(|| node.clone())
    }

    /// Whether the prober has other targets than at the last update, and that matters for sessions.
    fn must_follow_probes(&self, plan: &EncryptionPlan) -> bool {
        let health = self.inputs.health.borrow();
        let address = |nodes: &Option<Arc<_>>| nodes.as_ref().map(Arc::as_ptr);

        plan.sampling.peers
            && !plan.clusters.is_empty()
            && address(&health.probed_nodes) != address(&self.probed_nodes)
    }

    /// Returns whether the next update should check for a hung userspace WireGuard process. A hang
    /// is suspected if a node has become unreachable since the last call.
    fn suspects_hanging_process(&mut self) -> bool {
        let current = Arc::clone(&self.inputs.health.borrow().reachability);
        let previous = std::mem::replace(&mut self.reachability, current);
        let is_in_user_space =
            self.device.as_ref().map(Device::kind) == Some(WireGuardKind::UserSpace);

        is_in_user_space
            && !Arc::ptr_eq(&self.reachability, &previous)
            && !self
                .reachability
                .unreachable
                .is_subset(&previous.unreachable)
    }

    /// Performs one WireGuard update: advances key rotation, brings the device to the desired state
    /// in `plan`, and reports the result.
    async fn step(&mut self, plan: &EncryptionPlan) {
        self.probed_nodes
            .clone_from(&self.inputs.health.borrow().probed_nodes);
        let is_adding_nodes = plan.nodes.len() > self.peers.node_count() + BULK_LEN;
        self.tell_prober(|needs| needs.is_adding_nodes = is_adding_nodes && self.failure.is_none());

        // The device is updated even if key rotation fails, so that a key that cannot be saved does
        // not stop traffic.
        let rotated = self.rotate(plan);

        // The forwarder comes first. It needs a next key before that is published, and it carries the
        // handshakes of the device.
        let forwarding = plan.forwarding.as_ref();
        let was_running = self.forwarder.next_poll().is_some();
        let forwarded = self
            .forwarder
            .update(&mut self.process, forwarding, &self.keys)
            .await;

        // The forwarder may have missed the start or the end of a drill.
        if !was_running {
            self.forwarder
                .cut_links(&self.process, latest(&self.inputs.link_cuts));
        }

        let updated = if plan.clusters.is_empty() {
            self.remove_device().await
        } else {
            self.update_device(plan).await
        };

        let now = Instant::now();
        self.failure = Failure::after(self.failure.as_ref(), updated.and(rotated), now);
        self.forwarder_failure = Failure::after(self.forwarder_failure.as_ref(), forwarded, now);
        self.publish_report(plan, now);

        let silent_nodes = self
            .rotation
            .iter()
            .flat_map(|rotation| rotation.waits_for(now));
        self.tell_prober(|needs| {
            needs.is_adding_nodes = false;
            needs.silent_nodes = silent_nodes.cloned().collect();
        });
    }

    fn tell_prober(&self, change: impl FnOnce(&mut WireGuardNeeds)) {
        self.inputs.probe_needs.send_if_modified(|needs| {
            let previous_needs = needs.clone();
            change(needs);
            *needs != previous_needs
        });
    }

    /// Updates the encryption section of the node report.
    fn publish_report(&self, plan: &EncryptionPlan, now: Instant) {
        let waits_for = self.rotation.iter().flat_map(|rotation| {
            let nodes = rotation.waits_for(now).map(ToString::to_string);
            let clusters = rotation.waits_for_clusters(now);
            nodes.chain(clusters.map(|cluster| format!("the nodes of {cluster}")))
        });
        let reachability = Arc::clone(&self.inputs.health.borrow().reachability);
        let inputs = PeerInputs {
            this_node: &self.this,
            own_keys: self.keys.public(),
            plan,
            probed_nodes: self.probed_nodes.as_deref(),
            keeps_all_sessions: self.keeps_all_sessions,
            forwarded_routes: &self.forwarder.routes(),
        };

        let mut report = EncryptionReport {
            device: self.device.as_ref().map(Device::kind),
            clusters: self.peers.paths(now, &inputs, &reachability),
            key_waits_for: waits_for.take(MAX_REPORTED_NODES).collect(),
            bad_links: Vec::new(),
            problems: self
                .failure
                .iter()
                .chain(&self.forwarder_failure)
                .map(|failure| failure.last_error.clone())
                .chain(plan.forwarding.iter().flat_map(ForwardingPlan::problems))
                .chain(self.lacks_ipv6.then(|| NO_IPV6.to_owned()))
                .chain(self.peers.problems())
                .map(|text| Problem::new(&checks::ENCRYPTION, text))
                .collect(),
        };

        if let Some(forwarding) = &plan.forwarding {
            self.forwarder.add_to_report(forwarding, &mut report);
        }
        self.report.send_replace(report);
    }

    /// Advances the rotation of the node's WireGuard key. Generates the next key when the current key
    /// is old or retired, asks the other nodes whether they have installed it, and then switches.
    fn rotate(&mut self, plan: &EncryptionPlan) -> anyhow::Result<()> {
        let now = Instant::now();
        let current = self.keys.public().current;
        if self.keys.public().next.is_none()
            && (self.keys.is_old() || plan.retired.keys.contains(&current))
        {
            block_in_place(|| self.keys.create_next())?;
        }

        // Wait until this node's next public key is in the store, because other nodes cannot
        // install it before then.
        let public_keys = self.keys.public();
        let next = match public_keys.next {
            Some(next) if plan.published == Some(public_keys) => next,
            _ => {
                self.rotation = None;
                return Ok(());
            }
        };

        // A forced rotation does not wait for other nodes.
        let is_forced = plan.retired.forced.contains(&current);
        self.asked_nodes = match self.nodes_to_ask(plan) {
            _ if is_forced => BTreeMap::new(),
            Some(nodes) => nodes,
            None => return Ok(()),
        };

        if is_forced {
            self.rotation = None;
        } else {
            self.call_roll(now, plan);
        }

        let mut required_nodes: Vec<_> = self.asked_nodes.values().collect();
        let rotation = self.rotation.get_or_insert_with(|| Rotation::new(now));

        // The forwarder's neighbours in this cluster need the key too, even without WireGuard between
        // them. They are not asked, because their hellos show whether they have it.
        let mut neighbours = self.forwarder.live_neighbours();
        neighbours.retain(|(name, _)| !is_forced && !required_nodes.contains(&name));
        for (name, knows_next_key) in &neighbours {
            required_nodes.push(name);
            if *knows_next_key {
                rotation.on_answer(now, name.clone());
            }
        }

        match rotation.step(now, required_nodes.into_iter()) {
            RotationStep::Ask(nodes) => {
                let routers = nodes.iter().filter_map(|node| plan.nodes.get(node)?.router);
                routers.for_each(|router| self.checks.send(router, Message::Question(next)));
            }
            RotationStep::Switch => {
                block_in_place(|| self.keys.use_next())?;
                info!(key = %next, "the node has a new WireGuard key");
                self.rotation = None;
                self.fast_polling_until = now + FAST_POLLING_TIME;
            }
        }
        Ok(())
    }

    /// Advances the roll call of a large mesh, and adds the absent nodes to the nodes to ask.
    fn call_roll(&mut self, now: Instant, plan: &EncryptionPlan) {
        let progress = latest(&self.inputs.epoch_progress);
        let reachability = Arc::clone(&self.inputs.health.borrow().reachability);
        let inputs = RollCallInputs {
            this_node: &self.this,
            plan,
            progress: progress.as_ref(),
            reachability: &reachability,
        };

        let rotation = self.rotation.get_or_insert_with(|| Rotation::new(now));
        for name in rotation.call_roll(now, &inputs) {
            if let Some(router) = plan.nodes.get(&name).and_then(|node| node.router) {
                self.asked_nodes.insert(router, name);
            }
        }

        if let Some(epoch) = rotation.wanted_epoch()
            && epoch != *self.inputs.key_epoch.borrow()
        {
            self.inputs.key_epoch.send_replace(epoch);
        }
    }

    /// Returns the nodes that must confirm this node's next key before the switch, by router IP: the
    /// reachable nodes, but in a large cluster only those with a session. Returns `None` until the
    /// sessions are known.
    fn nodes_to_ask(&self, plan: &EncryptionPlan) -> Option<BTreeMap<IpAddr, NodeRef>> {
        let reachability = Arc::clone(&self.inputs.health.borrow().reachability);
        let nodes_in_use: Option<BTreeSet<&NodeRef>> =
            self.peers.nodes_in_use().map(Iterator::collect);

        let mut nodes = BTreeMap::new();
        for node in plan.required() {
            let name = &node.node.name;
            let is_sampled = plan.sampling.applies_to(&name.cluster, &self.this.cluster);
            if is_sampled && !nodes_in_use.as_ref()?.contains(name) {
                continue;
            }
            if let Some(router) = node.router
                && reachability.is_reachable(name)
            {
                nodes.insert(router, name.clone());
            }
        }
        Some(nodes)
    }

    /// Drops the handle of the WireGuard device if its interface was deleted, replaced, set down or
    /// given another MTU, so that the device is set up again.
    async fn discard_broken_device(&mut self) -> anyhow::Result<()> {
        let link = self.netlink.interface(WIREGUARD_INTERFACE).await?;
        let link = link.filter(|link| link.up && link.mtu == self.opener.mtu());
        if self
            .device
            .take_if(|device| link.is_none_or(|link| link.index != device.index()))
            .is_some()
        {
            warn!(
                interface = WIREGUARD_INTERFACE,
                "interface is gone, down or has another MTU, setting it up again"
            );
        }
        Ok(())
    }

    /// Brings the WireGuard device, its key, its peers and the routes into it in line with `plan`.
    /// Creates the device if necessary.
    async fn update_device(&mut self, plan: &EncryptionPlan) -> anyhow::Result<()> {
        self.is_clean = false;
        let is_route_reload_due = Instant::now() >= self.next_audit;
        self.discard_broken_device().await?;
        self.opener.has_tunnel_address = plan.tunnel_address.is_some();

        // Re-read the routes periodically, in case another program has changed them.
        if is_route_reload_due || self.device.is_none() {
            let begin = Instant::now();
            self.routes.reload(&self.netlink).await?;
            self.repairs.finished(begin, Instant::now());
            self.next_audit = begin + audit_interval(plan.nodes.len());

            // Save the peers' UDP endpoints, so that a recreated device can reach nodes behind NAT.
            block_in_place(|| self.keys.save_endpoints(self.peers.learned()));
        }

        // Add the routes that keep packets from bypassing WireGuard. Defer any error to the end, so
        // that removed nodes are still deleted from the device.
        let blocking_result = self.routes.block_others(&self.netlink, plan).await;

        // Take the WireGuard device handle and put it back only on success, so that the next update
        // reopens the device after an error.
        let mut device = match self.device.take() {
            Some(device) => device,
            None => self.open_device().await?,
        };
        self.update_peers(&mut device, plan).await?;
        device.ensure_address(&self.netlink).await?;

        // Some routes have the tunnel address as their source, so it comes first. If that fails,
        // the nodes of other peers still get their routes.
        let device = self.device.insert(device);
        let parameter_result = self.opener.set_kernel_parameters();
        let address_result = device
            .set_tunnel_address(&self.netlink, plan.tunnel_address)
            .await;
        let route_result = self
            .routes
            .lead_into(&self.netlink, plan, device.index())
            .await;

        parameter_result?;
        address_result.context("cannot set the tunnel address")?;
        route_result?;
        self.checks
            .open()
            .context("cannot open the UDP port where agents confirm keys")?;

        let warning = Message::BehindNat(self.keys.public().current);
        let nodes = self.peers.take_nat_warnings(Instant::now());
        for router in nodes.into_iter().filter_map(|node| node.router) {
            self.checks.send(router, warning);
        }
        Ok(blocking_result?)
    }

    /// Brings the key and the peers of the device in line with `plan`.
    async fn update_peers(
        &mut self,
        device: &mut Device,
        plan: &EncryptionPlan,
    ) -> anyhow::Result<()> {
        let has_key_changed = device.set_key(self.keys.private()).await?;
        if has_key_changed {
            let now = Instant::now();
            self.peers.restart(now);

            let session_count = self.peers.session_count();
            if session_count > BULK_LEN {
                let until = now + HANDSHAKE_TIME * u32::try_from(session_count)?;
                self.tell_prober(|needs| needs.handshakes_until = Some(until));
            }
        }

        let begin = Instant::now();
        let listing = device.peers(!plan.sampling.peers).await?;
        self.listing_time = if plan.sampling.peers && device.kind() == WireGuardKind::Kernel {
            begin.elapsed()
        } else {
            Duration::ZERO
        };

        let inputs = PeerInputs {
            this_node: &self.this,
            own_keys: self.keys.public(),
            plan,
            probed_nodes: self.probed_nodes.as_deref(),
            keeps_all_sessions: self.keeps_all_sessions || !device.has_idle_peers(),
            forwarded_routes: &self.forwarder.routes(),
        };
        let changes = block_in_place(|| self.peers.step(Instant::now(), &inputs, &listing));
        device.change(&changes).await
    }

    async fn open_device(&mut self) -> anyhow::Result<Device> {
        let device = self
            .opener
            .open(&self.netlink, &mut self.process, self.keys.private())
            .await?;
        let (reply, attached) = oneshot::channel();
        let request = NewWireGuard {
            kind: device.kind(),
            reply,
        };

        // Ignore a failure to queue the request. It means that the reconciler has stopped, which
        // only happens when the agent shuts down.
        let _ = self.inputs.reconciler.send(request).await;
        attached.await??;
        Ok(device)
    }

    async fn remove_device(&mut self) -> anyhow::Result<()> {
        if !self.is_clean {
            self.device = None;
            self.checks = KeyChecks::default();
            self.routes.forget();
            self.peers = Peers::default();
            clean_up(&self.netlink).await?;
            self.is_clean = true;
        }
        self.process.collect_ended_processes();
        Ok(())
    }
}

/// Removes the WireGuard interface with its routes and routing rules. A userspace WireGuard process
/// that the agent started exits when its interface is gone.
pub(crate) async fn clean_up(netlink: &Netlink) -> Result<(), NetlinkError> {
    netlink.remove_link(WIREGUARD_INTERFACE).await?;
    routes::remove_all(netlink).await
}
