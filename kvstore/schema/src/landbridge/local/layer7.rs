//! L7 policy rules, which the node's proxy enforces (Cilium `pkg/policy/api`).

use std::collections::BTreeSet;
use std::fmt;

use regex::bytes::{RegexSet, RegexSetBuilder};
use serde::{Deserialize, Serialize};

use crate::{DnsPattern, KafkaApi};

/// The memory limit in bytes for the compiled regular expressions of one field in a list of rules.
/// The same limit applies to the DFA cache of each thread.
const MAX_REGEX_BYTES: usize = 2 << 20;

/// A list of L7 rules. A request is allowed if any rule matches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Layer7Rules {
    /// The domain names that a pod may look up. Stored policies keep these names in a
    /// [`DnsRule`](crate::DnsRule).
    Dns(BTreeSet<DnsPattern>),
    Http(Vec<HttpRule>),
    Kafka(Vec<KafkaRule>),
    /// The names that TLS clients may ask for (SNI).
    ServerNames(BTreeSet<DnsPattern>),
}

/// Conditions that an HTTP request must all meet. `method`, `path` and `host` are regular
/// expressions that must match the whole value.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpRule {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Matches the request path, including the query string.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Matches the host, including the port if the client sends a port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<HeaderMatch>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeaderMatch {
    /// The header name in lower case.
    pub name: String,
    /// The required header value. `None` matches any value.
    pub value: Option<String>,
    /// The action to take if the request's header does not match. If an action is set, a mismatch
    /// triggers it and does not keep the rule from allowing the request.
    pub mismatch: Option<Mismatch>,
}

/// The action to take when a request header is missing or does not have the expected value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Mismatch {
    /// Reports the name of the mismatched header in the flow log.
    Log,
    /// The expected value is added to the header's existing values.
    Add,
    Delete,
    Replace,
}

/// Conditions that a Kafka request must meet. A field that is `None` matches every request.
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
    /// Compiles regular expressions that must match whole values. Character classes are ASCII-only,
    /// as in RE2.
    ///
    /// # Errors
    /// If an expression is invalid, or the compiled expressions exceed the size limit.
    pub fn compile<'a>(
        expressions: impl IntoIterator<Item = &'a str>,
    ) -> Result<RegexSet, regex::Error> {
        Self::compile_within(expressions, MAX_REGEX_BYTES)
    }

    /// Returns an upper bound for the memory of the compiled expressions of a list of rules, in bytes.
    pub fn compiled_bytes(rules: &[Self]) -> usize {
        // The regex crate does not report memory use, only whether compiled expressions fit a size
        // limit. Use the smallest of these limits that they fit as the upper bound.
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

    /// Validates a single regular expression from an HTTP rule.
    ///
    /// # Errors
    /// If the expression is invalid on its own, even if it would become valid inside the
    /// parentheses that [`HttpRule::compile`] adds.
    pub fn check(expression: &str) -> Result<(), regex::Error> {
        RegexSetBuilder::new([expression])
            .unicode(false)
            .size_limit(MAX_REGEX_BYTES)
            .build()?;
        Self::compile([expression]).map(drop)
    }
}

impl KafkaRule {
    /// Whether the rule allows a request for `topic`.
    ///
    /// Pass `None` to check the parts of a request that name no topic. If the Kafka API
    /// [may act on topics](KafkaApi::acts_on_topics), only a rule without a topic allows them.
    pub fn allows(
        &self,
        api: KafkaApi,
        version: i16,
        client_id: &[u8],
        topic: Option<&[u8]>,
    ) -> bool {
        if !self.covers(api, version, client_id) {
            return false;
        }

        match (&self.topic, topic) {
            (None, _) => true,
            (Some(rule_topic), Some(topic)) => rule_topic.as_bytes() == topic,
            (Some(_), None) => !api.acts_on_topics(),
        }
    }

    /// Whether the rule matches a request's API, version and client ID, regardless of the topic.
    pub fn covers(&self, api: KafkaApi, version: i16, client_id: &[u8]) -> bool {
        self.role.is_none_or(|role| role.has(api))
            && self.api.is_none_or(|rule_api| rule_api == api)
            && self
                .version
                .is_none_or(|rule_version| rule_version == version)
            && self
                .client_id
                .as_ref()
                .is_none_or(|rule_client_id| rule_client_id.as_bytes() == client_id)
    }
}

impl KafkaRole {
    /// Whether the producer or consumer role may call a Kafka API. Unlike in Cilium, the roles also
    /// cover idempotent writes, transactions, Kafka's leader epochs and its newer group protocols.
    const fn has(self, KafkaApi(key): KafkaApi) -> bool {
        match self {
            Self::Produce => matches!(key, 0 | 3 | 10 | 22 | 24..=26),
            Self::Consume => matches!(key, 1..=3 | 8..=14 | 23 | 28 | 68 | 76 | 78 | 79),
        }
    }
}

/// Formats the rule without header values, which may be secrets.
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
        let mut required_headers = self
            .headers
            .iter()
            .filter(|header| header.mismatch.is_none());
        required_headers.try_for_each(|header| write!(f, " with header {}", header.name))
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

        if let Some(version) = self.version {
            write!(f, " in version {version}")?;
        }
        if let Some(topic) = &self.topic {
            write!(f, " for topic {topic}")?;
        }
        if let Some(client) = &self.client_id {
            write!(f, " of client {client}")?;
        }
        Ok(())
    }
}
