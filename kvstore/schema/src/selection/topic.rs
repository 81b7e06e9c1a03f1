//! The groups of optional records that a reader can select within one cluster.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A name counts once more in the size of a selection for this many bytes.
const NAME_BYTES_PER_UNIT: usize = 32;

/// A group of [optional records](super::OptionalRecord) in one cluster.
///
/// A store refuses a selection with a topic that it does not know, and the store may belong to a
/// peer with an older version. So a new topic also needs a new field in the requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Topic<'a> {
    /// All pods, identities and services.
    All,
    /// The pods, identities and services of a namespace.
    Namespace(Cow<'a, str>),
    AllIdentities,
    /// The identities of a namespace.
    IdentitiesIn(Cow<'a, str>),
    /// The labels of the identity with this number, but not its pods.
    Identity(u32),
    /// The pods that have the identity with this number.
    PodsWith(u32),
    /// The pod that has this address.
    PodAt(IpAddr),
    /// The services of a namespace, with their backends.
    ServicesIn(Cow<'a, str>),
}

/// A set of topics in one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Topics(BTreeSet<Topic<'static>>);

impl Topic<'_> {
    /// Returns the same topic without copying its name.
    pub fn borrowed(&self) -> Topic<'_> {
        self.map_name(Cow::Borrowed)
    }

    /// Whether the topic lists the identities among which label selectors look for their matches.
    pub const fn lists_identities(&self) -> bool {
        matches!(
            self,
            Self::All | Self::Namespace(_) | Self::AllIdentities | Self::IdentitiesIn(_)
        )
    }

    fn into_owned(self) -> Topic<'static> {
        self.map_name(|name| name.to_owned().into())
    }

    fn map_name<'own, 'new>(
        &'own self,
        convert: impl FnOnce(&'own str) -> Cow<'new, str>,
    ) -> Topic<'new> {
        match self {
            Self::All => Topic::All,
            Self::Namespace(name) => Topic::Namespace(convert(name)),
            Self::AllIdentities => Topic::AllIdentities,
            Self::IdentitiesIn(name) => Topic::IdentitiesIn(convert(name)),
            Self::Identity(number) => Topic::Identity(*number),
            Self::PodsWith(number) => Topic::PodsWith(*number),
            Self::PodAt(address) => Topic::PodAt(*address),
            Self::ServicesIn(name) => Topic::ServicesIn(convert(name)),
        }
    }

    fn namespace(&self) -> Option<&str> {
        match self {
            Self::Namespace(name) | Self::IdentitiesIn(name) | Self::ServicesIn(name) => Some(name),
            _ => None,
        }
    }
}

impl Topics {
    pub fn iter(&self) -> impl Iterator<Item = &Topic<'static>> {
        self.0.iter()
    }

    /// Whether the set has `topic`, or a wider topic that includes all of its records.
    ///
    /// [`Topic::AllIdentities`] does not stand for [`Topic::IdentitiesIn`], because only the latter
    /// makes the store [copy](Topic::to_copy) the namespace from its peers.
    pub fn has(&self, topic: &Topic<'_>) -> bool {
        let is_in_namespace = topic
            .namespace()
            .is_some_and(|name| self.lists(&Topic::Namespace(name.into())));
        let is_identity = matches!(topic, Topic::Identity(_));

        self.lists(&Topic::All)
            || self.lists(topic)
            || is_in_namespace
            || (is_identity && self.lists(&Topic::AllIdentities))
    }

    /// Adds `topic`, unless the set [has](Self::has) it.
    pub fn insert(&mut self, topic: Topic<'_>) {
        if self.has(&topic) {
            return;
        }
        if topic == Topic::All {
            self.0.clear();
        }

        self.0.insert(topic.into_owned());
    }

    /// Whether exactly this topic is in the set.
    pub(super) fn lists<'a>(&'a self, topic: &Topic<'a>) -> bool {
        let topics: &BTreeSet<Topic<'a>> = &self.0;
        topics.contains(topic)
    }

    pub(super) fn size(&self) -> usize {
        let name_lengths = self
            .iter()
            .map(|topic| topic.namespace().map_or(0, str::len));
        name_lengths.map(|len| 1 + len / NAME_BYTES_PER_UNIT).sum()
    }
}

impl<'a> FromIterator<Topic<'a>> for Topics {
    fn from_iter<I: IntoIterator<Item = Topic<'a>>>(topics: I) -> Self {
        let mut set = Self::default();
        for topic in topics {
            set.insert(topic);
        }
        set
    }
}
