//! Reconciles the peers of the WireGuard device with the desired configuration. It makes as few
//! changes as possible, because every change can drop packets.
//!
//! - Every node is a peer of the device, so that traffic can start a session while the agent is
//!   down. A session is *kept*, with keepalives, only if this node probes the other node, or if the
//!   other node cannot start one because this node is behind NAT. In a small mesh, all are kept.
//! - A reconciliation looks only at the nodes that have changed, or that have or need a session.
//! - During a key rotation, a node's next key is configured as a peer without an allowed IP. The
//!   node's address moves to that peer after its first handshake.
//! - WireGuard retries a handshake only after 5 s, by which time connections have been closed.
//!   Removing a peer and adding it again forces an immediate handshake. Simultaneous handshakes
//!   from both sides fail, so the two sides use different timeouts.
//! - Handshake attempts cycle through the node's endpoints. After that, WireGuard sends to the
//!   endpoint from which it receives the node's packets. An idle peer gets the kind of endpoint that
//!   works for the other nodes of its cluster.
//! - A node that is reached through the forwarder has one fixed endpoint. Moving a session to the
//!   forwarder or away from it needs a new handshake, or the packets that are still on the old path
//!   would make WireGuard roam back.

mod device_copy;
mod key_owners;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClusterName, EncryptedPaths, NodeKeys, PublicKey};

use self::device_copy::{DeviceCopy, Findings};
pub use self::device_copy::{DevicePeer, PeerChange, PeerListing, PeerSettings};
use self::key_owners::{Evidence, KeyOwners};
use self::session::{FAST_ATTEMPTS, PeerSetup, Purpose, Reconciliation, Session};
use super::{EncryptedNode, EncryptedNodes, EncryptionPlan};
use crate::{EntryChange, ForwardedRoutes, Named, NodeRef, Reachability};

/// The keepalive interval that keeps NAT mappings open. The value comes from the WireGuard
/// documentation.
pub const KEEPALIVE_SECONDS: u16 = 25;
/// How long handshakes are retried for traffic that has found no session.
const WAITING_TIME: Duration = Duration::from_secs(30);
/// How long this node keeps its sessions with a whole cluster after it was last told that it is
/// behind NAT.
const NAT_MEMORY: Duration = Duration::from_mins(10);
/// The pause between two messages that tell a node that it is behind NAT. It starts short, in case
/// the first message is lost.
const MIN_NAT_WARNING_PAUSE: Duration = Duration::from_secs(2);
const MAX_NAT_WARNING_PAUSE: Duration = Duration::from_mins(2);
/// The maximum number of sessions with nodes that are not probed that one reconciliation starts.
/// More handshakes at once would delay the health probes.
const MAX_STARTS: usize = 64;
/// The pause before the next reconciliation if [`MAX_STARTS`] was reached.
const START_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of nodes or problems that a report lists.
const MAX_REPORTED: usize = 3;

/// The desired state of the WireGuard peers.
#[derive(Clone, Copy)]
pub struct PeerInputs<'a> {
    pub this_node: &'a NodeRef,
    pub own_keys: NodeKeys,
    pub plan: &'a EncryptionPlan,
    /// The nodes that this node probes, or `None` if the agent has just started and does not know.
    pub probed_nodes: Option<&'a BTreeSet<NodeRef>>,
    /// Whether to keep sessions with all nodes, also in a large mesh.
    pub keeps_all_sessions: bool,
    pub forwarded_routes: &'a ForwardedRoutes,
}

impl PeerInputs<'_> {
    fn is_sampled(&self, cluster: &ClusterName) -> bool {
        let own_cluster = &self.this_node.cluster;
        self.plan.sampling.applies_to(cluster, own_cluster)
    }
}

/// The state of the WireGuard peers that cannot be read back from the device.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    /// The nodes in the plan of the last reconciliation.
    nodes: EncryptedNodes,
    device: DeviceCopy,
    keys: KeyOwners,
    sessions: Sessions,
    key_change: Option<KeyChange>,
}

