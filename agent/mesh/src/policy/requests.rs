//! Matches requests against L7 policy rules. The proxy enforces the result, and the `why` and
//! `policy preview` commands predict it.

mod target;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use landbridge_kvstore_schema::{HttpRule, KafkaApi, Layer7Rules};
use regex::bytes::{RegexSet, SetMatches};

pub use target::RequestTarget;

/// Finds the rules of a list that match the method, the host and the path of a request.
#[derive(Debug)]
pub struct HttpMatcher {
    /// The regular expressions of all HTTP rules, without duplicates, in one set each for the
    /// method, the host and the path.
    fields: [RegexSet; 3],
    /// For each HTTP rule, the indexes of its method, host and path expressions in `fields`. `None`
    /// means that the rule accepts any value.
    rules: Vec<[Option<usize>; 3]>,
}

/// A summary of an L7 request, as recorded in flow logs or given by a user on the command line.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Request {
    /// An HTTP request, whose target consists of the path and the query.
    Http {
        method: String,
        host: Option<String>,
        target: String,
    },
    Kafka {
        api: KafkaApi,
        topic: Option<String>,
    },
    Tls {
        server_name: String,
    },
}

impl HttpMatcher {
    /// Compiles a list of rules. If an expression is invalid, the matcher matches nothing. That
    /// should not happen, because the apiserver validates the expressions.
    pub fn new(rules: &[HttpRule]) -> Self {
        let mut expressions = [const { Vec::new() }; 3];
        let mut positions = BTreeMap::new();
        let rules = rules.iter().map(|rule| {
            std::array::from_fn(|field| {
                let expression = [&rule.method, &rule.host, &rule.path][field].as_deref()?;
                Some(*positions.entry((field, expression)).or_insert_with(|| {
                    expressions[field].push(expression);
                    expressions[field].len() - 1
                }))
            })
        });
        let rules = rules.collect();

        match expressions.map(HttpRule::compile) {
            [Ok(methods), Ok(hosts), Ok(paths)] => Self {
                fields: [methods, hosts, paths],
                rules,
            },
            _ => Self {
                fields: Default::default(),
                rules: Vec::new(),
            },
        }
    }

    /// Returns the indexes of the matching rules, ignoring their header conditions. If `host` is
    /// `None`, host conditions are ignored as well.
    pub fn matching(
        &self,
        method: &str,
        host: Option<&[u8]>,
        target: &str,
    ) -> impl Iterator<Item = usize> {
        let values = [Some(method.as_bytes()), host, Some(target.as_bytes())];
        let field_matches: [Option<SetMatches>; 3] = std::array::from_fn(|field| {
            let expressions = &self.fields[field];
            if expressions.is_empty() {
                return None;
            }
            values[field].map(|value| expressions.matches(value))
        });

        (0..self.rules.len()).filter(move |index| {
            let mut conditions = self.rules[*index].iter().zip(&field_matches).rev();
            conditions.all(|(position, field_matches)| {
                position
                    .zip(field_matches.as_ref())
                    .is_none_or(|(position, field_matches)| field_matches.matched(position))
            })
        })
    }
}

impl Request {
    /// Describes the first rule that allows this request. Conditions on fields that `Request` does
    /// not have, such as headers, count as met.
    pub(crate) fn allowed_by(&self, rules: &Layer7Rules) -> Option<String> {
        match (self, rules) {
            (
                Self::Http {
                    method,
                    host,
                    target,
                },
                Layer7Rules::Http(rules),
            ) => {
                allowing_http_rule(rules, method, host.as_deref(), target).map(ToString::to_string)
            }
            (Self::Kafka { api, .. }, Layer7Rules::Kafka(_)) if api.is_always_allowed() => {
                Some(api.to_string())
            }
            (Self::Kafka { api, topic }, Layer7Rules::Kafka(rules)) => {
                let allowing_rule = rules.iter().find(|rule| {
                    // The Kafka API version and client ID of the request are unknown, so assume
                    // that they match the rule.
                    let version = rule.version.unwrap_or_default();
                    let client = rule.client_id.as_deref().unwrap_or_default();
                    match topic {
                        Some(topic) => {
                            rule.allows(*api, version, client.as_bytes(), Some(topic.as_bytes()))
                        }
                        None => rule.covers(*api, version, client.as_bytes()),
                    }
                });
                allowing_rule.map(ToString::to_string)
            }
            (Self::Tls { server_name }, Layer7Rules::ServerNames(names)) => names
                .iter()
                .find(|name| name.matches(server_name))
                .map(ToString::to_string),
            _ => None,
        }
    }
}

/// Returns the first rule that allows an HTTP request, ignoring conditions on headers.
fn allowing_http_rule<'r>(
    rules: &'r [HttpRule],
    method: &str,
    host: Option<&str>,
    target: &str,
) -> Option<&'r HttpRule> {
    let matcher = HttpMatcher::new(rules);
    let host = host.map(str::as_bytes);
    let matching_rules = |target| {
        matcher
            .matching(method, host, target)
            .map(|index| &rules[index])
    };

    // An invalid or ambiguous path can only be allowed by a rule that has no path condition.
    let Some(forms) = RequestTarget::new(target) else {
        return matching_rules(target).find(|rule| rule.path.is_none());
    };
    // Some servers decode escaped slashes, so the rules must also allow the decoded path.
    if let Some(decoded) = &forms.decoded {
        matching_rules(decoded).next()?;
    }
    matching_rules(&forms.normal).next()
}

/// Parses an HTTP request such as `GET /admin` or `GET http://shop.example/admin`.
impl FromStr for Request {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("invalid request {text:?}, use a method and a path, such as 'GET /admin'");
        let [method, url] = text.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err(invalid());
        };

        let (host, target) = match url.strip_prefix("http://") {
            Some(rest) => rest.find('/').map_or((Some(rest), "/"), |index| {
                (Some(&rest[..index]), &rest[index..])
            }),
            None if url.starts_with('/') => (None, url),
            None => return Err(invalid()),
        };
        Ok(Self::Http {
            method: method.to_owned(),
            host: host.map(str::to_owned),
            target: target.to_owned(),
        })
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http { method, target, .. } => write!(f, "{method} {target}"),
            Self::Kafka {
                api,
                topic: Some(topic),
            } => write!(f, "Kafka {api} for topic {topic}"),
            Self::Kafka { api, topic: None } => write!(f, "Kafka {api}"),
            Self::Tls { server_name } => write!(f, "TLS for {server_name}"),
        }
    }
}
