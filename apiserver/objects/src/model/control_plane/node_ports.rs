//! Assigns node ports to service ports.
//!
//! A node port belongs to one service, whatever the protocol. If a service has the same port for several
//! protocols, they all share one node port (Kubernetes `portallocator`).

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use landbridge_kvstore_schema::{NamespacedName, NodePortRange};

use super::allocator::Allocator;
use super::released::Released;
use crate::model::{Objects, RequestedNodePort, Service, update_all};

/// A service, and the number of one of its ports.
type ServicePortKey = (NamespacedName, NonZeroU16);

/// Assigns a node port to each service port that needs one. Returns the automatically allocated
/// node ports.
///
/// Services first keep their `earlier` node ports, then explicitly requested ports are reserved,
/// and the remaining service ports get free node ports. Recently `released` ports are reused last.
pub(super) fn assign(
    objects: &mut Objects,
    earlier: &BTreeMap<ServicePortKey, NonZeroU16>,
    released: &mut Released<NonZeroU16>,
    range: NodePortRange,
    problems: &mut Vec<String>,
) -> BTreeMap<ServicePortKey, NonZeroU16> {
    update_all(&mut objects.services, |_, service| {
        share_between_protocols(service);
    });
    let services = objects.services.values();
    let ports_to_assign: BTreeSet<ServicePortKey> = services
        .flat_map(|service| ports_needing_node_port(service))
        .collect();

    // Keep each earlier node port that is still needed and still within the port range.
    let mut allocator = Allocator::new();
    let mut allocated_ports = allocator.keep(
        earlier,
        |(service, _)| service,
        |key, number| {
            let may_keep = match objects.services.get(&key.0) {
                Some(service) => {
                    ports_to_assign.contains(key) && !requests_node_port(service, number)
                }
                // While some of the cluster's objects cannot be read, a missing service may be
                // among them, so keep its node port allocated.
                None => !objects.is_complete,
            };
            may_keep && range.contains(number.get())
        },
    );

    update_all(&mut objects.services, |_, service| {
        reserve_requested(service, range, &mut allocator, problems);
    });

    // Record which previously allocated node ports are now free, so that they are reused last.
    released.add(earlier.values(), allocated_ports.values());
    let mut pool = released.last_in(ports_in_order(range));
    for key in ports_to_assign {
        if allocated_ports.contains_key(&key) {
            continue;
        }
        if let Some(number) = allocator.assign(&mut pool, &key.0) {
            allocated_ports.insert(key, number);
        } else {
            let (service, port) = key;
            problems.push(format!(
                "service {service} has no nodePort for its port {port}, because all ports from {} to {} are \
                 in use; delete services of type NodePort, or set allocateLoadBalancerNodePorts: false in \
                 services of type LoadBalancer",
                range.ports().start(),
                range.ports().end()
            ));
        }
    }

    set_node_ports(objects, &allocated_ports);
    allocated_ports
}

/// Writes the allocated node ports to the service ports that did not request a specific node port.
fn set_node_ports(objects: &mut Objects, allocated_ports: &BTreeMap<ServicePortKey, NonZeroU16>) {
    update_all(&mut objects.services, |name, service| {
        for port in service
            .ports
            .iter_mut()
            .filter(|port| port.node_port == RequestedNodePort::Any)
        {
            if let Some(number) = allocated_ports.get(&(name.clone(), port.port)) {
                port.node_port = RequestedNodePort::Given(*number);
            }
        }
    });
}

/// Shares an explicitly requested node port among service ports that differ only in their protocol,
/// such as 53/TCP and 53/UDP.
///
/// Only ports that request no specific node port are changed, and only if the service does not
/// already use that node port with their protocol.
fn share_between_protocols(service: &mut Service) {
    let requests = service
        .ports
        .iter()
        .filter_map(|port| Some((port.port, port.protocol, port.node_port.given()?)));
    let requests: Vec<_> = requests.collect();
    for port in service
        .ports
        .iter_mut()
        .filter(|port| port.node_port == RequestedNodePort::Any)
    {
        let is_free = |number| {
            !requests
                .iter()
                .any(|(_, protocol, used)| (*protocol, *used) == (port.protocol, number))
        };
        let mut candidates = requests
            .iter()
            .filter(|(service_port, ..)| *service_port == port.port)
            .map(|(.., node_port)| *node_port);
        if let Some(number) = candidates.find(|number| is_free(*number)) {
            port.node_port = RequestedNodePort::Given(number);
        }
    }
}

fn requests_node_port(service: &Service, number: NonZeroU16) -> bool {
    service
        .ports
        .iter()
        .any(|port| port.node_port == RequestedNodePort::Given(number))
}

fn ports_needing_node_port(service: &Service) -> impl Iterator<Item = ServicePortKey> {
    let ports = service
        .ports
        .iter()
        .filter(|port| port.node_port == RequestedNodePort::Any);
    ports.map(|port| (service.name.clone(), port.port))
}

/// Reserves the node ports that a service requests, and removes unavailable ports from the service.
fn reserve_requested(
    service: &mut Service,
    range: NodePortRange,
    allocator: &mut Allocator<NonZeroU16, NamespacedName>,
    problems: &mut Vec<String>,
) {
    let Service {
        name,
        ports,
        external,
        ..
    } = service;
    for port in ports {
        let RequestedNodePort::Given(number) = port.node_port else {
            continue;
        };
        // Skip a node port that this service has already reserved for another protocol.
        if allocator
            .conflict(number)
            .is_some_and(|(_, owner)| owner == name)
        {
            continue;
        }

        if let Err(reason) = reserve(allocator, number, range, name) {
            port.node_port = RequestedNodePort::None;
            let problem = format!(
                "service {name} requests nodePort {number}, {reason}; use another port, or omit nodePort"
            );
            // Report an unavailable node port only once, even if several protocols request it.
            if problems.last() != Some(&problem) {
                problems.push(problem);
            }
        }
    }

    if let Some(number) = external.health_check_port
        && let Err(reason) = reserve(allocator, number, range, name)
    {
        external.health_check_port = None;
        problems.push(format!(
            "service {name} requests healthCheckNodePort {number}, {reason}; use another port"
        ));
    }
}

/// Reserves a node port, or returns the reason why the service cannot have it.
fn reserve(
    allocator: &mut Allocator<NonZeroU16, NamespacedName>,
    number: NonZeroU16,
    range: NodePortRange,
    service: &NamespacedName,
) -> Result<(), String> {
    if !range.contains(number.get()) {
        return Err(format!("which is not in the range {range}"));
    }
    let reserved = allocator.reserve(number, service);
    reserved.map_err(|(_, owner)| format!("which service {owner} uses"))
}

/// Returns all node ports in allocation order. The lowest ports come last, because users choose
/// static node ports from them.
fn ports_in_order(range: NodePortRange) -> impl Iterator<Item = NonZeroU16> {
    let (first, last) = range.ports().into_inner();
    // Users choose static ports from the lower 1/32 of the range, 16 to 128 ports (KEP-3668).
    let static_size = ((last - first) / 32).clamp(16, 128).min(last - first);
    let first_dynamic = first + static_size;
    (first_dynamic..=last)
        .chain(first..first_dynamic)
        .filter_map(NonZeroU16::new)
}