/// The state of the nodes with which this node has or needs a session.
#[derive(Clone, Debug, Default)]
struct Sessions {
    by_node: BTreeMap<NodeRef, Session>,
    /// The UDP endpoint of the last WireGuard session with each node, keyed by node IP. For a node
    /// behind NAT, it is the only endpoint that works.
    learned: BTreeMap<IpAddr, SocketAddr>,
    /// For each cluster, the position in [`EncryptedNode::endpoints`] that works for most nodes.
    preferred_endpoints: BTreeMap<ClusterName, usize>,
    /// The clusters that see this node behind NAT, each with the time until which that is assumed.
    behind_nat: BTreeMap<ClusterName, Instant>,
    /// The clusters with all of whose nodes a session is kept.
    kept_clusters: BTreeSet<ClusterName>,
    /// The nodes whose sessions should be kept, but have to wait because of [`MAX_STARTS`].
    postponed: BTreeSet<NodeRef>,
    postponed_at: Option<Instant>,
    /// Whether the last reconciliation knew which nodes are probed.
    knows_probed_nodes: bool,
}

/// Tracks the latest change of this node's WireGuard private key, after which every session needs a
/// new handshake.
#[derive(Clone, Copy, Debug)]
struct KeyChange {
    changed_at: Instant,
    /// Whether these handshakes have been started.
    has_started_handshakes: bool,
}

/// One node as a reconciliation sees it.
#[derive(Clone, Copy)]
struct Peer<'a> {
    name: &'a NodeRef,
    node: &'a EncryptedNode,
    /// `None` if the node has no usable key.
    keys: Option<NodeKeys>,
    is_kept: bool,
    /// Whether the device has tried to send to the node since the previous reconciliation.
    is_addressed: bool,
}

/// When the next WireGuard handshake retry is due, across all nodes that have no session.
#[derive(Clone, Copy, Debug)]
pub struct NextAttempt {
    pub due_at: Instant,
    /// Whether a handshake for a kept session is still in its first few attempts, and so may
    /// complete at any moment.
    pub expects_handshake: bool,
}

impl Peers {
    /// Creates the peer state from the WireGuard [endpoints](Peers::learned) that the previous
    /// agent process learned.
    pub fn new(learned: BTreeMap<IpAddr, SocketAddr>) -> Self {
        Self {
            sessions: Sessions {
                learned,
                ..Sessions::default()
            },
            ..Self::default()
        }
    }

    pub const fn learned(&self) -> &BTreeMap<IpAddr, SocketAddr> {
        &self.sessions.learned
    }

    /// Returns the number of nodes in the plan of the last reconciliation.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the number of nodes with which this node has or needs a session.
    pub fn session_count(&self) -> usize {
        self.sessions.by_node.len()
    }

    /// Records that the device has a new private key, which ends all sessions.
    pub fn restart(&mut self, now: Instant) {
        self.key_change = Some(KeyChange {
            changed_at: now,
            has_started_handshakes: false,
        });
        for session in self.sessions.by_node.values_mut() {
            session.attempt = None;
        }
    }

    /// Records that a node of `cluster` gets this node's packets from an address that this node has
    /// not published. The nodes there cannot start sessions, so this node keeps them all.
    /// Returns whether that is news.
    pub fn note_behind_nat(&mut self, now: Instant, cluster: ClusterName) -> bool {
        let previous = self.sessions.behind_nat.insert(cluster, now + NAT_MEMORY);
        previous.is_none()
    }

    /// Reconciles the WireGuard device: returns the changes that turn its peers into the desired
    /// ones, and that retry overdue handshakes.
    ///
    /// The first listing must have all peers, and so must the next one after changes have failed.
    pub fn step(
        &mut self,
        now: Instant,
        inputs: &PeerInputs<'_>,
        listing: &PeerListing,
    ) -> Vec<PeerChange> {
        let is_first_step = self.nodes.is_empty();
        let findings = self.device.update(listing);
        let mut scope = self.follow_plan(inputs.plan);
        scope.extend(self.active_nodes(inputs, &findings));

        let evidence = Evidence {
            this_node: inputs.this_node,
            own_keys: inputs.own_keys,
            nodes: &self.nodes,
            device: &self.device,
            ownerless_keys: self.ownerless_keys(&findings),
        };
        let previous_keys = self.keys.decide(&scope, &evidence);

        if is_first_step {
            self.take_over_kept_clusters(now, inputs);
        }
        let switched_clusters = self.sessions.update_kept_clusters(now, inputs);
        scope.extend(nodes_of(&self.nodes, &switched_clusters).map(|node| node.name().clone()));

        let mut changes = self.reconcile_nodes(now, inputs, &scope, &findings);

        // Remove WireGuard peers last, so that a node IP that moves to a new key stays reachable.
        for key in previous_keys.into_iter().chain(findings.noteworthy) {
            if self.keys.owner(key).is_none() && self.device.get(key).is_some() {
                self.device.apply(PeerChange::Remove(key));
                changes.push(PeerChange::Remove(key));
            }
        }
        changes
    }

