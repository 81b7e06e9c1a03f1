//! Finds the backends to which Gateway API routes forward a traced connection.

use std::collections::BTreeSet;

use landbridge_bpf_verdict::packet::protocol::UDP;
use landbridge_kvstore_schema::{BackendPort, Gateway, ListenerProtocol, NamespacedName};

use super::{Destination, Question, Sender, Step, StepKind};
use crate::{
    ListenerPort, Mesh, Request, RequestTarget, RouteEntry, RouteTable, RouteTables, RoutedRequest,
    changed_path, routed_host,
};

/// The maximum number of route backends to trace.
const MAX_HOPS: usize = 8;

/// The next hop of a traced connection, as selected by a Gateway API route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextHop {
    pub step: Step,
    /// The name of the pod that stands for the route's Gateway on this node, or `None` if the
    /// route's parent is a Service.
    pub gateway: Option<NamespacedName>,
    /// The service port that the route forwards to, or `None` if the traffic ends at the route.
    pub backend: Option<BackendPort>,
    /// The traced request as the backend receives it, such as `GET http://web/admin`.
    pub request: Option<String>,
}

impl Mesh {
    /// Returns the backends to which routes forward a traced connection. If the trace includes an
    /// HTTP request, only the matching route is used. The request is matched without headers.
    pub(super) fn next_hops(&self, question: &Question) -> Vec<NextHop> {
        let Some(called) = self.called_port(question) else {
            return Vec::new();
        };

        // Split the HTTP request, if there is one, into the parts that routes match on.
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
        let host = routed_host(&authority).to_ascii_lowercase();
        let request = target.as_ref().map(|(method, target)| {
            let (path, query) = target.split_once('?').unwrap_or((target, ""));
            RoutedRequest {
                method,
                host: &host,
                path,
                query,
            }
        });

        self.hops_of_routes(&question.sender, &called, request.as_ref(), &authority)
    }

    /// Returns up to [`MAX_HOPS`] distinct backends of the routes that apply to the service port
    /// `called`, or a failed hop if no route matches. `authority` is the request's `Host` header.
    fn hops_of_routes(
        &self,
        sender: &Sender,
        called: &BackendPort,
        request: Option<&RoutedRequest<'_>>,
        authority: &str,
    ) -> Vec<NextHop> {
        // Use the routes of the Gateway behind the service, or else the service's own routes.
        let tables = RouteTables::new(&self.records.routing);
        let mut gateways = self.records.routing.gateways.iter();
        let gateway = gateways.find(|(name, gateway)| {
            name.namespace == called.service.namespace
                && gateway.service == called.service.name.as_str()
        });
        let (owner, entries) = match (gateway, sender) {
            (Some((name, _)), _) => (
                format!("Gateway {name}"),
                self.gateway_entries(&tables, name, called, request),
            ),
            (None, Sender::Pod(pod)) => match tables.of_service(called, Some(&pod.namespace)) {
                Some(routes) => (
                    format!("service {}", called.service),
                    matching_entries(&[routes], request),
                ),
                None => return Vec::new(),
            },
            (None, Sender::Node) => return Vec::new(),
        };

        let gateway_pod = gateway.and_then(|(name, _)| Gateway::pod(name, &self.local.node));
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
                gateway: gateway_pod,
                backend: None,
                request: None,
            }];
        }

        // Deduplicate the hops by backend, or by message if a hop has no backend.
        let mut seen_hops = BTreeSet::new();
        let hops = entries
            .into_iter()
            .flat_map(|entry| hops_of_rule(entry, &owner, &advice, request, authority));
        let hops = hops.filter(|hop| {
            let backend_or_message = hop.backend.clone().ok_or_else(|| hop.step.text.clone());
            seen_hops.insert(backend_or_message)
        });
        hops.take(MAX_HOPS)
            .map(|hop| NextHop {
                gateway: gateway_pod.clone(),
                ..hop
            })
            .collect()
    }

    /// Returns the rules of a Gateway that apply. A request without a host stands for one to any of its hosts.
    fn gateway_entries<'a>(
        &self,
        tables: &'a RouteTables,
        gateway: &NamespacedName,
        called: &BackendPort,
        request: Option<&RoutedRequest<'_>>,
    ) -> Vec<&'a RouteEntry> {
        let entries_for = |request: Option<&RoutedRequest<'_>>| {
            matching_entries(&gateway_routes(tables, gateway, called, request), request)
        };
        let mut entries = entries_for(request);

        if let Some(request) = request.filter(|request| request.host.is_empty()) {
            for hostname in self.records.routing.hostnames(gateway) {
                let host = &hostname.replacen('*', "any", 1);
                entries.extend(entries_for(Some(&RoutedRequest { host, ..*request })));
            }
        }
        entries
    }

    /// Returns the service port that a traced connection goes to. Returns `None` if the destination
    /// is not a service port, or if the cluster has neither routes nor Gateways.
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
                    // Services can share an external address.
                    let mut ports = service.ports.iter();
                    let has_port =
                        question.port == 0 || ports.any(|port| port.port.get() == question.port);

                    service.addresses.contains(address)
                        || (has_port && service.external.addresses.contains(address))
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

/// Returns the rule that an HTTP request without headers matches in each table. Without a request, any rule may apply.
fn matching_entries<'a>(
    tables: &[&'a RouteTable],
    request: Option<&RoutedRequest<'_>>,
) -> Vec<&'a RouteEntry> {
    match request {
        Some(request) => tables
            .iter()
            .filter_map(|routes| routes.find(request, |_| None))
            .collect(),
        None => tables.iter().flat_map(|routes| routes.entries()).collect(),
    }
}

/// Returns the route tables of a Gateway's listeners on the called port. For an HTTP request, only
/// TCP listeners and the listener for the request's host are used.
fn gateway_routes<'a>(
    tables: &'a RouteTables,
    gateway: &NamespacedName,
    called: &BackendPort,
    request: Option<&RoutedRequest<'_>>,
) -> Vec<&'a RouteTable> {
    let port = if called.is_udp {
        ListenerPort::Udp(called.port)
    } else {
        ListenerPort::Tcp(called.port)
    };
    let host_listener = request.and_then(|request| tables.listener(gateway, port, request.host));
    let port_listeners = tables
        .listeners(gateway, port)
        .filter(|routed| request.is_none() || routed.listener.protocol == ListenerProtocol::Tcp);

    port_listeners
        .chain(host_listener)
        .map(|listener| &listener.routes)
        .collect()
}

/// Formats an HTTP request as the backend receives it, after a route's host and path rewrites.
fn rewritten_request(entry: &RouteEntry, request: &RoutedRequest<'_>, authority: &str) -> String {
    let RoutedRequest {
        method,
        path,
        query,
        ..
    } = *request;
    let rewrite = entry
        .rule()
        .filters
        .as_ref()
        .map(|filters| &filters.rewrite);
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
}

/// Returns one trace hop for each backend of a route rule. A redirect or an invalid backend ends the
/// trace. `owner` names the route's Gateway or service, and `authority` is the `Host` header.
fn hops_of_rule(
    entry: &RouteEntry,
    owner: &str,
    advice: &str,
    request: Option<&RoutedRequest<'_>>,
    authority: &str,
) -> Vec<NextHop> {
    let rule = entry.rule();
    // Show the route name `KIND/NAMESPACE/NAME` as `KIND NAMESPACE/NAME`.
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

    let request = request.map(|request| rewritten_request(entry, request, authority));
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
