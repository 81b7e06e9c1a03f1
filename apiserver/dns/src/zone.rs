//! The content of the zone at one moment, and the search for a name in it.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    ClusterName, DnsNames, DnsTarget, HostName, LocalService, NamespacedName, TrafficRecords,
};

use crate::problems::Problems;
use crate::selection::select;
use crate::settings::{ancestors, patterns_for};
use crate::{Candidate, Claims, NameServer, PeerCondition, ZoneSettings};

/// What the choice of clusters depends on, apart from this cluster's own names.
pub struct MeshView<'a> {
    pub cluster: &'a ClusterName,
    pub services: &'a BTreeMap<NamespacedName, &'a LocalService>,
    /// All connected clusters.
    pub peers: BTreeMap<ClusterName, PeerCondition>,
    pub names_of_peers: BTreeMap<ClusterName, &'a DnsNames>,
    pub traffic: &'a TrafficRecords,
    /// The time since the Unix epoch, for gradual drains and weights.
    pub now_millis: i64,
}

#[derive(Debug)]
pub struct Zone {
    pub(crate) settings: Arc<ZoneSettings>,
    /// The clusters that serve each name.
    pub names: BTreeMap<HostName, Vec<Candidate>>,
    /// Sentences that say which names are not answered, or have no healthy cluster.
    pub problems: Vec<String>,
    /// The names that exist only because there are names below them. Resolvers take NXDOMAIN to mean that
    /// nothing exists below a name (RFC 8020).
    branches: BTreeSet<String>,
}

/// What a zone has for a name.
pub(crate) enum Found<'a> {
    Clusters {
        /// The name itself, or the wildcard that has matched it.
        pattern: &'a HostName,
        candidates: &'a [Candidate],
    },
    NameServer(&'a NameServer),
    /// The name exists, but has no address.
    Branch,
    Nothing,
}

impl Zone {
    pub fn new(settings: Arc<ZoneSettings>, claims: Claims, mesh: &MeshView<'_>) -> Self {
        let mut problems = claims.problems;

        let mut clusters: BTreeMap<HostName, Vec<_>> = BTreeMap::new();
        for (name, served) in claims.record.names {
            clusters.insert(name, vec![(mesh.cluster.clone(), served)]);
        }

        for (peer, record) in &mesh.names_of_peers {
            if !mesh.peers.contains_key(peer) {
                continue;
            }

            // A peer may have another zone.
            let names = record.names.iter();
            for (name, served) in names.filter(|(name, _)| settings.contains(name.as_str())) {
                let owner = settings.owner_of(name.as_str());
                let is_alias_at_apex =
                    *name == settings.apex && matches!(served.target, DnsTarget::Alias(_));

                if !owner.is_some_and(|owner| owner.allows(&served.namespace, peer)) {
                    problems.push(&served.namespace, format!(
                        "cluster {peer} serves the DNS name {name} for namespace {}, which does not own it there \
                         according to this cluster; configure the same owners in both clusters",
                        served.namespace
                    ));
                } else if !is_alias_at_apex {
                    if record.ttl_seconds > settings.ttl_seconds {
                        problems.push(&served.namespace, format!(
                            "cluster {peer} has a TTL of {} s, for which a drain of this cluster does not wait; \
                             configure the same TTL in both clusters",
                            record.ttl_seconds
                        ));
                    }

                    let entry = clusters.entry(name.clone()).or_default();
                    entry.push((peer.clone(), served.clone()));
                }
            }
        }

        let names: BTreeMap<_, _> = clusters
            .into_iter()
            .map(|(name, clusters)| (name, select(mesh, clusters)))
            .collect();

        let name_servers = settings.name_servers.iter().map(|server| &server.name);
        let branches = names
            .keys()
            .chain(name_servers)
            .flat_map(|name| ancestors(name.as_str()))
            .chain([settings.apex.as_str()])
            .map(str::to_owned)
            .collect();

        add_outages(&names, &mut problems);
        add_alias_loops(&names, &mut problems);
        Self {
            problems: problems.summary(),
            settings,
            names,
            branches,
        }
    }

    pub fn ttl_seconds(&self) -> u32 {
        self.settings.ttl_seconds
    }

