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
use landbridge_kvstore_client::{
    ClientError, Creation, FeedEvent, KeyValue, KvClient, LeaseKeeper, Write,
};
use landbridge_kvstore_schema::{
    Area, Family, HEARTBEAT, Identity, IpPrefix, Keyspace, Labels, LandbridgeKey,
    LandbridgeRecord as _, NamespacedName, NodeGateways, NodeKeys, NodeReport, NumericIdentity,
    ObjectName, RecordName, ReuseRecord, WantedLabels, load_balancer_ips_prefix, node_port_prefix,
    pod_cidr_prefix, rfc3339, service_address_prefix,
};
use landbridge_objects::control_plane::{Allocations, ReleasedAllocations, complete};
use landbridge_objects::source::brake::{Brake, HOLD_TIME};
use landbridge_objects::{LatestObjects, Objects};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{MissedTickBehavior, interval, sleep, sleep_until};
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

/// Key that each publisher writes when it has compared all records with the objects.
pub(crate) fn published_key() -> String {
    LandbridgeKey::new(Area::Lock, &["published"])
        .expect("the segment is valid")
        .to_string()
}

/// Returns the store key under which the publisher shares a limited number of its problems, one per
/// line, so that other replicas can show them in the status.
pub(crate) fn problems_key() -> String {
    LandbridgeKey::new(Area::Lock, &["problems"])
        .expect("the segment is valid")
        .to_string()
}

const MAX_SHARED_PROBLEMS: usize = 100;

/// TTL of the heartbeat. Readers wait for the next one this long.
const HEARTBEAT_TTL: Duration = Duration::from_mins(2);
/// How often the publisher checks whether a hold on mass deletions has ended.
const HOLD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two reconciliations that are triggered by the public keys of nodes or by
/// records of peers.
const PASS_INTERVAL: Duration = Duration::from_millis(100);
/// How often the publisher checks which of the nodes with the same address has an agent.
const RIVAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of identities that are created in parallel.
const MAX_PARALLEL_CREATIONS: usize = 64;

/// Guards against deleting most of what the previous publisher wrote.
struct StartupCheck {
    published: PublishedNames,
    brake: Brake,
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
    /// Why some pods have no identity.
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

    /// Publishes until a request fails.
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
        self.set_labels_for_peers(&records);
        self.restore_node_keys(&records);

        // Changes of watched records are rate limited: each kind has a flag for pending changes,
        // and the earliest time at which it may trigger a reconciliation.
        let mut wanted_labels = self.client.feed(WantedLabels::copies().as_str());
        let mut may_labels_have_changed = false;
        let mut next_labels_pass = tokio::time::Instant::now();
        let mut node_keys = self.client.feed(NodeKeys::prefix().as_str());
        let mut has_new_keys = false;
        let mut next_keys_pass = tokio::time::Instant::now();

        let first_heartbeat = async {
            let lease = self.client.keep_lease(HEARTBEAT_TTL).await?;
            self.write_heartbeat(&lease).await.map(|()| lease)
        };
        let problems = async { self.client.get(&problems_key()).await };
        let gateways_prefix = NodeGateways::prefix();
        let (mut node_gateways, mut mesh, mut cilium, heartbeat, problems) = tokio::join!(
            RecordFeed::open(self.client, &gateways_prefix, |record| {
                NodeGateways::decode(&record.key, &record.value).ok()
            }),
            PeerExports::open(self.client),
            CiliumWatch::open(self.client),
            first_heartbeat,
            problems
        );
        let mut has_mesh_changed = false;
        let mut next_mesh_pass = tokio::time::Instant::now();
        let heartbeat = heartbeat?;

        let published = PublishedNames::of(&self.facts.origin.keyspace, &records);
        let mut is_announced = false;
        let mut shared_problems = problems?
            .map(|record| record.value.to_vec())
            .unwrap_or_default();
        let mut startup_check = Some(StartupCheck {
            published,
            brake: Brake::default(),
        });
        drop(records);

