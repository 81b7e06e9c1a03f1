//! Assigns node ports to service ports.
//!
//! A node port belongs to one service, whatever the protocol. If a service has the same port for several
//! protocols, they all share one node port (Kubernetes `portallocator`).

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use landbridge_kvstore_schema::{NamespacedName, NodePortRange};

use super::allocator::Allocator;
use super::released::Released;
use crate::model::shared_pool::SharedPool;
use crate::model::{Objects, RequestedNodePort, Service, update_all};

const SHORTAGE_ADVICE: &str = "delete services of type NodePort, or set allocateLoadBalancerNodePorts: false in services of type LoadBalancer";

/// A service, and the number of one of its ports.
type ServicePortKey = (NamespacedName, NonZeroU16);

/// Assigns a node port to each service port that needs one. Returns the automatically allocated
/// node ports.
///
/// Services first keep their `earlier` node ports, then explicitly requested ports are reserved,
/// and the remaining service ports get free node ports. Recently `released` ports are reused last.
/// `owners` has the previous owner of each node port, and is updated.
pub(super) fn assign(
    objects: &mut Objects,
    earlier: &BTreeMap<ServicePortKey, NonZeroU16>,
    owners: &mut BTreeMap<NonZeroU16, NamespacedName>,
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

    // Services also keep the requested node ports that they already hold.
    owners.retain(|&number, name| {
        let is_still_requested = match objects.services.get(&*name) {
            Some(service) => {
                requests_node_port(service, number)
                    || service.external.health_check_port == Some(number)
            }
            None => !objects.is_complete,
        };
        is_still_requested
            && range.contains(number.get())
            && allocator.reserve(number, &*name).is_ok()
    });

    let holders = allocator.assignments().map(|(_, name)| &name.namespace);
    let mut shares = SharedPool::new("node ports", range.ports().len() as u128, holders);
    update_all(&mut objects.services, |_, service| {
        reserve_requested(
            service,
            range,
            owners,
            &mut allocator,
            &mut shares,
            problems,
        );
    });

    // Record which previously allocated node ports are now free, so that they are reused last.
    released.add(earlier.values(), allocated_ports.values());
    let mut pool = released.last_in(ports_in_order(range));
    for key in ports_to_assign {
        if allocated_ports.contains_key(&key) {
            continue;
        }

        let (service, port) = &key;
        if let Err(reserved) = shares.check_reserve(&service.namespace) {
            problems.push(format!(
                "service {service} has no nodePort for its port {port}, because {reserved}; {SHORTAGE_ADVICE}"
            ));
        } else if let Some(number) = allocator.assign(&mut pool, service) {
            shares.add(&service.namespace);
            allocated_ports.insert(key, number);
        } else {
            problems.push(format!(
                "service {service} has no nodePort for its port {port}, because all ports from {} to {} are \
                 in use; {SHORTAGE_ADVICE}",
                range.ports().start(),
                range.ports().end()
            ));
        }
    }
    *owners = allocator
        .assignments()
        .map(|(number, name)| (number, name.clone()))
        .collect();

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
/// `kept` has the requested node ports that are already reserved for their previous owners.
fn reserve_requested(
    service: &mut Service,
    range: NodePortRange,
    kept: &BTreeMap<NonZeroU16, NamespacedName>,
    allocator: &mut Allocator<NonZeroU16, NamespacedName>,
    shares: &mut SharedPool,
    problems: &mut Vec<String>,
) {
    let keeps_health_check_port = service.external.health_check_port.is_some_and(|number| {
        kept.get(&number) == Some(&service.name) && !requests_node_port(service, number)
    });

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
        // Skip a node port that this service has kept, or has reserved for another protocol.
        if allocator
            .conflict(number)
            .is_some_and(|(_, owner)| owner == name)
        {
            continue;
        }

        if let Err(reason) = reserve(
            allocator,
            shares,
            number,
            range,
            name,
            "use another port, or omit nodePort",
        ) {
            port.node_port = RequestedNodePort::None;
            let problem = format!("service {name} requests nodePort {number}, {reason}");
            // Report an unavailable node port only once, even if several protocols request it.
            if problems.last() != Some(&problem) {
                problems.push(problem);
            }
        }
    }

    if let Some(number) = external.health_check_port
        && !keeps_health_check_port
        && let Err(reason) = reserve(allocator, shares, number, range, name, "use another port")
    {
        external.health_check_port = None;
        problems.push(format!(
            "service {name} requests healthCheckNodePort {number}, {reason}"
        ));
    }
}

/// Reserves a node port, or returns why the service cannot have it and what to do next. `advice` is
/// the next step if only this particular port is unavailable.
fn reserve(
    allocator: &mut Allocator<NonZeroU16, NamespacedName>,
    shares: &mut SharedPool,
    number: NonZeroU16,
    range: NodePortRange,
    service: &NamespacedName,
    advice: &str,
) -> Result<(), String> {
    if !range.contains(number.get()) {
        return Err(format!("which is not in the range {range}; {advice}"));
    }

    shares
        .check_reserve(&service.namespace)
        .map_err(|reserved| format!("but {reserved}; {SHORTAGE_ADVICE}"))?;
    allocator
        .reserve(number, service)
        .map_err(|(_, owner)| format!("which service {owner} uses; {advice}"))?;
    shares.add(&service.namespace);
    Ok(())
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
