//! WireGuard between nodes: the task that owns the node's keys, its device, and the routes into it.
//!
//! ```text
//! reconciler ─ EncryptionPlan ─► Encryptor ─┬─► keys ──────► state directory, store
//!                                           ├─► routes ────► tunnel packets go into the device
//!                                           ├─► device ────► kernel, or landbridge-wireguard
//!                                           └─► key_checks ◄─► other agents
//! ```
//!
//! - `agent/mesh` decides about peers and about the moment of a new key.
//! - The device, its peers and the routes stay when the agent stops. Nothing changes before the store is read.
//! - A failure here stops traffic but leaks nothing, because the reconciler has attached programs
//!   that drop unencrypted packets.

mod device;
mod key_checks;
mod keys;
mod routes;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use landbridge_agent_mesh::{
    EncryptionPlan, NodeRef, Peers, Reachability, Rotation, RotationStep, wireguard_mtu,
};
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_client::KvClient;
use landbridge_kvstore_schema::{EncryptionReport, WireGuardKind};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::block_in_place;
use tokio::time::sleep_until;
use tracing::{info, warn};

use self::device::{Device, DeviceOpener, DeviceSettings, WireGuardMode};
use self::key_checks::{KeyChecks, Message};
use self::keys::KeyFiles;
use self::routes::TunnelRoutes;
use crate::datapath::OpenDatapath;
use crate::datapath::reconciler::NewWireGuard;
use crate::health::Health;
use crate::host::netlink::{Netlink, NetlinkError, NetworkChange, Notifications};
use crate::host::node_network::WIREGUARD_INTERFACE;
use crate::host::repair_schedule::RepairSchedule;
use crate::node::NodeContext;

/// How often the WireGuard device is compared with its desired state while no input changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// How often the device is read while a handshake is expected. A node with a new key has no traffic
/// until its handshake is seen.
const FAST_INTERVAL: Duration = Duration::from_millis(40);
/// How long fast polling lasts after another agent asks about a key, or the local key changes.
const FAST_POLLING_TIME: Duration = Duration::from_secs(4);
/// The pause after each WireGuard update, as a multiple of the update's duration. This limits CPU
/// use if many nodes change.
const PAUSE_FACTOR: u32 = 3;
/// The maximum number of nodes in [`EncryptionReport::key_waits_for`].
const MAX_REPORTED_NODES: usize = 5;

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
}

/// Adds the task that runs WireGuard. `health` has the results of the health probes.
///
/// # Errors
/// If the state directory is not writable, or if a netlink socket cannot be opened.
pub(crate) fn start(
    node: &mut NodeContext<'_>,
    args: &EncryptionArgs,
    datapath: &OpenDatapath,
    health: watch::Receiver<Health>,
) -> anyhow::Result<()> {
    let settings = node.settings;
    let has_ipv6_uplink = node.uplinks.iter().any(|uplink| uplink.ipv6.is_some());
    let device = DeviceSettings {
        mode: args.wireguard,
        tunnel_port: settings.ports.tunnel,
        folder: settings.wireguard_folder(),
        mtu: wireguard_mtu(node.network.link_mtu()),
        has_ipv6: node.pods.has_ipv6() || has_ipv6_uplink,
    };

    let inputs = Inputs {
        plans: node.plan.encryption.subscribe(),
        health,
        reconciler: datapath.new_wireguard.clone(),
    };
    let (encryptor, state) = Encryptor::new(
        settings.node_ref(),
        &settings.state_dir,
        *args.key_lifetime,
        device,
        inputs,
    )?;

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
    pub(crate) reconciler: mpsc::Sender<NewWireGuard>,
}

/// A series of consecutive failed attempts to update WireGuard.
struct Failure {
    since: Instant,
    last_error: String,
}

pub(crate) struct Encryptor {
    this: NodeRef,
    inputs: Inputs,
    netlink: Netlink,
    notifications: Notifications,
    repairs: RepairSchedule,
    keys: KeyFiles,
    opener: DeviceOpener,
    device: Option<Device>,
    routes: TunnelRoutes,
    peers: Peers,
    checks: KeyChecks,
    /// The key rotation in progress. It is set while the node's next public key is published.
    rotation: Option<Rotation>,
    /// The last result of the health probes that this task has seen.
    reachability: Arc<Reachability>,
    attentive_until: Instant,
    next_audit: Instant,
    failure: Option<Failure>,
    /// True if no WireGuard state is left in the kernel.
    is_clean: bool,
    report: watch::Sender<EncryptionReport>,
}

