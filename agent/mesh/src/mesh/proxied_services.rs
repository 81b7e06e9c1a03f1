//! Provides the node's proxy with Gateways, routes and the services that use L7 load balancing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_bpf_maps::{Endpoint, ROUTE_CONSUMERS_LEN, RouteConsumer};
use landbridge_kvstore_schema::{BackendPort, Gateway, NamespacedName};

use super::Mesh;
use crate::routing::RouteNeeds;
use crate::services::per_request::{
    BalancedFrontend, BalancedServices, GatewayEndpoint, RouteTarget, balanced_frontends,
};
use crate::{MapContents, NodeRef, Routing};

impl Mesh {
    pub const fn routing(&self) -> &Arc<Routing> {
        &self.records.routing
    }

    /// Returns the Gateways that this node should serve, each with the name of the synthetic pod
    /// that represents it on this node.
    pub fn gateway_pods(&self) -> impl Iterator<Item = (&NamespacedName, NamespacedName)> {
        self.records
            .routing
            .gateways
            .keys()
            .filter_map(|name| Some((name, Gateway::pod(name, &self.local.node)?)))
    }

    /// Returns each address of this node's pods in ascending order, with the index of the pod's interface.
    pub fn pod_interfaces(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        self.observed
            .endpoints
            .iter()
            .map(|(address, endpoint)| (*address, endpoint.interface))
    }

    /// Returns the local pods whose namespace defines its own routes for services in other
    /// namespaces. The result maps each pod's interface index to the routed service ports.
    pub fn consumer_pods(&self) -> BTreeMap<u32, &BTreeSet<BackendPort>> {
        let needs = self.route_needs();
        let pods = self.observed.endpoints.values().filter_map(|endpoint| {
            let ports = needs.consumers.get(&endpoint.pod.namespace)?;
            Some((endpoint.interface, ports))
        });
        pods.collect()
    }

    /// Returns the keys of the `ROUTE_CONSUMERS` map for the most recently computed services. A
    /// consumer is a pod whose namespace has its own routes for a service in another namespace.
    pub fn route_consumers(&self) -> BTreeSet<RouteConsumer> {
        let ids = self.caches.services_in_maps.ids();
        let consumers = self
            .consumer_pods()
            .into_iter()
            .flat_map(|(interface, ports)| {
                ports.iter().filter_map(move |port| {
                    Some(RouteConsumer {
                        service: *ids.get(&port.service)?,
                        port: port.port.to_be_bytes(),
                        endpoint_tag: Endpoint::tag_of(interface),
                    })
                })
            });
        consumers.take(ROUTE_CONSUMERS_LEN as usize).collect()
    }

    /// Returns the service ports that Gateway API routes refer to.
    pub(super) fn route_needs(&self) -> &RouteNeeds {
        let needs = &self.caches.route_needs;
        needs.get_or_init(|| self.records.routing.needs())
    }

    /// Returns the services that the proxy balances. `actual` holds the most recently computed map
    /// contents, and `previous` holds the services that the proxy currently uses.
    pub fn balanced_services(
        &self,
        actual: &MapContents,
        previous: &BalancedServices,
    ) -> BalancedServices {
        let mut services = self.current_balanced_services(actual);
        services.follow_backends(previous, actual, self.is_tracked());
        services.follow_backend_pods(previous, |address| self.published_pod_in_mesh(address));

        // Always give the proxy each pod's namespace. It needs the namespaces for its quotas even
        // if it only enforces L7 policies.
        services.pod_namespaces = self
            .observed
            .endpoints
            .iter()
            .map(|(address, endpoint)| (*address, endpoint.pod.namespace.clone()))
            .collect();

        services
    }

