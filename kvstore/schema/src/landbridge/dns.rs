//! The DNS names under which external clients reach a cluster.
//!
//! ```text
//! landbridge/shared/dns-names              DnsNames   the names that this cluster serves
//! landbridge/local/peer-dns-names/<peer>   DnsNames   copy of the peer's record
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{LandbridgeRecord, folder, is_default, key};
use crate::{
    Area, ClusterName, Excerpt, KeyPrefix, LandbridgeKey, NamespacedName, ObjectName, RecordError,
    Rejection,
};

const PEER_FOLDER: &str = "peer-dns-names";

/// A host name in lower case and without a final dot, such as `shop.example.com`. Its first label may
/// be the wildcard `*`, which stands for one or more labels, as in the Gateway API.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct HostName(String);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid host name {0}, use labels of up to 63 letters, digits and hyphens, as in shop.example.com"
)]
pub struct InvalidHostName(Excerpt);

impl HostName {
    /// The limits of RFC 1035, section 2.3.4, for a name in text form.
    const MAX_BYTES: usize = 253;
    const MAX_LABEL_BYTES: usize = 63;

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_wildcard(&self) -> bool {
        self.0.starts_with('*')
    }
}

impl FromStr for HostName {
    type Err = InvalidHostName;

    /// Accepts upper case letters and a final dot, too.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let is_label = |label: &str| {
            let mut bytes = label.bytes();
            (1..=Self::MAX_LABEL_BYTES).contains(&label.len())
                && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };

        let mut labels = name.strip_prefix("*.").unwrap_or(&name).split('.');
        if name.len() > Self::MAX_BYTES || !labels.all(is_label) {
            return Err(InvalidHostName(Excerpt::new(text)));
        }
        Ok(Self(name))
    }
}

impl TryFrom<String> for HostName {
    type Error = InvalidHostName;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<HostName> for String {
    fn from(name: HostName) -> Self {
        name.0
    }
}

impl std::borrow::Borrow<str> for HostName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// What a Service contributes to the cluster's DNS zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServiceDns {
    /// The names that the Service asks for (`landbridge.io/dns-names`).
    #[serde(skip_serializing_if = "is_default")]
    pub names: BTreeSet<HostName>,
    /// Where external clients reach the Service, if that is not at its external addresses. This is the
    /// case behind NAT, and behind a load balancer that is a proxy.
    #[serde(skip_serializing_if = "is_default")]
    pub target: Option<DnsTarget>,
}

/// What a DNS name points to in one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DnsTarget {
    Addresses(BTreeSet<IpAddr>),
    /// The name of a load balancer that has no fixed address.
    Alias(HostName),
}

impl DnsTarget {
    /// The most addresses in one answer, which then fits into 512 bytes for any name.
    pub const MAX_ADDRESSES: usize = 8;
}

impl FromStr for DnsTarget {
    type Err = String;

    /// Parses IP addresses that are separated by commas, or one host name.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split(',').map(|part| part.trim().parse());
        if let Ok(addresses) = parts.collect() {
            return Ok(Self::Addresses(addresses));
        }

        // A mistyped IPv4 address would also be a valid name.
        let is_alias = |name: &HostName| {
            let top_level = name.0.rsplit('.').next().unwrap_or_default();
            !name.is_wildcard() && top_level.starts_with(|first: char| first.is_ascii_alphabetic())
        };
        let alias = text.trim().parse().ok().filter(is_alias);
        alias.map(Self::Alias).ok_or_else(|| {
            format!(
                "invalid target {}, use IP addresses that are separated by commas, or one host name",
                Excerpt::new(text)
            )
        })
    }
}

/// The names in its DNS zone that a cluster serves. A cluster that gives up its zone leaves an empty
/// record, because a missing one may also be due to a store that is being rebuilt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DnsNames {
    /// How long resolvers may cache the answers of this cluster.
    pub ttl_seconds: u32,
    pub names: BTreeMap<HostName, ServedName>,
}

