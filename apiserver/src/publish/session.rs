//! A publishing session, which reads the store once and then keeps it in line with the cluster's
//! objects until a store request fails.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::convert::Infallible;
use std::hash::RandomState;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::try_join_all;
use landbridge_daemon::metrics::metrics::histogram::Histogram;
use landbridge_daemon::task_output;
use landbridge_kvstore_client::{
    ClientError, Creation, Feed, FeedEvent, KeyValue, KvClient, LeaseKeeper, Write,
};
use landbridge_kvstore_schema::{
    Area, Family, HEARTBEAT, Identity, IpPrefix, Keyspace, Labels, LandbridgeKey,
    LandbridgeRecord as _, LocalService, NamespacedName, NodeGateways, NodeKeys, NodeReport,
    NumericIdentity, ObjectName, RecordName, ReuseRecord, RoutingKey, WantedLabels,
    load_balancer_ips_prefix, node_port_prefix, pod_cidr_prefix, rfc3339, service_address_prefix,
};
use landbridge_objects::control_plane::{Allocations, ReleasedAllocations, complete};
use landbridge_objects::source::brake::{Brake, HOLD_TIME};
use landbridge_objects::{LatestObjects, Objects};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, sleep_until};
use tracing::{debug, info, warn};

use super::admission::Admission;
use super::cilium_peers::CiliumWatch;
use super::gateways::{GatewayObjects, Gateways};
use super::imports::ImportedServices;
use super::keys::publisher_keys;
use super::publication::Publication;
use super::published_names::PublishedNames;
use super::publisher::Timing;
use super::records::ClusterFacts;
use super::replaced_nodes::ReplacedNodes;
use super::state::PublisherState;
use crate::store::{PeerExports, RecordFeed};

/// Returns the store key that a publisher writes once it has published all of the cluster's objects.
pub(crate) fn published_key() -> String {
    LandbridgeKey::new(Area::Lock, &["published"])
        .expect("the segment is valid")
        .to_string()
}

/// Returns the store key under which the publishing apiserver replica lists a limited number of the
/// problems that it has found, one per line, so that other replicas can show them in the status.
pub(crate) fn problems_key() -> String {
    LandbridgeKey::new(Area::Lock, &["problems"])
        .expect("the segment is valid")
        .to_string()
}

const MAX_SHARED_PROBLEMS: usize = 100;

/// The TTL of the cluster's heartbeat key. Readers wait this long for the next heartbeat.
const HEARTBEAT_TTL: Duration = Duration::from_mins(2);
/// How often the publisher checks whether it may continue, while it is paused because it would
/// delete suspiciously many records.
const HOLD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two reconciliations that are triggered by the public keys of nodes or by
/// records of peers.
const PASS_INTERVAL: Duration = Duration::from_millis(100);
/// If several nodes have the same IP, how often the publisher checks which of them has a running
/// agent, in order to stop publishing nodes that were replaced.
const RIVAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of identities that are created in parallel.
const MAX_PARALLEL_CREATIONS: usize = 64;

/// Keeps a newly started publisher from deleting most store records at once if many objects are
/// missing, for example because the manifests are only half copied.
struct StartupCheck {
    published: PublishedNames,
    brake: Brake,
}

/// Limits how often one kind of change may trigger a reconciliation.
struct Throttle {
    has_pending_change: bool,
    not_before: tokio::time::Instant,
}

impl Throttle {
    fn new() -> Self {
        Self {
            has_pending_change: false,
            not_before: tokio::time::Instant::now(),
        }
    }

    /// Clears the pending request for a reconciliation, and keeps this throttle from triggering
    /// another one for the duration `pause`.
    fn restart(&mut self, pause: Duration) {
        self.has_pending_change = false;
        self.not_before = tokio::time::Instant::now() + pause;
    }
}

