//! Divides the clients of a name among the clusters that serve it.
//!
//! Only the clusters with the best [`Standing`] get clients. Among them, weights and the order apply as
//! they do for pods (`docs/failover.md`).

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    ClusterName, LocalService, NameHealth, NamespacedName, Ramp, ServedName,
};

use crate::{Claims, MeshView};

/// What this cluster knows about a connected cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerCondition {
    Reachable,
    /// Most nodes of this cluster lose packets on the way to it.
    Lossy,
    /// Its nodes respond, but its records are outdated.
    Stale,
    Unreachable,
}

/// How suitable a cluster is for the clients of a name. Earlier variants are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    Healthy,
    Lossy,
    Forwarding,
    Stale,
    WeightZero,
    Degraded,
    Drained,
    Down,
    Unreachable,
}

/// A cluster that serves a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub cluster: ClusterName,
    pub served: ServedName,
    pub standing: Standing,
    /// The cluster's share of the clients, in thousandths.
    pub share: u32,
    /// Clusters with a lower rank are preferred.
    rank: usize,
    weight: u32,
    /// The share of the clients that the cluster can take despite drains and failed backends, in
    /// thousandths.
    capacity: u32,
}

/// The order and the weights of a name.
struct Preferences<'a> {
    service: &'a LocalService,
    weights: BTreeMap<ClusterName, u32>,
}

impl Standing {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Lossy => "lossy",
            Self::Forwarding => "only forwards",
            Self::Stale => "stale",
            Self::WeightZero => "weight 0",
            Self::Degraded => "degraded",
            Self::Drained => "drained",
            Self::Down => "no backends",
            Self::Unreachable => "unreachable",
        }
    }

    pub const fn can_serve(self) -> bool {
        !matches!(self, Self::Down | Self::Unreachable)
    }
}

impl Claims {
    /// Adds this cluster's own rank and weight to each of its names.
    pub fn add_preferences(&mut self, mesh: &MeshView<'_>) {
        for served in self.record.names.values_mut() {
            if let Some(preferences) = Preferences::of(mesh, served) {
                served.rank = preferences.rank(mesh.cluster, mesh.cluster);
                served.weight = preferences.weights.get(mesh.cluster).copied();
            }
        }
    }
}

/// Rates the clusters that serve a name, and gives each its share. This cluster has to come first if it
/// serves the name, because its own settings decide.
pub(crate) fn select(
    mesh: &MeshView<'_>,
    clusters: Vec<(ClusterName, ServedName)>,
) -> Vec<Candidate> {
    let Some((first_cluster, first)) = clusters.first() else {
        return Vec::new();
    };
    let preferences = Preferences::of(mesh, first);
    let follows_peers = preferences.is_none() && first_cluster != mesh.cluster;

    // A cluster that only forwards needs backends somewhere. A peer without the name may have some.
    let mut reachable_peers = mesh
        .peers
        .iter()
        .filter(|(_, condition)| **condition != PeerCondition::Unreachable);
    let may_have_other_backends = clusters
        .iter()
        .any(|(name, served)| name == mesh.cluster && served.has_backends)
        || reachable_peers.any(|(peer, _)| {
            clusters
                .iter()
                .all(|(name, served)| name != peer || served.has_backends)
        });

    // If the paths to all peers are lossy, the cause may be this cluster's own uplink.
    let has_good_uplink = mesh
        .peers
        .values()
        .any(|condition| *condition == PeerCondition::Reachable);

    let mut candidates = Vec::new();
    for (cluster, served) in clusters {
        let drain_shares = served
            .services()
            .map(|service| mesh.traffic.share(service, &cluster, None, mesh.now_millis));
        let drain_share = drain_shares.min().unwrap_or(Ramp::ALL);
        let (rank, weight) = match &preferences {
            Some(own) => (
                own.rank(mesh.cluster, &cluster),
                own.weights.get(&cluster).copied(),
            ),
            None if follows_peers => (served.rank, served.weight),
            None => (0, None),
        };

        let by_health = match served.health {
            NameHealth::Serving => Standing::Healthy,
            NameHealth::Forwarding if may_have_other_backends => Standing::Forwarding,
            NameHealth::Degraded => Standing::Degraded,
            NameHealth::Forwarding | NameHealth::Down => Standing::Down,
        };
        let by_condition = match mesh.peers.get(&cluster) {
            Some(PeerCondition::Stale) => Standing::Stale,
            Some(PeerCondition::Unreachable) => Standing::Unreachable,
            Some(PeerCondition::Lossy) if has_good_uplink => Standing::Lossy,
            Some(PeerCondition::Reachable | PeerCondition::Lossy) | None => Standing::Healthy,
        };
        let by_operator = if drain_share == 0 {
            Standing::Drained
        } else if weight == Some(0) {
            Standing::WeightZero
        } else {
            Standing::Healthy
        };

        // A drained cluster gets clients only if the others are no better. The order and the weights
        // then apply as before the drains.
        let usable_share = if drain_share == 0 {
            Ramp::ALL
        } else {
            drain_share
        };

        candidates.push(Candidate {
            standing: by_health.max(by_condition).max(by_operator),
            share: 0,
            // A worse standing hides a weight of 0.
            rank: if weight == Some(0) { usize::MAX } else { rank },
            weight: weight.unwrap_or(1).max(1),
            capacity: (served.capacity.min(Ramp::ALL) * usable_share / Ramp::ALL).max(1),
            cluster,
            served,
        });
    }

    for (share, candidate) in shares(&candidates).into_iter().zip(&mut candidates) {
        candidate.share = share;
    }
    candidates
}

