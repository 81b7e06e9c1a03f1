//! Manages this replica's membership in the Raft cluster that the stores of all replicas form.
//!
//! ```text
//! first replica, new data directory ─► creates the cluster, alone
//! all others, and a replaced disk ───► ask the leader to add them
//! ```
//!
//! So two replicas never create two clusters, whatever the order in which they start.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use landbridge_kvstore_client::{Fence, KvClient};
use landbridge_kvstore_schema::{ClusterName, PUBLISHER_LOCK};
use landbridge_kvstore_server::engine::{
    ClusterMember, ClusterState, Engine, EngineOptions, InitialMember, PeerOptions,
};
use landbridge_kvstore_server::{
    AllowedNames, ClientCertificates, EtcdHealth, ListenUrl, PeerTls, Proxy, ProxyMembers,
    ServerTls, TlsVersions,
};
use landbridge_kvstore_store::{KeyRange, RangeRequest};
use landbridge_pki::{CertificateFiles, replica_user};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::isolation::{ISOLATION, Isolation};
use crate::store::replicas::{Replica, Replicas};

/// How often a replica that is the only Raft member checks whether the other replicas have formed a
/// separate Raft cluster.
const OTHERS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How many times the only Raft member checks on the other replicas before it warns that they have
/// not joined. This amounts to half a minute.
const CHECKS_BEFORE_WARNING: u32 = 15;
/// How often the Raft leader checks that the replica holding the publisher lock responds.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a new Raft leader waits to hear from the other replicas before it treats any as
/// unresponsive. This is longer than an election timeout.
const CONTACT_TIME: Duration = Duration::from_millis(1500);
/// How long the Raft leader waits before it checks an unresponsive lock holder again, in case the
/// leader's own process was paused.
const RECHECK_DELAY: Duration = Duration::from_millis(300);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How often the leader looks for members that are no longer in the list of replicas.
const FORMER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a former replica must be unresponsive before it is removed from the Raft cluster.
const FORMER_SILENCE: Duration = Duration::from_secs(30);
/// How often a replica logs that it is waiting for a quorum.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The settings with which the stores of several apiserver replicas form a Raft cluster.
#[derive(Clone, Debug)]
pub struct ReplicaOptions {
    pub replicas: Replicas,
    /// The replicas that should currently be Raft members. The list is empty until they are known.
    pub current: watch::Receiver<Vec<Replica>>,
    /// Certificate for connections between replicas, in both directions.
    pub certificate: CertificateFiles,
    /// Whether this replica creates the Raft cluster if it has no data.
    pub creates_cluster: bool,
    /// Whether to force a new Raft cluster at startup by removing all other members, like etcd's
    /// `--force-new-cluster`.
    pub force_new: bool,
}

impl ReplicaOptions {
    /// Adds the replication settings to the configuration of the store engine. `listen` is the
    /// address for clients.
    pub(super) fn configure(
        self,
        cluster: &ClusterName,
        listen: std::net::IpAddr,
        engine: &mut EngineOptions,
    ) {
        let Self {
            replicas,
            certificate: files,
            creates_cluster,
            force_new,
            ..
        } = self;
        let local_replica = replicas.own();
        let CertificateFiles {
            ca,
            certificate,
            key,
        } = files;

        // Accept Raft connections only from certificates with the common name of the apiserver
        // replicas. Checking the CA is not enough, because it also signs all store clients'
        // certificates.
        let clients = ClientCertificates::Required {
            ca: ca.clone(),
            revocation_list: None,
            names_user: true,
            allowed: AllowedNames::CommonNames(vec![replica_user(cluster)]),
            must_match_address: false,
        };
        let server = ServerTls {
            certificate: certificate.clone(),
            key: key.clone(),
            clients,
            versions: TlsVersions::default(),
            cipher_suites: Vec::new(),
        };

        engine.name.clone_from(&local_replica.name);
        engine.peers = PeerOptions {
            listen: vec![ListenUrl::https(replicas.listen(listen))],
            advertise: vec![local_replica.url.clone()],
            tls: Some(PeerTls {
                server,
                certificate,
                key,
                ca: Some(ca),
                local_address: None,
            }),
        };

        engine.cluster.force_new = force_new;
        if !creates_cluster {
            let member = |replica: &Replica| InitialMember {
                name: replica.name.clone(),
                peer_urls: vec![replica.url.clone()],
            };
            engine.cluster.initial = replicas.all().iter().map(member).collect();
            engine.cluster.state = ClusterState::Joining;
        }
    }
}

