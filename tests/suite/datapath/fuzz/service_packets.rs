//! Random services, and packets to and from them.

use fastrand::Rng;
use landbridge_bpf_loader::maps::{
    Address, Algorithm, Backend, MasqueradeKey, ServiceFlowKey, ServiceKey, identity,
};
use landbridge_bpf_verdict::service_nat::hairpin_address;

use super::model::Model;
use super::random_maps::{any_address, any_address_like, any_port, pick, pod_address};
use super::services::Service;

/// Addresses and ports of a packet.
pub(super) struct Addresses {
    pub(super) source: Address,
    pub(super) destination: Address,
    pub(super) source_port: [u8; 2],
    pub(super) destination_port: [u8; 2],
    pub(super) protocol: u8,
}

/// A packet of a client to a service, or a reply of a backend.
pub(super) fn any_service_packet(random: &mut Rng, model: &Model) -> Option<Addresses> {
    let flows = model.tables.service_flows.borrow();
    let answers: Vec<_> = flows
        .keys()
        .filter(|key| key.direction == ServiceFlowKey::FROM_BACKEND)
        .collect();
    if !answers.is_empty() && random.bool() {
        let answered = pick(random, &answers);
        let is_itself = answered.client == answered.server;
        return Some(Addresses {
            source: answered.server,
            destination: if is_itself {
                hairpin_address(&answered.client)
            } else {
                answered.client
            },
            source_port: answered.server_port,
            destination_port: answered.client_port,
            protocol: answered.protocol,
        });
    }
    let masqueraded = model.tables.masquerades.borrow();
    let answered: Vec<_> = masqueraded
        .keys()
        .filter(|key| model.is_of_node(&key.local))
        .collect();
    if !answered.is_empty() && random.bool() {
        let MasqueradeKey {
            local,
            remote,
            local_port,
            remote_port,
            protocol,
            ..
        } = *pick(random, &answered);
        return Some(Addresses {
            source: remote,
            destination: local,
            source_port: remote_port,
            destination_port: local_port,
            protocol,
        });
    }
    let services = model
        .services
        .keys()
        .filter(|key| key.scope != ServiceKey::NODE_ADDRESS);
    let services: Vec<ServiceKey> = services.copied().collect();
    let service = (!services.is_empty()).then(|| pick(random, &services))?;
    let is_of_every_node = service.address == service.as_node_port().address;
    let destination = if is_of_every_node {
        node_address_like(random, model, service.address)?
    } else {
        service.address
    };
    let is_outside = service.scope == ServiceKey::EXTERNAL;
    Some(Addresses {
        source: if is_outside {
            any_address_like(random, destination)
        } else {
            pod_address_like(random, destination)
        },
        destination,
        source_port: any_port(random),
        destination_port: service.port,
        protocol: service.protocol,
    })
}

fn pod_address_like(random: &mut Rng, other: Address) -> Address {
    std::iter::repeat_with(|| pod_address(random))
        .find(|address| address.is_ipv4() == other.is_ipv4())
        .expect("no end")
}

/// An address of this node, or sometimes of another node of the cluster.
fn node_address_like(random: &mut Rng, model: &Model, other: Address) -> Option<Address> {
    let nodes = model
        .services
        .keys()
        .filter(|key| key.scope == ServiceKey::NODE_ADDRESS);
    let nodes: Vec<Address> = nodes
        .map(|key| key.address)
        .filter(|address| address.is_ipv4() == other.is_ipv4())
        .collect();
    if !nodes.is_empty() && random.u8(..4) == 0 {
        return Some(pick(random, &nodes));
    }
    let mut known = model.tables.addresses.iter();
    let own = known.find(|(address, entry)| {
        entry.identity == identity::HOST && address.is_ipv4() == other.is_ipv4()
    });
    own.map(|(address, _)| *address)
}

/// A service, mostly with backends that exist.
pub(super) fn any_service(
    random: &mut Rng,
    model: &Model,
    address: Address,
) -> (ServiceKey, Service) {
    let scope = pick(random, &[ServiceKey::INTERNAL, ServiceKey::EXTERNAL]);
    let key = ServiceKey {
        address,
        port: any_port(random),
        protocol: pick(random, &[6, 6, 6, 17, 17, 17, 132]),
        scope,
    };
    let backends: Vec<Backend> = (0..random.u8(..4))
        .map(|_| {
            let at = if random.u8(..16) == 0 {
                any_address(random)
            } else {
                any_address_like(random, address)
            };
            Backend::new(at, any_port(random), 1)
        })
        // The flow cache may hold packets of this node from before it became a backend of an external
        // service.
        .filter(|backend| {
            scope == ServiceKey::INTERNAL
                || model.is_direct()
                || model.endpoints.contains_key(&backend.address)
                || model.ipcache_entry(&backend.address).identity != identity::HOST
        })
        .collect();
    let algorithm = pick(random, &[Algorithm::RoundRobin, Algorithm::Maglev]);
    (key, Service::new(algorithm, random.u32(..), &backends))
}