    /// Takes over the nodes of a new plan. Returns the nodes that have changed, and those whose
    /// keys they claim.
    fn follow_plan(&mut self, plan: &EncryptionPlan) -> BTreeSet<NodeRef> {
        let previous_nodes = std::mem::replace(&mut self.nodes, plan.nodes.clone());
        let learned = &mut self.sessions.learned;

        let mut changed_nodes = BTreeSet::new();
        for change in previous_nodes.changes_to(&plan.nodes) {
            self.keys.change_claims(&change);

            let EntryChange { name, old, new } = change;
            let new_keys = new.and_then(EncryptedNode::keys);
            let claimed_keys = new_keys.into_iter().flat_map(NodeKeys::all);
            changed_nodes.extend(claimed_keys.filter_map(|key| self.keys.owner(key)).cloned());
            changed_nodes.insert(name.clone());

            if let Some(old) = old
                && new.is_none_or(|new| new.underlay() != old.underlay())
            {
                learned.remove(&old.underlay());
            }
        }

        // Nodes may have left while no agent was running.
        if previous_nodes.is_empty() && !learned.is_empty() {
            let addresses: BTreeSet<IpAddr> =
                plan.nodes.values().map(EncryptedNode::underlay).collect();
            learned.retain(|address, _| addresses.contains(address));
        }
        changed_nodes
    }

    /// Returns the nodes that need attention even if their records are unchanged.
    fn active_nodes(&self, inputs: &PeerInputs<'_>, findings: &Findings) -> BTreeSet<NodeRef> {
        let device_keys = findings.noteworthy.iter().chain(&findings.addressed);
        let keys = device_keys.copied().chain(inputs.own_keys.all());
        let owners = keys.filter_map(|key| self.keys.owner(key));

        owners
            .chain(self.sessions.by_node.keys())
            .chain(&self.sessions.postponed)
            .chain(self.keys.refusals().keys())
            .chain(inputs.probed_nodes.into_iter().flatten())
            .cloned()
            .collect()
    }

    /// Returns the peers that an earlier agent has configured, by allowed IP.
    fn ownerless_keys(&self, findings: &Findings) -> BTreeMap<IpAddr, PublicKey> {
        let keys = findings.noteworthy.iter().copied();
        keys.filter(|key| self.keys.owner(*key).is_none())
            .filter_map(|key| Some((self.device.get(key)?.address?, key)))
            .collect()
    }

    /// Assumes that this node is behind NAT for each cluster with all of whose nodes the previous
    /// agent has kept sessions. The assumption expires unless those nodes confirm it.
    fn take_over_kept_clusters(&mut self, now: Instant, inputs: &PeerInputs<'_>) {
        let mut are_all_kept: BTreeMap<&ClusterName, bool> = BTreeMap::new();
        for node in self.nodes.values() {
            let keys = self.keys.keys_of(node);
            if let Some(peer) = keys.and_then(|keys| self.device.get(keys.current)) {
                *are_all_kept.entry(&node.name().cluster).or_insert(true) &= peer.has_keepalive;
            }
        }

        for (cluster, is_kept) in are_all_kept {
            if is_kept && inputs.is_sampled(cluster) {
                let behind_nat = &mut self.sessions.behind_nat;
                behind_nat.insert(cluster.clone(), now + NAT_MEMORY);
            }
        }
    }