/// The members of the store: one for each replica.
#[derive(Clone)]
pub struct StoreMembers(pub(super) Members);

#[derive(Clone)]
pub(super) enum Members {
    Embedded(Engine),
    /// The store is an external etcd. Each apiserver replica runs a proxy to it, and these proxies
    /// are reported as the members, without a leader.
    External {
        list: ProxyMembers,
        proxy: Arc<Proxy>,
    },
}

impl fmt::Debug for StoreMembers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.list().fmt(f)
    }
}

impl StoreMembers {
    pub(crate) const fn of(engine: Engine) -> Self {
        Self(Members::Embedded(engine))
    }

    /// Returns the engine of the embedded store, or `None` with an external etcd.
    pub(crate) const fn engine(&self) -> Option<&Engine> {
        match &self.0 {
            Members::Embedded(engine) => Some(engine),
            Members::External { .. } => None,
        }
    }

    pub fn list(&self) -> Vec<ClusterMember> {
        match &self.0 {
            Members::Embedded(engine) => engine.members(),
            Members::External { list, .. } => list(),
        }
    }

    /// Returns the latest store revision that this replica knows of.
    pub fn revision(&self) -> i64 {
        match &self.0 {
            Members::Embedded(engine) => *engine.revisions().borrow(),
            Members::External { proxy, .. } => proxy.revision(),
        }
    }

    /// Returns the client URLs of all store members, sorted and without duplicates.
    pub fn client_urls(&self) -> Vec<String> {
        let mut urls: Vec<_> = self
            .list()
            .into_iter()
            .flat_map(|member| member.client_urls)
            .collect();
        urls.sort_unstable();
        urls.dedup();
        urls
    }

    /// Returns the member ID of the Raft leader, as far as this replica knows.
    pub fn leader(&self) -> Option<u64> {
        self.engine()?.status().leader
    }

    /// Returns whether the store has a working Raft leader, or whether the external etcd responds.
    pub fn has_leader(&self) -> bool {
        match &self.0 {
            Members::Embedded(engine) => engine.has_leader(),
            Members::External { proxy, .. } => *proxy.health().borrow() == EtcdHealth::Responds,
        }
    }

    /// Returns the store member that a failure drill has cut off from the other members, according
    /// to this replica's copy of the store.
    pub fn isolation(&self) -> Option<Isolation> {
        let key = KeyRange::Single(ISOLATION.as_bytes().into());
        let response = self
            .engine()?
            .read(|store| store.range(&RangeRequest::new(key)))
            .ok()?;
        serde_json::from_slice(response.kvs.first()?.value()).ok()
    }

    /// Whether this replica's store is the Raft leader.
    pub fn leads(&self) -> bool {
        self.engine()
            .is_some_and(|engine| engine.status().is_leader)
    }
}

/// The error that the other replicas have removed this replica from the Raft cluster.
#[derive(Debug, thiserror::Error)]
#[error("the other replicas have removed this one from the cluster")]
pub struct Removed;

/// Describes why the store has stopped.
pub(super) fn stopped(reason: Option<String>) -> anyhow::Error {
    anyhow!(
        "the store stopped: {}",
        reason.unwrap_or_else(|| "no reason given".to_owned())
    )
}

