//! Translates the rules of a route, with their matches, filters and backends.

use std::collections::BTreeSet;

use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue};
use landbridge_kvstore_schema::{
    BackendPort, Filters, HeaderChanges, MatchKind, Mirror, NamespacedName, PathChange, PathMatch,
    Protocol, Redirect, RouteBackend, RouteMatch, RouteParent, RouteRetry, RouteRule, ValueMatch,
};

use super::backend_tls::BackendPolicies;
use super::listeners::is_hostname;
use super::references::{QualifiedKind, References, Referrer};
use super::status::Fault;
use super::types::{Filter, Match, Method, Reference, RequestMirror, Route, Rule};
use crate::model::{ClusterIps, Kind, Service};

const UNSUPPORTED: &str = "UnsupportedValue";
/// Route rule fields from the Gateway API's experimental channel. They are ignored because a rule
/// works without them.
const IGNORED: [&str; 1] = ["sessionPersistence"];
/// Headers that filters must not change, because that would allow request smuggling.
const FRAMING_HEADERS: [&str; 4] = [
    "connection",
    "content-length",
    "transfer-encoding",
    "upgrade",
];
const HTTP2_PROTOCOLS: [&str; 4] = ["kubernetes.io/h2c", "h2c", "http2", "grpc"];
/// The maximum number of rules per route, as set by the Gateway API CRD. The limit is checked here
/// because Kubernetes does not validate routes that are read from manifest files.
const MAX_RULES: usize = 16;
const MAX_MATCHES: usize = 128;

/// Translates the rules of one route, and collects the problems for the route's status.
pub(super) struct Translation<'a, 'o> {
    kind: Kind,
    route: &'a Route,
    /// The Gateways that have accepted the route.
    gateways: BTreeSet<NamespacedName>,
    /// Whether the route applies only to clients in its own namespace. Such a route needs no
    /// `ReferenceGrant`, because these clients could call each backend directly.
    is_consumer_route: bool,
    policies: &'a mut BackendPolicies,
    references: &'a mut References<'o>,
    /// The error for the first backend reference that could not be resolved.
    pub(super) resolved: Result<(), Fault>,
    /// The error for the route's first invalid rule. Such a rule is either dropped or answers its
    /// requests with status 500.
    pub(super) invalid: Option<Fault>,
    /// The status warning for the last unsupported rule field that was ignored, such as
    /// `sessionPersistence`.
    pub(super) ignored: Option<Fault>,
}

