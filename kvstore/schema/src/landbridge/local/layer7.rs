//! Rules for the requests in a connection, which the proxy of a node enforces (Cilium `pkg/policy/api`).

use std::collections::BTreeSet;
use std::fmt;

use regex::bytes::{RegexSet, RegexSetBuilder};
use serde::{Deserialize, Serialize};

use crate::{DnsPattern, KafkaApi};

/// Memory for the expressions of one field in a list of rules, and for the states that a thread caches. In bytes.
const MAX_REGEX_BYTES: usize = 2 << 20;

/// A list of rules. One that matches allows a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Layer7Rules {
    /// The names in queries. Records have them in [`DnsRule`](crate::DnsRule).
    Dns(BTreeSet<DnsPattern>),
    Http(Vec<HttpRule>),
    Kafka(Vec<KafkaRule>),
    /// The names that TLS clients may ask for (SNI).
    ServerNames(BTreeSet<DnsPattern>),
}

/// Conditions on an HTTP request, which all have to hold. The first three are regular expressions for the whole value.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpRule {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// With the query.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// With the port, if the client sends it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<HeaderMatch>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeaderMatch {
    /// In lower case.
    pub name: String,
    /// `None` matches each value.
    pub value: Option<String>,
    /// With an action, the rule also matches if the header does not.
    pub mismatch: Option<Mismatch>,
}

/// What happens with a header that is missing or has another value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Mismatch {
    /// The flow names the header.
    Log,
    /// The value is added to the others.
    Add,
    Delete,
    Replace,
}

/// Conditions on a request to Kafka. `None` matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct KafkaRule {
    pub role: Option<KafkaRole>,
    pub api: Option<KafkaApi>,
    pub version: Option<i16>,
    pub topic: Option<String>,
    pub client_id: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum KafkaRole {
    Produce,
    Consume,
}

impl HttpRule {
    /// Compiles expressions that match whole values. Their classes are those of ASCII, as in RE2.
    ///
    /// # Errors
    /// If one is invalid, or all together are too large.
    pub fn compile<'a>(
        expressions: impl IntoIterator<Item = &'a str>,
    ) -> Result<RegexSet, regex::Error> {
        Self::compile_within(expressions, MAX_REGEX_BYTES)
    }

    /// Returns an upper bound for the memory of the compiled expressions of a list of rules, in bytes.
    pub fn compiled_bytes(rules: &[Self]) -> usize {
        // The library tells only whether expressions fit into a limit.
        const LIMITS: [usize; 4] = [8 << 10, 32 << 10, 128 << 10, 512 << 10];

        let methods = rules.iter().filter_map(|rule| rule.method.as_deref());
        let hosts = rules.iter().filter_map(|rule| rule.host.as_deref());
        let paths = rules.iter().filter_map(|rule| rule.path.as_deref());
        let fields: [BTreeSet<&str>; 3] = [methods.collect(), hosts.collect(), paths.collect()];

        let bytes = fields.iter().map(|expressions| {
            let fits =
                |limit: &usize| Self::compile_within(expressions.iter().copied(), *limit).is_ok();
            LIMITS.into_iter().find(fits).unwrap_or(MAX_REGEX_BYTES)
        });
        bytes.sum()
    }

    fn compile_within<'a>(
        expressions: impl IntoIterator<Item = &'a str>,
        limit_bytes: usize,
    ) -> Result<RegexSet, regex::Error> {
        RegexSetBuilder::new(
            expressions
                .into_iter()
                .map(|expression| format!("^(?:{expression})$")),
        )
        .unicode(false)
        .size_limit(limit_bytes)
        .dfa_size_limit(MAX_REGEX_BYTES)
        .build()
    }

    /// Checks a single expression.
    ///
    /// # Errors
    /// If it is invalid, also if the parentheses of [`HttpRule::compile`] would complete it.
    pub fn check(expression: &str) -> Result<(), regex::Error> {
        RegexSetBuilder::new([expression])
            .unicode(false)
            .size_limit(MAX_REGEX_BYTES)
            .build()?;
        Self::compile([expression]).map(drop)
    }
}

impl KafkaRule {
    /// Whether it allows a request for a topic.
    ///
    /// Without one, it decides about the rest of the request. For an API that [may act on topics](KafkaApi::acts_on_topics), that
    /// must not depend on them.
    pub fn allows(
        &self,
        api: KafkaApi,
        version: i16,
        client_id: &[u8],
        topic: Option<&[u8]>,
    ) -> bool {
        let has_topic = |own: &String| {
            topic.map_or_else(|| !api.acts_on_topics(), |topic| own.as_bytes() == topic)
        };
        self.covers(api, version, client_id) && self.topic.as_ref().is_none_or(has_topic)
    }

    /// Whether it allows such a request for any topic.
    pub fn covers(&self, api: KafkaApi, version: i16, client_id: &[u8]) -> bool {
        self.role.is_none_or(|role| role.has(api))
            && self.api.is_none_or(|own| own == api)
            && self.version.is_none_or(|own| own == version)
            && self
                .client_id
                .as_ref()
                .is_none_or(|own| own.as_bytes() == client_id)
    }
}

impl KafkaRole {
    /// Cilium's roles lack the APIs for idempotent writes, transactions, leader epochs and the newer kinds of groups.
    const fn has(self, KafkaApi(key): KafkaApi) -> bool {
        match self {
            Self::Produce => matches!(key, 0 | 3 | 10 | 22 | 24..=26),
            Self::Consume => matches!(key, 1..=3 | 8..=14 | 23 | 28 | 68 | 76 | 78 | 79),
        }
    }
}

/// Without the values of headers, which may be secrets.
impl fmt::Display for HttpRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {}",
            self.method.as_deref().unwrap_or("any method"),
            self.path.as_deref().unwrap_or("at any path")
        )?;
        if let Some(host) = &self.host {
            write!(f, " at host {host}")?;
        }
        let mut required = self
            .headers
            .iter()
            .filter(|header| header.mismatch.is_none());
        required.try_for_each(|header| write!(f, " with header {}", header.name))
    }
}

impl fmt::Display for KafkaRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.role, self.api) {
            (Some(KafkaRole::Produce), _) => f.write_str("role produce")?,
            (Some(KafkaRole::Consume), _) => f.write_str("role consume")?,
            (None, Some(api)) => write!(f, "{api}")?,
            (None, None) => f.write_str("any request")?,
        }
        self.version
            .iter()
            .try_for_each(|version| write!(f, " in version {version}"))?;
        self.topic
            .iter()
            .try_for_each(|topic| write!(f, " for topic {topic}"))?;
        self.client_id
            .iter()
            .try_for_each(|client| write!(f, " of client {client}"))
    }
}
