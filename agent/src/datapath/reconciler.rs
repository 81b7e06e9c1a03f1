//! Reconciles the node's BPF maps and routes with the store, the local pods and the health probes.
//!
//! A *pass* is one reconciliation. A *feed* is a list-then-watch stream of one store prefix.
//!
//! ```text
//! feeds ── store events ──► Mesh (pure) ─── pass() ────► DatapathWriter ──► maps, routes
//! probes ── Health ───────►  ▲
//! node API ── requests ───► Endpoints ── activated endpoints
//! drills ── FaultRequest ─► Faults ── until their deadlines ─► maps
//! everyone else ── Query ─► NodeState (read-only)
//! ```
//!
//! - One task owns mesh, endpoints and datapath. It handles one event at a time, and then makes a pass if
//!   necessary.
//! - The first pass waits until every feed has sent all its records, from the store or from the previous agent's journal. Without
//!   either, the agent keeps the maps that it took over. One change needs no records: an endpoint that is gone leaves the maps at once.
//! - If maps were taken over, the first pass also waits for the probes. Otherwise it would send traffic to
//!   dead nodes.
//! - Store events are handled in batches, and passes take at most half of the time. A flood of events makes
//!   passes larger, not more frequent. Requests about endpoints do not wait for that.

mod desired_routes;
mod faults;
mod gateways;
mod progress;
mod record_waits;
mod repair;
mod small_maps;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_agent_mesh::{
    AddressConflict, Announcements, ForwardedRoutes, Mesh, MeshNode, NodeChange, Pass, PassScope,
    ProbeTarget, ProbeTargets, Problem as MeshProblem, Reachability,
};
use landbridge_bpf_loader::DatapathError;
use landbridge_checks::{self as checks, Problem};
use landbridge_daemon::metrics::metrics::histogram::Histogram;
use landbridge_daemon::{chain, heap, latest};
use landbridge_kvstore_client::FeedEvent;
use landbridge_kvstore_schema::unix_time::unix_millis;
use landbridge_kvstore_schema::{
    Epoch, FailoverReport, IpPrefix, NamespacedName, NodeEpochs, WireGuardKind,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::block_in_place;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use self::desired_routes::{RemoteNodes, desired_routes};
use self::gateways::GatewayTimers;
use self::progress::StoreProgress;
use self::record_waits::RecordWaits;
use crate::datapath::endpoints::{EndpointRequest, Endpoints};
use crate::datapath::faults::{FaultRequest, Faults};
use crate::datapath::proxy::{ProxyKeeper, proxy_state};
use crate::datapath::view::{NodeState, Query, SyncStatus};
use crate::datapath::writer::{DatapathWriter, NetworkChanged};
use crate::health::Health;
use crate::host::cpu_time::thread_cpu_time;
use crate::host::netlink::Notifications;
use crate::host::node_network::Routing;
use crate::host::pod_namespaces::PodNamespaces;
use crate::host::repair_schedule::{RepairSchedule, audit_interval};
use crate::host::routes::{Route, RouteTable};
use crate::node::plan::{AddressPlan, EpochReport, NodePlan};
use crate::store::feeds::{PREFIXES, StoreEvent};

/// The maximum number of store events that the reconciler handles in one batch.
const BATCH_LEN: usize = 4096;
/// The longest pause between two reconciliations while store events keep arriving.
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// The duration of a large reconciliation is multiplied by this factor to get the pause that
/// follows it, up to [`BATCH_PAUSE`]. Changes that arrive during the pause are applied together.
const BATCH_FACTOR: u32 = 9;
const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of problems in a node report.
const MAX_REPORTED: usize = 10;
/// The maximum number of failed-over services that a node report lists. The same limit applies to
/// the services without backends in the metrics.
const MAX_FAILOVERS: usize = 50;
/// How often interfaces and routes are compared with the desired state.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// The pause before everything is recomputed merely to see whether problems are solved, as a
/// multiple of the CPU time that the last full recomputation took.
const PROBLEM_CHECK_FACTOR: u32 = 100;
/// A reconciliation that changes more nodes than this leaves enough temporary memory behind to be
/// worth returning to the operating system.
const MANY_NODES: usize = 256;
/// How often the reconciler checks whether a background resize of the BPF maps has finished.
const GROWTH_INTERVAL: Duration = Duration::from_millis(50);
/// How often the wall clock is checked while waiting for a scheduled change in the distribution of
/// service traffic. One long sleep would miss adjustments of the clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Reconciler {
    mesh: Mesh,
    endpoints: Endpoints,
    datapath: DatapathWriter,
    progress: StoreProgress,
    record_waits: RecordWaits,
    repairs: RepairSchedule,
    /// How long ago the routes were last read, counted in intervals of the periodic audit.
    time_since_route_audit: Duration,
    /// Which other nodes are reachable, according to the latest health probes.
    reachability: Arc<Reachability>,
    /// The faults, such as packet loss or delay, that failure drills currently inject on this node.
    faults: Faults,
    /// The node's L7 proxy, or `None` if it could not be set up.
    proxy: Option<ProxyKeeper>,
    gateway_timers: GatewayTimers,
    /// The problems that kept this node from creating the network endpoints of Gateways.
    gateway_problems: Vec<Problem>,
    /// The unresolved problems that have already been logged, so that each is logged only once.
    problems: BTreeSet<MeshProblem>,
    /// The mesh problems to include in the node's status report, truncated to [`MAX_REPORTED`].
    reported: Arc<[Problem]>,
    /// The services whose traffic has failed over from their preferred clusters to other clusters.
    /// They are listed in the node's status report.
    failovers: Arc<BTreeMap<NamespacedName, FailoverReport>>,
    /// The services without backends, for the metrics.
    without_backends: Arc<BTreeSet<NamespacedName>>,
    /// The names of the BPF maps that cause some of the problems, for the metrics.
    full_maps: Arc<BTreeSet<&'static str>>,
    /// Whether any input of the reconciler has changed since the last reconciliation.
    is_dirty: bool,
    /// The earliest time at which the next reconciliation may start, unless it is urgent.
    next_pass: Instant,
    /// The CPU time that the last computation of all map contents took.
    full_pass_cpu_time: Duration,
    /// The earliest time at which outdated problems may cause a full recomputation.
    next_problem_check: Instant,
    /// When the temporary memory of the last large change is returned to the operating system.
    trim_heap_at: Option<Instant>,
    /// Whether pod sockets must be checked for stale backends, because a backend, an address or a
    /// node has gone away since the last check.
    are_sockets_stale: bool,
    inputs: Inputs,
    outputs: Outputs,
    plan: NodePlan,
}