    /// Updates the sessions with the nodes in `scope`, and returns the device changes for them.
    fn reconcile_nodes(
        &mut self,
        now: Instant,
        inputs: &PeerInputs<'_>,
        scope: &BTreeSet<NodeRef>,
        findings: &Findings,
    ) -> Vec<PeerChange> {
        let has_new_key = self
            .key_change
            .as_mut()
            .is_some_and(|change| !std::mem::replace(&mut change.has_started_handshakes, true));
        let mut reconciliation = Reconciliation {
            now,
            local_key: inputs.own_keys.current,
            key_changed_at: self.key_change.map(|change| change.changed_at),
            has_new_key,
            device: &mut self.device,
            forwarded_routes: inputs.forwarded_routes,
            restarts: 0,
            changes: Vec::new(),
        };

        let sessions = &mut self.sessions;
        sessions.postponed.clear();
        let mut starts_left = MAX_STARTS;
        for name in scope {
            let Some(node) = self.nodes.get(name) else {
                sessions.by_node.remove(name);
                continue;
            };

            let keys = self.keys.keys_of(node);
            let device_peer = keys.and_then(|keys| reconciliation.device.get(keys.current));
            let peer = Peer {
                name,
                node,
                keys,
                is_kept: sessions.should_keep(name, device_peer, inputs, &mut starts_left),
                is_addressed: keys.is_some_and(|keys| findings.addressed.contains(&keys.current)),
            };
            sessions.reconcile_node(&mut reconciliation, peer);
        }
        sessions.postponed_at = (!sessions.postponed.is_empty()).then_some(now);
        sessions.knows_probed_nodes = inputs.probed_nodes.is_some();

        let clusters = sessions.update_preferred_endpoints(&self.nodes);
        for node in nodes_of(&self.nodes, &clusters) {
            let name = node.name();
            if !sessions.by_node.contains_key(name)
                && let Some(keys) = self.keys.keys_of(node)
            {
                let setup = PeerSetup::at(sessions.idle_endpoint(name, node, None));
                reconciliation.configure_peers(node, keys, setup, false);
            }
        }
        reconciliation.changes
    }

    /// Returns the node that may use a key, as of the last reconciliation.
    pub fn owner(&self, key: PublicKey) -> Option<&NodeRef> {
        self.keys.owner(key)
    }

    /// Returns the nodes that would lose traffic if this node switched to a key that they lack.
    /// Returns `None` if that is not known yet.
    pub fn nodes_in_use(&self) -> Option<impl Iterator<Item = &NodeRef>> {
        let sessions = self.sessions.by_node.iter();
        let in_use =
            sessions.filter(|(_, session)| session.is_valid || session.purpose == Purpose::Kept);

        let nodes = in_use.map(|(name, _)| name);
        self.sessions.knows_probed_nodes.then_some(nodes)
    }

    /// Returns the nodes that should be told now that they are behind NAT, because their packets
    /// come from an endpoint that they have not published.
    pub fn take_nat_warnings(&mut self, now: Instant) -> Vec<&EncryptedNode> {
        let mut nodes = Vec::new();
        for (name, session) in &mut self.sessions.by_node {
            let node = &self.nodes[name];
            let endpoint = self.sessions.learned.get(&node.underlay());
            if !session.is_valid || endpoint.is_none_or(|it| node.endpoints.contains(it)) {
                continue;
            }

            let pause = match session.next_nat_warning {
                None => MIN_NAT_WARNING_PAUSE,
                Some((due_at, pause)) if due_at <= now => MAX_NAT_WARNING_PAUSE.min(pause * 2),
                Some(_) => continue,
            };
            session.next_nat_warning = Some((now + pause, pause));
            nodes.push(node);
        }
        nodes
    }

    /// Returns when the next handshake is due, or `None` if all needed sessions exist.
    pub fn next_attempt(&self) -> Option<NextAttempt> {
        let sessions = || self.sessions.by_node.values();
        let next_start = self.sessions.postponed_at.map(|time| time + START_INTERVAL);
        let deadlines = sessions().filter_map(|session| Some(session.attempt?.deadline));

        let is_in_first_attempts = |session: &Session| {
            let attempt = session.attempt.filter(|_| session.purpose == Purpose::Kept);
            attempt.is_some_and(|attempt| attempt.number < FAST_ATTEMPTS)
        };
        Some(NextAttempt {
            due_at: deadlines.chain(next_start).min()?,
            expects_handshake: sessions().any(is_in_first_attempts),
        })
    }

