//! Translates the rules of a route, with their matches, filters and backends.

use std::collections::BTreeSet;

use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue};
use landbridge_kvstore_schema::{
    BackendPort, Filters, HeaderChanges, MatchKind, Mirror, NamespacedName, PathChange, PathMatch,
    Protocol, Redirect, RouteBackend, RouteMatch, RouteParent, RouteRule, ValueMatch,
};

use super::backend_tls::BackendPolicies;
use super::listeners::is_hostname;
use super::references::References;
use super::status::Fault;
use super::types::{Filter, Match, Method, Reference, RequestMirror, Route, Rule};
use crate::objects::{ClusterIps, Kind};

const UNSUPPORTED: &str = "UnsupportedValue";
const IMPORT: (&str, &str) = ("multicluster.x-k8s.io", "ServiceImport");
/// Fields of the experimental channel. A rule works without them.
const IGNORED: [&str; 2] = ["retry", "sessionPersistence"];
/// A change of these would let a backend find other requests in a body.
const FRAMING_HEADERS: [&str; 4] = [
    "connection",
    "content-length",
    "transfer-encoding",
    "upgrade",
];
const HTTP2_PROTOCOLS: [&str; 4] = ["kubernetes.io/h2c", "h2c", "http2", "grpc"];
/// Limits of the CRD, for manifests.
const MAX_RULES: usize = 16;
const MAX_MATCHES: usize = 128;

pub(super) struct Translation<'a, 'o> {
    kind: Kind,
    route: &'a Route,
    /// Those that have accepted it.
    gateways: BTreeSet<NamespacedName>,
    /// Whether it applies only to the clients in its namespace. They could call each backend directly, so that it needs no grants.
    is_of_consumer: bool,
    policies: &'a mut BackendPolicies,
    references: &'a mut References<'o>,
    /// The first reference that leads nowhere.
    pub(super) resolved: Result<(), Fault>,
    /// The first rule that is dropped, or that answers 500.
    pub(super) invalid: Option<Fault>,
    /// The first field without effect.
    pub(super) ignored: Option<Fault>,
}