/// Waits until the replicas have a quorum.
///
/// # Errors
/// [`Removed`], or if the store ends.
pub(super) async fn wait_for_quorum(engine: &Engine) -> anyhow::Result<()> {
    let waiting = async {
        let mut last_logged = Instant::now();
        while !engine.has_leader() {
            if last_logged.elapsed() >= LOG_INTERVAL {
                info!("waiting for a quorum of replicas");
                // Announce this replica's URLs, because the leader may only know an old address.
                match engine.announce_urls().await {
                    Ok(true) => {}
                    Ok(false) => return Err(Removed.into()),
                    Err(error) => info!(error, "the other replicas have no quorum either"),
                }
                last_logged = Instant::now();
            }
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    };
    unless_ended(engine, waiting).await
}

/// Waits until this replica counts towards the quorum. A replica that has just joined gets its
/// vote only after it has caught up.
///
/// # Errors
/// [`Removed`], or if the store ends.
pub(super) async fn wait_for_vote(engine: &Engine) -> anyhow::Result<()> {
    let own_id = engine.status().member_id;
    let has_vote = || engine.is_voter(own_id) && !engine.is_changing_members();

    let waiting = async {
        // An operator may have added the replica as a learner, which gets no vote by itself.
        while !has_vote() && !engine.is_learner() {
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    };
    unless_ended(engine, waiting).await
}

/// Runs `waiting`, and fails if the store ends before it does.
async fn unless_ended(
    engine: &Engine,
    waiting: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let reason = tokio::select! {
        result = waiting => return result,
        reason = engine.ended() => reason,
    };

    if engine.is_removed() {
        return Err(Removed.into());
    }
    Err(stopped(reason))
}

/// Detects a split brain: fails if this replica is the only member of its Raft cluster while other
/// replicas have a separate Raft cluster. A copied data directory can cause this.
pub(super) async fn check_for_other_clusters(
    engine: &Engine,
    replicas: &Replicas,
) -> anyhow::Result<()> {
    let other_urls: Vec<_> = replicas
        .others()
        .map(|replica| vec![replica.url.clone()])
        .collect();

    let mut checks = 0;
    while engine.voters().len() == 1 {
        // If two replicas each have a single-member Raft cluster, the first configured replica
        // keeps running, and the other replica fails.
        if let Some(member_count) = engine.other_cluster(other_urls.clone()).await
            && (member_count > 1 || !replicas.is_first())
        {
            return Err(anyhow!(
                "replica {} belongs to a different Raft cluster than the other replicas; delete `store/` in its \
                 data directory, so that it joins them",
                replicas.own().name
            ));
        }

        checks += 1;
        if checks == CHECKS_BEFORE_WARNING {
            for replica in replicas.others() {
                if replica.accepts_connections().await {
                    warn!(
                        replica = replica.name,
                        "another replica is running but has not joined; check that both have the same CA in `pki/`"
                    );
                }
            }
        }
        sleep(OTHERS_CHECK_INTERVAL).await;
    }

    // Another replica has joined, so stop looking for a separate Raft cluster. Never return,
    // because the caller's `select!` would then cancel its other work.
    std::future::pending().await
}

/// Sets this replica's peer URL in the Raft membership to `url`. The recorded URL may be outdated,
/// for example if it dates from when this was the only replica.
pub(super) async fn update_own_url(engine: &Engine, url: &str) {
    let local_id = engine.status().member_id;
    loop {
        // Wait until this replica appears in its own member list, which for a new member happens
        // only after it has received the Raft log.
        match engine
            .members()
            .into_iter()
            .find(|member| member.id == local_id)
        {
            Some(member) if member.peer_urls == [url] => return,
            Some(_) => {}
            None => {
                sleep(CHECK_INTERVAL).await;
                continue;
            }
        }

        match engine.update_member(local_id, vec![url.to_owned()]).await {
            Ok(()) => return info!(url, "changed the URL of this replica"),
            Err(error) => warn!(%error, "cannot change the URL of this replica, retrying"),
        }
        sleep(LOG_INTERVAL).await;
    }
}

/// Removes members that are no longer in the list of replicas, until the future is dropped.
///
/// Former members still count towards the quorum. While the list is changing, replicas may disagree
/// about it, so a member is removed only after a long silence, and only if all listed members respond.
pub(super) async fn remove_former_replicas(
    engine: &Engine,
    replicas: &watch::Receiver<Vec<Replica>>,
) {
    let mut silent_since: BTreeMap<u64, Instant> = BTreeMap::new();
    loop {
        sleep(FORMER_CHECK_INTERVAL).await;

        // An empty replica list means that the list is not known yet, so keep every member.
        let is_listed = |member: &ClusterMember| {
            let replicas = replicas.borrow();
            replicas.is_empty()
                || replicas.iter().any(|replica| {
                    replica.name == member.name || member.peer_urls.contains(&replica.url)
                })
        };
        let (listed_members, former_members): (Vec<_>, Vec<_>) =
            engine.members().into_iter().partition(is_listed);
        let is_silent = |member: &&ClusterMember| !engine.has_contact(member.id);
        if !engine.status().is_leader || listed_members.iter().any(|member| is_silent(&member)) {
            silent_since.clear();
            continue;
        }

        let silent_members: Vec<_> = former_members.iter().filter(is_silent).collect();
        silent_since.retain(|id, _| silent_members.iter().any(|member| member.id == *id));
        for member in silent_members {
            let since = silent_since.entry(member.id).or_insert_with(Instant::now);
            if since.elapsed() < FORMER_SILENCE {
                continue;
            }
            match engine.remove_member(member.id).await {
                Ok(()) => info!(
                    name = member.name,
                    "removed a former replica from the cluster"
                ),
                Err(error) => {
                    warn!(%error, name = member.name, "cannot remove a former replica, retrying");
                }
            }
        }
    }
}

/// While this replica is the Raft leader, deletes the publisher lock if its holder stops
/// responding. Runs until the future is dropped.
///
/// This makes failover a few seconds faster than waiting for the lock's lease to expire. It is safe
/// if the holder is still running, because the store then refuses the holder's writes.
pub(super) async fn release_lost_lock(engine: &Engine, client: &KvClient) {
    let mut leads_since = None;
    loop {
        sleep(LOCK_CHECK_INTERVAL).await;
        if !engine.status().is_leader {
            leads_since = None;
            continue;
        }
        // Give the other replicas time to contact a new leader before judging them unresponsive.
        if leads_since.get_or_insert_with(Instant::now).elapsed() < CONTACT_TIME {
            continue;
        }

        let key = KeyRange::Single(PUBLISHER_LOCK.as_bytes().into());
        let response = engine.read(|store| store.range(&RangeRequest::new(key)));
        let Some(lock) = response
            .ok()
            .and_then(|response| response.kvs.into_iter().next())
        else {
            continue;
        };
        let holder = engine
            .members()
            .into_iter()
            .find(|member| member.name.as_bytes() == lock.value());
        let Some(holder) = holder else { continue };
        if engine.has_contact(holder.id) {
            continue;
        }

        // The replica that holds the publisher lock may only seem unresponsive because this process
        // was paused. Confirm that this replica is still the Raft leader, and give the holder
        // another chance to respond.
        if engine.read_barrier().await.is_err() || !engine.status().is_leader {
            leads_since = None;
            continue;
        }
        sleep(RECHECK_DELAY).await;
        if engine.has_contact(holder.id) {
            continue;
        }

        // Make the deletion conditional on the lock's revision, so that a newer lock is not deleted.
        let fence = Fence {
            key: PUBLISHER_LOCK.to_owned(),
            create_revision: lock.create_revision(),
        };
        let (_sender, fence) = watch::channel(Some(fence));
        // Ignore a failure to delete the lock: either another replica now holds it, or there is no
        // quorum. The next check handles both cases.
        if client.fenced(fence).delete(PUBLISHER_LOCK).await.is_ok() {
            let holder = String::from_utf8_lossy(lock.value()).into_owned();
            warn!(
                holder,
                "the publisher does not respond, another replica takes over"
            );
        }
    }
}
