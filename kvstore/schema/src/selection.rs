//! Says which records of other clusters a reader of the store needs.
//!
//! ```text
//! policies ─► Need ─► Topic, Topic, … ─► RecordSelection ═ store ═► the matching OptionalRecords
//! ```
//!
//! A reader can do without some records until it has a use for them. These are *optional*: the
//! store delivers them only if the reader's [`RecordSelection`] has one of their [topics](Topic).
//! All other records are always delivered. See `docs/decisions/0018-records-by-interest.md`.

mod need;
mod optional_record;
mod partial_copy;
mod topic;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::need::Need;
pub use self::optional_record::{OptionalRecord, RecordTraits};
pub use self::partial_copy::{Growth, PartialCopy};
pub use self::topic::{Topic, Topics};
use crate::{Kind, Layout};

/// Stands for all clusters in a [`RecordSelection`]. No cluster can have this name.
pub const ANY_CLUSTER: &str = "*";

/// A set of optional records in other clusters. The default value selects none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RecordSelection {
    /// The topics by the name of their cluster, or under [`ANY_CLUSTER`]. No set is empty.
    topics: BTreeMap<String, Topics>,
}

/// A part of the store's keys that may contain selected records.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SelectedKeys {
    pub key: String,
    /// Whether all keys that start with `key` are meant, and not only `key` itself.
    pub is_prefix: bool,
}

/// Why a [`RecordSelection`] was refused.
#[derive(Debug, thiserror::Error)]
pub enum InvalidSelection {
    #[error("the record selection cannot be decoded: {0}")]
    Malformed(String),
    #[error(
        "the record selection has the size {0}, but at most {max} is allowed: select whole clusters instead",
        max = RecordSelection::MAX_SIZE
    )]
    TooLarge(usize),
}

impl RecordSelection {
    /// The maximum [size](Self::size) of a selection in a request. Such a selection still fits into
    /// etcd's default request size of 1.5 MiB.
    pub const MAX_SIZE: usize = 25_000;
    /// The size to which a reader [coarsens](Self::coarsen) what it wants. It leaves room for the
    /// topics that the store's client adds.
    pub const MAX_WANTED_SIZE: usize = Self::MAX_SIZE - 1000;

    /// Returns the selection of all records.
    pub fn everything() -> Self {
        Self::of(ANY_CLUSTER, Topic::All)
    }

    /// Returns the selection of one topic in `cluster`, which may be [`ANY_CLUSTER`].
    pub fn of(cluster: &str, topic: Topic<'_>) -> Self {
        let mut selection = Self::default();
        selection.insert(cluster, topic);
        selection
    }

    /// Encodes the selection as JSON.
    ///
    /// # Panics
    /// Never, because all map keys are strings.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all map keys are strings")
    }

    /// # Errors
    /// If `bytes` are malformed, or the selection is larger than [`Self::MAX_SIZE`].
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidSelection> {
        let selection: Self = serde_json::from_slice(bytes)
            .map_err(|error| InvalidSelection::Malformed(error.to_string()))?;

        match selection.size() {
            size if size > Self::MAX_SIZE => Err(InvalidSelection::TooLarge(size)),
            _ => Ok(selection),
        }
    }

    pub fn is_everything(&self) -> bool {
        self.has(ANY_CLUSTER, &Topic::All)
    }

    pub fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Returns the number of clusters and topics, in which a topic with a long name counts more
    /// than once. Each unit takes at most 52 bytes in the encoded form.
    pub fn size(&self) -> usize {
        self.topics.values().map(|topics| 1 + topics.size()).sum()
    }

    /// Returns each topic with its cluster, which may be [`ANY_CLUSTER`].
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Topic<'static>)> {
        let clusters = self.topics.iter();
        clusters.flat_map(|(cluster, topics)| topics.iter().map(|topic| (cluster.as_str(), topic)))
    }

    /// Returns the topics that are selected in `cluster`, including the topics of [`ANY_CLUSTER`].
    pub fn topics_of(&self, cluster: &str) -> impl Iterator<Item = &Topic<'static>> {
        self.sets_of(cluster).flat_map(Topics::iter)
    }

    /// Whether all records of `topic` in `cluster` are selected. Only then does the lack of such a
    /// record show that it does not exist.
    pub fn has(&self, cluster: &str, topic: &Topic<'_>) -> bool {
        self.sets_of(cluster).any(|topics| topics.has(topic))
    }

    /// Whether a reader with this selection gets an optional record.
    pub fn includes(&self, record: &OptionalRecord<'_>) -> bool {
        let mut sets = self.sets_of(record.cluster);
        sets.any(|topics| record.topics().any(|topic| topics.lists(&topic)))
    }

    /// Whether a reader with this selection gets the record with this key and value.
    pub fn delivers(&self, key: &[u8], value: &[u8]) -> bool {
        OptionalRecord::new(key, value).is_none_or(|record| self.includes(&record))
    }

    /// Whether this selection [has](Self::has) every topic of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        other
            .iter()
            .all(|(cluster, topic)| self.has(cluster, topic))
    }

    /// Returns the topics of this selection that `other` lacks.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let topics = self.iter();
        topics
            .filter(|(cluster, topic)| !other.has(cluster, topic))
            .collect()
    }

    /// Adds a topic in `cluster`, which may be [`ANY_CLUSTER`].
    pub fn insert(&mut self, cluster: &str, topic: Topic<'_>) {
        if self.has(cluster, &topic) {
            return;
        }
        if cluster == ANY_CLUSTER && topic == Topic::All {
            self.topics.clear();
        }

        let topics = self.topics.entry(cluster.to_owned()).or_default();
        topics.insert(topic);
    }

    /// Adds all topics of `other`.
    pub fn add(&mut self, other: &Self) {
        for (cluster, topic) in other.iter() {
            self.insert(cluster, topic.borrowed());
        }
    }

    /// Selects the clusters with the most topics as a whole, until the [size](Self::size) is at most
    /// `max_size`.
    pub fn coarsen(&mut self, max_size: usize) {
        while self.size() > max_size && !self.is_everything() {
            let largest = self.topics.iter().max_by_key(|(_, topics)| topics.size());
            let cluster = match largest {
                Some((cluster, topics)) if topics.size() > 1 => cluster.clone(),
                _ => ANY_CLUSTER.to_owned(),
            };
            self.insert(&cluster, Topic::All);
        }
    }

    /// Returns the parts of the store below `layout` that contain all selected records. The parts do
    /// not overlap, and are in key order.
    ///
    /// `service_owners` are the clusters that have service records there. The services of one
    /// namespace are adjacent only within each cluster.
    pub fn keys(&self, layout: Layout, service_owners: &[String]) -> Vec<SelectedKeys> {
        let mut parts = Vec::new();
        for (cluster, topic) in self.iter() {
            // A cluster's own records are selected without its name.
            if layout == Layout::Cache || cluster == ANY_CLUSTER {
                parts.extend(keys_of_topic(layout, cluster, topic, service_owners));
            }
        }

        // A prefix sorts directly before the keys that start with it.
        parts.sort_unstable_by(|left, right| {
            let by_key = left.key.cmp(&right.key);
            by_key.then(right.is_prefix.cmp(&left.is_prefix))
        });
        parts.dedup_by(|later, earlier| {
            later.key == earlier.key || (earlier.is_prefix && later.key.starts_with(&earlier.key))
        });
        parts
    }

    fn sets_of(&self, cluster: &str) -> impl Iterator<Item = &Topics> {
        let of_any_cluster = self.topics.get(ANY_CLUSTER);
        let of_cluster = match cluster {
            ANY_CLUSTER => None,
            _ => self.topics.get(cluster),
        };
        of_any_cluster.into_iter().chain(of_cluster)
    }
}