    /// Looks up a name in the zone, which is in lower case and has no final dot.
    pub(crate) fn find(&self, name: &str) -> Found<'_> {
        if let Some(server) = self.settings.name_server(name) {
            return Found::NameServer(server);
        }

        // A wildcard does not reach into the names of another owner.
        let owner = self.settings.owner_of(name);
        let served = patterns_for(name)
            .find_map(|pattern| self.names.get_key_value(pattern.as_str()))
            .filter(|(pattern, _)| {
                let owners = owner.zip(self.settings.owner_of(pattern.as_str()));
                owners.is_some_and(|(one, other)| {
                    one.namespace == other.namespace && one.clusters.is_superset(&other.clusters)
                })
            });

        match served {
            Some((pattern, candidates)) => Found::Clusters {
                pattern,
                candidates,
            },
            None if self.branches.contains(name) => Found::Branch,
            None => Found::Nothing,
        }
    }
}

fn add_outages(names: &BTreeMap<HostName, Vec<Candidate>>, problems: &mut Problems) {
    for (name, candidates) in names {
        if let Some(first) = candidates.first()
            && !candidates
                .iter()
                .any(|candidate| candidate.standing.can_serve())
        {
            let text = format!(
                "no cluster is healthy for the DNS name {name}, so it points to all of them"
            );
            problems.push(&first.served.namespace, text);
        }
    }
}

/// Reports the names that lead back to themselves through other names of the zone.
fn add_alias_loops(names: &BTreeMap<HostName, Vec<Candidate>>, problems: &mut Problems) {
    /// Bounds the work for each name. Resolvers give up after about as many aliases.
    const MAX_LOOP_LEN: usize = 16;

    let alias_of = |name: &&HostName| {
        let candidates = names.get(*name)?.iter();
        let mut used = candidates.filter(|candidate| candidate.share > 0);
        used.find_map(|candidate| match &candidate.served.target {
            DnsTarget::Alias(alias) => Some(alias),
            DnsTarget::Addresses(_) => None,
        })
    };

    for (name, candidates) in names {
        let mut aliases = iter::successors(alias_of(&name), alias_of).take(MAX_LOOP_LEN);
        if let Some(first) = candidates.first()
            && aliases.any(|alias| alias == name)
        {
            let text = format!(
                "the aliases of the DNS name {name} lead back to it; set landbridge.io/dns-target to a load balancer"
            );
            problems.push(&first.served.namespace, text);
        }
    }
}

/// The records of one answer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Choice<'a> {
    Addresses(Vec<IpAddr>),
    Alias(&'a HostName),
}

/// Chooses the records of one answer.
///
/// Clusters with equal shares are all in the answer, so that a client can try another one by itself.
/// Other shares can be expressed only by drawing one cluster for each answer.
pub(crate) fn choose(candidates: &[Candidate], is_ipv4: bool, random: u32) -> Choice<'_> {
    let has_family = |candidate: &&Candidate| match &candidate.served.target {
        DnsTarget::Alias(_) => true,
        DnsTarget::Addresses(addresses) => addresses.iter().any(|ip| ip.is_ipv4() == is_ipv4),
    };
    let used = candidates.iter().filter(|candidate| candidate.share > 0);
    let mut chosen: Vec<_> = used.filter(has_family).collect();

    let can_combine = chosen.iter().all(|candidate| {
        candidate.share == chosen[0].share
            && matches!(candidate.served.target, DnsTarget::Addresses(_))
    });
    if !can_combine {
        let total: u32 = chosen.iter().map(|candidate| candidate.share).sum();
        let mut end = 0;
        let drawn = chosen.iter().copied().find(|candidate| {
            end += candidate.share;
            random % total < end
        });
        chosen = drawn.into_iter().collect();
    }

    let mut addresses = BTreeSet::new();
    for candidate in chosen {
        match &candidate.served.target {
            DnsTarget::Alias(alias) => return Choice::Alias(alias),
            DnsTarget::Addresses(all) => {
                addresses.extend(all.iter().filter(|address| address.is_ipv4() == is_ipv4));
            }
        }
    }

    // Most clients use the first address.
    let mut addresses = Vec::from_iter(addresses);
    let first = (random >> 16) as usize % addresses.len().max(1);
    addresses.rotate_left(first);
    addresses.truncate(DnsTarget::MAX_ADDRESSES);
    Choice::Addresses(addresses)
}