impl<'a, 'o> Translation<'a, 'o> {
    /// Prepares the translation of a route. `parents` are the listeners and Services that accepted it.
    pub(super) fn new(
        kind: Kind,
        route: &'a Route,
        parents: &[RouteParent],
        policies: &'a mut BackendPolicies,
        references: &'a mut References<'o>,
    ) -> Self {
        let gateways = parents.iter().filter_map(|parent| match parent {
            RouteParent::Listener { gateway, .. } => Some(gateway.clone()),
            RouteParent::Service { .. } => None,
        });
        let gateways: BTreeSet<_> = gateways.collect();
        let is_consumer_route = !parents.is_empty()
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
            is_consumer_route,
            policies,
            references,
            resolved: Ok(()),
            invalid: None,
            ignored: None,
        }
    }

    /// Translates a route's rules. A rule with invalid matches is dropped. A rule that is invalid in
    /// another way keeps its matches but has no backends, so its requests fail.
    ///
    /// # Errors
    /// If the route has unknown fields, exceeds the size limits, or has no rule left.
    pub(super) fn rules(&mut self) -> Result<Vec<RouteRule>, Fault> {
        let spec = &self.route.spec;
        Fault::check_fields(UNSUPPORTED, "spec", &spec.unknown)?;
        let match_count: usize = spec.rules.iter().map(|rule| rule.matches.len()).sum();
        if spec.rules.len() > MAX_RULES || match_count > MAX_MATCHES {
            return Err(Fault::new(
                UNSUPPORTED,
                format!("use at most {MAX_RULES} rules with {MAX_MATCHES} matches in a route"),
            ));
        }

        // A route without rules gets one default rule, which matches everything and has no backends.
        let default_rules = [Rule::default()];
        let declared_rules = if spec.rules.is_empty() {
            &default_rules[..]
        } else {
            &spec.rules
        };

        let mut rules = Vec::new();
        for (index, rule) in declared_rules.iter().enumerate() {
            let matches = match self.matches(rule) {
                Ok(matches) => matches,
                Err(defect) => {
                    self.report_invalid_rule(format!("Dropped Rule {index}: {defect}"));
                    continue;
                }
            };
            let translated_rule = self.rule(rule, &matches).unwrap_or_else(|defect| {
                self.report_invalid_rule(format!(
                    "Dropped Rule {index}, whose requests fail: {defect}"
                ));
                RouteRule::default()
            });
            rules.push(RouteRule {
                matches,
                ..translated_rule
            });
        }

        if rules.is_empty()
            && let Some(fault) = &self.invalid
        {
            return Err(fault.clone());
        }
        Ok(rules)
    }

    fn report_invalid_rule(&mut self, message: String) {
        if self.invalid.is_none() {
            self.invalid = Some(Fault::new(UNSUPPORTED, message));
        }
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

    /// Translates the backends, filters and timeouts of a rule. The caller adds the matches.
    fn rule(&mut self, rule: &Rule, matches: &[RouteMatch]) -> Result<RouteRule, String> {
        // Filters may replace a path prefix only if every match of the rule is a prefix match.
        let only_prefix_matches = matches
            .iter()
            .all(|route_match| route_match.path.kind == MatchKind::PathPrefix);

        let mut backends = Vec::new();
        for backend_ref in rule
            .backend_refs
            .iter()
            .filter(|backend| backend.weight != Some(0))
        {
            let weight = backend_ref.weight.unwrap_or(1);
            let filters = self.filters(&backend_ref.filters, only_prefix_matches)?;
            backends.push(RouteBackend {
                weight,
                filters,
                ..self.backend(&backend_ref.reference)
            });
        }

        let timeout_millis = timeout_millis(rule)?;

        Ok(RouteRule {
            matches: Vec::new(),
            filters: self.filters(&rule.filters, only_prefix_matches)?,
            backends,
            timeout_millis,
            retry: retry(rule)?.map(Box::new),
        })
    }

    /// Merges and validates the filters of a rule or backend. Returns `None` if they have no effect.
    fn filters(
        &mut self,
        declared: &[Filter],
        only_prefix_matches: bool,
    ) -> Result<Option<Box<Filters>>, String> {
        let mut filters = Filters::default();
        for (index, filter) in declared.iter().enumerate() {
            let kind = filter.kind.as_str();
            let missing = || format!("the filter {kind} lacks its settings");
            match kind {
                "RequestMirror" => {
                    filters
                        .mirrors
                        .extend(self.mirror(filter.request_mirror.as_ref().ok_or_else(missing)?));
                }
                // A rule or backend may list each filter type only once, except for
                // `RequestMirror`.
                _ if declared[..index].iter().any(|other| other.kind == kind) => {
                    return Err(format!("it has the filter {kind} twice"));
                }
                "RequestHeaderModifier" => {
                    filters.request_headers =
                        filter.request_header_modifier.clone().ok_or_else(missing)?;
                }
                "ResponseHeaderModifier" => {
                    filters.response_headers = filter
                        .response_header_modifier
                        .clone()
                        .ok_or_else(missing)?;
                }
                "RequestRedirect" => {
                    filters.redirect = Some(filter.request_redirect.clone().ok_or_else(missing)?);
                }
                "URLRewrite" => filters.rewrite = filter.url_rewrite.clone().ok_or_else(missing)?,
                "CORS" => filters.cors = Some(filter.cors.clone().ok_or_else(missing)?),
                _ => return Err(format!("the filter {kind} is not supported")),
            }
        }

        check_filters(&filters, only_prefix_matches)?;
        Ok((filters != Filters::default()).then(|| Box::new(filters)))
    }

    /// Translates a mirror filter. Returns `None` if its backend is invalid.
    fn mirror(&mut self, mirror: &RequestMirror) -> Option<Mirror> {
        let fraction = match &mirror.fraction {
            Some(fraction) => [fraction.numerator, fraction.denominator.unwrap_or(100)],
            None => [mirror.percent.unwrap_or(100), 100],
        };
        let backend = self.backend(&mirror.backend_ref);
        let is_resolved = backend.port.is_some();
        is_resolved.then_some(Mirror { backend, fraction })
    }

    /// Resolves a backend reference. On failure, records the error and returns a backend without a port.
    fn backend(&mut self, reference: &Reference) -> RouteBackend {
        self.find_backend(reference).unwrap_or_else(|fault| {
            if self.resolved.is_ok() {
                self.resolved = Err(fault);
            }
            RouteBackend::default()
        })
    }

    /// Looks up the Service for a backend reference, which names a Service or a `ServiceImport`.
    ///
    /// # Errors
    /// If the kind is unsupported, no `ReferenceGrant` permits the reference, or the Service is missing
    /// or has the type `ExternalName`.
    fn find_service(&self, reference: &Reference) -> Result<&'o Service, Fault> {
        let objects = self.references.objects;
        let namespace = &self.route.name.namespace;
        let backend_kind = reference.kind_or(QualifiedKind::SERVICE);
        let is_import = backend_kind == QualifiedKind::SERVICE_IMPORT;
        if backend_kind != QualifiedKind::SERVICE && !is_import {
            return Err(Fault::new(
                "InvalidKind",
                format!(
                    "the kind {} of group {:?} is not a valid backend; use a Service or a ServiceImport",
                    backend_kind.kind, backend_kind.group
                ),
            ));
        }

        let not_found = |defect: &str| backend_not_found(reference, defect);
        // The Service that is derived from a `ServiceImport` cannot be referenced by its internal name.
        let target = reference
            .target(namespace)
            .filter(|name| name.exported_name().is_none())
            .ok_or_else(|| not_found("does not exist"))?;
        if !self.is_consumer_route {
            let referrer = Referrer {
                kind: self.kind,
                namespace,
            };
            self.references
                .check_grant(referrer, backend_kind, &target)?;
        }

        let name = if is_import {
            target.import_name()
        } else {
            Some(target)
        };
        let service = name
            .and_then(|name| objects.services.get(&name))
            .ok_or_else(|| not_found("does not exist"))?;
        if service.cluster_ips == ClusterIps::EXTERNAL_NAME {
            return Err(not_found(
                "has the type ExternalName, which is not supported",
            ));
        }
        Ok(service.as_ref())
    }

    /// Resolves a backend reference to a Service port, and determines whether the proxy connects to
    /// that port with TLS and with HTTP/2.
    fn find_backend(&mut self, reference: &Reference) -> Result<RouteBackend, Fault> {
        let service = self.find_service(reference)?;

        let protocol = if self.kind == Kind::UdpRoute {
            Protocol::Udp
        } else {
            Protocol::Tcp
        };
        let number = reference.port.unwrap_or_default();
        let port = service
            .properties
            .ports
            .iter()
            .find(|port| port.protocol == protocol && port.port.get() == number);
        let port = port.ok_or_else(|| {
            backend_not_found(reference, &format!("has no {protocol} port {number}"))
        })?;

        let tls = if protocol == Protocol::Tcp {
            self.policies
                .find(&service.name, &port.name, &self.gateways, self.references)
        } else {
            None
        };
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
            is_http2: self.kind == Kind::GrpcRoute || (self.kind == Kind::HttpRoute && has_http2),
            tls: tls.map(Box::new),
        })
    }
}

