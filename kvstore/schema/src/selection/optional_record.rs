//! Recognizes the records that a reader gets only if it has selected them.
//!
//! | record | is optional if | a reader without it |
//! |---|---|---|
//! | address of a pod | the address is in its node's pod CIDR | reaches the pod as an unknown pod of its cluster |
//! | identity of a peer | the identity has a namespace | matches no selector against the identity, and deny rules fail closed |
//! | service | always | has no backends of that service in that cluster |

use std::net::IpAddr;

use super::{ANY_CLUSTER, Topic};
use crate::cilium::IpIdentityPair;
use crate::{NAMESPACE_LABEL, NumericIdentity};

const COPIED_IPS: &str = "cilium/cache/ip/v1/";
const COPIED_IDENTITIES: &str = "cilium/cache/identities/v1/";
const COPIED_SERVICES: &str = "cilium/cache/services/v1/";
const OWN_IPS: &str = "cilium/state/ip/v1/";
const OWN_SERVICES: &str = "cilium/state/services/v1/";

/// The name of a Kubernetes namespace is a DNS label (RFC 1123).
const MAX_NAMESPACE_BYTES: usize = 63;

/// The key segment that a cluster's own IP records have in place of the cluster's name.
pub(super) const OWN_IP_FOLDER: &str = "default";

/// The properties by which an optional record can be selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalRecord<'a> {
    /// The peer from which the record was copied, or [`ANY_CLUSTER`] for a record that a cluster
    /// publishes about itself.
    pub cluster: &'a str,
    namespace: &'a str,
    subject: Subject,
}

/// What the value of an optional record says about its topics. Together with the key, that is
/// enough to decide later whether another selection includes the record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordTraits {
    namespace: Box<str>,
    /// The identity of a pod, or `None` for other records.
    identity: Option<NumericIdentity>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Pod {
        address: IpAddr,
        identity: NumericIdentity,
    },
    Identity(NumericIdentity),
    Service,
}

/// What the key of a record says about its topics.
#[derive(Clone, Copy)]
enum KeySubject<'a> {
    Pod(IpAddr),
    Identity(NumericIdentity),
    Service { namespace: &'a str },
}

impl<'a> OptionalRecord<'a> {
    /// Returns `None` unless `key` and `value` are an optional record.
    ///
    /// The record is not validated, because the store calls this for every record that it scans.
    pub fn new(key: &'a [u8], value: &'a [u8]) -> Option<Self> {
        let (cluster, key_subject) = parse_key(str::from_utf8(key).ok()?)?;

        let (namespace, subject) = match key_subject {
            KeySubject::Pod(address) => {
                let (identity, namespace) = IpIdentityPair::owner_if_in_pod_cidr(value)?;
                (namespace, Subject::Pod { address, identity })
            }
            KeySubject::Identity(number) => (namespace_label(value)?, Subject::Identity(number)),
            KeySubject::Service { namespace } => (namespace, Subject::Service),
        };

        // Readers keep the namespace of each record, so a peer must not be able to make it large.
        (namespace.len() <= MAX_NAMESPACE_BYTES).then_some(Self {
            cluster,
            namespace,
            subject,
        })
    }

    /// Restores a record from its key and its [traits](Self::traits).
    pub fn with_traits(key: &'a str, traits: &'a RecordTraits) -> Option<Self> {
        let (cluster, key_subject) = parse_key(key)?;

        let subject = match key_subject {
            KeySubject::Pod(address) => Subject::Pod {
                address,
                identity: traits.identity?,
            },
            KeySubject::Identity(number) => Subject::Identity(number),
            KeySubject::Service { .. } => Subject::Service,
        };
        Some(Self {
            cluster,
            namespace: &traits.namespace,
            subject,
        })
    }

    /// Whether a record with this key can be optional. That is cheaper to find out than [`Self::new`].
    pub fn may_have_key(key: &[u8]) -> bool {
        let prefixes = [
            COPIED_IPS,
            COPIED_IDENTITIES,
            COPIED_SERVICES,
            OWN_IPS,
            OWN_SERVICES,
        ];
        prefixes
            .iter()
            .any(|prefix| key.starts_with(prefix.as_bytes()))
    }

    /// Whether the topics of a record with this key depend on its value, so that a reader may get
    /// one version of the record without the previous version.
    pub fn has_topics_in_value(key: &[u8]) -> bool {
        let is_service = [COPIED_SERVICES, OWN_SERVICES]
            .iter()
            .any(|prefix| key.starts_with(prefix.as_bytes()));
        Self::may_have_key(key) && !is_service
    }

    pub fn traits(&self) -> RecordTraits {
        let identity = match self.subject {
            Subject::Pod { identity, .. } => Some(identity),
            Subject::Identity(_) | Subject::Service => None,
        };
        RecordTraits {
            namespace: self.namespace.into(),
            identity,
        }
    }

    /// Returns the address, if this is the record of a pod.
    pub const fn pod_address(&self) -> Option<IpAddr> {
        match self.subject {
            Subject::Pod { address, .. } => Some(address),
            Subject::Identity(_) | Subject::Service => None,
        }
    }

    /// Returns all topics that include this record, at most five.
    pub fn topics(&self) -> impl Iterator<Item = Topic<'a>> + use<'a> {
        let namespace = || self.namespace.into();
        let own_topics = match self.subject {
            Subject::Pod { address, identity } => [
                Some(Topic::PodAt(address)),
                Some(Topic::PodsWith(identity.0)),
                None,
            ],
            Subject::Identity(number) => [
                Some(Topic::Identity(number.0)),
                Some(Topic::IdentitiesIn(namespace())),
                Some(Topic::AllIdentities),
            ],
            Subject::Service => [Some(Topic::ServicesIn(namespace())), None, None],
        };

        let wider_topics = [Topic::Namespace(namespace()), Topic::All];
        own_topics.into_iter().flatten().chain(wider_topics)
    }
}

/// Returns the cluster and the subject of a key, or `None` if its record is never optional.
fn parse_key(key: &str) -> Option<(&str, KeySubject<'_>)> {
    let split = |prefix| key.strip_prefix(prefix)?.split_once('/');
    let pod = |address: &str| address.parse().ok().map(KeySubject::Pod);
    let service = |name| {
        let (namespace, _) = str::split_once(name, '/')?;
        Some(KeySubject::Service { namespace })
    };

    if let Some((cluster, address)) = split(COPIED_IPS) {
        Some((cluster, pod(address)?))
    } else if let Some((cluster, name)) = split(COPIED_IDENTITIES) {
        let number = name.strip_prefix("id/")?.parse().ok()?;
        Some((cluster, KeySubject::Identity(NumericIdentity(number))))
    } else if let Some((cluster, name)) = split(COPIED_SERVICES) {
        Some((cluster, service(name)?))
    } else if let Some((OWN_IP_FOLDER, address)) = split(OWN_IPS) {
        Some((ANY_CLUSTER, pod(address)?))
    } else {
        let (_, name) = split(OWN_SERVICES)?;
        Some((ANY_CLUSTER, service(name)?))
    }
}

/// Returns the namespace in the value of an identity record, which is a list of `source:key=value;`.
fn namespace_label(value: &[u8]) -> Option<&str> {
    let mut labels = str::from_utf8(value).ok()?.split_terminator(';');

    labels.find_map(|label| {
        let (_source, key_and_value) = label.split_once(':')?;
        key_and_value
            .strip_prefix(NAMESPACE_LABEL)?
            .strip_prefix('=')
    })
}