    /// Returns messages about the first few WireGuard keys that were refused because several nodes
    /// claim them.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let refusals = self.keys.refusals().iter().take(MAX_REPORTED);
        refusals.map(|(name, other)| {
            format!(
                "the key of node {name} is refused, because node {other} also claims it: replace it with clusterctl rotate-keys"
            )
        })
    }

    /// Returns the state of the WireGuard sessions with each cluster, as of the last
    /// reconciliation. It covers the nodes with which a session exists or is needed.
    pub fn paths(
        &self,
        now: Instant,
        inputs: &PeerInputs<'_>,
        reachability: &Reachability,
    ) -> BTreeMap<ClusterName, EncryptedPaths> {
        let plan = inputs.plan;
        let empty = |mode: &_| EncryptedPaths {
            mode: *mode,
            ..EncryptedPaths::default()
        };
        let mut paths_by_cluster: BTreeMap<_, _> = plan
            .clusters
            .iter()
            .map(|(name, mode)| (name.clone(), empty(mode)))
            .collect();

        // These sessions are needed even if no reconciliation has succeeded yet.
        let small_clusters = plan.clusters.keys().filter(|it| !inputs.is_sampled(it));
        let small_clusters = small_clusters.cloned().collect();
        let names: BTreeSet<&NodeRef> = nodes_of(&plan.nodes, &small_clusters)
            .map(Named::name)
            .chain(inputs.probed_nodes.into_iter().flatten())
            .chain(self.sessions.by_node.keys())
            .collect();

        // The report names only the first few nodes that lack a WireGuard session. Prefer nodes
        // that health probes can reach over nodes that are down anyway.
        let mut names = Vec::from_iter(names);
        names.sort_by_key(|name| !reachability.is_reachable(name));
        for name in names {
            let (Some(node), Some(paths)) = (
                plan.nodes.get(name),
                paths_by_cluster.get_mut(&name.cluster),
            ) else {
                continue;
            };

            // A session that nothing keeps may simply grow old.
            let session = self.sessions.by_node.get(name);
            let age = session
                .filter(|session| session.purpose != Purpose::Traffic)
                .map_or(0, |session| (now - session.last_handshake).as_secs());
            paths.oldest_handshake_seconds = paths
                .oldest_handshake_seconds
                .max(age.try_into().unwrap_or(u32::MAX));
            paths.nodes += 1;
            if session.is_some_and(|session| session.is_valid) {
                paths.sessions += 1;
                continue;
            }

            if reachability.is_reachable(name) {
                paths.unready += 1;
            }
            if paths.missing.len() < MAX_REPORTED {
                paths.missing.push(describe_missing_session(name, node));
            }
        }
        paths_by_cluster
    }
}

impl Sessions {
    /// Decides with which clusters all sessions are kept. Returns the clusters for which that has
    /// changed.
    fn update_kept_clusters(
        &mut self,
        now: Instant,
        inputs: &PeerInputs<'_>,
    ) -> BTreeSet<ClusterName> {
        self.behind_nat.retain(|_, until| now < *until);

        let is_kept = |cluster: &&ClusterName| {
            inputs.keeps_all_sessions
                || !inputs.is_sampled(cluster)
                || self.behind_nat.contains_key(*cluster)
        };
        let kept_clusters = inputs
            .plan
            .clusters
            .keys()
            .filter(is_kept)
            .cloned()
            .collect();

        let switched_clusters = &self.kept_clusters ^ &kept_clusters;
        self.kept_clusters = kept_clusters;
        switched_clusters
    }

