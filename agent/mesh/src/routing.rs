//! Holds the store records of Gateways and routes, and finds the route rule that matches a request.
//!
//! ```text
//! port ─► listener, by host name ─┐
//!                                 ├─► host name ─► exact path, pattern, longest prefix ─► method, headers, query
//! port of a service, namespace ───┘
//! ```
//!
//! Host names and paths are indexed, so lookup time hardly depends on the number of routes. Matches
//! take precedence as specified in Gateway API 1.6 (`HTTPRouteRule.matches`).

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use landbridge_kvstore_schema::{
    BackendPort, Certificates, Gateway, LandbridgeRecord, Listener, ListenerProtocol, MatchKind,
    NamespacedName, ObjectName, PathChange, RecordError, Route, RouteMatch, RouteParent, RouteRule,
    RoutingKey, ValueMatch,
};
use regex::bytes::Regex;
use serde::{Deserialize, Serialize};

/// The Gateways, routes and certificates that are stored under [`RoutingKey::prefix`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Routing {
    pub certificates: BTreeMap<String, Arc<Certificates>>,
    pub gateways: BTreeMap<NamespacedName, Arc<Gateway>>,
    pub routes: BTreeMap<Arc<str>, Arc<Route>>,
}

/// The service ports that routes refer to.
#[derive(Clone, Debug, Default)]
pub(crate) struct RouteNeeds {
    pub(crate) backends: BTreeSet<BackendPort>,
    /// For each namespace, the service ports in other namespaces that it has attached routes to.
    /// Gateway API calls these consumer routes.
    pub(crate) consumers: BTreeMap<ObjectName, BTreeSet<BackendPort>>,
}

/// The port of a Gateway listener. HTTP, HTTPS and TLS listeners have TCP ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListenerPort {
    Tcp(u16),
    Udp(u16),
}

/// Lookup tables that find the Gateway API route for a request. They are built from the store
/// records in [`Routing`].
#[derive(Debug, Default)]
pub struct RouteTables {
    /// The listeners of each Gateway, by port.
    gateways: BTreeMap<NamespacedName, BTreeMap<ListenerPort, ByHost<RoutedListener>>>,
    /// The routes of each service port, by client namespace. The key `None` covers all other
    /// clients.
    services: BTreeMap<BackendPort, BTreeMap<Option<ObjectName>, RouteTable>>,
}

#[derive(Debug)]
pub struct RoutedListener {
    pub listener: Listener,
    pub routes: RouteTable,
}

/// The routes that are attached to one Gateway listener or service port.
#[derive(Debug, Default)]
pub struct RouteTable(ByHost<Paths>);

/// The parts of a request that routes look at, besides its headers.
#[derive(Clone, Copy, Debug)]
pub struct RoutedRequest<'a> {
    pub method: &'a str,
    /// The host name in lower case, without a port.
    pub host: &'a str,
    /// The normalized path of the request, without the query string.
    pub path: &'a str,
    pub query: &'a str,
}

/// One match condition of a route rule.
#[derive(Debug)]
pub struct RouteEntry {
    /// The kind, namespace and name of the route, such as `HTTPRoute/shop/cart`.
    pub name: Arc<str>,
    route: Arc<Route>,
    rule_index: usize,
    /// The index of this condition in the route rule's `matches` list.
    match_index: usize,
    /// The regular expressions for the path, each header and each query parameter, in that order.
    /// They are compiled on first use.
    patterns: OnceLock<Box<[Option<Regex>]>>,
}

/// A map that is keyed by host name. A key is an exact name, a wildcard suffix such as
/// `.example.com`, or the empty string, which matches every host.
#[derive(Debug)]
struct ByHost<T>(BTreeMap<Box<str>, T>);

/// The route entries of one host name, by path. Each list is sorted with the best match first.
#[derive(Debug, Default)]
struct Paths {
    exact: BTreeMap<Box<str>, Vec<RouteEntry>>,
    patterns: Vec<RouteEntry>,
    /// The route conditions of type `PathPrefix`, keyed by the prefix without a trailing `/`.
    prefixes: BTreeMap<Box<str>, Vec<RouteEntry>>,
}

