//! Follows what this cluster needs from its peers, wherever its pods run and whatever they call.

use std::collections::BTreeSet;

use landbridge_kvstore_client::{KeyValue, KvClient};
use landbridge_kvstore_schema::{
    ANY_CLUSTER, AuthenticationRules, ClusterName, Keyspace, Kind, LandbridgeRecord as _,
    LocalService, NamespacedName, Need, Policy, RecordSelection, Selector, Topic,
};

use super::WantedRecords;
use crate::store::RecordFeed;

/// So many selectors are matched against the identities of all peers. For further selectors, the
/// clusters that they may select are copied completely.
const MAX_SELECTORS: usize = 256;

/// The records of the local store from which needs arise.
pub(super) struct StandingNeeds {
    policies: RecordFeed<Vec<Need>>,
    /// The mTLS rules of peers. A client has to know the servers that such a rule protects.
    authentication_rules: RecordFeed<Vec<Need>>,
    global_services: RecordFeed<RecordSelection>,
}

impl StandingNeeds {
    /// Waits until `cluster` has published its records, and reads them. Before that, a new or
    /// rebuilt store would seem to need nothing.
    pub(super) async fn open(store: &KvClient, cluster: &ClusterName) -> Self {
        let canary = Keyspace::state(cluster.clone()).canary(Kind::Services);
        let mut canaries = RecordFeed::open(store, &canary, |_| Some(())).await;
        while !canaries.records().contains_key(&canary) {
            canaries.changed().await;
        }

        let rules = AuthenticationRules::copies();
        Self {
            policies: RecordFeed::open(store, &Policy::prefix(), needs_of_policy).await,
            authentication_rules: RecordFeed::open(store, &rules, needs_of_rules).await,
            global_services: RecordFeed::open(store, &LocalService::prefix(), backends_of).await,
        }
    }

    /// Waits until the needs may have changed. Cancel safe.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            () = self.policies.changed() => {}
            () = self.authentication_rules.changed() => {}
            () = self.global_services.changed() => {}
        }
    }

    /// Adds the selectors that need pods in any namespace of a peer to `selectors`, and the other
    /// records that are needed now to `wanted`.
    pub(super) fn collect(
        &mut self,
        is_peer: impl Fn(&ClusterName) -> bool + Copy,
        selectors: &mut BTreeSet<Selector>,
        wanted: &mut WantedRecords,
    ) {
        // Services come first, because a tenant's policies can use up the limit on namespaces.
        self.global_services.catch_up();
        for backends in self.global_services.records().values() {
            wanted.add(backends, is_peer);
        }

        // In one selection, a whole cluster would replace the namespaces that are needed from it.
        let mut namespaces = RecordSelection::default();
        let mut whole_clusters = RecordSelection::default();

        for feed in [&mut self.policies, &mut self.authentication_rules] {
            feed.catch_up();
            for need in feed.records().values().flatten() {
                match need.selector_across_namespaces(is_peer) {
                    Some(selector) if selectors.contains(selector) => {}
                    Some(selector) if selectors.len() < MAX_SELECTORS => {
                        selectors.insert(selector.clone());
                    }
                    Some(selector) => {
                        Need::Clusters(selector.clone()).add_topics(is_peer, &mut whole_clusters);
                    }
                    None if matches!(need, Need::Clusters(_)) => {
                        need.add_topics(is_peer, &mut whole_clusters);
                    }
                    None => need.add_topics(is_peer, &mut namespaces),
                }
            }
        }

        wanted.add(&namespaces, is_peer);
        wanted.add(&whole_clusters, is_peer);
    }
}

/// Returns `None` for a policy that cannot be read. It allows nothing, so it needs nothing.
fn needs_of_policy(record: &KeyValue) -> Option<Vec<Need>> {
    let policy = Policy::decode(&record.key, &record.value).ok()?;
    Some(Need::of_policy(&policy)).filter(|needs| !needs.is_empty())
}

fn needs_of_rules(record: &KeyValue) -> Option<Vec<Need>> {
    let (_, peer) = record.key.rsplit_once('/')?;
    let in_peer = Selector::of_cluster(&peer.parse().ok()?);
    let rules = AuthenticationRules::decode(&record.key, &record.value).ok()?;

    let needs = rules.rules.into_iter().map(|rule| {
        let mut servers = rule.subject;
        servers.expressions.extend_from_slice(&in_peer.expressions);
        Need::of_pods(servers)
    });
    Some(needs.collect())
}

fn backends_of(record: &KeyValue) -> Option<RecordSelection> {
    let path = record.key.strip_prefix(LocalService::prefix().as_str())?;
    let (namespace, name) = path.split_once('/')?;
    let name = NamespacedName::new(namespace, name).ok()?;
    let service = LocalService::decode(&record.key, &record.value).ok()?;

    let backends = Topic::ServicesIn(namespace.into());
    service
        .uses_peers(&name)
        .then(|| RecordSelection::of(ANY_CLUSTER, backends))
}