/// Which load balancer IPs this node announces, and which it cannot announce because of a conflict.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressStatus {
    /// The load balancer IPs that this node announces, or `None` until they are read from the
    /// kernel.
    pub(crate) held: Option<BTreeSet<IpAddr>>,
    /// The load balancer IPs that this node has taken over from the node that normally announces
    /// them.
    pub(crate) taken_over: BTreeSet<IpAddr>,
    /// Addresses that this node should announce, but cannot.
    pub(crate) conflicts: BTreeMap<IpAddr, AddressConflict>,
}

/// A request to attach the BPF programs to a new WireGuard interface, with the reply channel.
pub(crate) struct NewWireGuard {
    pub(crate) kind: WireGuardKind,
    pub(crate) reply: oneshot::Sender<Result<(), DatapathError>>,
}

/// The channels on which the reconciler receives events, requests and state updates.
pub(crate) struct Inputs {
    pub(crate) store_events: mpsc::Receiver<StoreEvent>,
    pub(crate) endpoint_requests: mpsc::Receiver<EndpointRequest>,
    pub(crate) fault_requests: mpsc::Receiver<FaultRequest>,
    pub(crate) queries: mpsc::Receiver<Query>,
    /// The results of the health probes to other nodes.
    pub(crate) health: watch::Receiver<Health>,
    pub(crate) network_changes: Notifications,
    /// The network namespaces of the pods, or `None` until they have been inspected once.
    pub(crate) pod_namespaces: watch::Receiver<Option<PodNamespaces>>,
    pub(crate) announced: watch::Receiver<AddressStatus>,
    pub(crate) wireguard: mpsc::Receiver<NewWireGuard>,
    pub(crate) forwarded_routes: watch::Receiver<Arc<ForwardedRoutes>>,
}

/// The sync status, notifications and metrics that the reconciler publishes to the rest of the
/// agent.
pub(crate) struct Outputs {
    pub(crate) status: watch::Sender<SyncStatus>,
    /// Triggers a search for pod sockets that are still connected to a service backend that they
    /// should no longer use.
    pub(crate) socket_checks: watch::Sender<()>,
    pub(crate) pass_duration: Histogram,
}

/// The state that the reconciler takes over from the kernel and from the previous agent.
pub(super) struct RestoredNode {
    pub(super) mesh: Mesh,
    pub(super) endpoints: Endpoints,
    pub(super) writer: DatapathWriter,
    pub(super) proxy: Option<ProxyKeeper>,
    /// Whether the previous agent left nodes or services in the BPF maps.
    pub(super) took_over_maps: bool,
}

impl Reconciler {
    /// Creates the reconciler from the restored node state, and runs the first reconciliation.
    ///
    /// # Errors
    /// If old Gateway endpoints cannot be removed, or if an uplink has changed during the setup.
    pub(super) async fn start(
        node: RestoredNode,
        inputs: Inputs,
        outputs: Outputs,
        plan: NodePlan,
    ) -> anyhow::Result<Self> {
        let mut reconciler = Self {
            mesh: node.mesh,
            endpoints: node.endpoints,
            datapath: node.writer,
            progress: StoreProgress::new(node.took_over_maps),
            record_waits: RecordWaits::new(Instant::now()),
            repairs: RepairSchedule::default(),
            time_since_route_audit: Duration::ZERO,
            full_pass_cpu_time: Duration::ZERO,
            next_problem_check: Instant::now(),
            reachability: Arc::default(),
            faults: Faults::default(),
            proxy: node.proxy,
            gateway_timers: GatewayTimers::new(),
            gateway_problems: Vec::new(),
            problems: BTreeSet::new(),
            reported: Arc::default(),
            failovers: Arc::default(),
            without_backends: Arc::default(),
            full_maps: Arc::default(),
            is_dirty: true,
            next_pass: Instant::now(),
            trim_heap_at: None,
            are_sockets_stale: true,
            inputs,
            outputs,
            plan,
        };

        reconciler.forget_old_gateways().await?;
        reconciler.update_endpoints();
        reconciler.check_addresses().await?;
        reconciler.pass().await;
        Ok(reconciler)
    }

    /// Runs the reconciler's event loop until `stop` is cancelled. Each iteration handles one
    /// event, and then reconciles if necessary. BPF maps, programs and routes stay in the kernel
    /// afterwards.
    ///
    /// # Errors
    /// [`NetworkChanged`] if an interface or address that the programs depend on has changed.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), NetworkChanged> {
        let mut batch = Vec::with_capacity(BATCH_LEN);
        let mut audit = interval(AUDIT_INTERVAL);
        audit.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let wake_at = self.wake_at();
            let inputs = &mut self.inputs;
            let feeds_ended = inputs.store_events.is_closed() && inputs.store_events.is_empty();

