//! Parses a mesh file and compares it with the state of the clusters. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{anyhow, bail, ensure};
use landbridge_api::admin::{GetStatusResponse, PeerStatus};
use landbridge_output::API_VERSION;
use serde::{Deserialize, Serialize};

use crate::commands::connect::Encryption;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    api_version: Option<String>,
    kind: Option<String>,
    clusters: Vec<String>,
    /// If this field is omitted, all clusters are connected to each other.
    #[serde(default, deserialize_with = "present")]
    connections: Option<Vec<Group>>,
    encryption: Option<Encryption>,
    share_flows: Option<bool>,
    via: Option<String>,
}

/// Rejects a `connections` field without a value, which could mean either all connections or none.
fn present<'de, D: serde::Deserializer<'de>>(field: D) -> Result<Option<Vec<Group>>, D::Error> {
    let groups = Option::deserialize(field)?;
    groups.map(Some).ok_or_else(|| {
        serde::de::Error::custom("connections is empty: write [] for none, or leave it out for all")
    })
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Group {
    between: Vec<String>,
    hub: Option<String>,
    spokes: Vec<String>,
    encryption: Option<Encryption>,
    share_flows: Option<bool>,
    via: Option<String>,
}

/// The desired settings of a connection. A setting that is `None` stays unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) encryption: Option<Encryption>,
    pub(super) share_flows: Option<bool>,
    /// The transit cluster. An empty name removes it.
    pub(super) via: Option<String>,
}

/// A pair of clusters, as two indexes into [`Mesh::clusters`] in ascending order.
pub(super) type Pair = [usize; 2];

#[derive(Debug)]
pub(super) struct Mesh {
    pub(super) clusters: Vec<String>,
    pub(super) connections: BTreeMap<Pair, Settings>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Action {
    Connect,
    /// Repairs a one-sided connection, in which only one cluster lists the other as a peer, by
    /// removing that entry and connecting the clusters again.
    Repair,
    Change,
    Disconnect,
}

#[derive(Debug, Serialize)]
pub(super) struct Difference {
    #[serde(skip)]
    pub(super) pair: Pair,
    /// Whether the pair has a transit cluster at present.
    #[serde(skip)]
    pub(super) has_transit: bool,
    pub(super) action: Action,
    clusters: [String; 2],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    details: Vec<String>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = match self.action {
            Action::Connect | Action::Repair => '+',
            Action::Change => '~',
            Action::Disconnect => '-',
        };
        write!(f, "{sign} {} - {}", self.clusters[0], self.clusters[1])?;
        if self.details.is_empty() {
            Ok(())
        } else {
            write!(f, ": {}", self.details.join(", "))
        }
    }
}

fn all_pairs(count: usize) -> impl Iterator<Item = Pair> {
    (0..count).flat_map(move |first| (first + 1..count).map(move |second| [first, second]))
}

impl Group {
    /// Expands one `connections` entry of the mesh file into pairs of cluster names. `index` is the
    /// entry's index, for error messages.
    fn name_pairs(&self, index: usize) -> anyhow::Result<Vec<[&String; 2]>> {
        match (&self.between[..], &self.hub, &self.spokes[..]) {
            (between @ [_, _, ..], None, []) => Ok(all_pairs(between.len())
                .map(|pair| pair.map(|position| &between[position]))
                .collect()),
            ([], Some(hub), spokes @ [_, ..]) => {
                Ok(spokes.iter().map(|spoke| [hub, spoke]).collect())
            }
            _ => bail!(
                "connections[{index}] needs either `between` with two or more clusters, or `hub` and `spokes`"
            ),
        }
    }
}

/// Resolves the `connections` entries of a mesh file to cluster pairs and their settings. A setting
/// that an entry omits comes from `defaults`.
///
/// # Errors
/// If an entry is malformed, names an unlisted cluster, or contradicts an earlier entry.
fn resolve_connections(
    clusters: &[String],
    groups: &[Group],
    defaults: &Settings,
) -> anyhow::Result<BTreeMap<Pair, Settings>> {
    let mut connections = BTreeMap::new();
    for (index, group) in groups.iter().enumerate() {
        let via = group.via.as_ref().or(defaults.via.as_ref());
        let cluster_index = |name: &str| {
            clusters
                .iter()
                .position(|cluster| cluster == name)
                .ok_or_else(|| anyhow!("connections[{index}] has {name}: add it to clusters"))
        };

        for [near, far] in group.name_pairs(index)? {
            let near_index = cluster_index(near)?;
            let far_index = cluster_index(far)?;
            ensure!(
                near_index != far_index,
                "connections[{index}] connects {near} to itself"
            );

            let pair = [near_index.min(far_index), near_index.max(far_index)];
            let settings = Settings {
                encryption: group.encryption.or(defaults.encryption),
                share_flows: group.share_flows.or(defaults.share_flows),
                // The connections to the transit cluster itself are direct.
                via: via.filter(|via| ![near, far].contains(via)).cloned(),
            };

            let earlier_settings = connections.insert(pair, settings.clone());
            ensure!(
                earlier_settings.is_none_or(|earlier_settings| earlier_settings == settings),
                "connections[{index}] has different settings for {near} and {far} than an earlier entry: keep one of them"
            );
        }
    }
    Ok(connections)
}