impl Encryptor {
    /// Reads the node's keys, or creates the first one. A key is replaced after `lifetime`, unless that is zero.
    ///
    /// # Errors
    /// If the state directory is not writable.
    pub(crate) fn new(
        this: NodeRef,
        state_dir: &Path,
        lifetime: Duration,
        settings: DeviceSettings,
        inputs: Inputs,
    ) -> anyhow::Result<(Self, watch::Receiver<EncryptionReport>)> {
        let keys = block_in_place(|| KeyFiles::open(state_dir, &this, lifetime))?;
        let (report, reports) = watch::channel(EncryptionReport::default());
        let now = Instant::now();

        let task = Self {
            this,
            inputs,
            netlink: Netlink::connect()?,
            notifications: Notifications::subscribe()?,
            repairs: RepairSchedule::default(),
            peers: Peers::new(keys.endpoints().clone()),
            keys,
            routes: TunnelRoutes::new(settings.tunnel_port),
            opener: DeviceOpener::new(settings),
            device: None,
            checks: KeyChecks::default(),
            rotation: None,
            reachability: Arc::default(),
            attentive_until: now,
            next_audit: now,
            failure: None,
            is_clean: false,
            report,
        };
        Ok((task, reports))
    }

    /// Runs until the future is dropped.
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
                        self.step(&plan).await;
                        plan
                    }
                    None => Arc::default(),
                };
                self.wait(
                    &plan,
                    Instant::now() + begin.elapsed().min(FAST_INTERVAL) * PAUSE_FACTOR,
                )
                .await;
            }
        };
        tokio::select! {
            () = publishing => Ok(()),
            () = stepping => Ok(()),
        }
    }

    /// Returns when the next WireGuard update is due if no input changes before then.
    fn next_step_time(&self, now: Instant) -> Instant {
        let mut due = now + IDLE_INTERVAL;
        let next_attempt = if self.device.is_some() {
            self.peers.next_attempt()
        } else {
            None
        };

        if let Some(failure) = &self.failure {
            // The retry delay grows with the duration of the failure.
            due = due.min(now + (now - failure.since).max(FAST_INTERVAL));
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
        if expects_handshake || now < self.attentive_until {
            due = due.min(now + FAST_INTERVAL);
        }
        due
    }

    /// Answers other agents' questions about public keys until the next WireGuard update is due,
    /// which is not before `earliest`.
    async fn wait(&mut self, plan: &EncryptionPlan, earliest: Instant) {
        let now = Instant::now();
        let mut due = self.next_step_time(now);

        loop {
            tokio::select! {
                () = sleep_until(due.max(earliest).into()) => return,
                Ok(()) = self.inputs.plans.changed() => due = now,
                Ok(()) = self.inputs.health.changed() => {
                    if self.suspects_hanging_process() {
                        due = now;
                    }
                }
                change = self.notifications.changed() => {
                    if self.is_clean || matches!(change, NetworkChange::Neighbour(_) | NetworkChange::Filter(_)) {
                        continue;
                    }
                    // Every step checks the interface and the rules, but only a repair lists the routes.
                    let repair = self.repairs.request(Instant::now());
                    due = if change == NetworkChange::Setting { now } else { due.min(repair) };
                }
                (from, message) = self.checks.receive() => {
                    let Some((node, _)) = plan.required().find(|(_, node)| node.router == Some(from)) else { continue };
                    match (message, &mut self.rotation) {
                        (Message::Question(key), _) if self.failure.is_none() && self.peers.knows(node, key) => {
                            self.attentive_until = Instant::now() + FAST_POLLING_TIME;
                            self.checks.send(from, Message::Answer(key));
                        }
                        (Message::Answer(key), Some(rotation)) if self.keys.public().next == Some(key) => {
                            rotation.on_answer(Instant::now(), node.clone());
                        }
                        _ => continue,
                    }
                    due = due.min(Instant::now() + FAST_INTERVAL);
                }
            }
        }
    }

    /// Returns whether a node has become unreachable since the last call while WireGuard runs in
    /// user space. The next WireGuard update checks whether the userspace process hangs.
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

    async fn step(&mut self, plan: &EncryptionPlan) {
        // A key that cannot be saved must not stop the traffic.
        let rotated = self.rotate(plan);
        let updated = if plan.clusters.is_empty() {
            self.remove_device(plan).await
        } else {
            self.update_device(plan).await
        };

        let now = Instant::now();
        let error = updated.and(rotated).err().map(|error| format!("{error:#}"));
        match (&error, &self.failure) {
            (Some(error), failure)
                if failure
                    .as_ref()
                    .is_none_or(|failure| failure.last_error != *error) =>
            {
                warn!(error, "WireGuard is not up to date, retrying");
            }
            (None, Some(_)) => info!("WireGuard is up to date again"),
            _ => {}
        }
        let since = self.failure.as_ref().map_or(now, |failure| failure.since);
        self.failure = error.map(|last_error| Failure { since, last_error });

        let waits_for = self
            .rotation
            .iter()
            .flat_map(|rotation| rotation.waits_for(now))
            .take(MAX_REPORTED_NODES);
        let reachability = Arc::clone(&self.inputs.health.borrow().reachability);

        self.report.send_replace(EncryptionReport {
            device: self.device.as_ref().map(Device::kind),
            clusters: self.peers.paths(now, plan, &reachability),
            key_waits_for: waits_for.map(ToString::to_string).collect(),
            problems: self
                .failure
                .iter()
                .map(|failure| failure.last_error.clone())
                .chain(self.peers.problems())
                .map(|text| Problem::new(&checks::ENCRYPTION, text))
                .collect(),
        });
    }

    /// Creates the next key when it is due, and switches to it once the other nodes are ready.
    fn rotate(&mut self, plan: &EncryptionPlan) -> anyhow::Result<()> {
        let now = Instant::now();
        let current = self.keys.public().current;
        if self.keys.public().next.is_none()
            && (self.keys.is_old() || plan.retired.keys.contains(&current))
        {
            block_in_place(|| self.keys.create_next())?;
        }

        let public_keys = self.keys.public();
        let next = match public_keys.next {
            Some(next) if plan.published == Some(public_keys) => next,
            _ => {
                self.rotation = None;
                return Ok(());
            }
        };

        let reachability = Arc::clone(&self.inputs.health.borrow().reachability);
        let is_forced = plan.retired.forced.contains(&current);
        let required_nodes = plan.required().filter(|(name, node)| {
            !is_forced && node.router.is_some() && reachability.is_reachable(name)
        });

        match self
            .rotation
            .get_or_insert_with(|| Rotation::new(now))
            .step(now, required_nodes.map(|(name, _)| name))
        {
            RotationStep::Ask(nodes) => {
                let routers = nodes.iter().filter_map(|node| plan.nodes.get(node)?.router);
                routers.for_each(|router| self.checks.send(router, Message::Question(next)));
            }
            RotationStep::Switch => {
                block_in_place(|| self.keys.use_next())?;
                info!(key = %next, "the node has a new WireGuard key");
                self.rotation = None;
                self.attentive_until = now + FAST_POLLING_TIME;
            }
        }
        Ok(())
    }

    async fn update_device(&mut self, plan: &EncryptionPlan) -> anyhow::Result<()> {
        self.is_clean = false;
        let is_audit = Instant::now() >= self.next_audit;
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

        if is_audit || self.device.is_none() {
            let begin = Instant::now();
            self.next_audit = begin + IDLE_INTERVAL * 2;
            self.routes.reload(&self.netlink).await?;
            self.repairs.finished(begin, Instant::now());
            block_in_place(|| self.keys.save_endpoints(self.peers.learned()));
        }

        // An error here must not keep a removed node in the device.
        let blocked = self.routes.block_others(&self.netlink, plan).await;
        let mut device = match self.device.take() {
            Some(device) => device,
            None => self.open_device().await?,
        };
        if device.set_key(self.keys.private()).await? {
            self.peers.restart(Instant::now());
        }

        let actual = device.peers().await?;
        device
            .change(&self.peers.step(
                Instant::now(),
                &self.this,
                self.keys.public(),
                plan,
                &actual,
            ))
            .await?;

        let index = self.device.insert(device).index();
        self.routes.lead_into(&self.netlink, plan, index).await?;
        self.opener.set_kernel_parameters()?;
        self.checks
            .open()
            .context("cannot open the UDP port where agents confirm keys")?;
        Ok(blocked?)
    }

    async fn open_device(&mut self) -> anyhow::Result<Device> {
        let device = self.opener.open(&self.netlink, self.keys.private()).await?;
        let (reply, attached) = oneshot::channel();
        let request = NewWireGuard {
            kind: device.kind(),
            reply,
        };

        // The reconciler ends only with the agent.
        let _ = self.inputs.reconciler.send(request).await;
        attached.await??;
        Ok(device)
    }

    async fn remove_device(&mut self, plan: &EncryptionPlan) -> anyhow::Result<()> {
        if !self.is_clean {
            self.device = None;
            self.checks = KeyChecks::default();
            self.routes.forget();
            self.peers
                .step(Instant::now(), &self.this, self.keys.public(), plan, &[]);
            clean_up(&self.netlink).await?;
            self.is_clean = true;
        }
        self.opener.collect_ended_processes();
        Ok(())
    }
}

/// Removes the interface, and the routes and rules for it. A process that the agent has started ends then.
pub(crate) async fn clean_up(netlink: &Netlink) -> Result<(), NetlinkError> {
    netlink.remove_link(WIREGUARD_INTERFACE).await?;
    routes::remove_all(netlink).await
}