impl Routing {
    /// Returns the name of the Service that exposes each Gateway.
    pub(crate) fn gateway_services(&self) -> impl Iterator<Item = NamespacedName> {
        self.gateways.iter().filter_map(|(name, gateway)| {
            NamespacedName::new(name.namespace.as_str(), &gateway.service).ok()
        })
    }

    /// Returns the services to which the routes of each Gateway lead, by the name of the Gateway's Service.
    /// `None` stands for an invalid reference.
    pub(crate) fn gateway_backends(
        &self,
    ) -> BTreeMap<NamespacedName, BTreeSet<Option<&NamespacedName>>> {
        let mut by_gateway: BTreeMap<&NamespacedName, BTreeSet<_>> = BTreeMap::new();
        for route in self.routes.values() {
            for parent in &route.parents {
                let RouteParent::Listener { gateway, .. } = parent else {
                    continue;
                };

                let backends = route.rules.iter().flat_map(|rule| &rule.backends);
                let services = backends
                    .filter(|backend| backend.weight > 0)
                    .map(|backend| backend.port.as_ref().map(|port| &port.service));
                by_gateway.entry(gateway).or_default().extend(services);
            }
        }

        let with_service_name = |(name, backends): (&NamespacedName, _)| {
            let service = &self.gateways.get(name)?.service;
            Some((
                NamespacedName::new(name.namespace.as_str(), service).ok()?,
                backends,
            ))
        };
        by_gateway
            .into_iter()
            .filter_map(with_service_name)
            .collect()
    }

    /// Returns the host names of the routes of a Gateway, including wildcards such as `*.example.com`.
    pub(crate) fn hostnames(&self, of_gateway: &NamespacedName) -> BTreeSet<&String> {
        let mut all_hostnames = BTreeSet::new();
        for parent in self.routes.values().flat_map(|route| &route.parents) {
            if let RouteParent::Listener {
                gateway, hostnames, ..
            } = parent
                && gateway == of_gateway
            {
                all_hostnames.extend(hostnames);
            }
        }
        all_hostnames
    }

    /// Updates the in-memory copy of a Gateway, route or certificate after its store record has
    /// changed. A `value` of `None` means that the record was deleted.
    pub(crate) fn apply(
        &mut self,
        name: RoutingKey,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        fn set<K: Ord, T: LandbridgeRecord>(
            records: &mut BTreeMap<K, Arc<T>>,
            name: K,
            key: &str,
            value: Option<&[u8]>,
        ) -> Result<(), RecordError> {
            records.remove(&name);
            if let Some(value) = value {
                records.insert(name, Arc::new(T::decode(key, value)?));
            }
            Ok(())
        }

        match name {
            RoutingKey::Certificates(name) => set(&mut self.certificates, name, key, value),
            RoutingKey::Gateway(name) => set(&mut self.gateways, name, key, value),
            RoutingKey::Route(name) => set(&mut self.routes, name.into(), key, value),
        }
    }

    /// Collects the service ports that routes use as backends. For each namespace, also collects
    /// the service ports with routes that apply only to clients in that namespace.
    pub(crate) fn needs(&self) -> RouteNeeds {
        let backends = self
            .routes
            .values()
            .flat_map(|route| &route.rules)
            .flat_map(RouteRule::all_backends);

        let mut consumers: BTreeMap<ObjectName, BTreeSet<BackendPort>> = BTreeMap::new();
        for parent in self.routes.values().flat_map(|route| &route.parents) {
            if let RouteParent::Service {
                service,
                ports,
                clients: Some(namespace),
            } = parent
            {
                let ports = ports.iter().map(|&port| BackendPort {
                    service: service.clone(),
                    port,
                    is_udp: false,
                });
                consumers
                    .entry(namespace.clone())
                    .or_default()
                    .extend(ports);
            }
        }

        RouteNeeds {
            backends: backends
                .filter_map(|backend| backend.port.clone())
                .collect(),
            consumers,
        }
    }
}

