//! Rebuilds the zone when the store changes and once a second, and publishes this cluster's names.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use landbridge_daemon::{chain, latest};
use landbridge_dns::{Claims, LocalCluster, MeshView, PeerCondition, Zone, ZoneSettings};
use landbridge_kvstore_client::{Backoff, ClientError, KeyValue, KvClient};
use landbridge_kvstore_schema::unix_time::unix_millis;
use landbridge_kvstore_schema::{
    Area, ClientTraffic, ClusterName, DnsNames, Drains, Gateway, LandbridgeKey, LandbridgeRecord,
    LocalService, NamespacedName, NodeReport, ObjectName, Peer, Route, RoutingKey, StalePeer,
    TrafficRecords,
};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::peers::PeerStates;
use crate::store::backends::UnreachableNodes;
use crate::store::users::Admission;
use crate::store::{RecordFeed, RecordView, StoreMembers};

/// How often the zone is rebuilt without a change in the store, for gradual drains and silent peers.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a rebuild, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 9;
const MIN_PAUSE: Duration = Duration::from_millis(50);

pub(super) struct Follower {
    pub(super) cluster: ClusterName,
    pub(super) settings: Arc<ZoneSettings>,
    pub(super) store: KvClient,
    pub(super) publishers_store: KvClient,
    pub(super) is_publisher: watch::Receiver<bool>,
    pub(super) members: StoreMembers,
    pub(super) peers: RecordView<ClusterName, Peer>,
    pub(super) peer_states: PeerStates,
    pub(super) zone: watch::Sender<Option<Arc<Zone>>>,
}

/// The records on which the zone depends.
struct Feeds {
    services: RecordFeed<LocalService>,
    routing: RecordFeed<Routing>,
    reports: RecordFeed<(ObjectName, NodeReport)>,
    own_drains: RecordFeed<Drains>,
    peer_drains: RecordFeed<Drains>,
    client_traffic: RecordFeed<ClientTraffic>,
    peer_names: RecordFeed<DnsNames>,
    stale_peers: RecordFeed<()>,
}

#[derive(PartialEq)]
enum Routing {
    Gateway(NamespacedName, Gateway),
    Route(String, Route),
}

impl Follower {
    pub(super) async fn run(self, mut admission: watch::Receiver<Admission>) -> anyhow::Result<()> {
        // A store that is being rebuilt lacks names. Resolvers ask another cluster meanwhile.
        let _ = admission
            .wait_for(|admission| *admission == Admission::Everyone)
            .await;

        // The zone has to follow the peers while a write waits for a quorum.
        let (own_names, latest_names) = watch::channel(None);
        let publishing = publish(
            &self.publishers_store,
            self.is_publisher.clone(),
            latest_names,
        );

        let following = async {
            let mut feeds = Feeds::open(&self.store).await;
            loop {
                let start = Instant::now();
                self.rebuild(&feeds, &own_names);
                sleep(MIN_PAUSE.max(start.elapsed() * PAUSE_FACTOR)).await;

                tokio::select! {
                    () = feeds.changed() => {}
                    () = sleep(REFRESH_INTERVAL) => {}
                }
            }
        };

        tokio::select! {
            never = following => never,
            never = publishing => never,
        }
    }

    fn rebuild(&self, feeds: &Feeds, own_names: &watch::Sender<Option<DnsNames>>) {
        let now_millis = unix_millis(SystemTime::now());
        let services = by_name(&feeds.services, LocalService::prefix().as_str());
        let traffic = feeds.traffic(&self.cluster);

        let reports = feeds.report_summaries(&self.cluster);
        let unreachable = UnreachableNodes::new(&self.cluster, &reports);
        let is_node_out = |node: &ObjectName| {
            let mut drains = traffic.drains_of(&self.cluster);
            unreachable.contains(&self.cluster, node)
                || drains.any(|drains| {
                    drains
                        .nodes
                        .get(node)
                        .is_some_and(|ramp| ramp.at(now_millis) == 0)
                })
        };

        let mesh = MeshView {
            cluster: &self.cluster,
            services: &services,
            peers: self.peer_conditions(feeds, &reports, &unreachable),
            names_of_peers: by_name(&feeds.peer_names, DnsNames::copies().as_str()),
            traffic: &traffic,
            now_millis,
        };

        let mut claims = self.claims(feeds, &services, &is_node_out, &|node| {
            reports.contains_key(node)
        });
        claims.add_preferences(&mesh);
        own_names.send_if_modified(|names| {
            let previous = names.replace(claims.record.clone());
            previous != *names
        });

        let zone = Zone::new(Arc::clone(&self.settings), claims, &mesh);
        self.zone.send_replace(Some(Arc::new(zone)));
    }