    /// Collects what the proxy needs for L7 load balancing: service frontends, Gateways, route
    /// backends and failed nodes. The result is empty if there are no such frontends or Gateways.
    fn current_balanced_services(&self, actual: &MapContents) -> BalancedServices {
        let has_pods = !self.observed.endpoints.is_empty();
        let is_in_mesh = self.is_in_mesh();
        let ids = self.caches.services_in_maps.ids();

        // The proxy handles a service if it uses L7 load balancing, or if the namespace of a local
        // pod defines routes for it.
        let consumed_ports: BTreeSet<&BackendPort> =
            self.consumer_pods().into_values().flatten().collect();
        let consumed_services: BTreeSet<_> =
            consumed_ports.iter().map(|port| &port.service).collect();
        let services = self.records.services.iter().filter(|(name, service)| {
            has_pods && (service.balance.per_request.is_some() || consumed_services.contains(name))
        });
        let services =
            services.filter_map(|(name, service)| Some((name, *ids.get(name)?, service)));
        let frontends: BTreeMap<_, _> = services
            .flat_map(|(name, id, service)| {
                balanced_frontends(name, id, service, &consumed_ports, actual, &is_in_mesh)
            })
            .collect();

        let gateways = self.gateway_endpoints();
        if frontends.is_empty() && gateways.is_empty() {
            return BalancedServices::default();
        }

        let node_numbers = |nodes: &BTreeSet<NodeRef>| {
            nodes
                .iter()
                .filter_map(|node| Some(self.numbers.get(node)?.0))
                .collect()
        };
        BalancedServices {
            frontends,
            backends: self.resolve_route_backends(actual, &is_in_mesh),
            gateways,
            drained_gateways: self.drained_gateways(),
            unreachable: node_numbers(&self.observed.reachability.unreachable),
            lost: node_numbers(&self.observed.reachability.lost),
            ..BalancedServices::default()
        }
    }

    /// Resolves each service port that a route forwards to into its backends, once for each IP
    /// family that this node's pods use. An unknown service resolves to no backends.
    fn resolve_route_backends(
        &self,
        actual: &MapContents,
        is_in_mesh: &impl Fn(IpAddr) -> bool,
    ) -> Vec<(RouteTarget, BalancedFrontend)> {
        let ids = self.caches.services_in_maps.ids();
        let needs = self.route_needs();
        let topology = self.current_topology();
        let peer_records = self.peer_records();
        let parts = self.service_parts(topology, &peer_records);

        let families = [true, false].into_iter().filter(|is_ipv4| {
            self.observed
                .endpoints
                .keys()
                .any(|ip| ip.is_ipv4() == *is_ipv4)
        });
        let targets = families.flat_map(|is_ipv4| {
            needs.backends.iter().map(move |port| RouteTarget {
                port: port.clone(),
                is_ipv4,
            })
        });

        let backends = targets.map(|target| {
            let service = ids
                .get(&target.port.service)
                .copied()
                .zip(self.records.services.get(&target.port.service));
            let route_backends = service.and_then(|(id, service)| {
                parts.route_backends(&target, id, service, actual, is_in_mesh)
            });
            (target, route_backends.unwrap_or_default())
        });
        backends.collect()
    }

    fn drained_gateways(&self) -> BTreeSet<NamespacedName> {
        let Some(topology) = &self.caches.last_topology else {
            return BTreeSet::new();
        };
        let no_peers = BTreeMap::new();
        let services = self.service_parts(topology, &no_peers);

        let node = NodeRef {
            cluster: self.local.cluster.clone(),
            node: self.local.node.clone(),
        };

        let gateways = self.records.routing.gateways.iter();
        let is_drained = |name: NamespacedName| {
            let service = self.records.services.get(&name);
            services.is_drained_for(&name, &node)
                || service.is_some_and(|service| services.is_leaving_proxy(&name, service, &node))
        };
        let drained = gateways.filter(|(name, gateway)| {
            NamespacedName::new(name.namespace.as_str(), &gateway.service).is_ok_and(is_drained)
        });
        drained.map(|(name, _)| name.clone()).collect()
    }

    fn gateway_endpoints(&self) -> BTreeMap<NamespacedName, GatewayEndpoint> {
        let gateways = self.gateway_pods().filter_map(|(name, pod)| {
            let pod_endpoints = self
                .observed
                .endpoints
                .iter()
                .filter(|(_, endpoint)| endpoint.pod == pod);
            let (addresses, ids): (Vec<IpAddr>, Vec<u16>) = pod_endpoints
                .map(|(address, endpoint)| (*address, endpoint.id))
                .unzip();
            Some((
                name.clone(),
                GatewayEndpoint {
                    id: *ids.first()?,
                    addresses,
                },
            ))
        });
        gateways.collect()
    }
}