    /// Whether to keep the session with a node. If that starts a session that is not urgent, it
    /// uses up one of `starts_left`, or is postponed.
    fn should_keep(
        &mut self,
        name: &NodeRef,
        device_peer: Option<&PeerSettings>,
        inputs: &PeerInputs<'_>,
        starts_left: &mut usize,
    ) -> bool {
        let has_keepalive = device_peer.is_some_and(|peer| peer.has_keepalive);
        let is_probed = inputs
            .probed_nodes
            .map_or(has_keepalive, |nodes| nodes.contains(name));
        if is_probed || !inputs.is_sampled(&name.cluster) {
            return true;
        }
        if !self.kept_clusters.contains(&name.cluster) {
            return false;
        }

        let session = self.by_node.get(name);
        if has_keepalive || session.is_some_and(|session| session.purpose == Purpose::Kept) {
            return true;
        }
        let Some(fewer_starts) = starts_left.checked_sub(1) else {
            self.postponed.insert(name.clone());
            return false;
        };
        *starts_left = fewer_starts;
        true
    }

    /// Updates the WireGuard session with one node, and queues the device changes that it needs.
    fn reconcile_node(&mut self, reconciliation: &mut Reconciliation<'_>, peer: Peer<'_>) {
        let Peer { name, node, .. } = peer;
        let previous = self.by_node.remove(name);
        let mut session = previous.unwrap_or(Session::new(reconciliation.now));

        let Some(keys) = peer.keys else {
            if peer.is_kept {
                session.is_valid = false;
                session.purpose = Purpose::Kept;
                session.attempt = None;
                self.by_node.insert(name.clone(), session);
            }
            return;
        };

        reconciliation.refresh_session(&mut session, keys.current);
        session.purpose = self.purpose(reconciliation, peer, previous, &session);
        if session.purpose == Purpose::Traffic && !session.is_valid {
            self.make_idle(reconciliation, peer, keys, previous);
            return;
        }

        let setup = if let Some(setup) = reconciliation.change_path(name, node, keys.current) {
            self.learned.remove(&node.underlay());
            session.is_valid = false;
            session.attempt = setup
                .must_restart
                .then(|| reconciliation.start_attempt(keys.current, 0, setup.endpoint));
            if session.purpose == Purpose::Traffic {
                session.purpose = Purpose::WaitingTraffic(reconciliation.now + WAITING_TIME);
            }
            setup
        } else {
            let device_endpoint = reconciliation.device.endpoint(keys.current);
            let learned_endpoint = self.learn_endpoint(node, &session, device_endpoint);
            reconciliation.advance_handshake(&mut session, node, keys.current, learned_endpoint)
        };

        let keepalive = session.purpose != Purpose::Traffic;
        reconciliation.configure_peers(node, keys, setup, keepalive);
        self.by_node.insert(name.clone(), session);
    }

    /// Decides how far to look after the `session` with a node.
    fn purpose(
        &self,
        reconciliation: &Reconciliation<'_>,
        peer: Peer<'_>,
        previous: Option<Session>,
        session: &Session,
    ) -> Purpose {
        let now = reconciliation.now;
        if peer.is_kept {
            return Purpose::Kept;
        }
        if session.is_valid {
            return Purpose::Traffic;
        }

        // If a new key or a new device has ended a session early, the other node still sends with
        // the old one. Only a handshake from this side makes it stop before its own timeout.
        let was_interrupted = if let Some(previous) = previous {
            previous.is_valid && previous.is_young(now)
        } else {
            let is_on_device = |keys: NodeKeys| reconciliation.device.get(keys.current).is_some();
            !peer.keys.is_some_and(is_on_device) && self.learned.contains_key(&peer.node.underlay())
        };

        // While handshakes are retried, the device's counter includes them. They must not prolong
        // their own time.
        match session.purpose {
            Purpose::WaitingTraffic(until) if now < until => Purpose::WaitingTraffic(until),
            _ if was_interrupted => Purpose::WaitingTraffic(now + WAITING_TIME),
            Purpose::Traffic if peer.is_addressed => Purpose::WaitingTraffic(now + WAITING_TIME),
            _ => Purpose::Traffic,
        }
    }