    fn claims(
        &self,
        feeds: &Feeds,
        services: &BTreeMap<NamespacedName, &LocalService>,
        is_node_out: &dyn Fn(&ObjectName) -> bool,
        has_agent: &dyn Fn(&ObjectName) -> bool,
    ) -> Claims {
        let mut cluster = LocalCluster {
            name: &self.cluster,
            services,
            gateways: BTreeMap::new(),
            routes: Vec::new(),
            is_node_out,
            has_agent,
        };

        for record in feeds.routing.records().values() {
            match record {
                Routing::Gateway(name, gateway) => {
                    cluster.gateways.insert(name.clone(), gateway);
                }
                Routing::Route(name, route) => cluster.routes.push((name.clone(), route)),
            }
        }
        cluster.claims(&self.settings)
    }

    /// The probes of the nodes decide whether a peer is reachable. If there are no current reports, as without
    /// a quorum, only the peer's store can tell.
    fn peer_conditions(
        &self,
        feeds: &Feeds,
        reports: &BTreeMap<ObjectName, NodeReport>,
        unreachable: &UnreachableNodes<'_>,
    ) -> BTreeMap<ClusterName, PeerCondition> {
        let has_current_reports = !reports.is_empty() && self.members.has_leader();
        let stale_peers: BTreeMap<ClusterName, _> =
            by_name(&feeds.stale_peers, StalePeer::prefix().as_str());
        let states = latest(&self.peer_states);
        let peers = latest(&self.peers);

        let mut conditions = BTreeMap::new();
        for peer in peers.iter().flat_map(|peers| peers.records.keys()) {
            let has_outage = states
                .get(peer)
                .is_some_and(|state| state.borrow().outage.is_some());
            let is_unreachable = if has_current_reports {
                unreachable.contains_whole(peer)
            } else {
                has_outage
            };

            let lossy_reports = reports
                .values()
                .filter(|report| report.lossy_clusters.contains(peer));
            let is_lossy = has_current_reports && lossy_reports.count() * 2 > reports.len();

            let condition = if is_unreachable {
                PeerCondition::Unreachable
            } else if stale_peers.contains_key(peer) {
                PeerCondition::Stale
            } else if is_lossy {
                PeerCondition::Lossy
            } else {
                PeerCondition::Reachable
            };
            conditions.insert(peer.clone(), condition);
        }
        conditions
    }
}

impl Feeds {
    async fn open(store: &KvClient) -> Self {
        Self {
            services: RecordFeed::open(store, &LocalService::prefix(), decode).await,
            routing: RecordFeed::open(store, &RoutingKey::prefix(), decode_routing).await,
            reports: RecordFeed::open(store, &Area::Health.prefix(), decode_report).await,
            own_drains: RecordFeed::open(store, &Drains::key(), decode).await,
            peer_drains: RecordFeed::open(store, &Drains::copies(), decode).await,
            client_traffic: RecordFeed::open(store, &ClientTraffic::key(), decode).await,
            peer_names: RecordFeed::open(store, &DnsNames::copies(), decode).await,
            stale_peers: RecordFeed::open(store, &StalePeer::prefix(), |_| Some(())).await,
        }
    }

    /// Waits for a change, and then applies all that have arrived. This method is cancel safe.
    async fn changed(&mut self) {
        tokio::select! {
            () = self.services.changed() => {}
            () = self.routing.changed() => {}
            () = self.reports.changed() => {}
            () = self.own_drains.changed() => {}
            () = self.peer_drains.changed() => {}
            () = self.client_traffic.changed() => {}
            () = self.peer_names.changed() => {}
            () = self.stale_peers.changed() => {}
        }

        self.services.catch_up();
        self.routing.catch_up();
        self.reports.catch_up();
        self.own_drains.catch_up();
        self.peer_drains.catch_up();
        self.client_traffic.catch_up();
        self.peer_names.catch_up();
        self.stale_peers.catch_up();
    }