/// Returns the share of each candidate, in thousandths.
///
/// It is the same for both IP families. Otherwise, clients with both families would use a standby cluster
/// that is the only one with IPv6.
fn shares(candidates: &[Candidate]) -> Vec<u32> {
    let standings = candidates.iter().map(|candidate| candidate.standing);
    let best = standings.min().filter(|best| best.can_serve());

    let mut ranks: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    let mut parts = vec![0_u64; candidates.len()];
    for (index, candidate) in candidates.iter().enumerate() {
        match best {
            // The health checks may be wrong, so all clusters are better than no answer.
            None => parts[index] = 1,
            Some(best) if candidate.standing == best => {
                ranks.entry(candidate.rank).or_default().push(index);
            }
            Some(_) => {}
        }
    }

    // Each rank takes what it can, and leaves the rest to the next one.
    let mut remaining = Ramp::ALL;
    for members in ranks.into_values() {
        let capacities = members.iter().map(|index| candidates[*index].capacity);
        let taken = remaining.min(capacities.max().unwrap_or_default());
        remaining -= taken;

        let pull = |index: usize| {
            u64::from(candidates[index].weight) * u64::from(candidates[index].capacity)
        };
        let total_pull: u64 = members.iter().copied().map(pull).sum();
        for index in members {
            parts[index] = (u64::from(taken * Ramp::ALL) * pull(index)).div_ceil(total_pull);
        }
    }

    let total: u64 = parts.iter().sum();
    let thousandths = |part: u64| {
        let share = (part * u64::from(Ramp::ALL) + total / 2) / total.max(1);
        u32::try_from(share)
            .unwrap_or(Ramp::ALL)
            .max(u32::from(part > 0))
    };
    parts.into_iter().map(thousandths).collect()
}

impl<'a> Preferences<'a> {
    /// Takes the settings of the first service of the name that has any in this cluster.
    fn of(mesh: &MeshView<'a>, served: &ServedName) -> Option<Self> {
        let of_service = |name: &NamespacedName| {
            let service = mesh.services.get(name).copied()?;
            let weights = match mesh.traffic.clients.weights.get(name) {
                Some(ramps) => ramps
                    .iter()
                    .map(|(cluster, ramp)| (cluster.clone(), ramp.at(mesh.now_millis)))
                    .collect(),
                None => service.balance.weights.clone(),
            };

            let has_order =
                !service.balance.failover.order.is_empty() || service.has_relative_preference();
            (has_order || !weights.is_empty()).then_some(Self { service, weights })
        };

        served.services().find_map(of_service)
    }

    /// Clusters with a weight come before all others.
    fn rank(&self, own_cluster: &ClusterName, cluster: &ClusterName) -> usize {
        if self.weights.contains_key(cluster) {
            return 0;
        }
        1 + self.service.rank(own_cluster, cluster)
    }
}
