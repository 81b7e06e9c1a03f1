//! Finds where routes send the traffic to a Gateway, or to a service.

use std::collections::BTreeSet;

use landbridge_bpf_verdict::packet::protocol::UDP;
use landbridge_kvstore_schema::{BackendPort, Gateway, ListenerProtocol, NamespacedName};

use super::{Destination, Question, Sender, Step, StepKind};
use crate::{
    ListenerPort, Mesh, Request, RequestTarget, RouteEntry, RouteTable, RouteTables, RoutedRequest,
    changed_path,
};

/// The maximum number of route backends to trace.
const MAX_HOPS: usize = 8;

/// A backend of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextHop {
    pub step: Step,
    /// The pod that stands for the Gateway on this node. `None` for the route of a service.
    pub gateway: Option<NamespacedName>,
    /// The service port that the route forwards to, or `None` if the traffic ends at the route.
    pub backend: Option<BackendPort>,
    /// The traced request as the backend receives it, such as `GET http://web/admin`.
    pub request: Option<String>,
}

impl Mesh {
    /// Returns the backends to which routes send a connection. If the question has an HTTP request,
    /// only the route that matches the request is followed. The request is matched without headers.
    pub(super) fn next_hops(&self, question: &Question) -> Vec<NextHop> {
        let Some(called) = self.called_port(question) else {
            return Vec::new();
        };

        let tables = RouteTables::new(&self.records.routing);
        let (target, authority) = match &question.request {
            Some(Request::Http {
                method,
                host,
                target,
            }) => (
                RequestTarget::new(target).map(|target| (method, target.normal)),
                host.clone().unwrap_or_default(),
            ),
            _ => (None, String::new()),
        };
        let host = authority
            .split(':')
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase();
        let request = target.as_ref().map(|(method, target)| {
            let (path, query) = target.split_once('?').unwrap_or((target, ""));
            RoutedRequest {
                method,
                host: &host,
                path,
                query,
            }
        });

        // Use the routes of the Gateway behind the service, or else the routes of the service itself.
        let mut gateways = self.records.routing.gateways.iter();
        let gateway = gateways.find(|(name, gateway)| {
            name.namespace == called.service.namespace
                && gateway.service == called.service.name.as_str()
        });
        let port = if called.is_udp {
            ListenerPort::Udp(called.port)
        } else {
            ListenerPort::Tcp(called.port)
        };
        let (owner, routes): (_, Vec<&RouteTable>) = match (gateway, &question.sender) {
            (Some((name, _)), _) => {
                let host_listener = request.and_then(|_| tables.listener(name, port, &host));
                let is_used = |protocol| request.is_none() || protocol == ListenerProtocol::Tcp;
                let port_listeners = tables
                    .listeners(name, port)
                    .filter(|routed| is_used(routed.listener.protocol));
                (
                    format!("Gateway {name}"),
                    port_listeners
                        .chain(host_listener)
                        .map(|listener| &listener.routes)
                        .collect(),
                )
            }
            (None, Sender::Pod(pod)) => match tables.of_service(&called, Some(&pod.namespace)) {
                Some(routes) => (format!("service {}", called.service), vec![routes]),
                None => return Vec::new(),
            },
            (None, Sender::Node) => return Vec::new(),
        };

        let entries: Vec<_> = match &request {
            Some(request) => routes
                .iter()
                .filter_map(|routes| routes.find(request, |_| None))
                .collect(),
            None => routes.iter().flat_map(|routes| routes.entries()).collect(),
        };

        let gateway = gateway.and_then(|(name, _)| Gateway::pod(name, &self.local.node));
        let advice = format!(
            "look at the status of the routes, or at: clusterctl status {}",
            self.local.cluster
        );
        if entries.is_empty() {
            let text = format!(
                "{owner} has no route for {}",
                if request.is_some() {
                    "the request"
                } else {
                    "the port"
                }
            );
            return vec![NextHop {
                step: Step::failed(StepKind::Routing, None, text, advice),
                gateway,
                backend: None,
                request: None,
            }];
        }

        let mut seen = BTreeSet::new();
        let hops = entries
            .into_iter()
            .flat_map(|entry| hops_of_rule(entry, &owner, &advice, request.as_ref(), &authority));
        let hops = hops
            .filter(|hop| seen.insert(hop.backend.clone().ok_or_else(|| hop.step.text.clone())));
        hops.take(MAX_HOPS)
            .map(|hop| NextHop {
                gateway: gateway.clone(),
                ..hop
            })
            .collect()
    }

    fn called_port(&self, question: &Question) -> Option<BackendPort> {
        let (name, service) = match &question.destination {
            _ if self.records.routing.routes.is_empty()
                && self.records.routing.gateways.is_empty() =>
            {
                return None;
            }
            Destination::Service { service, .. } => self.records.services.get_key_value(service)?,
            Destination::Address(address) | Destination::Host(_, address) => {
                self.records.services.iter().find(|(_, service)| {
                    service.addresses.contains(address)
                        || service.external.addresses.contains(address)
                })?
            }
            Destination::Pod { .. } | Destination::Node(_) => return None,
        };

        let port = match (question.port, &service.ports[..]) {
            (0, [only]) => only.port.get(),
            (port, ports) => ports
                .iter()
                .map(|port| port.port.get())
                .find(|known| *known == port)?,
        };
        Some(BackendPort {
            service: name.clone(),
            port,
            is_udp: question.protocol == UDP,
        })
    }
}

/// Returns one hop for each backend of a route rule. `authority` is the request's `Host` header.
fn hops_of_rule(
    entry: &RouteEntry,
    owner: &str,
    advice: &str,
    request: Option<&RoutedRequest<'_>>,
    authority: &str,
) -> Vec<NextHop> {
    let rule = entry.rule();
    let route = format!("{} of {owner}", entry.name.replacen('/', " ", 1));
    let final_hop = |step| NextHop {
        step,
        gateway: None,
        backend: None,
        request: None,
    };
    let invalid_hop = || {
        final_hop(Step::failed(
            StepKind::Routing,
            None,
            format!("{route} has an invalid backend"),
            advice,
        ))
    };

    if rule
        .filters
        .as_ref()
        .is_some_and(|filters| filters.redirect.is_some())
    {
        return vec![final_hop(Step::passed(
            StepKind::Routing,
            format!("{route} redirects"),
        ))];
    }

    let rewrite = rule.filters.as_ref().map(|filters| &filters.rewrite);
    let request = request.map(
        |RoutedRequest {
             method,
             path,
             query,
             ..
         }| {
            let host = rewrite
                .and_then(|rewrite| rewrite.hostname.as_deref())
                .unwrap_or(authority);
            let path = changed_path(
                path,
                rewrite.and_then(|rewrite| rewrite.path.as_ref()),
                &entry.condition().path.value,
            );
            let scheme = if host.is_empty() { "" } else { "http://" };
            let separator = if query.is_empty() { "" } else { "?" };
            format!("{method} {scheme}{host}{path}{separator}{query}")
        },
    );

    if rule.backends.is_empty() {
        return vec![invalid_hop()];
    }
    let hops = rule.backends.iter().map(|backend| match &backend.port {
        Some(port) => NextHop {
            backend: Some(port.clone()),
            request: request.clone(),
            ..final_hop(Step::passed(
                StepKind::Routing,
                format!("{route} leads to service {port}"),
            ))
        },
        None => invalid_hop(),
    });
    hops.collect()
}
