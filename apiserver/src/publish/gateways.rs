//! Adds what Gateways and routes need to the objects: Services, a pod on each node, and L7 load
//! balancing. This module does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use landbridge_kvstore_schema::unix_time::unix_seconds;
use landbridge_kvstore_schema::{NamespacedName, NodeGateways, RequestBalancing};
use landbridge_objects::addresses::Ipam;
use landbridge_objects::gateway::{DEFAULT_CLASS, Plan, SERVICE_LABEL, Status};
use landbridge_objects::{Node, Objects, Pod, Service};
use serde_json::Value;

use super::ClusterFacts;

/// Maximum number of reported problems. Tenants can cause any number of problems.
const MAX_PROBLEMS: usize = 20;

/// Caches the plan (records, Services and statuses) derived from Gateway API objects, and
/// recomputes it only when its inputs change.
#[derive(Default)]
pub(super) struct Gateways {
    inputs: Objects,
    plan: Arc<Plan>,
}

/// The desired state of the Gateway API objects in Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayObjects {
    pub plan: Arc<Plan>,
    /// The statuses of Gateways. The statuses of other kinds are in `plan`.
    pub statuses: Vec<Status>,
    /// The Service of each Gateway.
    pub services: BTreeMap<NamespacedName, GatewayService>,
    pub lacks_class: bool,
}

/// The desired and the current state of a Gateway's Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayService {
    /// The desired manifest, or `None` if the Service must be deleted.
    pub manifest: Option<Value>,
    /// The Service in Kubernetes, or `None` if it does not exist yet.
    pub current: Option<Arc<Service>>,
}

impl Gateways {
    /// Updates the plan, enables L7 load balancing for routed ports, and adds the Services of
    /// Gateways. Call this before addresses are assigned to the objects.
    pub(super) fn add_services(&mut self, objects: &mut Objects, facts: &ClusterFacts) {
        if !Plan::is_same_for(&self.inputs, objects) {
            self.plan = Arc::new(Plan::new(
                objects,
                !matches!(facts.cidrs.ipam, Ipam::Chained | Ipam::Migration),
            ));
        }
        self.inputs = objects.clone();

        for (name, routed) in &self.plan.routed_ports {
            let Some(service) = objects.services.get_mut(name).map(Arc::make_mut) else {
                continue;
            };
            let opaque_ports = service.ports.iter().map(|port| port.port.get()).collect();
            let settings = service
                .balance
                .per_request
                .get_or_insert(Box::new(RequestBalancing {
                    opaque_ports,
                    ..RequestBalancing::default()
                }));
            settings.opaque_ports.retain(|port| !routed.contains(port));
        }

        // On Kubernetes, the Gateway controller creates the Services through the API.
        if objects.has_control_plane {
            return;
        }
        for gateway in self.plan.gateways.values() {
            let Some(name) = gateway
                .service_name()
                .filter(|name| !objects.services.contains_key(name))
            else {
                continue;
            };
            let parsed_service = serde_json::from_value(gateway.service())
                .ok()
                .and_then(|manifest| Service::from_kubernetes(manifest, &mut Vec::new()).ok()?);
            objects
                .services
                .extend(parsed_service.map(|service| (name, Arc::new(service))));
        }
    }

    /// Adds a pod for each Gateway on each node. `reports` are the nodes' reports by store key.
    ///
    /// Call this after addresses are assigned, so that no other Service selects the pods.
    pub(super) fn add_pods(
        &self,
        objects: &mut Objects,
        reports: &BTreeMap<String, NodeGateways>,
    ) -> GatewayObjects {
        let mut statuses = Vec::new();
        let mut services = BTreeMap::new();
        let nodes = objects
            .nodes
            .values()
            .take_while(|_| !self.plan.gateways.is_empty());
        let nodes: Vec<_> = nodes
            .map(|node| {
                (
                    Arc::clone(node),
                    reports.get(&NodeGateways::key(&node.name).to_string()),
                )
            })
            .collect();

        for (name, gateway) in &self.plan.gateways {
            let Some(service_name) = gateway.service_name() else {
                statuses.push(gateway.status(None, false));
                continue;
            };
            let pods = nodes.iter().filter_map(|(node, report)| {
                let addresses = report
                    .iter()
                    .filter_map(|report| report.addresses.get(name))
                    .flatten();
                // A node may only report addresses from its own pod CIDRs.
                let addresses: Vec<_> = addresses
                    .copied()
                    .filter(|address| is_pod_address(node, *address))
                    .take(2)
                    .collect();
                gateway
                    .pod(
                        &node.name,
                        &addresses,
                        report.is_some_and(|report| report.is_ready),
                    )
                    .map(Arc::new)
            });
            let pods: Vec<Arc<Pod>> = pods.collect();
            let service = objects.services.get(&service_name).cloned();

            statuses.push(gateway.status(
                service.as_deref(),
                pods.iter().any(|pod| pod.readiness.ready),
            ));
            if service.as_ref().is_none_or(|service| gateway.owns(service)) {
                objects
                    .endpoint_slices
                    .insert(service_name.clone(), Arc::new(gateway.slice(&pods)));
                services.insert(
                    service_name,
                    GatewayService {
                        manifest: Some(gateway.service()),
                        current: service,
                    },
                );
            }
            objects
                .pods
                .extend(pods.into_iter().map(|pod| (pod.name.clone(), pod)));
        }

        let classes = &objects.gateway_classes;
        // Mark Gateway Services that are no longer planned for deletion. Kubernetes itself deletes
        // the Service of a deleted Gateway.
        for (name, service) in objects
            .services
            .iter()
            .take_while(|_| !objects.gateways.is_empty())
        {
            if service.labels.contains_key(SERVICE_LABEL)
                && name
                    .name
                    .as_str()
                    .starts_with(landbridge_objects::gateway::SERVICE_PREFIX)
            {
                services
                    .entry(name.clone())
                    .or_insert_with(|| GatewayService {
                        manifest: None,
                        current: Some(Arc::clone(service)),
                    });
            }
        }

        let lacks_class = !classes.keys().any(|name| name.as_str() == DEFAULT_CLASS);
        GatewayObjects {
            plan: Arc::clone(&self.plan),
            statuses,
            services,
            lacks_class,
        }
    }
}

impl GatewayObjects {
    /// Returns the problems of Gateway API objects, one sentence each.
    pub(super) fn problems(&self, now: SystemTime) -> Vec<String> {
        let certificate_warnings = self.plan.validity_warnings(unix_seconds(now));
        let gateway_problems: Vec<_> = self
            .statuses
            .iter()
            .flat_map(Status::problems)
            .chain(certificate_warnings)
            .collect();

        let more = (gateway_problems.len() + self.plan.problems.len()).saturating_sub(MAX_PROBLEMS);
        let first = gateway_problems
            .iter()
            .chain(&self.plan.problems)
            .take(MAX_PROBLEMS)
            .cloned();
        first
            .chain((more > 0).then(|| format!("Gateways and routes have {more} more problems")))
            .collect()
    }
}

fn is_pod_address(node: &Node, address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            node.pod_cidr.is_some_and(|cidr| cidr.contains(ip))
                && ![node.router(), node.health()].contains(&Some(ip))
        }
        IpAddr::V6(ip) => {
            node.pod_cidr6.is_some_and(|cidr| cidr.contains(ip))
                && ![node.router6(), node.health6()].contains(&Some(ip))
        }
    }
}
