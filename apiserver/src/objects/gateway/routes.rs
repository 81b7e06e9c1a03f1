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
use super::references::References;
use super::rules::Translation;
use super::status::{Fault, Status, condition, with_reason};
use super::types::{FromNamespaces, Reference, Route};
use super::{CONTROLLER, GROUP, Plan};
use crate::objects::budgets::{Budgets, Cost, Resource};
use crate::objects::service::is_http;
use crate::objects::{Kind, Objects};

type Gateways<'a> = BTreeMap<NamespacedName, ResolvedGateway<'a>>;

impl Objects {
    /// Returns the routes of all kinds.
    pub(super) fn routes(&self) -> impl Iterator<Item = (Kind, &Arc<Route>)> {
        let all = [
            (Kind::HttpRoute, &self.http_routes),
            (Kind::GrpcRoute, &self.grpc_routes),
            (Kind::TlsRoute, &self.tls_routes),
            (Kind::TcpRoute, &self.tcp_routes),
            (Kind::UdpRoute, &self.udp_routes),
        ];
        all.into_iter()
            .flat_map(|(kind, routes)| routes.values().map(move |route| (kind, route)))
    }
}

pub(super) fn attach_all(
    plan: &mut Plan,
    gateways: &mut Gateways<'_>,
    references: &mut References<'_>,
) {
    let (mut policies, mut attached) = (BackendPolicies::default(), BTreeMap::<_, u32>::new());
    let mut budgets = Budgets::default();
    let mut routes: Vec<_> = references.objects.routes().collect();
    routes.sort_by_key(|(_, route)| &route.revision.created);

    for (kind, route) in routes {
        let parents = route.spec.parent_refs.iter().filter_map(|parent| {
            Some((parent, attach((kind, route), parent, gateways, references)?))
        });
        let parents: Vec<_> = parents.collect();
        let mut accepted: Vec<RouteParent> = Vec::new();
        for parent in parents.iter().flat_map(|(_, found)| found.iter().flatten()) {
            accepted.extend((!accepted.contains(parent)).then(|| parent.clone()));
        }
        let mut translation = Translation::new((kind, route), &accepted, &mut policies, references);
        let rules = if parents.is_empty() {
            Ok(Vec::new())
        } else {
            translation.rules()
        };
        let record = rules.and_then(|rules| {
            let record = schema::Route {
                created: route.revision.created.clone(),
                parents: accepted.clone(),
                rules,
            };
            if !accepted.is_empty() {
                budgets.charge(&route.name.namespace, &cost_of(&record))?;
            }
            Ok(record)
        });
        let parents = parents.iter().map(|(parent, found)| {
            let accepted = found
                .as_ref()
                .and(record.as_ref())
                .map(drop)
                .map_err(Fault::clone);
            let mut conditions = vec![
                condition("Accepted", &accepted),
                condition("ResolvedRefs", &translation.resolved),
            ];
            let invalid = translation.invalid.as_ref().filter(|_| accepted.is_ok());
            conditions.extend(invalid.map(|fault| with_reason("PartiallyInvalid", true, fault)));
            conditions.extend(
                translation
                    .ignored
                    .as_ref()
                    .map(|fault| with_reason("landbridge.io/Supported", false, fault)),
            );
            json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": conditions})
        });
        plan.statuses.push(Status::new(
            kind,
            route,
            json!({"parents": parents.collect::<Value>()}),
        ));
        let Some(record) = record.ok().filter(|_| !accepted.is_empty()) else {
            continue;
        };
        for parent in &accepted {
            match parent {
                RouteParent::Listener {
                    gateway, listener, ..
                } => {
                    *attached
                        .entry((gateway.clone(), listener.clone()))
                        .or_default() += 1;
                }
                // A consumer route must not change the Service. Each agent sends the pods of its namespace to the proxy.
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

        plan.add_record(
            &RoutingKey::Route(format!("{}/{}", kind.name(), route.name)),
            &record,
        );
    }
    plan.statuses.extend(policies.statuses(references));
    for (
        name,
        ResolvedGateway {
            listeners, sets, ..
        },
    ) in gateways
    {
        for listener in listeners.iter_mut().chain(
            sets.iter_mut()
                .flat_map(|(_, listeners)| listeners.iter_mut().flatten()),
        ) {
            let count = listener
                .record
                .as_ref()
                .and_then(|record| attached.get(&(name.clone(), record.name.clone())));
            listener.attached_routes = count.copied().unwrap_or_default();
        }
    }
}

/// Returns what each node needs for a route.
fn cost_of(route: &schema::Route) -> Cost {
    let mut cost = Cost::of(Resource::RouteBytes, route.encode().len());

    let mut copies = 0;
    for parent in &route.parents {
        match parent {
            RouteParent::Listener { hostnames, .. } => copies += hostnames.len(),
            RouteParent::Service {
                service,
                ports,
                clients,
            } => {
                copies += ports.len();
                if clients.is_some() {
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
        let patterns = kinds
            .filter(|kind| *kind == MatchKind::RegularExpression)
            .count();

        cost.add(Resource::RouteMatches, copies);
        cost.add(Resource::RoutePatterns, copies * patterns);
    }
    cost
}

/// Returns `None` if the parent belongs to another controller, or may.
fn attach(
    (kind, route): (Kind, &Route),
    parent: &Reference,
    gateways: &Gateways<'_>,
    references: &References<'_>,
) -> Option<Result<Vec<RouteParent>, Fault>> {
    let (name, objects) = (parent.target(&route.name.namespace)?, references.objects);
    let (gateway, listeners) = match parent.kind((GROUP, "Gateway")) {
        ("" | "core", "Service") => {
            return Some(
                attach_to_service((kind, route), parent, name, objects).map(|one| vec![one]),
            );
        }
        (GROUP, "Service") => {
            return Some(Err(Fault::new(
                "NoMatchingParent",
                format!("the parent Service {name} needs group: \"\""),
            )));
        }
        // No other controller reads manifests.
        (GROUP, "Gateway")
            if !objects.has_control_plane && !objects.gateways.contains_key(&name) =>
        {
            return Some(Err(Fault::new(
                "NoMatchingParent",
                format!("Gateway {name} does not exist"),
            )));
        }
        (GROUP, "Gateway") => gateways
            .get(&name)
            .map(|gateway| (gateway, Some(&gateway.listeners)))?,
        (GROUP, "ListenerSet") => {
            let gateway = gateways.get(
                &objects
                    .listener_sets
                    .get(&name)?
                    .spec
                    .parent_ref
                    .target(&name.namespace)?,
            )?;
            (
                gateway,
                gateway
                    .sets
                    .iter()
                    .find(|(set, _)| set.name == name)?
                    .1
                    .as_ref(),
            )
        }
        _ => return None,
    };
    let is_named = |one: &&ResolvedListener<'_>| {
        parent
            .section_name
            .as_ref()
            .is_none_or(|name| *name == one.source.name)
            && parent.port.is_none_or(|port| port == one.source.port)
    };
    let named: Vec<_> = listeners.into_iter().flatten().filter(is_named).collect();
    let allowed = named.iter().filter(|one| {
        let namespaces = [&name.namespace, &route.name.namespace];
        one.kinds.contains(&kind)
            && references.admits(
                &one.source.allowed_routes.namespaces,
                FromNamespaces::Same,
                namespaces,
            )
    });
    let allowed: Vec<_> = allowed.filter_map(|one| one.record.as_ref()).collect();
    let found = allowed.iter().map(|listener| {
        (
            listener,
            intersection(&listener.hostname, &route.spec.hostnames),
        )
    });
    let found = found.filter(|(_, hostnames)| !hostnames.is_empty());
    let found: Vec<_> = found
        .map(|(listener, hostnames)| RouteParent::Listener {
            gateway: gateway.name().clone(),
            listener: listener.name.clone(),
            hostnames,
        })
        .collect();
    Some(
        if let Some(invalid) = route.spec.hostnames.iter().find(|name| !is_hostname(name)) {
            Err(Fault::new(
                "UnsupportedValue",
                format!("invalid hostname {invalid:?}; use lower case, and no port"),
            ))
        } else if named.is_empty() {
            Err(Fault::new(
                "NoMatchingParent",
                format!("{name} has no accepted listener with this sectionName and port"),
            ))
        } else if allowed.is_empty() {
            let message = format!(
                "no listener of {name} allows a {} of namespace {}; see its allowedRoutes",
                kind.name(),
                route.name.namespace
            );
            Err(Fault::new("NotAllowedByListeners", message))
        } else if found.is_empty() {
            Err(Fault::new(
                "NoMatchingListenerHostname",
                format!("no listener of {name} has one of its hostnames"),
            ))
        } else {
            Ok(found)
        },
    )
}

/// Returns the names that both have. An empty one, or none, stands for all.
fn intersection(listener: &str, route: &[String]) -> Vec<String> {
    let covers = |wide: &str, name: &str| {
        wide.is_empty()
            || wide == name
            || wide
                .strip_prefix('*')
                .is_some_and(|end| name.ends_with(end))
    };
    let names = route
        .iter()
        .map(String::as_str)
        .chain(route.is_empty().then_some(""));
    let common = names.filter_map(|name| {
        if covers(listener, name) {
            Some(name)
        } else {
            covers(name, listener).then_some(listener)
        }
    });
    common
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(str::to_owned)
        .collect()
}

/// A route in another namespace than the service applies only to the clients in its own (GEP-1294).
fn attach_to_service(
    (kind, route): (Kind, &Route),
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
        port.protocol == Protocol::Tcp
            && port.app_protocol.as_deref().is_none_or(is_http)
            && parent.port.is_none_or(|wanted| wanted == port.port.get())
            && parent
                .section_name
                .as_ref()
                .is_none_or(|wanted| *wanted == port.name)
    });
    let ports: BTreeSet<_> = ports.map(|port| port.port.get()).collect();
    if ports.is_empty() {
        return Err(Fault::new(
            "NoMatchingParent",
            format!("Service {name} has no such port for HTTP; see its appProtocol"),
        ));
    }
    let clients = Some(route.name.namespace.clone()).filter(|own| *own != name.namespace);
    Ok(RouteParent::Service {
        service: name,
        ports,
        clients,
    })
}