impl Mesh {
    /// Parses a mesh file in YAML.
    ///
    /// # Errors
    /// Returns the first syntax or validation error in the file.
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let file: File = serde_saphyr::from_str(text).map_err(|error| anyhow!("{error}"))?;
        let File {
            api_version,
            kind,
            clusters,
            connections,
            encryption,
            share_flows,
            via,
        } = file;
        ensure!(
            api_version.is_none_or(|version| version == API_VERSION)
                && kind.is_none_or(|kind| kind == "Mesh"),
            "this is not a mesh file: it needs apiVersion {API_VERSION} and kind Mesh"
        );

        let mut seen_names = BTreeSet::new();
        if let Some(duplicate) = clusters.iter().find(|name| !seen_names.insert(*name)) {
            bail!("clusters has {duplicate} twice");
        }
        ensure!(clusters.len() >= 2, "clusters needs at least two names");

        // Without a `connections` field, every cluster is connected to every other cluster.
        let groups = connections.unwrap_or_else(|| {
            vec![Group {
                between: clusters.clone(),
                ..Group::default()
            }]
        });
        let defaults = Settings {
            encryption,
            share_flows,
            via,
        };
        let connections = resolve_connections(&clusters, &groups, &defaults)?;

        let mesh = Self {
            clusters,
            connections,
        };
        mesh.check_transit_clusters()?;
        Ok(mesh)
    }

    /// Returns the index of a cluster that the file lists.
    pub(super) fn position(&self, name: &str) -> Option<usize> {
        self.clusters.iter().position(|cluster| cluster == name)
    }

    /// Checks that the file connects both clusters of a pair directly to their transit cluster. A transit
    /// cluster that the file does not list is managed by someone else.
    fn check_transit_clusters(&self) -> anyhow::Result<()> {
        for (pair, settings) in &self.connections {
            let Some(transit) = settings.transit().and_then(|name| self.position(name)) else {
                continue;
            };

            for &end in pair {
                let leg = self.connections.get(&[end.min(transit), end.max(transit)]);
                ensure!(
                    leg.is_some_and(|leg| leg.transit().is_none()),
                    "{} and {} are connected via {via}, so connections needs a pair of {} and {via} without `via`",
                    self.clusters[pair[0]],
                    self.clusters[pair[1]],
                    self.clusters[end],
                    via = self.clusters[transit]
                );
            }
        }
        Ok(())
    }

    /// Returns the differences between the mesh file and the status that each of its clusters
    /// reports.
    pub(super) fn differences(&self, statuses: &[&GetStatusResponse]) -> Vec<Difference> {
        all_pairs(self.clusters.len())
            .filter_map(|pair| self.difference(pair, statuses))
            .collect()
    }

    /// Returns the change that one pair of clusters needs to match the mesh file, if any. `statuses`
    /// is in the order of [`Mesh::clusters`].
    fn difference(&self, pair: Pair, statuses: &[&GetStatusResponse]) -> Option<Difference> {
        let [near_index, far_index] = pair;
        let peer = |near_index: usize, far_index: usize| {
            statuses[near_index]
                .peers
                .iter()
                .find(|peer| peer.name == statuses[far_index].cluster)
        };
        let peers: Vec<&PeerStatus> = [peer(near_index, far_index), peer(far_index, near_index)]
            .into_iter()
            .flatten()
            .collect();

        // The file may call the transit cluster by the name of its kubeconfig context.
        let settings = self.connections.get(&pair);
        let transit = settings.and_then(|settings| self.position(settings.transit()?));
        let settings = settings.map(|settings| {
            let own_name = transit.map(|index| statuses[index].cluster.clone());
            Settings {
                via: own_name.or_else(|| settings.via.clone()),
                ..*settings
            }
        });

        // Connected clusters have two peer records, one in each cluster. A single record means that
        // the connection is one-sided.
        let (action, details) = match (settings, peers.len()) {
            (None, 0) => return None,
            (None, _) => (Action::Disconnect, Vec::new()),
            (Some(_), 1) => (
                Action::Repair,
                vec!["the connection is configured in only one of them".to_owned()],
            ),
            (Some(settings), 0) => (Action::Connect, settings.changes(&[])),
            (Some(settings), _) => {
                let mut changes = settings.changes(&peers);

                // Repairing a connection to the transit cluster also ends its consent.
                let has_consent = |transit, [end, other]: Pair| {
                    let other = &statuses[other].cluster;
                    let allows =
                        peer(transit, end).is_some_and(|end| end.transit_for.contains(other));
                    allows && peer(end, transit).is_some()
                };
                if let Some(transit) = transit
                    && changes.is_empty()
                    && !(has_consent(transit, pair)
                        && has_consent(transit, [far_index, near_index]))
                {
                    changes.push(format!("allow transit in {}", self.clusters[transit]));
                }

                if changes.is_empty() {
                    return None;
                }
                (Action::Change, changes)
            }
        };
        Some(Difference {
            pair,
            has_transit: peers.iter().any(|peer| peer.transit().is_some()),
            action,
            clusters: pair.map(|index| self.clusters[index].clone()),
            details,
        })
    }
}