        let mut resyncs = delayed_interval(self.timing.resync_interval);
        let mut heartbeats = delayed_interval(self.timing.heartbeat_interval);
        let mut rival_checks = delayed_interval(RIVAL_CHECK_INTERVAL);
        loop {
            self.wait_for_plausible_objects(&mut startup_check, prune, &heartbeat)
                .await?;

            let started = Instant::now();
            self.publication
                .set_cilium_peers(cilium.read(self.client, &mesh).await);
            self.publication.set_peers(mesh.peers());
            self.reconcile(&mut mesh, node_gateways.records(), SystemTime::now())
                .await?;

            if !is_announced && self.state.borrow().synced {
                self.client
                    .put(&published_key(), rfc3339(SystemTime::now()), None)
                    .await?;
                is_announced = true;
            }
            self.share_problems(&mut shared_problems).await?;
            pass_seconds.observe(started.elapsed().as_secs_f64());

            // Wait for an event that requires the next reconciliation.
            loop {
                tokio::select! {
                    // The object source limits the rate of its own updates.
                    Ok(()) = self.objects.changed() => break,
                    _ = resyncs.tick() => {
                        drop(self.read_store().await?);
                        break;
                    }
                    _ = heartbeats.tick() => self.write_heartbeat(&heartbeat).await?,
                    _ = rival_checks.tick() => {
                        if self.find_replaced_nodes().await? {
                            break;
                        }
                    }
                    Some(event) = node_keys.next() => has_new_keys |= match event {
                        FeedEvent::Upsert(record) => self.publication.set_node_keys(&record.key, Some(&record.value)),
                        FeedEvent::Delete { key, .. } => self.publication.set_node_keys(&key, None),
                        _ => false,
                    },
                    () = sleep_until(next_keys_pass), if has_new_keys => {
                        has_new_keys = false;
                        next_keys_pass = tokio::time::Instant::now() + PASS_INTERVAL;
                        break;
                    }
                    () = mesh.changed() => has_mesh_changed = true,
                    () = node_gateways.changed() => has_mesh_changed = true,
                    () = cilium.changed() => has_mesh_changed = true,
                    () = sleep_until(next_mesh_pass), if has_mesh_changed => {
                        has_mesh_changed = false;
                        next_mesh_pass = tokio::time::Instant::now() + PASS_INTERVAL;
                        break;
                    }
                    Some(event) = wanted_labels.next() => {
                        may_labels_have_changed |= !matches!(event, FeedEvent::Progress { .. } | FeedEvent::Interrupted { .. });
                    }
                    () = sleep_until(next_labels_pass), if may_labels_have_changed => {
                        may_labels_have_changed = false;
                        let copies = self.client.list(WantedLabels::copies().as_str()).await?;
                        if self.set_labels_for_peers(&copies.key_values) {
                            // A change of the requested labels rewrites all pod IP records, so a
                            // peer must not be able to trigger it often.
                            next_labels_pass = tokio::time::Instant::now() + self.timing.resync_interval;
                            break;
                        }
                    }
                }
            }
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

    /// Updates the pod labels that peers request for their policies. Returns whether they have
    /// changed.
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
    /// `startup_check` becomes `None` with the first complete objects that are plausible.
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
        // Ignore `clusterctl prune` requests that were made before the deletions were put on hold.
        prune.borrow_and_update();
        loop {
            let objects = self.objects.borrow().clone();
            match objects {
                None => {}
                // Nothing is deleted while the objects are incomplete, so publishing is safe.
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

    /// Reads all keys that the publisher owns.
    async fn read_store(&mut self) -> Result<Vec<KeyValue>, ClientError> {
        let owned_keys = publisher_keys(&self.facts.origin.keyspace);
        // Send the requests concurrently: nothing is published in the meantime, and a busy store
        // takes half a second per request.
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

    /// Restores the allocations that an earlier publisher has saved in the store.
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

    /// Decides which of the nodes with the same address are published. Returns whether that has changed.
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

    /// Runs one publishing pass: brings the store in line with the latest objects.
    async fn reconcile(
        &mut self,
        mesh: &mut PeerExports,
        reports: &BTreeMap<String, NodeGateways>,
        now: SystemTime,
    ) -> Result<(), ClientError> {
        let Some(declared) = self.objects.borrow_and_update().clone() else {
            // The source has not read the objects yet.
            return Ok(());
        };
        if self.replaced_nodes.set_nodes(&declared.nodes) {
            self.find_replaced_nodes().await?;
        }

        let mut declared = self.imports.add_to(&declared, self.facts, mesh.exports());
        self.replaced_nodes.remove_from(&mut declared);
        compute(|| self.admission.apply_to(&mut declared));
        compute(|| self.gateways.add_services(&mut declared, self.facts));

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

        let gateways = Arc::new(self.gateways.add_pods(&mut objects, reports));

        // Delete the Gateway reports of nodes that no longer exist.
        let has_node = |key: &&String| {
            key.rsplit('/')
                .next()
                .and_then(|name| name.parse::<ObjectName>().ok())
                .is_some_and(|name| objects.nodes.contains_key(&name))
        };
        let orphans = reports
            .keys()
            .filter(|key| objects.is_complete && !has_node(key));
        let orphans: Vec<_> = orphans
            .map(|key| Write::Delete { key: key.clone() })
            .collect();
        if !orphans.is_empty() {
            self.client.apply(orphans).await?;
        }

        problems.extend(self.replaced_nodes.problems());
        problems.extend(gateways.problems(now));
        self.publication.set_gateways(&gateways.plan);
        self.allocations = allocations.clone();
        self.publication.set_objects(objects, allocations);
        self.allocate().await?;

        let mut batches = self
            .publication
            .writes(now)
            .filter(|writes| !writes.is_empty());
        while let Some(writes) = compute(|| batches.next()) {
            let count = writes.len();
            self.revision = self.client.apply(writes).await?;
            debug!(writes = count, revision = self.revision, "published");
        }
        drop(batches);

        problems.extend(self.exhausted.iter().chain(&self.imports.problems).cloned());
        problems.extend(self.publication.problems().cloned());
        problems.extend(self.admission.problems());
        self.report_synced(problems, gateways);
        Ok(())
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

    /// Allocates an identity for each set of labels that has none, unless all are in use.
    ///
    /// It creates a record for each identity. The creation fails if another program has created the same one.
    async fn allocate(&mut self) -> Result<(), ClientError> {
        if self.exhausted.take().is_some() && self.publication.identities().next_free().is_ok() {
            // Pods without an identity may get one now.
            self.publication.compare_all();
        }

        loop {
            let missing = self.publication.identities().missing();
            let missing: Vec<_> = missing.take(MAX_PARALLEL_CREATIONS).cloned().collect();
            if missing.is_empty() || self.exhausted.is_some() {
                return Ok(());
            }

            let mut creations = JoinSet::new();
            for labels in missing {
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
                    let created = client.create(&key, value.clone(), None).await;
                    (number, labels, key, value, created)
                });
            }

            while let Some(ended) = creations.join_next().await {
                let (number, labels, key, value, created) = match ended {
                    Ok(created) => created,
                    Err(error) => std::panic::resume_unwind(error.into_panic()),
                };
                match created? {
                    Creation::Created { revision } => {
                        info!(identity = number.0, labels = %labels, "identity allocated");
                        self.revision = self.revision.max(revision);
                        self.publication.insert_stored(&key, &value);
                    }
                    // The identity number already has a record. Keep the record if it is a valid
                    // identity, and otherwise overwrite it.
                    Creation::Exists(existing_record) => {
                        if let Some((number, labels)) =
                            self.parse_identity(&key, &existing_record.value)
                        {
                            self.publication.insert_identity(number, labels);
                        }
                        self.publication.insert_stored(&key, &existing_record.value);
                    }
                }
            }
        }
    }
}

/// Returns a timer whose first tick comes after one full `period`.
fn delayed_interval(period: Duration) -> tokio::time::Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.reset();
    ticks
}

/// Runs CPU-bound work that may take a second. Other tasks are moved off the thread first, because
/// Raft would otherwise miss heartbeats.
fn compute<T>(work: impl FnOnce() -> T) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        block_in_place(work)
    } else {
        work()
    }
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
