//! Matches requests with the rules for layer 7. The proxy enforces the result; `why` and `policy preview` predict it.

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
    /// The different expressions for these three.
    fields: [RegexSet; 3],
    /// For each rule, the positions of its expressions.
    rules: Vec<[Option<usize>; 3]>,
}

/// A request, as far as flows and the command line have it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Request {
    /// The target is the path with the query.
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
    /// Compiles a list. If that fails, which the apiserver has ruled out, it matches nothing.
    pub fn new(rules: &[HttpRule]) -> Self {
        let (mut expressions, mut positions) = ([const { Vec::new() }; 3], BTreeMap::new());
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

    /// Returns the positions of the rules that match, whatever their headers. Without a host, every one matches.
    pub fn matching(
        &self,
        method: &str,
        host: Option<&[u8]>,
        target: &str,
    ) -> impl Iterator<Item = usize> {
        let values = [Some(method.as_bytes()), host, Some(target.as_bytes())];
        let found: [Option<SetMatches>; 3] = std::array::from_fn(|field| {
            values[field]
                .filter(|_| !self.fields[field].is_empty())
                .map(|value| self.fields[field].matches(value))
        });
        (0..self.rules.len()).filter(move |at| {
            let mut conditions = self.rules[*at].iter().zip(&found).rev();
            conditions.all(|(position, found)| {
                position
                    .zip(found.as_ref())
                    .is_none_or(|(position, found)| found.matched(position))
            })
        })
    }
}

impl Request {
    /// Describes the first rule of a list that allows it. Conditions on what it lacks, such as headers, count as met.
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
                let matcher = HttpMatcher::new(rules);
                let host = host.as_deref().map(str::as_bytes);
                let matching = |target| matcher.matching(method, host, target).map(|at| &rules[at]);

                // Only a rule that ignores the path can allow an ambiguous one.
                let Some(forms) = RequestTarget::new(target) else {
                    let allowing = matching(target).find(|rule| rule.path.is_none());
                    return allowing.map(ToString::to_string);
                };
                if let Some(decoded) = &forms.decoded {
                    matching(decoded).next()?;
                }
                matching(&forms.normal).next().map(ToString::to_string)
            }
            (Self::Kafka { api, .. }, Layer7Rules::Kafka(_)) if api.is_always_allowed() => {
                Some(api.to_string())
            }
            (Self::Kafka { api, topic }, Layer7Rules::Kafka(rules)) => {
                let allowing = rules.iter().find(|rule| {
                    let (version, client) = (
                        rule.version.unwrap_or_default(),
                        rule.client_id.as_deref().unwrap_or_default(),
                    );
                    match topic {
                        Some(topic) => {
                            rule.allows(*api, version, client.as_bytes(), Some(topic.as_bytes()))
                        }
                        None => rule.covers(*api, version, client.as_bytes()),
                    }
                });
                allowing.map(ToString::to_string)
            }
            (Self::Tls { server_name }, Layer7Rules::ServerNames(names)) => names
                .iter()
                .find(|name| name.matches(server_name))
                .map(ToString::to_string),
            _ => None,
        }
    }
}

/// Reads an HTTP request: `GET /admin`, or `GET http://shop.example/admin`.
impl FromStr for Request {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("invalid request {text:?}, use a method and a path, such as 'GET /admin'");
        let [method, url] = text.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err(invalid());
        };
        let (host, target) = match url.strip_prefix("http://") {
            Some(rest) => rest
                .find('/')
                .map_or((Some(rest), "/"), |at| (Some(&rest[..at]), &rest[at..])),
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