impl Settings {
    pub(super) fn transit(&self) -> Option<&str> {
        self.via.as_deref().filter(|via| !via.is_empty())
    }

    /// Lists the settings in the mesh file that differ from what either cluster of a connection
    /// reports. If the clusters are not connected yet, lists every setting that the file specifies.
    fn changes(&self, peers: &[&PeerStatus]) -> Vec<String> {
        let differs = |is_same: &dyn Fn(&PeerStatus) -> bool| {
            peers.is_empty() || !peers.iter().all(|peer| is_same(peer))
        };

        let mut changes = Vec::new();
        if peers.iter().any(|peer| !peer.confirmed) {
            changes.push("not confirmed".to_owned());
        }
        if let Some(encryption) = self.encryption {
            let mode = if encryption == Encryption::On {
                "on"
            } else {
                "off"
            };
            if differs(&|peer| {
                peer.encryption == mode || peer.encryption.is_empty() && mode == "off"
            }) {
                changes.push(format!("encryption {mode}"));
            }
        }
        if let Some(share_flows) = self.share_flows
            && differs(&|peer| peer.reads_flows == share_flows)
        {
            changes.push(format!("shareFlows {share_flows}"));
        }
        if self.via.is_some() && differs(&|peer| peer.transit() == self.transit()) {
            changes.push(match self.transit() {
                Some(transit) => format!("via {transit}"),
                None => "no transit cluster".to_owned(),
            });
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `peers` has the names of the encrypted peers of the clusters a, b, c and d.
    fn differences(text: &str, peers: [&str; 4]) -> String {
        let peer = |name: char| PeerStatus {
            name: name.into(),
            confirmed: true,
            encryption: "on".into(),
            ..PeerStatus::default()
        };
        let status = |(name, peers): (char, &str)| GetStatusResponse {
            cluster: name.into(),
            peers: peers.chars().map(peer).collect(),
            ..GetStatusResponse::default()
        };
        let actual: Vec<_> = ('a'..).zip(peers).map(status).collect();
        let found = Mesh::parse(text)
            .unwrap()
            .differences(&Vec::from_iter(&actual));
        found
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("; ")
    }

    #[test]
    fn only_pairs_of_the_listed_clusters_change() {
        assert_eq!(
            differences("clusters: [a, b, c]", ["bd", "a", "", "a"]),
            "+ a - c; + b - c"
        );
        assert_eq!(
            differences(
                "{clusters: [a, b, c], connections: []}",
                ["bd", "a", "", "a"]
            ),
            "- a - b"
        );
        let star = "{clusters: [a, b, c, d], connections: [{hub: b, spokes: [a, c]}, {between: [b, d], encryption: off, shareFlows: true}]}";
        assert_eq!(
            differences(star, ["bc", "acd", "a", "b"]),
            "- a - c; + b - c: the connection is configured in only one of them; ~ b - d: encryption off, shareFlows true"
        );
        assert_eq!(
            differences(
                "{clusters: [a, b], encryption: on, shareFlows: false}",
                ["b", "a", "", ""]
            ),
            ""
        );
    }

    #[test]
    fn a_transit_cluster_applies_to_the_pairs_that_it_is_not_part_of() {
        assert_eq!(
            differences("{clusters: [a, b, c], via: c}", ["bc", "a", "a", ""]),
            "~ a - b: via c; + b - c"
        );
    }

    #[test]
    fn mistakes_are_named() {
        for (text, expected) in [
            (
                "{clusters: [a, b, c], connections: [{hub: a, spokes: [b, c], via: c}]}",
                "needs a pair of b and c without `via`",
            ),
            (
                "{clusters: [a, b], conections: []}",
                "unknown field `conections`",
            ),
            ("clusters: [a, b]\nconnections:\n", "write [] for none"),
            ("clusters: [a, b, a]", "has a twice"),
            (
                "{kind: Service, clusters: [a, b]}",
                "this is not a mesh file",
            ),
            (
                "{clusters: [a, b], connections: [{hub: a}]}",
                "connections[0] needs either",
            ),
            (
                "{clusters: [a, b], connections: [{hub: a, spokes: [a]}]}",
                "connects a to itself",
            ),
            (
                "{clusters: [a, b], connections: [{between: [a, c]}]}",
                "has c: add it to clusters",
            ),
            (
                "{clusters: [a, b], connections: [{between: [a, b]}, {between: [b, a], encryption: off}]}",
                "different settings for b and a",
            ),
        ] {
            let error = Mesh::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