impl RouteTables {
    /// Builds a route table for each Gateway listener, and for each service port that has routes.
    pub fn new(routing: &Routing) -> Self {
        // Among equally specific matches, the oldest route wins, and then the first by name.
        let mut routes: Vec<_> = routing.routes.iter().collect();
        routes.sort_by_key(|(name, route)| {
            (
                &route.created,
                name.split_once('/').map(|(_kind, rest)| rest),
            )
        });

        let mut tables = Self::default();
        let mut listener_routes = BTreeMap::<_, RouteTable>::new();
        for (name, route) in routes {
            for parent in &route.parents {
                match parent {
                    RouteParent::Listener {
                        gateway,
                        listener,
                        hostnames,
                    } => {
                        let table = listener_routes.entry((gateway, listener)).or_default();
                        for hostname in hostnames {
                            table.add(hostname, name, route);
                        }
                    }
                    RouteParent::Service {
                        service,
                        ports,
                        clients,
                    } => {
                        for &port in ports {
                            let port = BackendPort {
                                service: service.clone(),
                                port,
                                is_udp: false,
                            };
                            let client_tables = tables.services.entry(port).or_default();
                            let table = client_tables.entry(clients.clone()).or_default();
                            // The empty host name makes the route match requests for every host.
                            table.add("", name, route);
                        }
                    }
                }
            }
        }

        for (name, gateway) in &routing.gateways {
            tables.add_gateway(name, gateway, |listener| {
                listener_routes
                    .remove(&(name, &listener.name))
                    .unwrap_or_default()
            });
        }
        tables
    }

    /// Indexes the listeners of a Gateway by port and host name. `take_routes` returns the routes
    /// that are attached to a listener.
    fn add_gateway<'g>(
        &mut self,
        name: &NamespacedName,
        gateway: &'g Gateway,
        mut take_routes: impl FnMut(&'g Listener) -> RouteTable,
    ) {
        let ports = self.gateways.entry(name.clone()).or_default();
        for listener in &gateway.listeners {
            let routes = take_routes(listener);
            let port = if listener.protocol == ListenerProtocol::Udp {
                ListenerPort::Udp(listener.port)
            } else {
                ListenerPort::Tcp(listener.port)
            };
            let port_listeners = ports.entry(port).or_default();
            port_listeners.0.insert(
                host_key(&listener.hostname),
                RoutedListener {
                    listener: listener.clone(),
                    routes,
                },
            );
        }
    }

    /// Returns a Gateway's listeners on `port`. Either all or none of these listeners use TLS.
    pub fn listeners(
        &self,
        gateway: &NamespacedName,
        port: ListenerPort,
    ) -> impl Iterator<Item = &RoutedListener> {
        self.listeners_by_host(gateway, port)
            .into_iter()
            .flat_map(|listeners| listeners.0.values())
    }

    /// Returns the listener whose host name is the most specific match for `host`. No other
    /// listener receives requests for that host.
    pub fn listener(
        &self,
        gateway: &NamespacedName,
        port: ListenerPort,
        host: &str,
    ) -> Option<&RoutedListener> {
        self.listeners_by_host(gateway, port)?.fitting(host).next()
    }

    /// Returns a service's routes for the clients in a namespace, or `None` if all their requests
    /// go directly to the service.
    pub fn of_service(
        &self,
        port: &BackendPort,
        clients: Option<&ObjectName>,
    ) -> Option<&RouteTable> {
        let tables = self.services.get(port)?;
        tables.get(&clients.cloned()).or_else(|| tables.get(&None))
    }

    fn listeners_by_host(
        &self,
        gateway: &NamespacedName,
        port: ListenerPort,
    ) -> Option<&ByHost<RoutedListener>> {
        self.gateways.get(gateway)?.get(&port)
    }
}

