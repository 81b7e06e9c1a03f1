//! Extends the cluster's objects for the Gateway API: each Gateway gets a Service and a virtual pod
//! on each node, and ports with routes get L7 load balancing. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use landbridge_kvstore_schema::unix_time::unix_seconds;
use landbridge_kvstore_schema::{Gateway, NamespacedName, NodeGateways, RequestBalancing};
use landbridge_objects::addresses::Ipam;
use landbridge_objects::gateway::{DEFAULT_CLASS, Plan, PlannedGateway, SERVICE_LABEL, Status};
use landbridge_objects::{Node, Objects, Pod, Service};
use serde_json::Value;

use super::ClusterFacts;

/// Maximum number of reported Gateway API problems, because tenants can cause any number of them.
const MAX_PROBLEMS: usize = 20;

/// Maximum number of IPs of a Gateway on one node, which allows for IPv4 and IPv6.
const MAX_POD_ADDRESSES: usize = 2;

/// Caches the plan (records, Services and statuses) derived from Gateway API objects, and
/// recomputes it only when its inputs change.
#[derive(Default)]
pub(super) struct Gateways {
    inputs: Objects,
    plan: Arc<Plan>,
    /// The Gateways that are published to the agents.
    running: BTreeSet<NamespacedName>,
}

/// The desired state of the Gateway API objects in Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayObjects {
    pub plan: Arc<Plan>,
    /// The statuses to write to the Gateway objects. The statuses of other Gateway API objects,
    /// such as routes, are in `plan`.
    pub statuses: Vec<Status>,
    /// The Service of each Gateway.
    pub services: BTreeMap<NamespacedName, GatewayService>,
    pub lacks_class: bool,
}

/// The desired and the current state of a Gateway's Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayService {
    /// The desired manifest of the Gateway's Service, or `None` if the Service must be deleted.
    pub manifest: Option<Value>,
    /// The Gateway's Service as it currently exists in Kubernetes, or `None` if it has not been
    /// created.
    pub current: Option<Arc<Service>>,
}

impl Gateways {
    /// Records that an earlier publisher has published a Gateway, so that it keeps running.
    pub(super) fn restore(&mut self, name: NamespacedName) {
        self.running.insert(name);
    }

    /// Evaluates changed Gateway API objects, enables L7 load balancing for the Service ports that
    /// routes attach to, and adds a Service for each Gateway. Call this before Service IPs are
    /// allocated, so that the new Services get IPs too.
    pub(super) fn add_services(&mut self, objects: &mut Objects, facts: &ClusterFacts) {
        if !Plan::is_same_for(&self.inputs, objects) {
            self.update_plan(objects, facts);
        }
        self.inputs = objects.clone();

        self.enable_l7_balancing(objects);

        // Add a Service for each Gateway only if the cluster runs without Kubernetes. Otherwise,
        // the Gateway controller creates these Services through the Kubernetes API.
        if !objects.has_control_plane {
            self.add_missing_services(objects);
        }
    }

    fn update_plan(&mut self, objects: &Objects, facts: &ClusterFacts) {
        let has_addresses = !matches!(facts.cidrs.ipam, Ipam::Chained | Ipam::Migration);
        self.plan = Arc::new(Plan::with_running(
            objects,
            has_addresses,
            &self.running,
            &facts.gateway_defaults,
        ));

        // While a manifest is unreadable, a missing Gateway may still exist.
        self.running
            .retain(|name| !objects.is_complete && !objects.gateways.contains_key(name));
        for (name, gateway) in &self.plan.gateways {
            if gateway.service_name().is_some() {
                self.running.insert(name.clone());
            }
        }
    }

    /// Enables L7 load balancing for each Service port that has a route. If the Service had no L7
    /// settings, its other ports are marked as opaque, so they are still balanced per connection.
    fn enable_l7_balancing(&self, objects: &mut Objects) {
        for (name, routed_ports) in &self.plan.routed_ports {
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
            settings
                .opaque_ports
                .retain(|port| !routed_ports.contains(port));
        }
    }