    /// Configures the peers of a node without a session, so that its first packet can start one.
    fn make_idle(
        &mut self,
        reconciliation: &mut Reconciliation<'_>,
        peer: Peer<'_>,
        keys: NodeKeys,
        previous: Option<Session>,
    ) {
        let Peer { name, node, .. } = peer;

        // An endpoint stays on record only for a node that cannot be found otherwise.
        let is_published = |endpoint: &SocketAddr| node.endpoints.contains(endpoint);
        if node.forwarder_endpoint().is_some()
            || self.learned.get(&node.underlay()).is_some_and(is_published)
        {
            self.learned.remove(&node.underlay());
        }

        // WireGuard would repeat a failed handshake for another 90 s.
        let has_failed = previous.is_some_and(|session| session.attempt.is_some());
        let current = if has_failed {
            None
        } else {
            reconciliation.device.endpoint(keys.current)
        };
        let setup = PeerSetup {
            endpoint: self.idle_endpoint(name, node, current),
            must_restart: has_failed,
        };
        reconciliation.configure_peers(node, keys, setup, false);
    }

    /// Returns the endpoint that the first packet to a node should try. `current` is kept if the
    /// node has published it.
    fn idle_endpoint(
        &self,
        name: &NodeRef,
        node: &EncryptedNode,
        current: Option<SocketAddr>,
    ) -> SocketAddr {
        let learned = self.learned.get(&node.underlay()).copied();
        let current = current.filter(|endpoint| node.endpoints.contains(endpoint));
        let position = self.preferred_endpoints.get(&name.cluster);
        let preferred = position.and_then(|position| node.endpoints.get(*position));

        learned
            .or(current)
            .or(preferred.copied())
            .unwrap_or(node.endpoints[0])
    }

    /// Remembers the endpoint from which a node was heard, so that later handshakes try it first.
    /// Returns the remembered endpoint.
    fn learn_endpoint(
        &mut self,
        node: &EncryptedNode,
        session: &Session,
        device_endpoint: Option<SocketAddr>,
    ) -> Option<SocketAddr> {
        if node.forwarder_endpoint().is_some() {
            self.learned.remove(&node.underlay());
        } else if (session.is_valid || session.has_roamed(device_endpoint))
            && let Some(endpoint) = device_endpoint
        {
            self.learned.insert(node.underlay(), endpoint);
        }
        self.learned.get(&node.underlay()).copied()
    }

    /// Finds out which of their endpoints the nodes of each cluster answer at. Returns the clusters
    /// for which the result has changed.
    fn update_preferred_endpoints(&mut self, nodes: &EncryptedNodes) -> BTreeSet<ClusterName> {
        let mut votes: BTreeMap<&ClusterName, BTreeMap<usize, usize>> = BTreeMap::new();
        for (name, _) in self.by_node.iter().filter(|(_, session)| session.is_valid) {
            let node = &nodes[name];
            let learned = self.learned.get(&node.underlay());

            if node.endpoints.len() > 1
                && let Some(position) = node.endpoints.iter().position(|it| Some(it) == learned)
            {
                let cluster_votes = votes.entry(&name.cluster).or_default();
                *cluster_votes.entry(position).or_default() += 1;
            }
        }

        let mut changed_clusters = BTreeSet::new();
        for (cluster, cluster_votes) in votes {
            let previous = self.preferred_endpoints.get(cluster).copied();
            let previous = previous.unwrap_or_default();

            // With equal votes, the previous position stays.
            let best = cluster_votes
                .into_iter()
                .max_by_key(|(position, count)| (*count, *position == previous));
            if let Some((position, _)) = best
                && position != previous
            {
                self.preferred_endpoints.insert(cluster.clone(), position);
                changed_clusters.insert(cluster.clone());
            }
        }
        changed_clusters
    }
}

/// Returns the nodes of the given clusters.
fn nodes_of<'a>(
    nodes: &'a EncryptedNodes,
    clusters: &'a BTreeSet<ClusterName>,
) -> impl Iterator<Item = &'a EncryptedNode> {
    clusters
        .iter()
        .flat_map(|cluster| nodes.of_cluster(cluster))
}

/// Names a node without a session, and says where it was expected.
fn describe_missing_session(name: &NodeRef, node: &EncryptedNode) -> String {
    let endpoints: Vec<_> = node.endpoints.iter().map(ToString::to_string).collect();

    match node.keys() {
        Some(_) if node.forwarder_endpoint().is_some() => {
            format!("{} through the forwarder", name.node)
        }
        Some(_) => format!("{} at {}", name.node, endpoints.join(" or ")),
        None => format!("{}, whose agent has published no key", name.node),
    }
}