impl<'a, 'o> Translation<'a, 'o> {
    pub(super) fn new(
        (kind, route): (Kind, &'a Route),
        parents: &[RouteParent],
        policies: &'a mut BackendPolicies,
        references: &'a mut References<'o>,
    ) -> Self {
        let gateways = parents.iter().filter_map(|parent| match parent {
            RouteParent::Listener { gateway, .. } => Some(gateway.clone()),
            RouteParent::Service { .. } => None,
        });
        let gateways: BTreeSet<_> = gateways.collect();
        let is_of_consumer = !parents.is_empty()
            && parents.iter().all(|parent| {
                matches!(
                    parent,
                    RouteParent::Service {
                        clients: Some(_),
                        ..
                    }
                )
            });
        Self {
            kind,
            route,
            gateways,
            is_of_consumer,
            policies,
            references,
            resolved: Ok(()),
            invalid: None,
            ignored: None,
        }
    }

    /// # Errors
    /// If no rule is left.
    pub(super) fn rules(&mut self) -> Result<Vec<RouteRule>, Fault> {
        let (spec, default) = (&self.route.spec, [Rule::default()]);
        Fault::check_fields(UNSUPPORTED, "spec", &spec.unknown)?;
        if spec.rules.len() > MAX_RULES
            || spec
                .rules
                .iter()
                .map(|rule| rule.matches.len())
                .sum::<usize>()
                > MAX_MATCHES
        {
            return Err(Fault::new(
                UNSUPPORTED,
                format!("use at most {MAX_RULES} rules with {MAX_MATCHES} matches in a route"),
            ));
        }
        let mut rules = Vec::new();
        for (at, rule) in if spec.rules.is_empty() {
            &default[..]
        } else {
            &spec.rules
        }
        .iter()
        .enumerate()
        {
            let defect = match self.matches(rule) {
                Ok(matches) => {
                    let translated = self.rule(rule, &matches);
                    let defect = translated
                        .as_ref()
                        .err()
                        .map(|defect| format!("Dropped Rule {at}, whose requests fail: {defect}"));
                    rules.push(RouteRule {
                        matches,
                        ..translated.unwrap_or_default()
                    });
                    defect
                }
                Err(defect) => Some(format!("Dropped Rule {at}: {defect}")),
            };
            self.invalid = self
                .invalid
                .take()
                .or(defect.map(|defect| Fault::new(UNSUPPORTED, defect)));
        }
        self.invalid
            .clone()
            .filter(|_| rules.is_empty())
            .map_or(Ok(rules), Err)
    }

    fn matches(&mut self, rule: &Rule) -> Result<Vec<RouteMatch>, String> {
        for field in rule.unknown.keys() {
            if !IGNORED.contains(&field.as_str()) {
                return Err(format!("the field {field} is not supported"));
            }
            self.ignored = Some(Fault::new(
                UNSUPPORTED,
                format!("the field {field} has no effect; see the annotations of services"),
            ));
        }
        if rule.matches.is_empty() {
            return Ok(vec![RouteMatch::default()]);
        }
        if !matches!(self.kind, Kind::HttpRoute | Kind::GrpcRoute) {
            return Err(format!("a {} has no matches", self.kind.name()));
        }
        rule.matches.iter().map(translate_match).collect()
    }

    /// Returns it without its matches.
    fn rule(&mut self, rule: &Rule, matches: &[RouteMatch]) -> Result<RouteRule, String> {
        let has_prefixes = matches
            .iter()
            .all(|one| one.path.kind == MatchKind::PathPrefix);
        let mut backends = Vec::new();
        for declared in rule
            .backend_refs
            .iter()
            .filter(|backend| backend.weight != Some(0))
        {
            let (weight, filters) = (
                declared.weight.unwrap_or(1),
                self.filters(&declared.filters, has_prefixes)?,
            );
            backends.push(RouteBackend {
                weight,
                filters,
                ..self.backend(&declared.reference)
            });
        }
        let millis = |text: &String| match humantime::parse_duration(text) {
            Ok(duration) => Ok(u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)),
            Err(_) => Err(format!("invalid timeout {text:?}; use one such as 10s")),
        };
        let timeouts = rule
            .timeouts
            .request
            .iter()
            .chain(&rule.timeouts.backend_request)
            .map(millis)
            .collect::<Result<Vec<_>, _>>()?;
        let timeout_millis = timeouts
            .into_iter()
            .min_by_key(|millis| (*millis == 0, *millis));
        Ok(RouteRule {
            matches: Vec::new(),
            filters: self.filters(&rule.filters, has_prefixes)?,
            backends,
            timeout_millis,
        })
    }

    fn filters(
        &mut self,
        declared: &[Filter],
        has_prefixes: bool,
    ) -> Result<Option<Box<Filters>>, String> {
        let mut all = Filters::default();
        for (at, filter) in declared.iter().enumerate() {
            let kind = filter.kind.as_str();
            let missing = || format!("the filter {kind} lacks its settings");
            match kind {
                "RequestMirror" => {
                    all.mirrors
                        .extend(self.mirror(filter.request_mirror.as_ref().ok_or_else(missing)?));
                }
                _ if declared[..at].iter().any(|other| other.kind == kind) => {
                    return Err(format!("it has the filter {kind} twice"));
                }
                "RequestHeaderModifier" => {
                    all.request_headers =
                        filter.request_header_modifier.clone().ok_or_else(missing)?;
                }
                "ResponseHeaderModifier" => {
                    all.response_headers = filter
                        .response_header_modifier
                        .clone()
                        .ok_or_else(missing)?;
                }
                "RequestRedirect" => {
                    all.redirect = Some(filter.request_redirect.clone().ok_or_else(missing)?);
                }
                "URLRewrite" => all.rewrite = filter.url_rewrite.clone().ok_or_else(missing)?,
                "CORS" => all.cors = Some(filter.cors.clone().ok_or_else(missing)?),
                _ => return Err(format!("the filter {kind} is not supported")),
            }
        }
        [&all.request_headers, &all.response_headers]
            .into_iter()
            .try_for_each(check_headers)?;
        check_target(
            all.rewrite.hostname.as_deref(),
            all.rewrite.path.as_ref(),
            has_prefixes,
        )?;
        if let Some(Redirect {
            scheme,
            hostname,
            path,
            status_code,
            ..
        }) = &all.redirect
        {
            check_target(hostname.as_deref(), path.as_ref(), has_prefixes)?;
            if !matches!(
                (scheme.as_deref(), status_code),
                (
                    None | Some("http" | "https"),
                    None | Some(301..=303 | 307 | 308)
                )
            ) {
                return Err(
                    "a redirect needs the scheme http or https, and the status 301, 302, 303, 307 or 308"
                        .to_owned(),
                );
            }
        }
        Ok((all != Filters::default()).then(|| Box::new(all)))
    }

