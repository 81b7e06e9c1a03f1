//! Attaches routes to listeners and to services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_kvstore_schema::{
    self as schema, LandbridgeRecord as _, MatchKind, NamespacedName, Protocol, RouteParent,
    RoutingKey,
};
use serde_json::{Value, json};

use super::backend_tls::BackendPolicies;
use super::listeners::{ResolvedGateway, ResolvedListener, is_hostname};
use super::references::{QualifiedKind, References};
use super::rules::Translation;
use super::status::{Fault, Status, condition, with_reason};
use super::types::{FromNamespaces, Reference, Route};
use super::{CONTROLLER, GROUP, Plan};
use crate::model::budgets::{Budgets, Cost, Resource};
use crate::model::service::is_http;
use crate::model::{Kind, Objects};

type Gateways<'a> = BTreeMap<NamespacedName, ResolvedGateway<'a>>;

/// The number of attached routes, keyed by Gateway name and listener name.
type RouteCounts = BTreeMap<(NamespacedName, String), u32>;

/// The outcome of attaching a route to one entry of its `parentRefs`.
struct Attachment<'a> {
    parent_ref: &'a Reference,
    result: Result<Vec<RouteParent>, Fault>,
}

impl Objects {
    /// Returns the routes of all kinds.
    pub(super) fn routes(&self) -> impl Iterator<Item = (Kind, &Arc<Route>)> {
        let routes_by_kind = [
            (Kind::HttpRoute, &self.http_routes),
            (Kind::GrpcRoute, &self.grpc_routes),
            (Kind::TlsRoute, &self.tls_routes),
            (Kind::TcpRoute, &self.tcp_routes),
            (Kind::UdpRoute, &self.udp_routes),
        ];
        routes_by_kind
            .into_iter()
            .flat_map(|(kind, routes)| routes.values().map(move |route| (kind, route)))
    }
}

/// Attaches every route to its parents (Gateway listeners or Services). Adds the accepted routes,
/// and the statuses of all routes and backend TLS policies, to `plan`.
pub(super) fn attach_all(
    plan: &mut Plan,
    gateways: &mut Gateways<'_>,
    references: &mut References<'_>,
) {
    let mut policies = BackendPolicies::default();
    let mut route_counts = RouteCounts::new();
    let mut budgets = Budgets::default();

    // Process the oldest routes first, so that newer routes are the ones rejected when a namespace
    // exceeds its limits on routing resources.
    let mut routes: Vec<_> = references.objects.routes().collect();
    routes.sort_by_key(|(_, route)| &route.revision.created);

    for (kind, route) in routes {
        let mut attachments = Vec::new();
        for parent_ref in &route.spec.parent_refs {
            if let Some(result) = attach(kind, route, parent_ref, gateways, references) {
                attachments.push(Attachment { parent_ref, result });
            }
        }
        let parents = accepted_parents(&attachments);

        let mut translation = Translation::new(kind, route, &parents, &mut policies, references);
        let rules = if attachments.is_empty() {
            // Landbridge manages none of the route's `parentRefs`, so leave its rules to other
            // Gateway API controllers.
            Ok(Vec::new())
        } else {
            translation.rules()
        };
        let record = rules.and_then(|rules| admit_route(route, &parents, rules, &mut budgets));

        let parent_statuses: Value = attachments
            .iter()
            .map(|attachment| parent_status(attachment, record.as_ref().err(), &translation))
            .collect();
        plan.statuses.push(Status::new(
            kind,
            route,
            json!({"parents": parent_statuses}),
        ));

        // Publish the route to the agents only if it is valid and a parent has accepted it.
        if let Ok(record) = record
            && !parents.is_empty()
        {
            register_with_parents(&parents, plan, &mut route_counts);
            let key = RoutingKey::Route(format!("{}/{}", kind.name(), route.name));
            plan.add_record(&key, &record);
        }
    }

    plan.statuses.extend(policies.statuses(references));
    set_attached_routes(gateways, &route_counts);
}