impl RouteTable {
    /// Returns the route entry that best matches a request. `header` returns the values of a
    /// request header, joined by commas.
    pub fn find<'h>(
        &self,
        request: &RoutedRequest<'_>,
        header: impl Fn(&str) -> Option<Cow<'h, [u8]>>,
    ) -> Option<&RouteEntry> {
        self.0.fitting(request.host).find_map(|paths| {
            let shorter = |prefix: &&'_ str| prefix.rfind('/').map(|end| &request.path[..end]);
            let prefixes = std::iter::successors(Some(request.path), shorter)
                .filter_map(|prefix| paths.prefixes.get(prefix));
            let lists = paths
                .exact
                .get(request.path)
                .into_iter()
                .chain([&paths.patterns])
                .chain(prefixes);
            lists.flatten().find(|entry| entry.fits(request, &header))
        })
    }

    /// Whether any route for `host` is limited to certain request paths.
    pub fn looks_at_paths(&self, host: &str) -> bool {
        self.0.fitting(host).any(|paths| {
            let has_prefix = paths.prefixes.keys().any(|prefix| !prefix.is_empty());
            has_prefix || !paths.exact.is_empty() || !paths.patterns.is_empty()
        })
    }

    /// Returns the route entry for a connection that is routed without an HTTP request. `host` is
    /// the TLS server name (SNI), if the connection has one.
    pub fn for_connection(&self, host: &str) -> Option<&RouteEntry> {
        self.find(
            &RoutedRequest {
                method: "",
                host,
                path: "/",
                query: "",
            },
            |_| None,
        )
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &RouteEntry> {
        self.0
            .0
            .values()
            .flat_map(|paths| {
                paths
                    .exact
                    .values()
                    .chain([&paths.patterns])
                    .chain(paths.prefixes.values())
            })
            .flatten()
    }

    /// Indexes every match condition of a route under `hostname`. Routes must be added in order of
    /// precedence, because the earlier of two equally specific conditions wins.
    fn add(&mut self, hostname: &str, name: &Arc<str>, route: &Arc<Route>) {
        let paths = self.0.0.entry(host_key(hostname)).or_default();

        // For the same path, conditions with a method come first, then those with more headers, and
        // then those with more query parameters.
        let rank = |condition: &RouteMatch| {
            Reverse((
                condition.method.is_some(),
                condition.headers.len(),
                condition.query_params.len(),
            ))
        };

        for (rule_index, RouteRule { matches, .. }) in route.rules.iter().enumerate() {
            for (match_index, condition) in matches.iter().enumerate() {
                let path = condition.path.value.as_str();
                let list = match condition.path.kind {
                    MatchKind::Exact => paths.exact.entry(path.into()).or_default(),
                    MatchKind::PathPrefix => paths
                        .prefixes
                        .entry(path.trim_end_matches('/').into())
                        .or_default(),
                    MatchKind::RegularExpression => &mut paths.patterns,
                };
                let entry = RouteEntry {
                    name: Arc::clone(name),
                    route: Arc::clone(route),
                    rule_index,
                    match_index,
                    patterns: OnceLock::new(),
                };

                // Most paths have a single route condition, so allocate room for only one at first.
                if list.is_empty() {
                    list.reserve_exact(1);
                }
                let index =
                    list.partition_point(|existing| rank(existing.condition()) <= rank(condition));
                list.insert(index, entry);
            }
        }
    }
}

/// Returns the part of a `Host` header that routes match, without a port or a final dot.
pub fn routed_host(authority: &str) -> &str {
    authority
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .map_or(authority, |(host, _)| host)
        .trim_end_matches('.')
}

/// Returns a request path after a rewrite or redirect. `prefix` is the path that the route matched.
pub fn changed_path(path: &str, change: Option<&PathChange>, prefix: &str) -> String {
    let changed = match change {
        None => path.to_owned(),
        Some(PathChange::ReplaceFullPath { replace_full_path }) => replace_full_path.clone(),
        Some(PathChange::ReplacePrefixMatch {
            replace_prefix_match,
        }) => {
            let rest = path
                .strip_prefix(prefix.trim_end_matches('/'))
                .unwrap_or_default();
            [replace_prefix_match.trim_end_matches('/'), rest].concat()
        }
    };
    if changed.is_empty() {
        "/".to_owned()
    } else {
        changed
    }
}