    /// One with an invalid backend is left out.
    fn mirror(
        &mut self,
        RequestMirror {
            backend_ref,
            percent,
            fraction,
        }: &RequestMirror,
    ) -> Option<Mirror> {
        let fraction = fraction
            .as_ref()
            .map_or([percent.unwrap_or(100), 100], |one| {
                [one.numerator, one.denominator.unwrap_or(100)]
            });
        Some(Mirror {
            backend: self.backend(backend_ref),
            fraction,
        })
        .filter(|mirror| mirror.backend.port.is_some())
    }

    fn backend(&mut self, reference: &Reference) -> RouteBackend {
        self.find_backend(reference).unwrap_or_else(|fault| {
            self.resolved = self.resolved.clone().and(Err(fault));
            RouteBackend::default()
        })
    }

    fn find_backend(&mut self, reference: &Reference) -> Result<RouteBackend, Fault> {
        let (kind, namespace) = (reference.kind(("", "Service")), &self.route.name.namespace);
        if ![("", "Service"), IMPORT].contains(&kind) {
            return Err(Fault::new(
                "InvalidKind",
                format!(
                    "the kind {} of group {:?} is no backend; use a Service or a ServiceImport",
                    kind.1, kind.0
                ),
            ));
        }
        let missing = |defect: &str| {
            Fault::new(
                "BackendNotFound",
                format!("{} {} {defect}", kind.1, reference.name),
            )
        };
        let declared = reference
            .target(namespace)
            .filter(|name| name.exported_name().is_none())
            .ok_or_else(|| missing("does not exist"))?;
        if !self.is_of_consumer {
            self.references
                .check_grant((self.kind, namespace), kind, &declared)?;
        }
        let name = if kind == IMPORT {
            declared.import_name()
        } else {
            Some(declared)
        };
        let service = name
            .and_then(|name| self.references.objects.services.get(&name))
            .ok_or_else(|| missing("does not exist"))?;
        if service.cluster_ips == ClusterIps::EXTERNAL_NAME {
            return Err(missing("has the type ExternalName, which is not supported"));
        }
        let (protocol, number) = (
            if self.kind == Kind::UdpRoute {
                Protocol::Udp
            } else {
                Protocol::Tcp
            },
            reference.port.unwrap_or_default(),
        );
        let port = service
            .properties
            .ports
            .iter()
            .find(|port| (port.protocol, port.port.get()) == (protocol, number));
        let port = port.ok_or_else(|| missing(&format!("has no {protocol} port {number}")))?;
        let tls = (protocol == Protocol::Tcp).then(|| {
            self.policies
                .find((&service.name, &port.name), &self.gateways, self.references)
        });
        let has_http2 = port
            .app_protocol
            .as_ref()
            .is_some_and(|name| HTTP2_PROTOCOLS.contains(&name.to_lowercase().as_str()));
        Ok(RouteBackend {
            weight: 1,
            port: Some(BackendPort {
                service: service.name.clone(),
                port: number,
                is_udp: protocol == Protocol::Udp,
            }),
            filters: None,
            is_http2: self.kind == Kind::GrpcRoute || self.kind == Kind::HttpRoute && has_http2,
            tls: tls.flatten().map(Box::new),
        })
    }
}