    fn traffic(&self, cluster: &ClusterName) -> TrafficRecords {
        let own_drains = self.own_drains.records().values();
        let drains = by_name(&self.peer_drains, Drains::copies().as_str())
            .into_iter()
            .chain(own_drains.map(|drains| (cluster.clone(), drains)));

        TrafficRecords {
            drains: drains
                .map(|(name, drains)| (name, drains.clone()))
                .collect(),
            clients: self
                .client_traffic
                .records()
                .values()
                .next()
                .cloned()
                .unwrap_or_default(),
        }
    }

    /// Only a summary says that a whole cluster is silent.
    fn report_summaries(&self, cluster: &ClusterName) -> BTreeMap<ObjectName, NodeReport> {
        let summarize = |(node, report): &(ObjectName, NodeReport)| {
            let summary = if report.is_summary {
                report.clone()
            } else {
                report.summary(cluster)
            };
            (node.clone(), summary)
        };
        self.reports.records().values().map(summarize).collect()
    }
}

/// Indexes records by the part of their keys that follows `prefix`.
fn by_name<'a, K: Ord + std::str::FromStr, T: PartialEq>(
    feed: &'a RecordFeed<T>,
    prefix: &str,
) -> BTreeMap<K, &'a T> {
    let records = feed.records().iter();
    records
        .filter_map(|(key, record)| Some((key.strip_prefix(prefix)?.parse().ok()?, record)))
        .collect()
}

fn decode<T: LandbridgeRecord>(record: &KeyValue) -> Option<T> {
    T::decode(&record.key, &record.value).ok()
}

fn decode_routing(record: &KeyValue) -> Option<Routing> {
    match RoutingKey::parse(&record.key)? {
        RoutingKey::Gateway(name) => Some(Routing::Gateway(name, decode(record)?)),
        RoutingKey::Route(name) => Some(Routing::Route(name, decode(record)?)),
        RoutingKey::Certificates(_) => None,
    }
}

fn decode_report(record: &KeyValue) -> Option<(ObjectName, NodeReport)> {
    let key = LandbridgeKey::parse(record.key.as_bytes()).ok()?;
    Some((NodeReport::node_of(&key)?, decode(record)?))
}

/// Empties the record that the cluster has published while it had a zone.
pub(super) async fn withdraw_names(
    store: KvClient,
    mut is_publisher: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let mut backoff = Backoff::default();

    // Another replica may still have a zone during an upgrade, so this repeats after each election.
    while is_publisher
        .wait_for(|is_publisher| *is_publisher)
        .await
        .is_ok()
    {
        if write_if_different(&store, &DnsNames::default())
            .await
            .is_err()
        {
            sleep(backoff.failed()).await;
        } else if is_publisher.changed().await.is_err() {
            break;
        }
    }
    pending().await
}

/// Keeps this cluster's names in the store while this replica is the publisher. Never returns.
async fn publish(
    store: &KvClient,
    mut is_publisher: watch::Receiver<bool>,
    mut names: watch::Receiver<Option<DnsNames>>,
) -> anyhow::Result<()> {
    let mut backoff = Backoff::default();

    loop {
        let record = names.borrow_and_update().clone();
        let may_write = *is_publisher.borrow_and_update();

        if may_write
            && let Some(record) = &record
            && let Err(error) = write_if_different(store, record).await
        {
            warn!(
                error = chain(&error),
                "cannot publish the DNS names, retrying"
            );
            sleep(backoff.failed()).await;
            continue;
        }
        backoff = Backoff::default();

        tokio::select! {
            Ok(()) = names.changed() => {}
            Ok(()) = is_publisher.changed() => {}
            else => return pending().await,
        }
    }
}

/// Writes this cluster's record. A cluster that has never had a zone needs none.
async fn write_if_different(store: &KvClient, names: &DnsNames) -> Result<(), ClientError> {
    let key = DnsNames::key().to_string();
    let value = names.encode();

    let is_current = match store.get(&key).await? {
        Some(stored) => *stored.value == *value,
        None => *names == DnsNames::default(),
    };
    if !is_current {
        store.put(&key, value, None).await?;
    }
    Ok(())
}