impl RouteEntry {
    /// Returns a copy of the route entry that can outlive its route table. The copy has no compiled
    /// regular expressions.
    #[must_use]
    pub fn matched(&self) -> Self {
        Self {
            name: Arc::clone(&self.name),
            route: Arc::clone(&self.route),
            rule_index: self.rule_index,
            match_index: self.match_index,
            patterns: OnceLock::new(),
        }
    }

    pub fn rule(&self) -> &RouteRule {
        &self.route.rules[self.rule_index]
    }

    pub fn condition(&self) -> &RouteMatch {
        &self.rule().matches[self.match_index]
    }

    /// Whether a request matches the method, path pattern, headers and query parameters. Exact
    /// paths and prefixes are not checked, because the table lookup has already matched them.
    fn fits<'h>(
        &self,
        request: &RoutedRequest<'_>,
        header: impl Fn(&str) -> Option<Cow<'h, [u8]>>,
    ) -> bool {
        let RouteMatch {
            path,
            method,
            headers,
            query_params,
        } = self.condition();

        if method
            .as_ref()
            .is_some_and(|method| method != request.method)
        {
            return false;
        }

        // The compiled regular expressions share one list: index 0 is for the path, followed by one
        // index for each header and then for each query parameter.
        if path.kind == MatchKind::RegularExpression
            && !self.matches_pattern(0, request.path.as_bytes())
        {
            return false;
        }

        let headers_match = (1..).zip(headers).all(|(index, condition)| {
            header(&condition.name)
                .is_some_and(|value| self.matches_value(index, condition, &value))
        });
        if !headers_match {
            return false;
        }

        let query_parameter = |name: &str| {
            form_urlencoded::parse(request.query.as_bytes()).find(|(key, _)| key == name)
        };
        let first_index = 1 + headers.len();
        (first_index..).zip(query_params).all(|(index, condition)| {
            query_parameter(&condition.name)
                .is_some_and(|(_, value)| self.matches_value(index, condition, value.as_bytes()))
        })
    }

    /// Whether the value of a header or query parameter satisfies a condition of the route.
    fn matches_value(&self, pattern_index: usize, condition: &ValueMatch, value: &[u8]) -> bool {
        if condition.kind == MatchKind::RegularExpression {
            self.matches_pattern(pattern_index, value)
        } else {
            condition.value.as_bytes() == value
        }
    }

    /// Whether a value matches one of the route's regular expressions. An invalid expression never
    /// matches.
    fn matches_pattern(&self, index: usize, value: &[u8]) -> bool {
        let patterns = self.patterns.get_or_init(|| self.compile_patterns());
        patterns[index]
            .as_ref()
            .is_some_and(|pattern| pattern.is_match(value))
    }

    /// Compiles the conditions on the path, the headers and the query parameters, in this order. A
    /// condition that is not a valid regular expression yields `None`.
    fn compile_patterns(&self) -> Box<[Option<Regex>]> {
        let RouteMatch {
            path,
            headers,
            query_params,
            ..
        } = self.condition();
        let value_conditions = headers
            .iter()
            .chain(query_params)
            .map(|condition| (condition.kind, &condition.value));
        std::iter::once((path.kind, &path.value))
            .chain(value_conditions)
            .map(|(kind, text)| match kind {
                MatchKind::RegularExpression => RouteMatch::pattern(text).ok(),
                MatchKind::Exact | MatchKind::PathPrefix => None,
            })
            .collect()
    }
}

fn host_key(hostname: &str) -> Box<str> {
    hostname.trim_start_matches('*').into()
}