fn backend_not_found(reference: &Reference, defect: &str) -> Fault {
    let kind = reference.kind_or(QualifiedKind::SERVICE).kind;
    Fault::new(
        "BackendNotFound",
        format!("{kind} {} {defect}", reference.name),
    )
}

fn parse_millis(text: &str) -> Result<u32, String> {
    match humantime::parse_duration(text) {
        Ok(duration) => Ok(u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)),
        Err(_) => Err(format!(
            "invalid timeout {text:?}; use a duration such as 10s"
        )),
    }
}

fn retry(rule: &Rule) -> Result<Option<RouteRetry>, String> {
    /// Envoy's default, which the Gateway API implementations that use Envoy inherit.
    const DEFAULT_RETRIES: i64 = 1;

    let Some(retry) = &rule.retry else {
        return Ok(None);
    };

    let mut codes = BTreeSet::new();
    for code in &retry.codes {
        let valid = u16::try_from(*code)
            .ok()
            .filter(|code| (400..=599).contains(code));
        codes.insert(valid.ok_or_else(|| format!("invalid retry code {code}; use 400 to 599"))?);
    }

    let max_retries = RouteRetry::MAX_RETRIES;
    let attempts = retry.attempts.unwrap_or(DEFAULT_RETRIES);
    let retries = u8::try_from(attempts)
        .ok()
        .filter(|retries| *retries <= max_retries);

    Ok(Some(RouteRetry {
        retries: retries
            .ok_or_else(|| format!("invalid retry attempts {attempts}; use 0 to {max_retries}"))?,
        codes,
        backoff_millis: retry.backoff.as_deref().map_or(Ok(0), parse_millis)?,
        attempt_timeout_millis: rule
            .timeouts
            .backend_request
            .as_deref()
            .map_or(Ok(0), parse_millis)?,
    }))
}