            // Each branch returns whether its event is urgent, that is, whether it must be applied
            // without waiting for the pause between two reconciliations.
            let is_urgent = tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some(request) = inputs.endpoint_requests.recv() => {
                    self.endpoints.handle(request, &mut self.datapath).await;
                    self.update_endpoints();
                    true
                }
                Some(request) = inputs.fault_requests.recv() => {
                    self.handle_fault_request(request).await;
                    false
                }
                Some(query) = inputs.queries.recv() => {
                    self.handle_query(query);
                    false
                }
                Some(request) = inputs.wireguard.recv() => {
                    self.attach_wireguard(request).await;
                    false
                }
                Ok(()) = inputs.forwarded_routes.changed() => {
                    self.mesh.set_forwarded_routes(latest(&inputs.forwarded_routes));
                    false
                }
                Ok(()) = inputs.health.changed() => self.update_health(),
                Ok(()) = inputs.pod_namespaces.changed() => {
                    self.is_dirty = true;
                    true
                }
                Ok(()) = inputs.announced.changed() => {
                    self.update_announced_addresses().await;
                    true
                }
                _ = inputs.store_events.recv_many(&mut batch, BATCH_LEN), if !feeds_ended => {
                    for event in batch.drain(..) {
                        self.handle_store_event(event);
                    }
                    self.notice_pod_cidr();
                    false
                }
                change = inputs.network_changes.changed() => self.handle_network_change(change).await?,
                _ = audit.tick() => {
                    self.audit().await?;
                    false
                }
                () = sleep_until(wake_at) => false,
            };

            if self.repairs.take_due(Instant::now().into()) {
                self.repair_network().await?;
            }
            self.remove_expired_faults().await;
            self.check_proxy();

            self.follow_interest();
            self.reconcile_if_due(is_urgent).await;
            self.answer_waiting_queries();

            self.report_gateways();
            self.publish_status();
        }
    }

    /// Checks the proxy's heartbeat, and asks a slow proxy again to leave deleted backends.
    fn check_proxy(&mut self) {
        if let Some(proxy) = &mut self.proxy {
            proxy.check();
            // The next pass lifts the fences and reports the epochs that have waited for this.
            self.is_dirty |= proxy.leave_retired_backends();
        }
    }

    /// Attaches the BPF programs to a new WireGuard interface, and replies with the result.
    async fn attach_wireguard(&mut self, request: NewWireGuard) {
        self.mesh.set_wireguard(request.kind);
        self.datapath
            .check_queues(self.endpoints.is_any_paced())
            .await;
        drop(request.reply.send(self.datapath.attach_wireguard()));
    }

    /// Updates the routes and the problems after the load balancer IPs that this node announces
    /// have changed.
    async fn update_announced_addresses(&mut self) {
        let conflicts = self.inputs.announced.borrow_and_update().conflicts.clone();
        self.mesh.set_address_conflicts(conflicts);

        // Until the agent is running, every reconciliation writes all routes.
        if self.progress.is_running() {
            self.write_changed_routes(&[]).await;
        }
        self.is_dirty = true;
    }

    /// Reconciles if an input has changed and enough time has passed since the last reconciliation.
    /// There is no delay if the event is urgent or a BPF map resize has just finished.
    async fn reconcile_if_due(&mut self, is_event_urgent: bool) {
        let have_maps_grown = self.datapath.use_larger_maps();
        let is_urgent = have_maps_grown || is_event_urgent;
        let is_traffic_shift_due = self
            .until_traffic_change()
            .is_some_and(|left| left.is_zero());
        self.is_dirty |= is_traffic_shift_due;

        if self.is_dirty && (is_urgent || Instant::now() >= self.next_pass) {
            self.pass().await;
        } else if is_urgent {
            // No reconciliation is needed, but queued CNI requests may be waiting for a change that
            // the BPF maps already contain. Answer them now.
            self.answer_endpoint_requests();
        }
    }

    fn answer_endpoint_requests(&mut self) {
        let has_read_store = self.progress.has_read_store();
        // If the wait has just ended, the policies that were held back need another pass first.
        let can_wait_for_records = self.record_waits.can_wait() || self.is_dirty;
        self.endpoints.answer_pending(
            &self.mesh,
            &self.datapath,
            has_read_store,
            can_wait_for_records,
        );
    }

    fn state(&self) -> NodeState<'_> {
        NodeState {
            mesh: &self.mesh,
            endpoints: &self.endpoints,
            datapath: &self.datapath,
            proxy: self.proxy.as_ref(),
            is_current: self.progress.is_running()
                && !self.is_dirty
                && !self.record_waits.is_incomplete(),
        }
    }

    fn wake_at(&self) -> Instant {
        let next_pass = self.is_dirty.then_some(self.next_pass);
        // Wake up for the next scheduled change in the distribution of service traffic, unless a
        // pending reconciliation will apply it anyway.
        let until_shift = if self.is_dirty {
            None
        } else {
            self.until_traffic_change()
        };
        let next_shift =
            until_shift.map(|remaining| Instant::now() + remaining.min(CLOCK_INTERVAL));
        let growth = self
            .datapath
            .is_growing()
            .then(|| Instant::now() + GROWTH_INTERVAL);
        let proxy = self.proxy.as_ref().and_then(ProxyKeeper::deadline);

        let times = [
            self.progress.deadline(),
            self.record_waits.deadline(),
            self.repairs.due().map(Instant::from),
            proxy,
            growth,
            next_pass,
            next_shift,
            self.next_fault_deadline(),
        ];
        let next = times.into_iter().flatten().min();
        next.unwrap_or_else(|| Instant::now() + AUDIT_INTERVAL)
    }

    /// Returns the time, by this node's clock, until a gradual traffic shift or a slow start next
    /// changes how traffic is spread over service backends. Returns `None` if no change is
    /// scheduled, or if the agent is still starting.
    fn until_traffic_change(&self) -> Option<Duration> {
        if !self.progress.is_running() {
            return None;
        }

        let change_at_millis = self.mesh.next_traffic_change()?;
        let remaining_millis = change_at_millis.saturating_sub(unix_millis(SystemTime::now()));
        Some(Duration::from_millis(
            u64::try_from(remaining_millis).unwrap_or_default(),
        ))
    }

    fn handle_store_event(&mut self, event: StoreEvent) {
        if let Some(change) = event.change() {
            self.apply_record(change.key, change.value);
        }

        match event {
            StoreEvent::Feed(feed, event) => self.note_progress(feed, &event),
            StoreEvent::Restored(feed) => {
                self.is_dirty = true;
                if self.progress.completed(feed, Instant::now()) {
                    warn!(
                        "store does not respond, using the records that the previous agent saved"
                    );
                    self.first_read_completed();
                }
            }
            StoreEvent::Direct(_) | StoreEvent::Saved { .. } => {}
        }
    }

    /// Updates the connection state and the revision of the store watch with index `feed`. An
    /// outage and the recovery from it are each logged once for all watches.
    fn note_progress(&mut self, feed: usize, event: &FeedEvent) {
        if let FeedEvent::Interrupted { error } = event {
            if self.progress.disconnected(feed) {
                let prefix = PREFIXES[feed];
                let error = chain(error);
                warn!(
                    prefix,
                    error, "store connection lost, the datapath keeps its state"
                );
            }
            return;
        }

        if self.progress.connected(feed) {
            info!("store connected again");
            // While a store watch was disconnected, the node could not report which pod IP removals
            // it has applied. Reconcile now to bring that report up to date.
            self.is_dirty = true;
        }

        let now = Instant::now();
        match event {
            FeedEvent::Upsert(entry) => self.progress.advance(feed, entry.mod_revision, now),
            FeedEvent::Delete { revision, .. } | FeedEvent::Progress { revision } => {
                self.progress.advance(feed, *revision, now);
            }
            FeedEvent::Relisting => self.progress.relisting(feed),
            FeedEvent::Selected { selection, .. } => {
                self.note_loaded_records(Arc::clone(selection));
            }
            &FeedEvent::Synced { revision } => {
                self.is_dirty = true;
                // Pod IPs arrive on the same watch as the epoch.
                if Epoch::KEY.starts_with(PREFIXES[feed]) {
                    self.mesh.note_listed();
                }
                if self.progress.synced(feed, revision, now) {
                    info!(revision, "store read completely");
                    self.first_read_completed();
                }
            }
            FeedEvent::Interrupted { .. } | FeedEvent::TooManyKeys { .. } => {}
        }
    }

    fn apply_record(&mut self, key: &str, value: Option<&[u8]>) {
        if let Err(refused) = self.mesh.apply(key, value) {
            // Log an invalid record only at debug level. The next reconciliation warns if it
            // persists.
            debug!(reason = refused.reason(), error = %refused, "record refused");
        }
        self.is_dirty = true;
    }

    fn first_read_completed(&mut self) {
        self.mesh.set_complete(true);
        self.await_records_of_first_pass();
        // Clusters that were in use before the agent restarted need not pass the health probes
        // first. Identifying them takes all store records, so apply the probe results again now.
        self.mesh
            .set_path_quality(&self.inputs.health.borrow().quality);
        if self.progress.needs_probes() {
            // Publish the WireGuard configuration early: health probes need the device, which may
            // have to be recreated.
            self.publish_encryption_plan();
            // Send the list of nodes to probe even if it is empty. Startup waits for the first
            // round of health probes, which cannot finish without the list.
            self.plan.probe_targets.send_replace(self.probe_targets());
        }
    }

    /// Refuses new pods while the store assigns this node a pod CIDR other than the CIDR in use.
    /// Returns the newly assigned CIDR in that case.
    fn notice_pod_cidr(&mut self) -> Option<IpPrefix> {
        let current = self.endpoints.network().cidr()?;
        let are_records_current = self.mesh.is_complete() && self.progress.has_read_store();
        let node = if are_records_current {
            self.mesh.own_node()
        } else {
            None
        };
        let next_cidr =
            node.and_then(|node| current.replacement(&node.pod_cidrs().collect::<Vec<_>>()));

        if self.endpoints.set_next_cidr(next_cidr)
            && let Some(published) = next_cidr
            && self.endpoints.iter().next().is_some()
        {
            error!(
                current = %current.first(),
                %published,
                "PodCIDR of the node changed, no new pod can start: drain the node, and delete the pods of DaemonSets"
            );
        }
        next_cidr
    }

    /// Switches to the node's new pod CIDR when the last pod is gone. Until then, pods have
    /// addresses from the old pod CIDR.
    ///
    /// # Errors
    /// [`NetworkChanged::PodCidr`] if the node must be set up again with the new pod CIDR.
    fn check_pod_cidr(&mut self) -> Result<(), NetworkChanged> {
        if let Some(published) = self.notice_pod_cidr()
            && self.endpoints.iter().next().is_none()
        {
            match self.endpoints.forget_cidr() {
                Ok(()) => return Err(NetworkChanged::PodCidr(published)),
                Err(error) => warn!(error = chain(&error), "the node keeps its PodCIDR"),
            }
        }
        Ok(())
    }

    /// Updates the desired state with this node's pod endpoints if they changed, and schedules a
    /// reconciliation.
    fn update_endpoints(&mut self) {
        if let Some(endpoints) = self.endpoints.take_changes() {
            if self.endpoints.network().cidr().is_none() {
                let pods = endpoints.keys().copied().map(IpPrefix::host).collect();
                self.outputs
                    .status
                    .send_modify(|status| status.chained_pods = pods);
            }
            send_if_changed(&self.plan.namespace_paths, self.endpoints.namespace_paths());
            self.mesh.set_endpoints(endpoints);
            self.is_dirty = true;
        }
    }

    /// Applies the latest health probe results. Returns whether the BPF maps must be reconciled
    /// immediately.
    fn update_health(&mut self) -> bool {
        let health = self.inputs.health.borrow_and_update();
        let has_settled = health.settled && self.progress.probes_settled();
        let has_changed = health.reachability != self.reachability;
        if has_changed {
            self.reachability = Arc::clone(&health.reachability);
            self.mesh.set_reachability(&self.reachability);
            self.are_sockets_stale = true;
        }

        let has_changed = self.mesh.set_path_mtus(&health.mtus)
            | self.mesh.set_path_quality(&health.quality)
            | has_changed;
        self.is_dirty |= has_changed || has_settled;
        has_changed || has_settled
    }

    /// Runs the periodic checks of the pod CIDR, the endpoints and the node's network. The network
    /// is repaired here too, because the kernel does not send a notification for every change.
    ///
    /// # Errors
    /// [`NetworkChanged`] if an interface or address that the programs depend on has changed.
    async fn audit(&mut self) -> Result<(), NetworkChanged> {
        self.datapath.make_room_for_sockets();
        self.check_pod_cidr()?;

        let checked = self
            .endpoints
            .delete_without_interface(&mut self.datapath)
            .await;
        self.follow_gateways().await;
        self.update_endpoints();
        self.is_dirty |= self.mesh.check_unmanaged_pods();
        if let Err(error) = checked {
            warn!(
                error = chain(&error),
                "cannot compare endpoints with their interfaces"
            );
        }

        if self.mesh.has_old_problems() && Instant::now() >= self.next_problem_check {
            self.is_dirty = true;
            self.mesh.recompute();
        }

        if self
            .trim_heap_at
            .take_if(|due| *due <= Instant::now())
            .is_some()
        {
            block_in_place(|| {
                self.mesh.shrink_to_fit();
                self.datapath.shrink_to_fit();
                heap::trim();
            });
        }

        // Reading the routes is the only part of an audit that grows with the mesh.
        self.time_since_route_audit += AUDIT_INTERVAL;
        if self.time_since_route_audit < audit_interval(self.datapath.routes().len()) {
            return self.repair_interfaces().await;
        }
        self.repair_network().await
    }

    /// Reads the addresses of the node, which other programs may change.
    ///
    /// # Errors
    /// [`NetworkChanged::Uplinks`] if an uplink or its address has changed.
    async fn check_addresses(&mut self) -> Result<(), NetworkChanged> {
        let has_ipv6 = self.endpoints.network().has_ipv6();
        if let Some(addresses) = self.datapath.check_addresses(has_ipv6).await? {
            self.mesh.set_node_addresses(addresses);
            self.is_dirty |= self.mesh.needs_everything();
        }
        Ok(())
    }

    /// Runs one reconciliation: brings the BPF maps and routes up to date, replies to waiting CNI
    /// requests, and sets the earliest time for the next reconciliation.
    async fn pass(&mut self) {
        let begin = Instant::now();
        self.progress.check_deadline(begin);
        if self.progress.follows_store() {
            self.endpoints.follow_store(&self.mesh);
        }
        self.follow_gateways().await;

        self.is_dirty = false;
        let scope = if self.progress.is_running() {
            self.apply_desired_state().await
        } else {
            // During startup the desired state is incomplete, so keep the previous agent's BPF maps
            // and only remove the endpoints that are gone.
            self.datapath
                .delete_unknown_endpoints(self.endpoints.interfaces());
            self.write_all_routes().await;
            PassScope::Parts
        };

        self.follow_interest();
        self.answer_endpoint_requests();
        if scope == PassScope::Everything {
            // Return the temporary memory of a full recomputation to the operating system.
            heap::trim();
        }

        let duration = begin.elapsed();
        self.outputs.pass_duration.observe(duration.as_secs_f64());
        // After a failed BPF map write, an immediate retry would fail again. Each retry computes
        // everything, so a large mesh needs a longer pause.
        let pause = if self.datapath.has_failed_writes() {
            MAX_PAUSE.max(self.full_pass_cpu_time * BATCH_FACTOR)
        } else {
            pause_after(duration, scope)
        };
        self.next_pass = Instant::now() + pause;
    }

    /// Recomputes the desired state, and writes it to the BPF maps and the routing table. Returns
    /// how much of the state was recomputed.
    async fn apply_desired_state(&mut self) -> PassScope {
        let Pass { scope, nodes, .. } = block_in_place(|| self.write_maps());
        if scope != PassScope::Entries {
            self.publish_plan(scope, &nodes);
        }
        if !self.faults.is_empty() {
            self.refresh_faults().await;
        }

        match scope {
            PassScope::Entries => {}
            PassScope::Parts => self.write_changed_routes(&nodes).await,
            PassScope::Everything => self.write_all_routes().await,
        }

        // Routers may send traffic at once, so they get the routes after the node has its own.
        if scope != PassScope::Entries {
            self.publish_bgp_plan();
        }

        let awaits_larger_maps = self.datapath.is_growing() && self.datapath.has_failed_writes();
        send_if_changed(&self.plan.awaits_larger_maps, awaits_larger_maps);

        // Probes need the routes, and writing thousands of them takes longer than a probe's timeout.
        self.update_probe_targets(scope, &nodes);

        // The tasks for WireGuard and for probes need some time to work off the change.
        if scope == PassScope::Everything || nodes.len() > MANY_NODES {
            self.trim_heap_at = Some(Instant::now() + AUDIT_INTERVAL);
        }
        scope
    }

    /// Publishes the reconciliation results that the other parts of the agent act on.
    fn publish_plan(&self, scope: PassScope, nodes: &[NodeChange]) {
        // A pass that fails to guard the nodes is followed by a full pass, so no change is missed.
        if self.datapath.is_guarded() {
            if scope == PassScope::Everything {
                self.publish_encryption_plan();
            } else if !nodes.is_empty() {
                self.edit_encryption_plan(nodes);
            }
        }

        send_if_changed(&self.plan.health_checks, self.mesh.health_checks());
        self.publish_announcements();
        send_if_changed(&self.plan.prefilter, Some(self.mesh.prefilter()));
        if self.datapath.network().routing == Routing::Overlay {
            send_if_changed(&self.plan.return_probes, self.mesh.return_probes());
        }
    }

    /// Publishes the addresses to announce, and the nodes whose health that choice depends on.
    fn publish_announcements(&self) {
        let Some(Announcements {
            claims,
            interfaces,
            mut nodes,
        }) = self.mesh.announcements()
        else {
            return;
        };
        let plan = AddressPlan { claims, interfaces };
        send_if_changed(&self.plan.announced_addresses, Some(plan));

        // A node with outdated records is a problem only if it is alive.
        for problem in &self.problems {
            if let MeshProblem::ReusedAddress { node, .. } = problem {
                nodes.insert(node.clone());
            }
        }
        send_if_changed(&self.plan.needed_nodes, nodes);
    }

    fn publish_bgp_plan(&mut self) {
        let Some(mut plan) = self.mesh.bgp_plan() else {
            return;
        };

        if !self.datapath.set_bfd_program(plan.has_bfd()) {
            let problem = "the BPF program for BFD cannot be updated, so a restart of the agent may \
                           withdraw the node's routes; look at the agent's log";
            plan.problems.push(problem.to_owned());
            self.is_dirty = true;
            self.mesh.recompute();
        }
        send_if_changed(&self.plan.bgp, Some(plan));
    }

    fn publish_encryption_plan(&self) {
        send_if_changed(
            &self.plan.encryption,
            Some(Arc::new(self.mesh.encryption_plan())),
        );
    }

    fn edit_encryption_plan(&self, nodes: &[NodeChange]) {
        let Some(previous) = self.plan.encryption.borrow().clone() else {
            return self.publish_encryption_plan();
        };

        let plan = self.mesh.edited_encryption_plan(&previous, nodes);
        send_if_changed(&self.plan.encryption, Some(Arc::new(plan)));
    }

    /// Computes the changes that the BPF maps need, writes the maps and the proxy's files, and
    /// notifies the agent's other tasks. Returns the computed changes.
    fn write_maps(&mut self) -> Pass {
        self.mesh.set_time(unix_millis(SystemTime::now()));
        let required_epochs = self
            .endpoints
            .required_epochs(|address, pod| self.is_stale_proxy_backend(address, pod));
        self.mesh.set_required_epochs(required_epochs);

        let follows_store = self.progress.follows_store();
        let epoch_progress = follows_store.then(|| self.mesh.epoch_progress());
        self.plan.epoch_progress.send_replace(epoch_progress);

        let cpu_time_before = thread_cpu_time();
        let pass = self.mesh.pass(self.datapath.maps());
        if pass.scope == PassScope::Everything {
            self.full_pass_cpu_time = thread_cpu_time().saturating_sub(cpu_time_before);
            self.next_problem_check =
                Instant::now() + self.full_pass_cpu_time * PROBLEM_CHECK_FACTOR;
        }

        let relabelled_pods = self.note_stale_backends(&pass);
        send_if_changed(
            &self.plan.certificates,
            self.mesh
                .is_complete()
                .then(|| self.mesh.wanted_certificates()),
        );

        if self.write_proxy_files_and_maps(&pass, &relabelled_pods) {
            self.report_epochs();
        } else {
            // A write failed, so schedule another reconciliation that recomputes everything.
            self.is_dirty = true;
            self.mesh.recompute();
        }

        let balanced = self.proxy.as_ref().and_then(ProxyKeeper::services);
        self.is_dirty |= self.mesh.update_interest(balanced);

        if std::mem::take(&mut self.are_sockets_stale) {
            self.outputs.socket_checks.send_replace(());
        }
        send_if_changed(&self.plan.slow_starts, self.mesh.slow_starts());
        self.log_problems();
        self.update_service_reports();
        pass
    }

    /// Whether the proxy may still take the address of a local pod for a backend that was deleted.
    fn is_stale_proxy_backend(&self, address: IpAddr, pod: &NamespacedName) -> bool {
        let is_deleted = |backend: &NamespacedName| {
            backend != pod && self.mesh.published_pod(address).as_ref() != Some(backend)
        };
        self.proxy
            .as_ref()
            .is_some_and(|proxy| proxy.backends_at(address).any(is_deleted))
    }

    /// Schedules a check of the pods' sockets if pending BPF map writes may invalidate connections,
    /// for example by removing a backend. Returns the IPs of the pods whose security identity the
    /// writes change.
    fn note_stale_backends(&mut self, pass: &Pass) -> Vec<IpAddr> {
        let relabelled_pods: Vec<IpAddr> = pass
            .writes
            .iter()
            .filter_map(|write| self.datapath.maps().relabelled_by(write))
            .map(IpAddr::from)
            .collect();
        self.datapath.remember_relabelled(&relabelled_pods);

        // Finding sockets that are connected to an outdated backend means listing the sockets of
        // all pods, so request that scan only if a map write can affect a connection.
        self.are_sockets_stale |= !relabelled_pods.is_empty();
        self.are_sockets_stale |= pass
            .writes
            .iter()
            .any(|write| self.datapath.maps().can_make_stale(write));
        relabelled_pods
    }

    /// Refreshes the two lists of services in the node's status: the services that have failed
    /// over, and the services without backends.
    fn update_service_reports(&mut self) {
        let failovers = || self.mesh.failovers().iter().take(MAX_FAILOVERS);
        if failovers().ne(self.failovers.iter()) {
            let copies = failovers().map(|(service, report)| (service.clone(), report.clone()));
            self.failovers = Arc::new(copies.collect());
        }

        let without_backends = || {
            self.mesh
                .services_without_backends()
                .iter()
                .take(MAX_FAILOVERS)
        };
        if without_backends().ne(self.without_backends.iter()) {
            self.without_backends = Arc::new(without_backends().cloned().collect());
        }
    }

    /// Writes the BPF maps and the proxy's configuration files, in the order that the proxy relies
    /// on. Returns false if a step failed and must be retried.
    fn write_proxy_files_and_maps(&mut self, pass: &Pass, relabelled_pods: &[IpAddr]) -> bool {
        // 1. Publish the L7 rules, which the proxy needs before the datapath redirects traffic to
        // it.
        let has_rules = match &mut self.proxy {
            Some(proxy) => proxy.publish(&self.mesh),
            None => true,
        };

        // 2. Write the BPF maps.
        let has_small_maps = self.write_small_maps(pass);
        let has_maps = self.datapath.write_maps(&pass.writes) && has_small_maps;

        let Some(proxy) = &mut self.proxy else {
            return has_maps;
        };

        proxy.publish_relabelled_pods(relabelled_pods);

        // 3. Publish the services only now, because the proxy may select only backends in the BPF
        // maps.
        let has_services = proxy.publish_services(&self.mesh, self.datapath.maps());
        // The next pass lifts the fences that have waited for the proxy.
        self.is_dirty |= proxy.leave_retired_backends();

        // 4. If all writes succeeded, tell the proxy that the BPF maps no longer use the previous
        // rules.
        has_rules && has_maps && has_services && proxy.confirm()
    }

    /// Reports each cluster's epoch, a counter that marks how far this node has applied that
    /// cluster's changes to its BPF maps. The report tells other nodes that this node has forgotten
    /// the pod IPs that were removed up to that point.
    fn report_epochs(&self) {
        // Report progress only while all store watches are connected. The progress counter arrives
        // on one watch, but reporting it claims that the changes from all watches have been
        // applied.
        if !self.progress.follows_store() {
            return;
        }

        // The proxy is part of the node, so it must have left the deleted pods too.
        if self
            .proxy
            .as_ref()
            .is_some_and(ProxyKeeper::has_retired_backends)
        {
            return;
        }

        // Request the epoch for unknown addresses in advance, so that a new pod need not wait for it.
        let base_epoch = self.mesh.base_withdrawal_epoch();
        let report = EpochReport {
            record: NodeEpochs {
                applied: self.mesh.epochs(),
                wanted: self.endpoints.wanted_epoch().max(base_epoch),
            },
            cluster_size: self.mesh.cluster_size(),
        };
        send_if_changed(&self.plan.epochs, report);
    }

    fn log_problems(&mut self) {
        let problems: BTreeSet<MeshProblem> = self.mesh.problems().into_iter().collect();
        for problem in problems.difference(&self.problems) {
            warn!(%problem, "problem found");
        }
        for problem in self.problems.difference(&problems) {
            info!(%problem, "problem solved");
        }
        if problems != self.problems {
            let full_maps = problems.iter().filter_map(MeshProblem::full_map);
            self.full_maps = Arc::new(full_maps.map(|map| map.name).collect());
            self.reported = report_of(&problems);
            self.problems = problems;
        }
    }

    async fn write_all_routes(&mut self) {
        self.datapath
            .write_routes(&self.all_routes(), |_, _| true)
            .await;
    }

    /// Updates the kernel's routing table, but skips the routes to nodes that have not changed.
    async fn write_changed_routes(&mut self, nodes: &[NodeChange]) {
        let present: Vec<_> = nodes.iter().filter_map(|node| node.after.clone()).collect();
        let cidrs: BTreeSet<_> = nodes
            .iter()
            .flat_map(NodeChange::versions)
            .flat_map(MeshNode::tunneled_prefixes)
            .collect();
        let may_be_gone =
            |prefix: &IpPrefix, route: &Route| !route.is_to_node() || cidrs.contains(prefix);
        self.datapath
            .write_routes(&self.routes_with(Some(&present)), may_be_gone)
            .await;
    }

    fn all_routes(&self) -> RouteTable {
        self.routes_with(
            self.mesh
                .is_complete()
                .then(|| self.mesh.remote_nodes())
                .as_deref(),
        )
    }

    fn routes_with(&self, remote_nodes: Option<&[Arc<MeshNode>]>) -> RouteTable {
        let Some(cidr) = self.endpoints.network().cidr() else {
            return RouteTable::new();
        };
        let interfaces = self.endpoints.interfaces();
        let pods = self.endpoints.iter();
        let pods =
            pods.filter_map(|record| Some((record.address, *interfaces.get(&record.attachment)?)));
        let unroutable = self.mesh.unroutable_ranges();

        desired_routes(
            self.datapath.network(),
            cidr,
            pods,
            remote_nodes.map(|nodes| RemoteNodes {
                nodes,
                unroutable: &unroutable,
                attached_networks: self.datapath.attached_networks(),
                mtus: self.mesh.path_mtus(),
                encryption: self.mesh.encryption(),
            }),
            self.inputs.announced.borrow().held.as_ref(),
            self.datapath.routes(),
        )
    }

    fn update_probe_targets(&self, scope: PassScope, nodes: &[NodeChange]) {
        if scope == PassScope::Everything {
            send_if_changed(&self.plan.probe_targets, self.probe_targets());
        } else if !nodes.is_empty() {
            self.plan.probe_targets.send_modify(|targets| {
                for NodeChange { name, after, .. } in nodes {
                    targets.remove(name);
                    if let Some(target) = after.as_ref().and_then(|node| self.probe_target(node)) {
                        targets.insert(target);
                    }
                }
            });
        }
    }

    fn probe_targets(&self) -> ProbeTargets {
        self.mesh
            .remote_nodes()
            .iter()
            .filter_map(|node| self.probe_target(node))
            .collect()
    }

    /// Returns the addresses to probe, or `None` if `node` shares no IP family with the local node.
    fn probe_target(&self, node: &Arc<MeshNode>) -> Option<ProbeTarget> {
        let network = self.endpoints.network();
        let packet_len = self.mesh.encryption().mtu(node);
        ProbeTarget::new(node, packet_len, |address| network.has_family_of(address))
    }

    fn reported_problems(&self) -> Arc<[Problem]> {
        let mut problems: Vec<Problem> = self.datapath.filter_problems().cloned().collect();

        // Skip uplink problems in CNI chaining mode, where no interface has programs for external
        // traffic.
        if self.endpoints.network().cidr().is_some() {
            let prefilter = self.plan.prefilter.borrow();
            let has_prefilter = prefilter
                .as_ref()
                .is_some_and(|prefilter| !prefilter.is_empty());
            problems.extend(self.datapath.interface_problems(has_prefilter));
        }
        problems.extend(self.datapath.node_route_problem());
        problems.extend_from_slice(&self.gateway_problems);
        problems.extend(self.record_waits.problem());
        problems.extend(self.missing_records_problem());

        if problems.is_empty() {
            return Arc::clone(&self.reported);
        }
        problems.truncate(MAX_REPORTED);
        problems.extend_from_slice(&self.reported);
        problems.into()
    }

    /// Returns the number of endpoints in the BPF maps, not counting the host's own entry.
    fn endpoint_count(&self) -> u32 {
        // Count distinct endpoint IDs, because a dual-stack endpoint has two map entries.
        let endpoints: BTreeSet<u16> = self
            .datapath
            .maps()
            .endpoints
            .values()
            .filter(|entry| entry.identity != landbridge_bpf_maps::identity::HOST)
            .map(|entry| entry.id)
            .collect();
        u32::try_from(endpoints.len()).unwrap_or(u32::MAX)
    }

    /// Publishes the reconciler's sync status, and wakes its subscribers if the status changed.
    /// Fields that describe the BPF maps keep their previous values while a reconciliation is
    /// pending.
    fn publish_status(&self) {
        let is_current = self.state().is_current;
        let endpoints = self.endpoint_count();

        self.outputs.status.send_if_modified(|status| {
            let new_status = SyncStatus {
                takes_pods: if self.progress.is_running() && !self.mesh.needs_everything() {
                    Some(self.mesh.takes_pods())
                } else {
                    status.takes_pods
                },
                chained_pods: Arc::clone(&status.chained_pods),
                has_faults: !self.faults.is_empty(),
                proxy: proxy_state(self.proxy.as_ref(), self.mesh.proxy_rules()),
                synced_feeds: self.progress.synced_feeds(),
                current_at: self.progress.current_at(),
                applied_revision: match self.progress.revision() {
                    Some(revision) if is_current => revision,
                    _ => status.applied_revision,
                },
                synced_clusters: if is_current {
                    self.mesh.synced_clusters()
                } else {
                    Arc::clone(&status.synced_clusters)
                },
                endpoints,
                is_written: self.progress.is_running() && !self.datapath.has_failed_writes(),
                problems: self.reported_problems(),
                failovers: Arc::clone(&self.failovers),
                without_backends: Arc::clone(&self.without_backends),
                full_maps: Arc::clone(&self.full_maps),
            };
            let has_changed = *status != new_status;
            *status = new_status;
            has_changed
        });
    }
}

