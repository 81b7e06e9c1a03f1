//! Parses the L7 rules of a Cilium policy: `rules.http`, `rules.kafka` and `serverNames`. An
//! invalid L7 rule allows no traffic and produces a warning.

use std::collections::BTreeSet;

use http::{HeaderName, HeaderValue};
use landbridge_kvstore_schema::{
    DnsPattern, HeaderMatch, HttpRule, KafkaApi, KafkaRole, KafkaRule, Layer7Rules, Mismatch,
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use crate::model::policy::part::{parse, read_list};
use crate::model::{FieldError, FieldPath, Warnings};

/// Headers that determine a request's destination and framing. If a rule changed them, the server
/// would receive a different request than the request that was checked.
const FIXED_HEADERS: [&str; 5] = [
    "connection",
    "content-length",
    "host",
    "transfer-encoding",
    "upgrade",
];
/// The maximum length of a Kafka topic name in bytes, as in Cilium.
const MAX_TOPIC_LEN: usize = 255;

/// Parses a list of HTTP rules, Kafka rules or TLS server names.
pub(super) type Reader = fn(&FieldPath, &[Value], &mut Warnings) -> Result<Layer7Rules, FieldError>;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(super) struct Http {
    method: String,
    path: String,
    host: String,
    headers: Vec<String>,
    header_matches: Vec<Header>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Header {
    name: String,
    #[serde(default)]
    value: String,
    #[schemars(with = "Option<String>")]
    mismatch: Option<Mismatch>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(super) struct Kafka {
    role: String,
    api_key: String,
    #[schemars(with = "Value")]
    api_version: Option<Value>,
    topic: String,
    #[serde(rename = "clientID")]
    client_id: String,
}

pub(super) fn http(
    path: &FieldPath,
    list: &[Value],
    warnings: &mut Warnings,
) -> Result<Layer7Rules, FieldError> {
    let rules = read_list(path, list, false, warnings, |path, rule| {
        parse::<Http>(path, rule)?.read(path)
    })?;

    // Each regular expression is valid on its own. Also check that all expressions for the same
    // request field stay within the size limit when they are compiled together.
    let fields: [fn(&HttpRule) -> Option<&str>; 3] = [
        |rule| rule.method.as_deref(),
        |rule| rule.path.as_deref(),
        |rule| rule.host.as_deref(),
    ];
    for field in fields {
        HttpRule::compile(rules.iter().filter_map(field).collect::<BTreeSet<_>>()).map_err(
            |_| path.error("the expressions are too large together, use fewer or simpler ones"),
        )?;
    }
    Ok(Layer7Rules::Http(rules))
}

pub(super) fn kafka(
    path: &FieldPath,
    list: &[Value],
    warnings: &mut Warnings,
) -> Result<Layer7Rules, FieldError> {
    read_list(path, list, false, warnings, |path, rule| {
        parse::<Kafka>(path, rule)?.read(path)
    })
    .map(Layer7Rules::Kafka)
}

pub(super) fn server_names(
    path: &FieldPath,
    list: &[Value],
    warnings: &mut Warnings,
) -> Result<Layer7Rules, FieldError> {
    let read = |path: &FieldPath, name: &Value| {
        DnsPattern::try_from(parse::<String>(path, name)?)
            .map_err(|error| path.error(error.to_string()))
    };
    Ok(Layer7Rules::ServerNames(
        read_list(path, list, false, warnings, read)?
            .into_iter()
            .collect(),
    ))
}

/// Treats an empty field as missing, as Cilium does.
fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

/// Validates a regular expression of an HTTP rule. Returns `None` if the expression is empty.
fn read_regex(path: &FieldPath, text: String) -> Result<Option<String>, FieldError> {
    HttpRule::check(&text).map_err(|error| path.regex_error(&text, &error))?;
    Ok(non_empty(text))
}

impl Http {
    /// Validates an HTTP rule, and merges its `headers` and `headerMatches` into one list.
    fn read(self, path: &FieldPath) -> Result<HttpRule, FieldError> {
        let plain_headers = self.headers.iter().enumerate().map(|(index, header)| {
            let (name, value) = header.split_once([' ', ':']).unwrap_or((header, ""));
            Header {
                name: name.to_owned(),
                value: value.trim().to_owned(),
                mismatch: None,
            }
            .read(&path.field("headers").index(index))
        });
        let matches = self.header_matches.into_iter().enumerate();
        let matches =
            matches.map(|(index, header)| header.read(&path.field("headerMatches").index(index)));

        Ok(HttpRule {
            method: read_regex(&path.field("method"), self.method)?,
            path: read_regex(&path.field("path"), self.path)?,
            host: read_regex(&path.field("host"), self.host)?,
            headers: plain_headers.chain(matches).collect::<Result<_, _>>()?,
        })
    }
}

impl Header {
    fn read(self, path: &FieldPath) -> Result<HeaderMatch, FieldError> {
        let Self {
            name,
            value,
            mismatch,
        } = self;
        let name = HeaderName::try_from(&name)
            .map_err(|_| path.error(format!("invalid header name {name:?}")))?;
        if HeaderValue::try_from(&value).is_err() {
            return Err(path.error(format!("the value of header {name} has control characters")));
        }

        match mismatch {
            Some(Mismatch::Add | Mismatch::Replace) if value.is_empty() => {
                Err(path.error(format!("ADD and REPLACE need a value for header {name}")))
            }
            Some(action) if action != Mismatch::Log && FIXED_HEADERS.contains(&name.as_str()) => {
                Err(path.error(format!(
                    "header {name} cannot be changed, use LOG or no mismatch"
                )))
            }
            _ => Ok(HeaderMatch {
                name: name.to_string(),
                value: non_empty(value),
                mismatch,
            }),
        }
    }
}

impl Kafka {
    /// Validates the role, API key, API version and topic of a Kafka rule. An empty field places no
    /// restriction on requests.
    fn read(self, path: &FieldPath) -> Result<KafkaRule, FieldError> {
        let invalid = |field: &str, message: String| Err(path.field(field).error(message));
        let role = match self.role.to_lowercase().as_str() {
            "" => None,
            _ if !self.api_key.is_empty() => {
                return invalid("apiKey", "use either role or apiKey".to_owned());
            }
            "produce" => Some(KafkaRole::Produce),
            "consume" => Some(KafkaRole::Consume),
            other => {
                return invalid(
                    "role",
                    format!("unknown role {other:?}, use produce or consume"),
                );
            }
        };

        let api = KafkaApi::named(&self.api_key);
        if api.is_none() && !self.api_key.is_empty() {
            return invalid(
                "apiKey",
                format!(
                    "unknown API {:?}, use a Kafka API name such as fetch",
                    self.api_key
                ),
            );
        }

        let version_text = self.api_version.map(|value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        });
        let version = match version_text.as_deref() {
            None | Some("" | "*") => None,
            Some(text) => {
                let Ok(number @ 0..) = text.parse() else {
                    return invalid(
                        "apiVersion",
                        format!("invalid version {text:?}, use a number or \"*\""),
                    );
                };
                Some(number)
            }
        };

        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if self.topic.len() > MAX_TOPIC_LEN || !self.topic.bytes().all(is_allowed) {
            return invalid(
                "topic",
                format!(
                    "invalid topic {:?}, use one name without wildcards",
                    self.topic
                ),
            );
        }

        Ok(KafkaRule {
            role,
            api,
            version,
            topic: non_empty(self.topic),
            client_id: non_empty(self.client_id),
        })
    }
}