/// Returns the timeout for all attempts of a request together, in milliseconds, or `None` if the rule
/// has none. With `retry`, the backend request timeout applies to each attempt instead.
fn timeout_millis(rule: &Rule) -> Result<Option<u32>, String> {
    let backend_request = rule.timeouts.backend_request.iter();
    let timeouts = rule
        .timeouts
        .request
        .iter()
        .chain(backend_request.filter(|_| rule.retry.is_none()))
        .map(|text| parse_millis(text))
        .collect::<Result<Vec<_>, _>>()?;

    // Zero disables a timeout, so treat it as longer than any other value.
    Ok(timeouts
        .into_iter()
        .min_by_key(|millis| (*millis == 0, *millis)))
}

/// Validates and normalizes one match of an HTTP or gRPC route. A gRPC method match is converted to
/// a path match.
fn translate_match(declared_match: &Match) -> Result<RouteMatch, String> {
    let Match {
        path,
        method,
        headers,
        query_params,
        unknown,
    } = declared_match;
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

    // Header names are case-insensitive, whereas query parameter names are case-sensitive.
    let headers = first_match_per_name(headers, str::to_ascii_lowercase);
    let query_params = first_match_per_name(query_params, str::to_owned);

    if path.kind != MatchKind::RegularExpression && !path.value.starts_with('/') {
        return Err(format!("the path {:?} does not begin with /", path.value));
    }
    for value_match in headers.iter().chain(&query_params) {
        check_pattern(value_match.kind, &value_match.value)?;
    }
    check_pattern(path.kind, &path.value)?;

    Ok(RouteMatch {
        path,
        method,
        headers,
        query_params,
    })
}

/// Checks that the value of a regular expression match compiles. Other kinds of matches always pass.
fn check_pattern(kind: MatchKind, text: &str) -> Result<(), String> {
    if kind == MatchKind::RegularExpression && RouteMatch::pattern(text).is_err() {
        return Err(format!(
            "the regular expression {text:?} is invalid or too large; use RE2 syntax"
        ));
    }
    Ok(())
}

/// Normalizes the names of header or query matches. If a name occurs several times, only its first
/// match is kept.
fn first_match_per_name(matches: &[ValueMatch], normalize: fn(&str) -> String) -> Vec<ValueMatch> {
    let mut seen_names = BTreeSet::new();
    let mut unique_matches = Vec::new();
    for value_match in matches {
        let name = normalize(&value_match.name);
        if seen_names.insert(name.clone()) {
            unique_matches.push(ValueMatch {
                name,
                ..value_match.clone()
            });
        }
    }
    unique_matches
}

/// Converts a gRPC method match into a match on the path `/<service>/<method>`.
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

fn check_filters(filters: &Filters, only_prefix_matches: bool) -> Result<(), String> {
    check_headers(&filters.request_headers)?;
    check_headers(&filters.response_headers)?;
    check_target(
        filters.rewrite.hostname.as_deref(),
        filters.rewrite.path.as_ref(),
        only_prefix_matches,
    )?;
    if let Some(redirect) = &filters.redirect {
        check_redirect(redirect, only_prefix_matches)?;
    }
    Ok(())
}

fn check_redirect(redirect: &Redirect, only_prefix_matches: bool) -> Result<(), String> {
    check_target(
        redirect.hostname.as_deref(),
        redirect.path.as_ref(),
        only_prefix_matches,
    )?;

    let has_valid_scheme = matches!(redirect.scheme.as_deref(), None | Some("http" | "https"));
    let has_valid_status = matches!(redirect.status_code, None | Some(301..=303 | 307 | 308));
    if !has_valid_scheme || !has_valid_status {
        return Err(
            "a redirect needs the scheme http or https, and the status 301, 302, 303, 307 or 308"
                .to_owned(),
        );
    }
    Ok(())
}

fn check_headers(HeaderChanges { set, add, remove }: &HeaderChanges) -> Result<(), String> {
    let values = set
        .iter()
        .chain(add)
        .map(|header| (&header.name, header.value.as_str()));
    for (name, value) in values.chain(remove.iter().map(|name| (name, ""))) {
        let is_allowed_name =
            HeaderName::try_from(name).is_ok_and(|name| !FRAMING_HEADERS.contains(&name.as_str()));
        if !is_allowed_name || HeaderValue::try_from(value).is_err() {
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

/// Validates the new hostname and path of a rewrite or redirect.
fn check_target(
    hostname: Option<&str>,
    path: Option<&PathChange>,
    only_prefix_matches: bool,
) -> Result<(), String> {
    if let Some(invalid) = hostname.filter(|name| !is_hostname(name) || name.starts_with('*')) {
        return Err(format!("invalid hostname {invalid:?}"));
    }

    let path = match path {
        None => return Ok(()),
        Some(PathChange::ReplacePrefixMatch { .. }) if !only_prefix_matches => {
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
