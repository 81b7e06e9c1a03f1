//! Adapts the published service records while a connected cluster runs Cilium.
//!
//! - Endpoint slices are published too, because Cilium after 1.20 reads them instead of services.
//! - Cilium does not support drains, so drained backends are hidden from it. If that would hide
//!   all backends of a service for which a Cilium cluster has none of its own, they stay visible,
//!   because that cluster's clients would have nothing to fall back on.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_client::{KeyValue, KvClient};
use landbridge_kvstore_schema::{
    ClusterName, Drains, Kind, LandbridgeRecord, Layout, NamespacedName, ObjectName, RecordName,
};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::store::{PeerExports, RecordFeed};

/// The timestamp used to decide which backends count as drained for Cilium clusters. It is earlier
/// than the start of any drain, so a gradual drain hides no backends from Cilium until the
/// apiserver records the drain as complete.
const SETTLED: i64 = i64::MIN;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CiliumPeers {
    /// Whether any connected cluster runs Cilium.
    pub exist: bool,
    /// The traffic drains that are configured in this cluster. Empty if no peer runs Cilium.
    pub drains: Drains,
    /// The mesh-wide names of the services that have no backends in at least one Cilium cluster.
    pub without_backends: BTreeSet<NamespacedName>,
}

impl CiliumPeers {
    /// Returns the IPs of the drained backends of a service, which are hidden from Cilium clusters.
    /// `backends` lists every backend of the service with its node.
    pub(super) fn withheld<'a>(
        &self,
        service: &NamespacedName,
        backends: impl Iterator<Item = (IpAddr, Option<&'a ObjectName>)> + Clone,
    ) -> BTreeSet<IpAddr> {
        let is_drained = |node| self.drains.share(service, node, SETTLED) == 0;
        let are_last_resort = backends.clone().all(|(_, node)| is_drained(node))
            && self.without_backends.contains(&service.shared_name());
        let is_withheld = |node| {
            if are_last_resort {
                self.drains.removes(service, node, SETTLED)
            } else {
                is_drained(node)
            }
        };
        backends
            .filter(|(_, node)| is_withheld(*node))
            .map(|(address, _)| address)
            .collect()
    }
}

/// Watches the store for traffic drains and for peer services without backends. Together they
/// decide which backends [`CiliumPeers`] hides from Cilium clusters.
pub(super) struct CiliumWatch {
    drains: RecordFeed<Drains>,
    /// The services of peers that have no backends. They are watched only while a drain is active.
    empty_services: Option<RecordFeed<(ClusterName, NamespacedName)>>,
}

impl CiliumWatch {
    pub(super) async fn open(client: &KvClient) -> Self {
        // Keep only the fields of the drain record that decide which backends are hidden. The other
        // fields change more often, and each change would recompute all services.
        let decode = |key_value: &KeyValue| {
            let Drains {
                cluster,
                nodes,
                services,
                forced,
                forced_on_nodes,
                ..
            } = Drains::decode(&key_value.key, &key_value.value).ok()?;
            Some(Drains {
                cluster,
                nodes,
                services,
                forced,
                forced_on_nodes,
                ..Drains::default()
            })
        };
        Self {
            drains: RecordFeed::open(client, &Drains::key(), decode).await,
            empty_services: None,
        }
    }

    /// Waits until the local traffic drains, or the peer services without backends, change. This
    /// method is cancel safe.
    pub(super) async fn changed(&mut self) {
        match &mut self.empty_services {
            Some(empty) => {
                tokio::select! { () = empty.changed() => {}, () = self.drains.changed() => {} }
            }
            None => self.drains.changed().await,
        }
    }

    /// Returns the local traffic drains and the services without backends in a Cilium cluster,
    /// which decide which backends are hidden from Cilium. Starts watching the services of peers
    /// when a drain begins, and stops when no drain is left.
    pub(super) async fn read(&mut self, client: &KvClient, mesh: &PeerExports) -> CiliumPeers {
        let cilium_clusters: BTreeSet<_> = mesh
            .peers()
            .filter(|(_, peer)| peer.is_cilium)
            .map(|(name, _)| name)
            .collect();

        let drains = if cilium_clusters.is_empty() {
            None
        } else {
            self.drains
                .records()
                .values()
                .find(|drains| !drains.is_empty())
                .cloned()
        };
        if drains.is_none() {
            self.empty_services = None;
        } else if self.empty_services.is_none() {
            self.empty_services = Some(
                RecordFeed::open(
                    client,
                    &Layout::Cache.prefix_of(Kind::Services),
                    empty_service,
                )
                .await,
            );
        }

        let empty_services = self
            .empty_services
            .iter()
            .flat_map(|feed| feed.records().values());
        CiliumPeers {
            exist: !cilium_clusters.is_empty(),
            drains: drains.unwrap_or_default(),
            without_backends: empty_services
                .filter(|(cluster, _)| cilium_clusters.contains(cluster))
                .map(|(_, name)| name.clone())
                .collect(),
        }
    }
}

fn empty_service(key_value: &KeyValue) -> Option<(ClusterName, NamespacedName)> {
    #[derive(Deserialize)]
    #[expect(clippy::zero_sized_map_values, reason = "JSON has an object there")]
    struct Record {
        backends: Option<BTreeMap<String, IgnoredAny>>,
    }
    let (keyspace, RecordName::Service(name)) = Layout::Cache.parse(&key_value.key)? else {
        return None;
    };
    let record: Record = serde_json::from_slice(&key_value.value).ok()?;
    record
        .backends
        .is_none_or(|backends| backends.is_empty())
        .then_some((keyspace.cluster, name))
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::Ramp;

    use super::*;

    #[test]
    fn cilium_keeps_drained_backends_only_as_its_last_ones() {
        let (service, nodes) = (
            "shop/web".parse().unwrap(),
            ["n1", "n2"].map(|name| ObjectName::new(name).unwrap()),
        );
        let withheld = |peers: &CiliumPeers| {
            let backends = nodes
                .iter()
                .zip(1..)
                .map(|(node, host)| (IpAddr::from([10, 1, 0, host]), Some(node)));
            peers.withheld(&service, backends).len()
        };
        let mut peers = CiliumPeers {
            exist: true,
            ..CiliumPeers::default()
        };
        peers.drains.cluster = Some(Ramp {
            start: 1,
            end: 2,
            from: Ramp::ALL,
            to: 0,
        });
        assert_eq!(
            withheld(&peers),
            0,
            "Cilium has no weights, so it follows at the end"
        );
        peers.drains.cluster = Some(Ramp::constant(0));
        assert_eq!(withheld(&peers), 2);
        peers.without_backends.insert(service.clone());
        assert_eq!(withheld(&peers), 0);
        peers.drains.forced.insert(service.clone());
        assert_eq!(withheld(&peers), 2);
        peers.drains = Drains {
            nodes: [(nodes[0].clone(), Ramp::constant(0))].into(),
            ..Drains::default()
        };
        assert_eq!(withheld(&peers), 1);
    }
}