impl<'a, 'b> FromIterator<(&'a str, &'a Topic<'b>)> for RecordSelection {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a Topic<'b>)>>(topics: I) -> Self {
        let mut selection = Self::default();
        for (cluster, topic) in topics {
            selection.insert(cluster, topic.borrowed());
        }
        selection
    }
}

/// Returns the parts of the store that contain the records of one topic.
fn keys_of_topic(
    layout: Layout,
    cluster: &str,
    topic: &Topic<'_>,
    service_owners: &[String],
) -> Vec<SelectedKeys> {
    let all_of = |kind: Kind| {
        let mut key = layout.prefix_of(kind).as_str().to_owned();
        if cluster != ANY_CLUSTER {
            key = format!("{key}{cluster}/");
        }
        SelectedKeys {
            key,
            is_prefix: true,
        }
    };
    let single = |kind: Kind, name: String| {
        let folder = match (layout, cluster) {
            (Layout::Cache, ANY_CLUSTER) => return all_of(kind),
            (Layout::Cache, _) => cluster,
            _ => optional_record::OWN_IP_FOLDER,
        };
        SelectedKeys {
            key: format!("{}{folder}/{name}", layout.prefix_of(kind)),
            is_prefix: false,
        }
    };
    let services_in = |namespace: &str| -> Vec<SelectedKeys> {
        let prefix = layout.prefix_of(Kind::Services);
        let owners = service_owners.iter();
        owners
            .filter(|owner| cluster == ANY_CLUSTER || *owner == cluster)
            .map(|owner| SelectedKeys {
                key: format!("{prefix}{owner}/{namespace}/"),
                is_prefix: true,
            })
            .collect()
    };

    let mut parts = match topic {
        Topic::All => vec![all_of(Kind::Ips), all_of(Kind::Services)],
        Topic::Namespace(namespace) => [vec![all_of(Kind::Ips)], services_in(namespace)].concat(),
        Topic::ServicesIn(namespace) => services_in(namespace),
        Topic::PodsWith(_) => vec![all_of(Kind::Ips)],
        Topic::PodAt(address) => vec![single(Kind::Ips, address.to_string())],
        Topic::AllIdentities | Topic::IdentitiesIn(_) | Topic::Identity(_) => Vec::new(),
    };

    // Only the copies of identities are optional.
    if layout == Layout::Cache {
        parts.extend(match topic {
            Topic::Identity(number) => Some(single(Kind::Identities, format!("id/{number}"))),
            Topic::All | Topic::Namespace(_) | Topic::AllIdentities | Topic::IdentitiesIn(_) => {
                Some(all_of(Kind::Identities))
            }
            Topic::ServicesIn(_) | Topic::PodsWith(_) | Topic::PodAt(_) => None,
        });
    }
    parts
}
