//! Collects the names that this cluster's services, Gateways and routes ask for, and rates how well the
//! cluster serves each of them.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{
    ClusterName, DnsNames, DnsTarget, Gateway, HostName, LocalService, NameHealth, NamespacedName,
    ObjectName, Ramp, Route, RouteParent, ServedName, TrafficPolicy, count_backends,
};

use crate::ZoneSettings;
use crate::problems::Problems;
use crate::settings::patterns_for;

/// The records of this cluster that decide which names it serves.
pub struct LocalCluster<'a> {
    pub name: &'a ClusterName,
    pub services: &'a BTreeMap<NamespacedName, &'a LocalService>,
    pub gateways: BTreeMap<NamespacedName, &'a Gateway>,
    /// The routes with their names, such as `HTTPRoute/shop/cart`.
    pub routes: Vec<(String, &'a Route)>,
    /// Whether a node of this cluster is unreachable or drained.
    pub is_node_out: &'a dyn Fn(&ObjectName) -> bool,
    /// Whether the agent of a node reports. Without it, nothing notices the death of the node's proxy.
    pub has_agent: &'a dyn Fn(&ObjectName) -> bool,
}

/// The names that this cluster serves, and the reasons why it does not serve others.
#[derive(Debug, Default)]
pub struct Claims {
    pub record: DnsNames,
    pub problems: Problems,
}

/// An object's request for a name.
struct Request<'a> {
    /// The kind and the name of the object, for messages.
    source: String,
    namespace: ObjectName,
    /// The Service at which clients arrive.
    entry: NamespacedName,
    /// The routes behind a Gateway, or `None` if the entry is no Gateway.
    routes: Option<Vec<&'a Route>>,
    /// Whether a route of any namespace is there. A Gateway without one answers all requests with 404.
    has_any_route: bool,
}