/// Returns how long store events wait after a reconciliation. The pause batches a series of
/// changes, such as new policies, into few reconciliations.
fn pause_after(pass: Duration, scope: PassScope) -> Duration {
    let batching_pause = if scope == PassScope::Entries {
        Duration::ZERO
    } else {
        (pass * BATCH_FACTOR).min(BATCH_PAUSE)
    };
    pass.clamp(batching_pause, MAX_PAUSE)
}

/// Returns the first [`MAX_REPORTED`] problems for the node's status report. If there are more, a
/// final entry says how many were omitted.
fn report_of(problems: &BTreeSet<MeshProblem>) -> Arc<[Problem]> {
    let mut reported: Vec<Problem> = problems
        .iter()
        .take(MAX_REPORTED)
        .map(Problem::from)
        .collect();

    let omitted_count = problems.len().saturating_sub(MAX_REPORTED);
    if omitted_count > 0 {
        let text = format!("{omitted_count} more problems are in the agent's log");
        reported.push(Problem::new(&checks::NODE_OBJECTS, text));
    }
    reported.into()
}

fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let has_changed = *current != value;
        *current = value;
        has_changed
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_passes_that_compute_whole_maps_get_a_longer_pause() {
        let pause = |millis, scope| pause_after(Duration::from_millis(millis), scope).as_millis();
        assert_eq!(
            [2, 20, 200, 2000].map(|millis| pause(millis, PassScope::Parts)),
            [18, 50, 200, 500]
        );
        assert_eq!(
            [2, 20, 200, 2000].map(|millis| pause(millis, PassScope::Entries)),
            [2, 20, 200, 500]
        );
    }
}