/// The store watches and timers that wake the publisher between reconciliations.
struct Triggers {
    /// A watch of the records in which connected clusters ask this cluster to publish the pod
    /// labels that their policies select.
    label_requests: Feed,
    label_throttle: Throttle,
    /// A watch of the public keys that the agents of local nodes publish.
    node_keys: Feed,
    key_throttle: Throttle,
    node_gateways: RecordFeed<NodeGateways>,
    mesh: PeerExports,
    cilium: CiliumWatch,
    /// A single rate limit for the reconciliations that are triggered by changes to the Gateway
    /// status of nodes, to the set of connected clusters, or to those clusters' service exports and
    /// drained backends.
    mesh_throttle: Throttle,
    resyncs: Interval,
    heartbeats: Interval,
    duplicate_ip_checks: Interval,
}

/// A completed request to create the store record of a new security identity.
struct IdentityCreation {
    number: NumericIdentity,
    labels: Labels,
    key: String,
    value: Vec<u8>,
    result: Result<Creation, ClientError>,
}

pub(super) struct Session<'a> {
    client: &'a KvClient,
    objects: &'a mut LatestObjects,
    facts: &'a ClusterFacts,
    timing: Timing,
    state: &'a watch::Sender<PublisherState>,
    publication: Publication,
    imports: ImportedServices,
    gateways: Gateways,
    replaced_nodes: ReplacedNodes,
    admission: Admission,
    allocations: Allocations,
    /// The problem message to report while no identity number is free for new pods.
    exhausted: Option<String>,
    revision: i64,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        client: &'a KvClient,
        objects: &'a mut LatestObjects,
        facts: &'a ClusterFacts,
        timing: Timing,
        state: &'a watch::Sender<PublisherState>,
    ) -> Self {
        let publication = Publication::new(facts.clone(), RandomState::new());
        Self {
            client,
            objects,
            facts,
            timing,
            state,
            publication,
            imports: ImportedServices::default(),
            gateways: Gateways::default(),
            replaced_nodes: ReplacedNodes::default(),
            admission: Admission::default(),
            allocations: Allocations::default(),
            exhausted: None,
            revision: 0,
        }
    }

    /// Restores the previous publisher's state from the store, and then reconciles the store with
    /// the cluster's objects after every change. Runs until a store request fails.
    ///
    /// # Errors
    /// [`ClientError`] if the store fails. Then its content is unknown, and a new session must read it.
    pub(super) async fn run(
        mut self,
        prune: &mut watch::Receiver<u64>,
        pass_seconds: &Histogram,
    ) -> Result<Infallible, ClientError> {
        let records = self.read_store().await?;
        self.restore_allocations(&records);
        self.restore_owners(&records);
        self.set_labels_for_peers(&records);
        self.restore_node_keys(&records);

        // Publishing cannot start until the store watches are open, the first heartbeat is written
        // and the previous publisher's problem list is read, so run these requests concurrently.
        let label_requests = self.client.feed(WantedLabels::copies().as_str());
        let node_keys = self.client.feed(NodeKeys::prefix().as_str());
        let first_heartbeat = async {
            let lease = self.client.keep_lease(HEARTBEAT_TTL).await?;
            self.write_heartbeat(&lease).await.map(|()| lease)
        };
        let problems = async { self.client.get(&problems_key()).await };
        let gateways_prefix = NodeGateways::prefix();
        let (node_gateways, mesh, cilium, heartbeat, problems) = tokio::join!(
            RecordFeed::open(self.client, &gateways_prefix, |record| {
                NodeGateways::decode(&record.key, &record.value).ok()
            }),
            PeerExports::open(self.client),
            CiliumWatch::open(self.client),
            first_heartbeat,
            problems
        );
        let heartbeat = heartbeat?;
        let mut shared_problems = problems?.map_or_default(|record| record.value.to_vec());

        // Remember the names of the objects that are already in the store, to detect whether the
        // first reconciliation would delete suspiciously many. The full records are no longer
        // needed.
        let published = PublishedNames::of(&self.facts.origin.keyspace, &records);
        let mut startup_check = Some(StartupCheck {
            published,
            brake: Brake::default(),
        });
        drop(records);

        let mut triggers = Triggers {
            label_requests,
            label_throttle: Throttle::new(),
            node_keys,
            key_throttle: Throttle::new(),
            node_gateways,
            mesh,
            cilium,
            mesh_throttle: Throttle::new(),
            resyncs: delayed_interval(self.timing.resync_interval),
            heartbeats: delayed_interval(self.timing.heartbeat_interval),
            duplicate_ip_checks: delayed_interval(RIVAL_CHECK_INTERVAL),
        };
        let mut has_written_published_key = false;
        loop {
            self.wait_for_plausible_objects(&mut startup_check, prune, &heartbeat)
                .await?;

            let started = Instant::now();
            let cilium_peers = triggers.cilium.read(self.client, &triggers.mesh).await;
            self.publication.set_cilium_peers(cilium_peers);
            self.publication.set_peers(triggers.mesh.peers());
            self.reconcile(
                &mut triggers.mesh,
                triggers.node_gateways.records(),
                SystemTime::now(),
            )
            .await?;

            // After the first complete sync, record in the store that all objects are published.
            if !has_written_published_key && self.state.borrow().synced {
                self.client
                    .put(&published_key(), rfc3339(SystemTime::now()), None)
                    .await?;
                has_written_published_key = true;
            }
            self.share_problems(&mut shared_problems).await?;
            pass_seconds.observe(started.elapsed().as_secs_f64());

            self.wait_for_change(&mut triggers, &heartbeat).await?;
        }
    }

    /// Waits until the store needs to be reconciled again, and writes heartbeats in the meantime.
    ///
    /// Changes to watched records are rate limited: one branch notes that a change is pending, and
    /// a second branch returns once the throttle for that kind of record allows it.
    async fn wait_for_change(
        &mut self,
        triggers: &mut Triggers,
        heartbeat: &LeaseKeeper,
    ) -> Result<(), ClientError> {
        let key_throttle = &mut triggers.key_throttle;
        let mesh_throttle = &mut triggers.mesh_throttle;
        let label_throttle = &mut triggers.label_throttle;

        loop {
            tokio::select! {
                // Changes to the cluster's objects need no throttle here, because the task that
                // watches the objects already limits how often it reports them.
                Ok(()) = self.objects.changed() => return Ok(()),
                _ = triggers.resyncs.tick() => {
                    drop(self.read_store().await?);
                    return Ok(());
                }
                _ = triggers.heartbeats.tick() => self.write_heartbeat(heartbeat).await?,
                _ = triggers.duplicate_ip_checks.tick() => {
                    if self.find_replaced_nodes().await? {
                        return Ok(());
                    }
                }

                Some(event) = triggers.node_keys.next() => {
                    key_throttle.has_pending_change |= self.apply_node_key_event(event);
                }
                () = sleep_until(key_throttle.not_before), if key_throttle.has_pending_change => {
                    key_throttle.restart(PASS_INTERVAL);
                    return Ok(());
                }

                () = triggers.mesh.changed() => mesh_throttle.has_pending_change = true,
                () = triggers.node_gateways.changed() => mesh_throttle.has_pending_change = true,
                () = triggers.cilium.changed() => mesh_throttle.has_pending_change = true,
                () = sleep_until(mesh_throttle.not_before), if mesh_throttle.has_pending_change => {
                    mesh_throttle.restart(PASS_INTERVAL);
                    return Ok(());
                }

                Some(event) = triggers.label_requests.next() => {
                    label_throttle.has_pending_change |=
                        !matches!(event, FeedEvent::Progress { .. } | FeedEvent::Interrupted { .. });
                }
                () = sleep_until(label_throttle.not_before), if label_throttle.has_pending_change => {
                    label_throttle.has_pending_change = false;
                    let requests = self.client.list(WantedLabels::copies().as_str()).await?;
                    if self.set_labels_for_peers(&requests.key_values) {
                        // Connected clusters have requested a different set of pod labels for their
                        // policies. That rewrites every pod IP record, so allow it only once per
                        // resync interval.
                        label_throttle.restart(self.timing.resync_interval);
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Applies a watch event for a node's public keys. Returns whether the keys have changed.
    fn apply_node_key_event(&mut self, event: FeedEvent) -> bool {
        match event {
            FeedEvent::Upsert(record) => self
                .publication
                .set_node_keys(&record.key, Some(&record.value)),
            FeedEvent::Delete { key, .. } => self.publication.set_node_keys(&key, None),
            _ => false,
        }
    }

    /// Loads the public keys that agents have already written to the store.
    fn restore_node_keys(&mut self, records: &[KeyValue]) {
        let prefix = NodeKeys::prefix();
        for record in records {
            if prefix.contains(record.key.as_bytes()) {
                self.publication
                    .set_node_keys(&record.key, Some(&record.value));
            }
        }
    }

    /// Writes the current problems to the store for the other replicas, if they differ from
    /// `shared_problems`, the value that the store has.
    async fn share_problems(&self, shared_problems: &mut Vec<u8>) -> Result<(), ClientError> {
        let problems: Vec<_> = self
            .state
            .borrow()
            .problems
            .iter()
            .take(MAX_SHARED_PROBLEMS)
            .cloned()
            .collect();
        let problems = problems.join("\n");
        if problems.as_bytes() != shared_problems.as_slice() {
            *shared_problems = problems.into_bytes();
            self.client
                .put(&problems_key(), shared_problems.clone(), None)
                .await?;
        }
        Ok(())
    }

    /// Reads from `records` which pod labels this cluster must publish for the policies of
    /// connected clusters. Returns whether that set has changed.
    fn set_labels_for_peers(&mut self, records: &[KeyValue]) -> bool {
        let prefix = WantedLabels::copies();
        let copies = records
            .iter()
            .filter(|record| prefix.contains(record.key.as_bytes()));
        self.publication
            .set_labels_for_peers(copies.map(|record| (record.key.as_str(), &*record.value)))
    }

    /// Waits while many previously published objects are missing, because the manifest directory
    /// may be only half copied.
    ///
    /// The wait ends when the objects reappear, `HOLD_TIME` passes, or an operator runs `clusterctl
    /// prune`. `startup_check` is then set to `None`, so that later calls return immediately.
    async fn wait_for_plausible_objects(
        &mut self,
        startup_check: &mut Option<StartupCheck>,
        prune: &mut watch::Receiver<u64>,
        heartbeat: &LeaseKeeper,
    ) -> Result<(), ClientError> {
        let Some(StartupCheck { published, brake }) = startup_check else {
            return Ok(());
        };
        let mut heartbeats = interval(self.timing.heartbeat_interval);
        heartbeats.reset();

        // An operator can approve a held-back mass deletion of records with `clusterctl prune`.
        // Discard any earlier approval, because it was meant for other deletions.
        prune.borrow_and_update();
        loop {
            let objects = self.objects.borrow().clone();
            match objects {
                None => {}
                // No store records are deleted while a manifest is unreadable, so publishing can
                // proceed without the risk of a mass deletion.
                Some(objects) if !objects.is_complete => return Ok(()),
                Some(objects) => {
                    let removals =
                        published.removals(&objects, &self.facts.origin.keyspace.cluster);
                    if !brake.holds(removals, Instant::now()) {
                        *startup_check = None;
                        return Ok(());
                    }
                    self.report_hold(removals.iter().map(|removal| removal.missing).sum());
                }
            }

            tokio::select! {
                Ok(()) = prune.changed() => brake.release(),
                Ok(()) = self.objects.changed() => {}
                _ = heartbeats.tick() => self.write_heartbeat(heartbeat).await?,
                () = sleep(HOLD_CHECK_INTERVAL) => {}
            }
        }
    }

    fn report_hold(&self, missing: usize) {
        let problem = format!(
            "{missing} published objects are missing all at once since the start; nothing is published for up to {} seconds, \
             run `clusterctl prune` to publish now",
            HOLD_TIME.as_secs()
        );
        self.state.send_if_modified(|state| {
            let is_new = state.problems != [problem.as_str()];
            if is_new {
                warn!(problem, "publishing problem");
                state.problems = vec![problem];
            }
            is_new
        });
    }

    async fn write_heartbeat(&self, lease: &LeaseKeeper) -> Result<(), ClientError> {
        self.client
            .put(HEARTBEAT, rfc3339(SystemTime::now()), Some(lease.id()))
            .await?;
        Ok(())
    }

    /// Reads the current store records under all keys and prefixes that the publisher maintains.
    async fn read_store(&mut self) -> Result<Vec<KeyValue>, ClientError> {
        let owned_keys = publisher_keys(&self.facts.origin.keyspace);
        // Read all keys and prefixes concurrently, because publishing is blocked until they are
        // read, and a busy store takes half a second per request.
        let (listings, single) = tokio::try_join!(
            try_join_all(
                owned_keys
                    .prefixes
                    .iter()
                    .map(|prefix| self.client.list(prefix))
            ),
            try_join_all(owned_keys.keys.iter().map(|key| self.client.get(key))),
        )?;

        self.revision = listings
            .iter()
            .map(|listing| listing.revision)
            .max()
            .unwrap_or(self.revision);
        let listed = listings.into_iter().flat_map(|listing| listing.key_values);
        let records: Vec<_> = listed.chain(single.into_iter().flatten()).collect();
        self.publication.replace_stored(
            records
                .iter()
                .map(|record| (record.key.as_str(), &*record.value)),
        );
        Ok(records)
    }

    /// Restores the identities, service IPs, node ports and pod CIDRs that an earlier publisher has
    /// allocated, so that they do not change.
    fn restore_allocations(&mut self, records: &[KeyValue]) {
        let released_key = ReuseRecord::Allocations.key().to_string();

        for KeyValue { key, value, .. } in records {
            if let Some((number, labels)) = self.parse_identity(key, value) {
                self.publication.insert_identity(number, labels);
            } else if let Some((service, address)) = parse_cluster_ip::<Ipv4Addr>(key, value) {
                self.allocations.cluster_ips.insert(service, address);
            } else if let Some((service, address)) = parse_cluster_ip::<Ipv6Addr>(key, value) {
                self.allocations.cluster_ips6.insert(service, address);
            } else if let Some((service, addresses)) = parse_load_balancer_ips(key, value) {
                self.allocations
                    .load_balancer_ips
                    .insert(service, addresses);
            } else if let Some((service_port, number)) = parse_node_port(key, value) {
                self.allocations.node_ports.insert(service_port, number);
            } else if let Some((node, range)) = parse_pod_cidr(key, value) {
                self.allocations.pod_cidrs.insert(node, range);
            } else if *key == released_key {
                self.allocations.released =
                    ReleasedAllocations::decode(key, value).unwrap_or_default();
            }
        }

        let cursor_key = ReuseRecord::IdentityCursor.key().to_string();
        if let Some(record) = records.iter().find(|record| record.key == cursor_key)
            && let Ok(cursor) = String::from_utf8_lossy(&record.value).parse()
        {
            self.publication.restore_identity_cursor(cursor);
        }
    }

    /// Restores which Gateways are running and which services hold cluster IPs and node ports, so
    /// that new objects cannot displace them.
    fn restore_owners(&mut self, records: &[KeyValue]) {
        let service_prefix = LocalService::prefix();
        // Kubernetes tracks cluster IPs and node ports itself, so its services need no decoding.
        let has_control_plane = self
            .objects
            .borrow()
            .as_ref()
            .is_some_and(|objects| objects.has_control_plane);

        for KeyValue { key, value, .. } in records {
            if let Some(RoutingKey::Gateway(name)) = RoutingKey::parse(key) {
                self.gateways.restore(name);
            } else if !has_control_plane
                && let Some(name) = key.strip_prefix(service_prefix.as_str())
                && let Ok(name) = name.parse::<NamespacedName>()
                && let Ok(service) = LocalService::decode(key, value)
            {
                self.allocations.owners.restore(&name, &service);
            }
        }
    }

    fn parse_identity(&self, key: &str, value: &[u8]) -> Option<(NumericIdentity, Labels)> {
        let origin = &self.facts.origin;
        let private = Keyspace::private(origin.keyspace.cluster.clone());
        let parsed = [&origin.keyspace, &private]
            .into_iter()
            .find_map(|all| all.parse(key.as_bytes()).ok());
        let Some(RecordName::Identity(number)) = parsed else {
            return None;
        };
        let decoded = Identity::decode(origin, number, value);
        let identity = decoded.inspect_err(
            |error| warn!(key, error = %error.rejection, "ignored an invalid identity"),
        );
        Some((number, identity.ok()?.labels().clone()))
    }

    /// Among nodes that have the same IP, finds the nodes that were replaced and must not be
    /// published, based on which of them have a running agent. Returns whether the result has
    /// changed.
    async fn find_replaced_nodes(&mut self) -> Result<bool, ClientError> {
        let mut with_agent = BTreeSet::new();
        for node in self.replaced_nodes.rivals() {
            let report = self.client.get(&NodeReport::key(node).to_string()).await?;
            if report.is_some() {
                with_agent.insert(node.clone());
            }
        }

        Ok(self.replaced_nodes.decide(&with_agent))
    }

    /// Brings the store in line with the cluster's latest Kubernetes objects: determines what to
    /// publish, allocates missing security identities, writes the changed records and reports
    /// problems.
    ///
    /// `gateway_reports` holds each node's report on its Gateways, by store key.
    async fn reconcile(
        &mut self,
        mesh: &mut PeerExports,
        gateway_reports: &BTreeMap<String, NodeGateways>,
        now: SystemTime,
    ) -> Result<(), ClientError> {
        let Some(declared) = self.objects.borrow_and_update().clone() else {
            // There is nothing to publish until the cluster's objects have been read once.
            return Ok(());
        };
        if self.replaced_nodes.set_nodes(&declared.nodes) {
            self.find_replaced_nodes().await?;
        }

        // Adjust the objects before publishing them: generate a Service for imported services and
        // Gateways, drop nodes that were replaced by a node with the same IP, and enforce the
        // per-namespace quotas.
        let mut declared = self.imports.add_to(&declared, self.facts, mesh.exports());
        self.replaced_nodes.remove_from(&mut declared);
        self.admission.apply_to(&mut declared);
        self.gateways.add_services(&mut declared, self.facts);

        // Kubernetes assigns cluster IPs, node ports and pod CIDRs itself. For objects that come
        // from manifests, the publisher has to assign them.
        let (mut objects, allocations, mut problems) = if declared.has_control_plane {
            (declared, Allocations::default(), Vec::new())
        } else {
            let declared = Objects {
                has_all_imports: mesh.is_complete(),
                ..declared
            };
            let completed = complete(&declared, &self.allocations, &self.facts.cidrs);
            (completed.objects, completed.allocations, completed.problems)
        };
        if !objects.is_complete {
            problems.push(
                "a manifest is unreadable; nothing is deleted from the mesh until it is fixed"
                    .to_owned(),
            );
        }

        let gateways = Arc::new(self.gateways.add_pods(&mut objects, gateway_reports));
        self.delete_orphaned_reports(&objects, gateway_reports)
            .await?;

        problems.extend(self.replaced_nodes.problems());
        problems.extend(gateways.problems(now));
        self.publication.set_gateways(&gateways.plan);
        self.allocations = allocations.clone();
        self.publication.set_objects(objects, allocations);
        self.allocate_identities().await?;
        self.write_changed_records(now).await?;

        problems.extend(self.exhausted.iter().chain(&self.imports.problems).cloned());
        problems.extend(self.identity_shortage());
        problems.extend(self.publication.problems().cloned());
        problems.extend(self.admission.problems());
        self.report_synced(problems, gateways);
        Ok(())
    }

    /// Deletes the Gateway reports of nodes that no longer exist. Nothing is deleted while some of
    /// the cluster's objects are unreadable.
    async fn delete_orphaned_reports(
        &self,
        objects: &Objects,
        gateway_reports: &BTreeMap<String, NodeGateways>,
    ) -> Result<(), ClientError> {
        if !objects.is_complete {
            return Ok(());
        }

        let mut deletions = Vec::new();
        for key in gateway_reports.keys() {
            let node = key
                .rsplit('/')
                .next()
                .and_then(|name| name.parse::<ObjectName>().ok());
            if node.is_none_or(|node| !objects.nodes.contains_key(&node)) {
                deletions.push(Write::Delete { key: key.clone() });
            }
        }
        if !deletions.is_empty() {
            self.client.apply(deletions).await?;
        }
        Ok(())
    }

    /// Computes the records that differ from the store, and writes them in batches.
    async fn write_changed_records(&mut self, now: SystemTime) -> Result<(), ClientError> {
        let batches = self.publication.writes(now);
        for writes in batches.filter(|writes| !writes.is_empty()) {
            let count = writes.len();
            self.revision = self.client.apply(writes).await?;
            debug!(writes = count, revision = self.revision, "published");
        }
        Ok(())
    }

    /// Returns a problem if the cluster's identities are nearly used up. The text has no exact count,
    /// because each new text is logged.
    fn identity_shortage(&self) -> Option<String> {
        let usage = self.publication.identities().usage();
        if !usage.is_nearly_full() || self.exhausted.is_some() {
            return None;
        }

        Some(format!(
            "more than 80 % of the cluster's {} identities are in use, and pods with new labels cannot start \
             when none is left; exclude labels that differ between pods with --identity-labels",
            usage.capacity
        ))
    }

    /// Updates the publisher's state after a successful reconciliation, and logs new problems.
    fn report_synced(&self, problems: Vec<String>, gateways: Arc<GatewayObjects>) {
        let revision = self.revision;
        self.state.send_if_modified(|state| {
            let new = PublisherState {
                publishing: true,
                synced: true,
                revision,
                problems,
                refused_policies: self.admission.refused_policies().clone(),
                gateways,
            };
            let is_new = *state != new;
            let earlier: HashSet<_> = state.problems.iter().collect();
            for problem in new
                .problems
                .iter()
                .filter(|problem| !earlier.contains(problem))
            {
                warn!(problem, "publishing problem");
            }
            *state = new;
            is_new
        });
    }

    /// Allocates a security identity for each set of pod labels that has none, until the identity
    /// numbers run out.
    ///
    /// Each number is reserved by creating its store record, in parallel batches. A creation fails
    /// if another program has already taken the number.
    async fn allocate_identities(&mut self) -> Result<(), ClientError> {
        let was_exhausted = self.exhausted.take().is_some();
        if was_exhausted && self.publication.identities().next_free().is_ok() {
            // Identity numbers are free again, so revisit the pods that did not get an identity.
            self.publication.compare_all();
        }

        loop {
            let label_sets = self.publication.identities().missing();
            let label_sets: Vec<_> = label_sets.take(MAX_PARALLEL_CREATIONS).cloned().collect();
            if label_sets.is_empty() || self.exhausted.is_some() {
                return Ok(());
            }

            let mut creations = JoinSet::new();
            for labels in label_sets {
                if !self.publication.identities().has_budget_for(&labels) {
                    continue;
                }
                let number = match self.publication.identities().next_free() {
                    Ok(number) => number,
                    Err(error) => {
                        self.exhausted = Some(error.to_string());
                        break;
                    }
                };

                self.publication.insert_identity(number, labels.clone());
                let key = self.publication.identity_key(number, &labels);
                let value = labels.to_string().into_bytes();
                let client = self.client.clone();
                creations.spawn(async move {
                    let result = client.create(&key, value.clone(), None).await;
                    IdentityCreation {
                        number,
                        labels,
                        key,
                        value,
                        result,
                    }
                });
            }

            while let Some(task_result) = creations.join_next().await {
                let creation = task_output(task_result).await;
                self.record_identity_creation(creation)?;
            }
        }
    }

    /// Updates the known identities and store content after a request to create an identity record.
    fn record_identity_creation(&mut self, creation: IdentityCreation) -> Result<(), ClientError> {
        let IdentityCreation {
            number,
            labels,
            key,
            value,
            result,
        } = creation;
        match result? {
            Creation::Created { revision } => {
                info!(identity = number.0, labels = %labels, "identity allocated");
                self.revision = self.revision.max(revision);
                self.publication.insert_stored(&key, &value);
            }
            // The identity number already has a record. Keep the record if it is a valid
            // identity, and otherwise overwrite it.
            Creation::Exists(existing_record) => {
                if let Some((number, labels)) = self.parse_identity(&key, &existing_record.value) {
                    self.publication.insert_identity(number, labels);
                }
                self.publication.insert_stored(&key, &existing_record.value);
            }
        }
        Ok(())
    }
}

/// Returns a timer whose first tick comes after one full `period`.
fn delayed_interval(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.reset();
    ticks
}

/// Returns the rest of a valid key after `prefix`.
fn strip_key<'a>(prefix: &landbridge_kvstore_schema::KeyPrefix, key: &'a str) -> Option<&'a str> {
    LandbridgeKey::parse(key.as_bytes()).ok()?;
    key.strip_prefix(prefix.as_str())
}

fn parse_cluster_ip<A: Family>(key: &str, value: &[u8]) -> Option<(NamespacedName, A)> {
    let (namespace, name) = strip_key(&service_address_prefix::<A>(), key)?.split_once('/')?;
    let address = str::from_utf8(value).ok()?.parse().ok()?;
    Some((NamespacedName::new(namespace, name).ok()?, address))
}

fn parse_load_balancer_ips(key: &str, value: &[u8]) -> Option<(NamespacedName, BTreeSet<IpAddr>)> {
    let (namespace, name) = strip_key(&load_balancer_ips_prefix(), key)?.split_once('/')?;
    let addresses = str::from_utf8(value).ok()?.split(", ").map(str::parse);
    Some((
        NamespacedName::new(namespace, name).ok()?,
        addresses.collect::<Result<_, _>>().ok()?,
    ))
}

fn parse_node_port(key: &str, value: &[u8]) -> Option<((NamespacedName, NonZeroU16), NonZeroU16)> {
    let (service, port) = strip_key(&node_port_prefix(), key)?.rsplit_once('/')?;
    let (namespace, name) = service.split_once('/')?;
    let number = str::from_utf8(value).ok()?.parse().ok()?;
    Some((
        (
            NamespacedName::new(namespace, name).ok()?,
            port.parse().ok()?,
        ),
        number,
    ))
}

fn parse_pod_cidr(key: &str, value: &[u8]) -> Option<(ObjectName, IpPrefix)> {
    let node = strip_key(&pod_cidr_prefix(), key)?;
    Some((
        ObjectName::new(node).ok()?,
        str::from_utf8(value).ok()?.parse().ok()?,
    ))
}