fn translate_match(
    Match {
        path,
        method,
        headers,
        query_params,
        unknown,
    }: &Match,
) -> Result<RouteMatch, String> {
    Fault::check_fields(UNSUPPORTED, "matches", unknown).map_err(|fault| fault.message)?;
    let (path, method) = match method {
        Some(Method::Grpc {
            kind,
            service,
            method,
        }) => (
            grpc_path(kind.as_deref(), service.as_deref(), method.as_deref()),
            None,
        ),
        Some(Method::Http(method)) => (path.clone(), Some(method.clone())),
        None => (path.clone(), None),
    };
    // Of several conditions for a name, only the first counts.
    let first_ones = |all: &[ValueMatch], name: fn(&str) -> String| {
        let mut seen = BTreeSet::new();
        let all = all.iter().map(|one| ValueMatch {
            name: name(&one.name),
            ..one.clone()
        });
        all.filter(|one| seen.insert(one.name.clone()))
            .collect::<Vec<_>>()
    };
    let (headers, query_params) = (
        first_ones(headers, str::to_ascii_lowercase),
        first_ones(query_params, str::to_owned),
    );
    if path.kind != MatchKind::RegularExpression && !path.value.starts_with('/') {
        return Err(format!("the path {:?} does not begin with /", path.value));
    }
    let values = headers
        .iter()
        .chain(&query_params)
        .map(|one| (one.kind, &one.value));
    for (_, text) in values
        .chain([(path.kind, &path.value)])
        .filter(|(kind, _)| *kind == MatchKind::RegularExpression)
    {
        RouteMatch::pattern(text).map_err(|_| {
            format!(
                "the regular expression {text:?} is invalid or too large; use the syntax of RE2"
            )
        })?;
    }
    Ok(RouteMatch {
        path,
        method,
        headers,
        query_params,
    })
}

fn grpc_path(kind: Option<&str>, service: Option<&str>, method: Option<&str>) -> PathMatch {
    let (kind, value) = match (kind == Some("RegularExpression"), service, method) {
        (true, ..) => (
            MatchKind::RegularExpression,
            format!(
                "/(?:{})/(?:{})",
                service.unwrap_or("[^/]+"),
                method.unwrap_or("[^/]+")
            ),
        ),
        (false, Some(service), Some(method)) => (MatchKind::Exact, format!("/{service}/{method}")),
        (false, None, Some(method)) => (
            MatchKind::RegularExpression,
            format!("/[^/]+/{}", regex::escape(method)),
        ),
        (false, service, None) => (
            MatchKind::PathPrefix,
            format!("/{}", service.unwrap_or_default()),
        ),
    };
    PathMatch { kind, value }
}

fn check_headers(HeaderChanges { set, add, remove }: &HeaderChanges) -> Result<(), String> {
    let values = set
        .iter()
        .chain(add)
        .map(|header| (&header.name, header.value.as_str()));
    for (name, value) in values.chain(remove.iter().map(|name| (name, ""))) {
        let parsed = HeaderName::try_from(name)
            .ok()
            .filter(|_| HeaderValue::try_from(value).is_ok());
        if parsed.is_none_or(|name| FRAMING_HEADERS.contains(&name.as_str())) {
            return Err(format!(
                "the header {name:?} is invalid, or cannot be changed"
            ));
        }
    }
    let is_host = |name: &String| name.eq_ignore_ascii_case("host");
    let breaks_host = add
        .iter()
        .map(|header| &header.name)
        .chain(remove)
        .any(is_host);
    if breaks_host {
        Err("a request has one Host; change it with URLRewrite".to_owned())
    } else {
        Ok(())
    }
}

fn check_target(
    hostname: Option<&str>,
    path: Option<&PathChange>,
    has_prefixes: bool,
) -> Result<(), String> {
    if let Some(invalid) = hostname.filter(|name| !is_hostname(name) || name.starts_with('*')) {
        return Err(format!("invalid hostname {invalid:?}"));
    }
    let path = match path {
        None => return Ok(()),
        Some(PathChange::ReplacePrefixMatch { .. }) if !has_prefixes => {
            return Err("ReplacePrefixMatch needs a PathPrefix".to_owned());
        }
        Some(
            PathChange::ReplacePrefixMatch {
                replace_prefix_match: path,
            }
            | PathChange::ReplaceFullPath {
                replace_full_path: path,
            },
        ) => path,
    };
    let is_valid = path.is_empty()
        || path.starts_with('/')
            && PathAndQuery::try_from(path).is_ok_and(|parsed| parsed.path() == path);
    if is_valid {
        Ok(())
    } else {
        Err(format!(
            "invalid path {path:?}; begin with /, and leave out the query"
        ))
    }
}