    /// Adds a Service for each Gateway, unless a Service with that name already exists.
    fn add_missing_services(&self, objects: &mut Objects) {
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
            if let Some(service) = parsed_service {
                objects.services.insert(name, Arc::new(service));
            }
        }
    }

    /// Adds a virtual pod for each Gateway on each node, and makes these pods the endpoints of the
    /// Gateway's Service. Returns the Gateway statuses and Services that Kubernetes should have.
    /// `reports` holds the Gateway IPs and readiness that each node reports, by store key.
    ///
    /// Call this after addresses are assigned, so that no other Service selects the pods.
    pub(super) fn add_pods(
        &self,
        objects: &mut Objects,
        reports: &BTreeMap<String, NodeGateways>,
    ) -> GatewayObjects {
        let mut statuses = Vec::new();
        let mut services = BTreeMap::new();
        let nodes = if self.plan.gateways.is_empty() {
            Vec::new()
        } else {
            nodes_with_reports(objects, reports)
        };

        for (name, gateway) in &self.plan.gateways {
            let Some(service_name) = gateway.service_name() else {
                statuses.push(gateway.status(None, false));
                continue;
            };

            let pods: Vec<_> = nodes
                .iter()
                .filter_map(|node| node.gateway_pod(name, gateway))
                .collect();
            let service = objects.services.get(&service_name).cloned();
            let has_ready_pod = pods.iter().any(|pod| pod.readiness.ready);
            statuses.push(gateway.status(service.as_deref(), has_ready_pod));

            // Leave a Service alone if it has the expected name but does not belong to the Gateway.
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

        // Kubernetes itself deletes the Service of a deleted Gateway, so only look for obsolete
        // Services while Gateways exist.
        if !objects.gateways.is_empty() {
            mark_obsolete_services(objects, &mut services);
        }

        let lacks_class = !objects
            .gateway_classes
            .keys()
            .any(|name| name.as_str() == DEFAULT_CLASS);
        GatewayObjects {
            plan: Arc::clone(&self.plan),
            statuses,
            services,
            lacks_class,
        }
    }
}

/// A node, with the Gateway IPs and readiness that its agent has reported.
struct ReportingNode<'a> {
    node: Arc<Node>,
    report: Option<&'a NodeGateways>,
}

impl ReportingNode<'_> {
    /// Builds a pod object with the IPs of the Gateway `name` on this node, to act as an endpoint
    /// of the Gateway's Service. The pod does not exist in Kubernetes.
    fn gateway_pod(&self, name: &NamespacedName, gateway: &PlannedGateway) -> Option<Arc<Pod>> {
        let reported_addresses = self.report.and_then(|report| report.addresses.get(name));
        // Ignore reported Gateway IPs that are outside the node's own pod CIDRs.
        let addresses: Vec<_> = reported_addresses
            .into_iter()
            .flatten()
            .copied()
            .filter(|address| is_pod_address(&self.node, *address))
            .take(MAX_POD_ADDRESSES)
            .collect();

        let is_ready = self.report.is_some_and(|report| report.is_ready);
        gateway
            .pod(&self.node.name, &addresses, is_ready)
            .map(Arc::new)
    }
}

fn nodes_with_reports<'a>(
    objects: &Objects,
    reports: &'a BTreeMap<String, NodeGateways>,
) -> Vec<ReportingNode<'a>> {
    objects
        .nodes
        .values()
        .map(|node| ReportingNode {
            node: Arc::clone(node),
            report: reports.get(&NodeGateways::key(&node.name).to_string()),
        })
        .collect()
}

/// Marks each existing Gateway Service that is not among the desired `services` for deletion.
fn mark_obsolete_services(
    objects: &Objects,
    services: &mut BTreeMap<NamespacedName, GatewayService>,
) {
    for (name, service) in &objects.services {
        let is_gateway_service = service.labels.contains_key(SERVICE_LABEL)
            && name.name.as_str().starts_with(Gateway::SERVICE_PREFIX);
        if is_gateway_service {
            services
                .entry(name.clone())
                .or_insert_with(|| GatewayService {
                    manifest: None,
                    current: Some(Arc::clone(service)),
                });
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

        let omitted_count =
            (gateway_problems.len() + self.plan.problems.len()).saturating_sub(MAX_PROBLEMS);
        let mut problems: Vec<_> = gateway_problems
            .iter()
            .chain(&self.plan.problems)
            .take(MAX_PROBLEMS)
            .cloned()
            .collect();
        if omitted_count > 0 {
            problems.push(format!(
                "Gateways and routes have {omitted_count} more problems"
            ));
        }
        problems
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