impl LocalCluster<'_> {
    pub fn claims(&self, settings: &ZoneSettings) -> Claims {
        let mut claims = Claims::default();
        claims.record.ttl_seconds = settings.ttl_seconds;

        // Each namespace gets an equal part of the record, so that none can crowd out another.
        let namespaces: BTreeSet<_> = settings
            .owners
            .values()
            .map(|owner| &owner.namespace)
            .collect();
        let quota = (DnsNames::MAX_NAMES / namespaces.len().max(1)).max(1);
        let mut counts: BTreeMap<ObjectName, usize> = BTreeMap::new();

        let mut refusals = Vec::new();

        for (name, requests) in self.requests(settings, &mut claims.problems) {
            if settings.name_server(name.as_str()).is_some() {
                for request in requests {
                    claims.problems.push(&request.namespace, format!(
                        "{} does not get the DNS name {name}, which belongs to a name server; use another name",
                        request.source
                    ));
                }
                continue;
            }

            // Only the owner's requests count, so that no other tenant can change the addresses or the health.
            let owner = settings.owner_of(name.as_str());
            let (granted, refused): (Vec<_>, Vec<_>) = requests.into_iter().partition(|request| {
                owner.is_some_and(|owner| owner.allows(&request.namespace, self.name))
            });
            refusals.extend(refused.into_iter().map(|request| (name.clone(), request)));

            let Some(served) = self.serve(settings, &name, granted, &mut claims.problems) else {
                continue;
            };

            let count = counts.entry(served.namespace.clone()).or_default();
            *count += 1;
            if *count <= quota {
                claims.record.names.insert(name, served);
            } else if *count == quota + 1 {
                claims.problems.push(&served.namespace, format!(
                    "namespace {} has more than {quota} DNS names, so {name} and the names after it are not \
                     answered; use a wildcard",
                    served.namespace
                ));
            }
        }

        for (name, request) in refusals {
            if !request.shares_gateway_with_owner(&name, &claims.record) {
                claims.problems.push(&request.namespace, format!(
                    "{} does not get the DNS name {name}; let an administrator give it to namespace {} in cluster {}",
                    request.source, request.namespace, self.name
                ));
            }
        }

        claims.record = claims.record.limited();
        claims
    }

    /// Returns the requests for names in the zone. Gateways and routes may also have other host names.
    fn requests(
        &self,
        settings: &ZoneSettings,
        problems: &mut Problems,
    ) -> BTreeMap<HostName, Vec<Request<'_>>> {
        let mut requests: BTreeMap<_, Vec<_>> = BTreeMap::new();

        for (service_name, service) in self.services {
            for name in service.external.dns.iter().flat_map(|dns| &dns.names) {
                if !settings.contains(name.as_str()) {
                    problems.push(&service_name.namespace, format!(
                        "Service {service_name} asks for the DNS name {name}, which is not in the zone {}",
                        settings.apex
                    ));
                    continue;
                }

                let mut gateways = self.gateways.keys();
                let gateway =
                    gateways.find(|name| self.service_of(name).as_ref() == Some(service_name));

                requests.entry(name.clone()).or_default().push(Request {
                    source: format!("Service {service_name}"),
                    namespace: service_name.namespace.clone(),
                    entry: service_name.clone(),
                    routes: gateway.map(|gateway| self.own_routes_of(gateway)),
                    has_any_route: gateway.is_some_and(|gateway| self.has_any_route(gateway, None)),
                });
            }
        }

        for (hostname, request) in self
            .requests_of_listeners()
            .chain(self.requests_of_routes())
        {
            if let Ok(name) = hostname.parse::<HostName>()
                && settings.contains(name.as_str())
            {
                requests.entry(name).or_default().push(request);
            }
        }
        requests
    }

    fn requests_of_listeners(&self) -> impl Iterator<Item = (&str, Request<'_>)> {
        self.gateways.iter().flat_map(move |(name, gateway)| {
            let named = gateway
                .listeners
                .iter()
                .filter(|listener| !listener.hostname.is_empty());
            named.filter_map(move |listener| {
                // The listener of a ListenerSet has the name `NAMESPACE/SET/LISTENER`.
                let (source, namespace) = match listener.name.split_once('/') {
                    Some((namespace, _)) => (
                        format!("listener {}", listener.name),
                        namespace.parse().ok()?,
                    ),
                    None => (format!("Gateway {name}"), name.namespace.clone()),
                };

                let request = Request {
                    source,
                    namespace,
                    entry: self.service_of(name)?,
                    routes: Some(Vec::new()),
                    has_any_route: self.has_any_route(name, Some(&listener.name)),
                };
                Some((listener.hostname.as_str(), request))
            })
        })
    }

    fn requests_of_routes(&self) -> impl Iterator<Item = (&str, Request<'_>)> {
        let mut requests = Vec::new();

        for (name, route) in &self.routes {
            let Some((kind, object)) = name.split_once('/') else {
                continue;
            };
            let Ok(object) = object.parse::<NamespacedName>() else {
                continue;
            };

            for parent in &route.parents {
                if let RouteParent::Listener {
                    gateway, hostnames, ..
                } = parent
                    && let Some(entry) = self.service_of(gateway)
                {
                    requests.extend(hostnames.iter().map(|hostname| {
                        let request = Request {
                            source: format!("{kind} {object}"),
                            namespace: object.namespace.clone(),
                            entry: entry.clone(),
                            routes: Some(vec![*route]),
                            has_any_route: true,
                        };
                        (hostname.as_str(), request)
                    }));
                }
            }
        }
        requests.into_iter()
    }

    /// Returns the routes of a Gateway that are in its own namespace.
    fn own_routes_of(&self, name: &NamespacedName) -> Vec<&Route> {
        let is_attached = |parent: &RouteParent| matches!(parent, RouteParent::Listener { gateway, .. } if gateway == name);
        let own_routes = self.routes.iter().filter(|(route_name, route)| {
            route_name.split('/').nth(1) == Some(name.namespace.as_str())
                && route.parents.iter().any(is_attached)
        });
        own_routes.map(|(_, route)| *route).collect()
    }

    fn service_of(&self, gateway: &NamespacedName) -> Option<NamespacedName> {
        let service = &self.gateways.get(gateway)?.service;
        NamespacedName::new(gateway.namespace.as_str(), service).ok()
    }

    /// Decides how the cluster serves a name for the requests of its owner.
    ///
    /// If they lead to several services, the healthiest one with an address gets the name. So a copied
    /// annotation, or a load balancer that is still pending, does not take a working name away.
    fn serve(
        &self,
        settings: &ZoneSettings,
        name: &HostName,
        granted: Vec<Request<'_>>,
        problems: &mut Problems,
    ) -> Option<ServedName> {
        let namespace = granted.first()?.namespace.clone();

        let mut requests_by_entry: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for request in granted {
            let requests = requests_by_entry.entry(request.entry.clone());
            requests.or_default().push(request);
        }

        let mut usable = Vec::new();
        let mut reasons = Vec::new();
        for (entry_name, requests) in &requests_by_entry {
            let Some(entry) = self.services.get(entry_name) else {
                continue;
            };
            match usable_target(settings, name, entry_name, entry) {
                Ok(target) => usable.extend(self.rate(requests, entry, target)),
                Err(reason) => reasons.push(reason),
            }
        }

        let Some(served) = usable.into_iter().min_by_key(|served| served.health) else {
            for reason in reasons {
                problems.push(&namespace, reason);
            }
            return None;
        };

        let mut requests = requests_by_entry.values().flatten();
        if let Some(other) = requests.find(|other| other.entry != served.service) {
            problems.push(&namespace, format!(
                "the DNS name {name} points to service {}, and not to service {}; remove it from {}",
                served.service, other.entry, other.source
            ));
        }
        Some(served)
    }

    /// Rates how well the service `entry` would serve a name. All `requests` lead to that service.
    fn rate(
        &self,
        requests: &[Request<'_>],
        entry: &LocalService,
        target: DnsTarget,
    ) -> Option<ServedName> {
        let first = requests.first()?;

        let backends = match first.routes {
            Some(_) => backends_of(requests),
            None => vec![Some(&first.entry)],
        };
        let healths: BTreeSet<_> = backends
            .iter()
            .map(|backend| {
                backend.map_or(NameHealth::Down, |name| {
                    self.health_of(name, TrafficPolicy::Cluster)
                })
            })
            .collect();

        let mut served = ServedName {
            namespace: first.namespace.clone(),
            service: first.entry.clone(),
            backend: None,
            target,
            health: self.health_of(&first.entry, entry.external.traffic),
            capacity: self.capacity_of(&first.entry),
            has_backends: healths.contains(&NameHealth::Serving),
            rank: 0,
            weight: None,
        };
        if first.routes.is_none() {
            return Some(served);
        }

        if !requests.iter().any(|request| request.has_any_route) {
            served.health = NameHealth::Down;
        } else if served.health == NameHealth::Serving {
            served.health = health_of_routes(&healths);
            if !self.has_watched_proxy(entry) {
                served.health = served.health.max(NameHealth::Degraded);
            }
        }
        if let [Some(backend)] = backends[..] {
            served.capacity = served.capacity.min(self.capacity_of(backend));
            served.backend = Some(backend.clone());
        }
        Some(served)
    }

    /// Whether the Service of a Gateway has a healthy proxy on a node with an agent.
    fn has_watched_proxy(&self, service: &LocalService) -> bool {
        let ready = service.all_backends().filter(|(_, backend)| backend.ready);
        let mut nodes = ready.filter_map(|(_, backend)| backend.node.as_ref());
        nodes.any(|node| (self.has_agent)(node) && !(self.is_node_out)(node))
    }

    /// Whether a route of any namespace is attached to a Gateway, or to one of its listeners.
    fn has_any_route(&self, name: &NamespacedName, listener_name: Option<&str>) -> bool {
        let mut parents = self.routes.iter().flat_map(|(_, route)| &route.parents);
        parents.any(|parent| match parent {
            RouteParent::Listener {
                gateway, listener, ..
            } => gateway == name && listener_name.is_none_or(|wanted| wanted == listener),
            RouteParent::Service { .. } => false,
        })
    }

    fn health_of(&self, name: &NamespacedName, traffic: TrafficPolicy) -> NameHealth {
        let Some(service) = self.services.get(name) else {
            return NameHealth::Down;
        };

        if self.count_healthy(service) > 0 {
            NameHealth::Serving
        } else if service.uses_peers(name) && traffic == TrafficPolicy::Cluster {
            NameHealth::Forwarding
        } else {
            NameHealth::Down
        }
    }

    /// Returns *healthy backends / all backends / min-healthy* in thousandths, as for pods.
    fn capacity_of(&self, name: &NamespacedName) -> u32 {
        let Some(service) = self.services.get(name) else {
            return Ramp::ALL;
        };

        let running = service
            .all_backends()
            .filter(|(_, backend)| !backend.terminating);
        let total = count_backends(running.map(|(address, _)| address));
        let min_percent = usize::from(service.balance.failover.min_healthy_percent);

        let thousandths = (self.count_healthy(service) * 100_000).checked_div(total * min_percent);
        thousandths
            .and_then(|thousandths| u32::try_from(thousandths).ok())
            .map_or(Ramp::ALL, |thousandths| thousandths.min(Ramp::ALL))
    }

    fn count_healthy(&self, service: &LocalService) -> usize {
        let healthy = service.all_backends().filter(|(_, backend)| {
            backend.ready && !backend.node.as_ref().is_some_and(self.is_node_out)
        });
        count_backends(healthy.map(|(address, _)| address))
    }
}