impl<T> Default for ByHost<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> ByHost<T> {
    /// Returns the values whose host name matches `host`, the most specific first.
    fn fitting<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a T> {
        let wildcards = host.match_indices('.').map(|(index, _)| &host[index..]);
        [host]
            .into_iter()
            .chain(wildcards)
            .chain([""])
            .filter_map(|key| self.0.get(key))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Each route is its name, the name of its listener, its host name, and its match.
    fn tables(routes: &[(&str, &str, &str, Value)]) -> RouteTables {
        let listener =
            |name| json!({"name": name, "port": 80, "protocol": "http", "hostname": name});
        let routes = routes.iter().map(|(name, listener, hostname, condition)| {
            let parent =
                json!({"listener": {"gateway": "a/b", "listener": listener, "hostnames": [hostname]}});
            (format!("HTTPRoute/a/{name}"), json!({"parents": [parent], "rules": [{"matches": [condition]}]}))
        });
        let gateways = json!({"a/b": {"listeners": [listener(""), listener("*.own.io")]}});
        let routes: BTreeMap<_, _> = routes.collect();
        RouteTables::new(
            &serde_json::from_value(json!({"gateways": gateways, "routes": routes})).unwrap(),
        )
    }

    #[test]
    fn the_most_specific_match_wins() {
        let path = |kind, value| json!({"path": {"type": kind, "value": value}});
        let tables = tables(&[
            ("all", "", "", json!({})),
            ("all-too", "", "", json!({})),
            ("prefix", "", "", path("PathPrefix", "/v2/")),
            ("longer", "", "", path("PathPrefix", "/v2/a")),
            ("pattern", "", "", path("RegularExpression", "/v2/a/[0-9]+")),
            ("exact", "", "", path("Exact", "/v2/a/1")),
            ("post", "", "", json!({"method": "POST"})),
            (
                "header",
                "",
                "",
                json!({"headers": [{"name": "user", "type": "RegularExpression", "value": "a|b"}]}),
            ),
            (
                "query",
                "",
                "",
                json!({"queryParams": [{"name": "q", "value": "x y"}]}),
            ),
            ("wildcard", "", "*.shop.io", path("PathPrefix", "/w")),
            ("host", "", "a.shop.io", path("PathPrefix", "/w/h")),
            ("own", "*.own.io", "*.own.io", path("PathPrefix", "/own")),
        ]);
        for (request, expected) in [
            ("GET x / - -", "all"),
            ("GET x /v2 - -", "prefix"),
            ("GET x /v22 - -", "all"),
            ("POST x /v2/ab - -", "prefix"),
            ("GET x /v2/a/2x - -", "longer"),
            ("GET x /v2/a/2 - -", "pattern"),
            ("GET x /v2/a/1 - -", "exact"),
            ("POST x / q=x+y a", "post"),
            ("GET x / q=x+y a", "header"),
            ("GET x / q=x%20y&q=z ab", "query"),
            ("GET a.shop.io /w/h - -", "host"),
            ("GET a.shop.io /w - -", "wildcard"),
            ("GET b.c.shop.io /w/h - -", "wildcard"),
            ("GET shop.io /w - -", "all"),
            ("GET a.own.io /own - -", "own"),
            ("GET a.own.io / - -", ""),
        ] {
            let [method, host, path, query, user] = request.split(' ').collect::<Vec<_>>()[..]
            else {
                panic!()
            };
            let routes = &tables
                .listener(&"a/b".parse().unwrap(), ListenerPort::Tcp(80), host)
                .unwrap()
                .routes;
            let found = routes.find(
                &RoutedRequest {
                    method,
                    host,
                    path,
                    query,
                },
                |_| Some(user.as_bytes().into()),
            );
            assert_eq!(
                found.map_or("", |entry| &entry.name["HTTPRoute/a/".len()..]),
                expected,
                "{request}"
            );
        }
        assert!(RouteMatch::pattern("a)|(b").is_err());
    }

    #[test]
    fn routes_match_the_host_without_port_and_final_dot() {
        for (authority, host) in [
            ("shop.example:80", "shop.example"),
            ("shop.example.:80", "shop.example"),
            ("[fd00::1]", "[fd00::1]"),
            ("[fd00::1]:80", "[fd00::1]"),
        ] {
            assert_eq!(routed_host(authority), host);
        }
    }
}