/// Builds a route's configuration for the agents. A route that a Gateway or Service has accepted
/// counts towards the resource limits of its namespace, and is rejected if it exceeds them.
fn admit_route(
    route: &Route,
    parents: &[RouteParent],
    rules: Vec<schema::RouteRule>,
    budgets: &mut Budgets,
) -> Result<schema::Route, Fault> {
    let record = schema::Route {
        created: route.revision.created.clone(),
        parents: parents.to_vec(),
        rules,
    };
    if !parents.is_empty() {
        budgets.charge(&route.name.namespace, &cost_of(&record))?;
    }
    Ok(record)
}

/// Returns the listeners and Services that have accepted a route, without duplicates.
fn accepted_parents(attachments: &[Attachment<'_>]) -> Vec<RouteParent> {
    let mut parents = Vec::new();
    for attachment in attachments {
        for parent in attachment.result.iter().flatten() {
            if !parents.contains(parent) {
                parents.push(parent.clone());
            }
        }
    }
    parents
}

/// Returns one entry of a route's `status.parents`. `route_fault` is set if the whole route is
/// rejected.
fn parent_status(
    attachment: &Attachment<'_>,
    route_fault: Option<&Fault>,
    translation: &Translation<'_, '_>,
) -> Value {
    let accepted = match attachment.result.as_ref().err().or(route_fault) {
        Some(fault) => Err(fault.clone()),
        None => Ok(()),
    };

    let mut conditions = vec![
        condition("Accepted", &accepted),
        condition("ResolvedRefs", &translation.resolved),
    ];
    if accepted.is_ok()
        && let Some(fault) = &translation.invalid
    {
        conditions.push(with_reason("PartiallyInvalid", true, fault));
    }
    if let Some(fault) = &translation.ignored {
        conditions.push(with_reason("landbridge.io/Supported", false, fault));
    }

    json!({
        "parentRef": attachment.parent_ref,
        "controllerName": CONTROLLER,
        "conditions": conditions,
    })
}

/// Increments the `attachedRoutes` count of each listener that has accepted a route, and records in
/// `plan` which Service ports the route is attached to.
fn register_with_parents(parents: &[RouteParent], plan: &mut Plan, route_counts: &mut RouteCounts) {
    for parent in parents {
        match parent {
            RouteParent::Listener {
                gateway, listener, ..
            } => {
                *route_counts
                    .entry((gateway.clone(), listener.clone()))
                    .or_default() += 1;
            }
            // A consumer route (one from another namespace) must not affect the Service's other
            // clients. Each agent instead redirects only that namespace's pods to the proxy.
            RouteParent::Service {
                clients: Some(_), ..
            } => {}
            RouteParent::Service { service, ports, .. } => {
                plan.routed_ports
                    .entry(service.clone())
                    .or_default()
                    .extend(ports);
            }
        }
    }
}

/// Sets the `attachedRoutes` count of every listener.
fn set_attached_routes(gateways: &mut Gateways<'_>, route_counts: &RouteCounts) {
    for (name, gateway) in gateways {
        let set_listeners = gateway
            .sets
            .iter_mut()
            .flat_map(|set| set.listeners.iter_mut().flatten());
        for listener in gateway.listeners.iter_mut().chain(set_listeners) {
            let count = listener
                .record
                .as_ref()
                .and_then(|record| route_counts.get(&(name.clone(), record.name.clone())));
            listener.attached_routes = count.copied().unwrap_or_default();
        }
    }
}

/// Returns the resources that a route consumes on each node.
fn cost_of(route: &schema::Route) -> Cost {
    let mut cost = Cost::of(Resource::RouteBytes, route.encode().len());

    // Count how often the route's match conditions are stored: every listener hostname and Service
    // port that the route is attached to has its own routing table.
    let mut table_count = 0;
    for parent in &route.parents {
        match parent {
            RouteParent::Listener { hostnames, .. } => table_count += hostnames.len(),
            RouteParent::Service {
                service,
                ports,
                clients,
            } => {
                table_count += ports.len();

                // If the route attaches to a Service in another namespace, each port counts towards
                // the limits of the route's namespace, because it takes a BPF map entry for every
                // pod in the route's namespace.
                let is_consumer_route = clients.is_some();
                if is_consumer_route {
                    for port in ports {
                        cost.add_shared(Resource::ConsumerPorts, format!("{service}:{port}"), 1);
                    }
                }
            }
        }
    }

    for route_match in route.rules.iter().flat_map(|rule| &rule.matches) {
        let values = route_match.headers.iter().chain(&route_match.query_params);
        let kinds = values
            .map(|value| value.kind)
            .chain([route_match.path.kind]);
        let regex_count = kinds
            .filter(|kind| *kind == MatchKind::RegularExpression)
            .count();

        cost.add(Resource::RouteMatches, table_count);
        cost.add(Resource::RoutePatterns, table_count * regex_count);
    }
    cost
}

/// Attaches a route to one entry of its `parentRefs`. Returns `None` if the parent may belong to
/// another controller, in which case Landbridge reports no status for that parent.
fn attach(
    kind: Kind,
    route: &Route,
    parent: &Reference,
    gateways: &Gateways<'_>,
    references: &References<'_>,
) -> Option<Result<Vec<RouteParent>, Fault>> {
    let objects = references.objects;
    let name = parent.target(&route.name.namespace)?;
    let parent_kind = parent.kind_or(QualifiedKind::GATEWAY);

    let (gateway, listeners) = match (parent_kind.group, parent_kind.kind) {
        ("" | "core", "Service") => {
            let result = attach_to_service(kind, route, parent, name, objects);
            return Some(result.map(|service| vec![service]));
        }
        // The Gateway API group has no Service kind. It is the default group of a parent reference,
        // so the user has probably forgotten to set `group: ""`.
        (GROUP, "Service") => {
            return Some(Err(Fault::new(
                "NoMatchingParent",
                format!("the parent Service {name} needs group: \"\""),
            )));
        }
        // Report a missing Gateway only when running without Kubernetes. On Kubernetes, another
        // Gateway API controller may be responsible for the route.
        (GROUP, "Gateway")
            if !objects.has_control_plane && !objects.gateways.contains_key(&name) =>
        {
            return Some(Err(Fault::new(
                "NoMatchingParent",
                format!("Gateway {name} does not exist"),
            )));
        }
        (GROUP, "Gateway") => {
            let gateway = gateways.get(&name)?;
            (gateway, gateway.listeners.as_slice())
        }
        (GROUP, "ListenerSet") => {
            let gateway_ref = &objects.listener_sets.get(&name)?.spec.parent_ref;
            let gateway = gateways.get(&gateway_ref.target(&name.namespace)?)?;
            let set = gateway.sets.iter().find(|set| set.source.name == name)?;
            (gateway, set.listeners.as_deref().unwrap_or_default())
        }
        _ => return None,
    };

    // A parent reference can narrow down the listeners by name and by port.
    let is_selected = |listener: &&ResolvedListener<'_>| {
        parent
            .section_name
            .as_ref()
            .is_none_or(|name| *name == listener.source.name)
            && parent.port.is_none_or(|port| port == listener.source.port)
    };
    let selected_listeners: Vec<_> = listeners.iter().filter(is_selected).collect();
    Some(attach_to_listeners(
        kind,
        route,
        &name,
        gateway.name(),
        &selected_listeners,
        references,
    ))
}