impl Request<'_> {
    /// Whether a refused listener or route needs no name of its own. That is the case if the name leads to
    /// its Gateway anyway, or if the name is a wildcard that merely admits the routes of owners.
    fn shares_gateway_with_owner(&self, name: &HostName, record: &DnsNames) -> bool {
        let has_same_entry = |served: &ServedName| served.service == self.entry;

        if self.routes.is_none() {
            false
        } else if name.is_wildcard() {
            record.names.values().any(has_same_entry)
        } else {
            let served =
                patterns_for(name.as_str()).find_map(|pattern| record.names.get(pattern.as_str()));
            served.is_some_and(has_same_entry)
        }
    }
}

/// Returns the distinct services to which the routes behind a Gateway lead. `None` stands for an
/// invalid reference, whose requests fail.
fn backends_of<'a>(requests: &[Request<'a>]) -> Vec<Option<&'a NamespacedName>> {
    let routes = requests
        .iter()
        .flat_map(|request| request.routes.iter().flatten().copied());
    let services: BTreeSet<_> = routes
        .flat_map(|route| &route.rules)
        .flat_map(|rule| &rule.backends)
        .map(|backend| backend.port.as_ref().map(|port| &port.service))
        .collect();
    services.into_iter().collect()
}

/// Combines the healths of the backends behind a Gateway. There are none if its routes only redirect, or
/// belong to other namespaces.
fn health_of_routes(healths: &BTreeSet<NameHealth>) -> NameHealth {
    let best = healths.first().copied().unwrap_or(NameHealth::Serving);
    if best != NameHealth::Down && healths.contains(&NameHealth::Down) {
        NameHealth::Degraded
    } else {
        best
    }
}

/// Returns what `name` would point to at a service, or the reason why it cannot point there.
fn usable_target(
    settings: &ZoneSettings,
    name: &HostName,
    service_name: &NamespacedName,
    service: &LocalService,
) -> Result<DnsTarget, String> {
    match target_of(service) {
        Some(DnsTarget::Alias(alias)) if *name == settings.apex => Err(format!(
            "the DNS name {name} cannot be an alias for {alias}, because it is the zone itself; use a name below it"
        )),
        Some(DnsTarget::Alias(alias)) if alias == *name => Err(format!(
            "the DNS name {name} cannot be an alias for itself; set landbridge.io/dns-target to its load balancer"
        )),
        Some(target) => Ok(target),
        None => Err(format!(
            "the DNS name {name} has no address, because service {service_name} has none; use the type \
             LoadBalancer, or the annotation landbridge.io/dns-target"
        )),
    }
}

fn target_of(service: &LocalService) -> Option<DnsTarget> {
    let external = &service.external;
    let annotated = external.dns.as_ref().and_then(|dns| dns.target.clone());
    let target = annotated.unwrap_or_else(|| DnsTarget::Addresses(external.addresses.clone()));

    (target != DnsTarget::Addresses(BTreeSet::new())).then_some(target)
}