/// How one cluster serves a DNS name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServedName {
    /// The namespace of the Service, Gateway or route that has the name.
    pub namespace: ObjectName,
    /// The Service at which clients arrive. It may belong to a Gateway.
    pub service: NamespacedName,
    /// The Service behind the Gateway, if all routes of the name lead to the same one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backend: Option<NamespacedName>,
    pub target: DnsTarget,
    pub health: NameHealth,
    /// The share of all clients that the healthy backends can take, in thousandths. It is below 1000
    /// only with `landbridge.io/min-healthy`.
    pub capacity: u32,
    /// Whether the cluster has a healthy backend, to which other clusters may forward.
    #[serde(default)]
    pub has_backends: bool,
    /// The cluster's place in its own order, and its own weight. A cluster that answers for the name
    /// without serving it has no other settings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rank: usize,
    #[serde(default, skip_serializing_if = "is_default")]
    pub weight: Option<u32>,
}

/// How well a cluster can serve the clients of a name. Earlier variants are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NameHealth {
    /// The cluster has healthy backends, and each service without any is global.
    Serving,
    /// The cluster has no healthy backend, but may forward all clients to other clusters.
    Forwarding,
    /// Some routes of the name lead to a service that has no healthy backend and is not global. Or
    /// no agent watches a proxy of its Gateway.
    Degraded,
    #[serde(other)]
    Down,
}

impl LandbridgeRecord for DnsNames {}

impl DnsNames {
    pub const MAX_NAMES: usize = 1000;
    const MAX_BYTES: usize = 1 << 20;
    pub const MAX_TTL_SECONDS: u32 = 3600;

    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["dns-names"])
    }

    /// Returns the store key of the local copy of a peer's record.
    pub fn copy_key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[PEER_FOLDER, peer.as_str()])
    }

    /// Returns the key prefix of the local copies of all peers' records.
    pub fn copies() -> KeyPrefix {
        folder(Area::Local, PEER_FOLDER)
    }

    /// Decodes the record of a peer, and [limits](DnsNames::limited) it.
    ///
    /// # Errors
    /// [`RecordError`] if the value is invalid, or larger than 1 MiB.
    pub fn decode_of_peer(value: &[u8]) -> Result<Self, RecordError> {
        let key = Self::key().to_string();
        if let Err(rejection) = Rejection::check_size(value, Self::MAX_BYTES) {
            return Err(RecordError { key, rejection });
        }
        Ok(Self::decode(&key, value)?.limited())
    }

    /// Drops the names beyond the limit, keeps four addresses of each family, and caps the TTL.
    #[must_use]
    pub fn limited(self) -> Self {
        let mut names: BTreeMap<_, _> = self.names.into_iter().take(Self::MAX_NAMES).collect();
        for name in names.values_mut() {
            if let DnsTarget::Addresses(addresses) = &mut name.target {
                let first_of_family = |is_ipv4| {
                    let of_family = addresses.iter().filter(move |ip| ip.is_ipv4() == is_ipv4);
                    of_family.take(DnsTarget::MAX_ADDRESSES / 2).copied()
                };
                *addresses = first_of_family(true)
                    .chain(first_of_family(false))
                    .collect();
            }
        }

        Self {
            ttl_seconds: self.ttl_seconds.min(Self::MAX_TTL_SECONDS),
            names,
        }
    }
}

impl ServedName {
    /// Returns the services whose drains, order and weights apply to the name.
    pub fn services(&self) -> impl Iterator<Item = &NamespacedName> {
        std::iter::once(&self.service).chain(&self.backend)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_label_may_be_a_wildcard() {
        for (text, expected) in [("Shop.Example.", "shop.example"), ("*.a", "*.a")] {
            assert_eq!(text.parse::<HostName>().unwrap().as_str(), expected);
        }

        let long_label = "a".repeat(64);
        for text in ["", "*", "a.*.b", "*a.b", "a..b", "a b", "a/b", &long_label] {
            assert!(text.parse::<HostName>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_mistyped_address_is_not_taken_for_an_alias() {
        let parse = str::parse::<DnsTarget>;

        assert!(matches!(
            parse("192.0.2.1, 2001:db8::1"),
            Ok(DnsTarget::Addresses(_))
        ));
        assert!(matches!(parse("lb.example.com"), Ok(DnsTarget::Alias(_))));
        for text in [
            "192.0.2",
            "192.0.2.256",
            "a.example,b.example",
            "*.example",
            "",
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }
}