/// Attaches a route to each of `listeners` that allows the route and shares a hostname with it.
/// `owner` is the Gateway or `ListenerSet` that declares the listeners.
fn attach_to_listeners(
    kind: Kind,
    route: &Route,
    owner: &NamespacedName,
    gateway: &NamespacedName,
    listeners: &[&ResolvedListener<'_>],
    references: &References<'_>,
) -> Result<Vec<RouteParent>, Fault> {
    if let Some(hostname) = route.spec.hostnames.iter().find(|name| !is_hostname(name)) {
        return Err(Fault::new(
            "UnsupportedValue",
            format!("invalid hostname {hostname:?}; use lower case, and no port"),
        ));
    }
    if listeners.is_empty() {
        return Err(Fault::new(
            "NoMatchingParent",
            format!("{owner} has no accepted listener with this sectionName and port"),
        ));
    }

    let allowing_listeners: Vec<_> = listeners
        .iter()
        .filter(|listener| {
            listener.kinds.contains(&kind)
                && references.admits(
                    &listener.source.allowed_routes.namespaces,
                    FromNamespaces::Same,
                    &owner.namespace,
                    &route.name.namespace,
                )
        })
        .filter_map(|listener| listener.record.as_ref())
        .collect();
    if allowing_listeners.is_empty() {
        let message = format!(
            "no listener of {owner} allows a {} of namespace {}; see its allowedRoutes",
            kind.name(),
            route.name.namespace
        );
        return Err(Fault::new("NotAllowedByListeners", message));
    }

    let mut parents = Vec::new();
    for listener in allowing_listeners {
        let hostnames = intersection(&listener.hostname, &route.spec.hostnames);
        if !hostnames.is_empty() {
            parents.push(RouteParent::Listener {
                gateway: gateway.clone(),
                listener: listener.name.clone(),
                hostnames,
            });
        }
    }
    if parents.is_empty() {
        return Err(Fault::new(
            "NoMatchingListenerHostname",
            format!("no listener of {owner} matches any of the route's hostnames"),
        ));
    }
    Ok(parents)
}

/// Returns the hostnames that match both a listener and a route. An empty hostname or an empty list
/// matches all hostnames.
fn intersection(listener: &str, route: &[String]) -> Vec<String> {
    if route.is_empty() {
        return vec![listener.to_owned()];
    }

    let covers = |pattern: &str, name: &str| {
        pattern.is_empty()
            || pattern == name
            || pattern
                .strip_prefix('*')
                .is_some_and(|suffix| name.ends_with(suffix))
    };
    let mut hostnames = BTreeSet::new();
    for name in route {
        if covers(listener, name) {
            hostnames.insert(name.as_str());
        } else if covers(name, listener) {
            hostnames.insert(listener);
        }
    }
    hostnames.into_iter().map(str::to_owned).collect()
}

/// Attaches a route to the HTTP ports of a Service. A route in a different namespace than the
/// Service is a consumer route, which applies only to clients in the route's namespace (GEP-1294).
fn attach_to_service(
    kind: Kind,
    route: &Route,
    parent: &Reference,
    name: NamespacedName,
    objects: &Objects,
) -> Result<RouteParent, Fault> {
    if !matches!(kind, Kind::HttpRoute | Kind::GrpcRoute) {
        return Err(Fault::new(
            "UnsupportedValue",
            format!(
                "a Service cannot be the parent of a {}; use a Gateway",
                kind.name()
            ),
        ));
    }

    let service = objects
        .services
        .get(&name)
        .filter(|service| !service.cluster_ips.is_headless());
    let service = service.ok_or_else(|| {
        Fault::new(
            "NoMatchingParent",
            format!("there is no Service {name} with a cluster IP"),
        )
    })?;

    let ports = service.properties.ports.iter().filter(|port| {
        let may_carry_http =
            port.protocol == Protocol::Tcp && port.app_protocol.as_deref().is_none_or(is_http);
        let matches_number = parent.port.is_none_or(|number| number == port.port.get());
        let matches_name = parent
            .section_name
            .as_ref()
            .is_none_or(|port_name| *port_name == port.name);
        may_carry_http && matches_number && matches_name
    });
    let ports: BTreeSet<_> = ports.map(|port| port.port.get()).collect();
    if ports.is_empty() {
        return Err(Fault::new(
            "NoMatchingParent",
            format!("Service {name} has no such port for HTTP; see its appProtocol"),
        ));
    }

    let is_consumer_route = route.name.namespace != name.namespace;
    let clients = is_consumer_route.then(|| route.name.namespace.clone());
    Ok(RouteParent::Service {
        service: name,
        ports,
        clients,
    })
}
