//! Converts between the messages of the trace API and the types of the mesh.

use std::net::IpAddr;

use landbridge_agent_mesh::{
    AddressName, Arrival, Departure, Destination, FirstPacket, NearestRule, NextHop, NodeRef,
    Question, Sender, Step, Way,
};
use landbridge_api::trace::destination::Kind;
use landbridge_api::trace::{self as api, Carrier, DepartRequest, DepartResponse, Packet};
use landbridge_bpf_maps::Address;
use landbridge_daemon::chart::translate_flags;
use landbridge_kvstore_schema::{ClusterName, DnsPattern, NamespacedName, ObjectName};
use tonic::Status;

use super::manifest::manifest;

fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Parses a trace request into the connection to trace. Destination pods and nodes default to
/// `local_cluster`, and the node itself is the sender if the request names no source pod.
pub(super) fn question(
    request: DepartRequest,
    local_cluster: &ClusterName,
) -> Result<Question, Status> {
    let DepartRequest {
        node: _,
        pod,
        destination,
        protocol,
        port,
        http,
    } = request;
    let destination = destination.ok_or_else(|| invalid("the request has no destination"))?;
    let destination = parse_destination(destination, local_cluster)?;
    let sender = if pod.is_empty() {
        Sender::Node
    } else {
        Sender::Pod(parse_name(&pod)?)
    };

    Ok(Question {
        sender,
        destination,
        protocol: parse_protocol(protocol)?,
        port: parse_port(port)?,
        request: parse_request(&http)?,
        uses_standby: false,
    })
}

/// Parses the destination of a trace: an IP with an optional DNS name, a pod, a node or a service.
fn parse_destination(
    destination: api::Destination,
    local_cluster: &ClusterName,
) -> Result<Destination, Status> {
    let api::Destination {
        cluster,
        kind,
        host,
    } = destination;
    let cluster = if cluster.is_empty() {
        None
    } else {
        Some(ClusterName::new(&cluster).map_err(invalid)?)
    };
    let cluster_or_local = || cluster.clone().unwrap_or_else(|| local_cluster.clone());

    let destination = match kind.ok_or_else(|| invalid("the destination has no name"))? {
        Kind::Address(address) if host.is_empty() => Destination::Address(parse_address(&address)?),
        Kind::Address(address) => Destination::Host(
            DnsPattern::try_from(host).map_err(invalid)?.into(),
            parse_address(&address)?,
        ),
        Kind::Pod(pod) => Destination::Pod {
            cluster: cluster_or_local(),
            pod: parse_name(&pod)?,
        },
        Kind::Node(node) => Destination::Node(NodeRef {
            cluster: cluster_or_local(),
            node: ObjectName::new(&node).map_err(invalid)?,
        }),
        Kind::Service(service) => Destination::Service {
            service: parse_name(&service)?,
            cluster,
        },
    };
    Ok(destination)
}

fn parse_name(name: &str) -> Result<NamespacedName, Status> {
    name.parse().map_err(invalid)
}

pub(super) fn parse_request(http: &str) -> Result<Option<landbridge_agent_mesh::Request>, Status> {
    (!http.is_empty())
        .then(|| http.parse().map_err(invalid))
        .transpose()
}

fn parse_address(text: &str) -> Result<IpAddr, Status> {
    text.parse()
        .map_err(|_| invalid(format!("{text:?} is not an IP address")))
}

fn parse_protocol(number: u32) -> Result<u8, Status> {
    u8::try_from(number).map_err(|_| invalid(format!("there is no IP protocol {number}")))
}

fn parse_port(number: u32) -> Result<u16, Status> {
    u16::try_from(number).map_err(|_| invalid(format!("there is no port {number}")))
}

/// Parses the description of a traced packet, and of how the packet arrives at this node.
pub(super) fn packet(packet: Option<Packet>) -> Result<(FirstPacket, Arrival), Status> {
    let packet = packet.ok_or_else(|| invalid("the request has no packet"))?;
    let arrival = match packet.carrier() {
        Carrier::SameNode => Arrival::SameNode,
        Carrier::Underlay => Arrival::Underlay,
        Carrier::Tunnel => Arrival::Tunnel {
            source: Address::from(parse_address(&packet.tunnel_source)?),
            identity: packet.identity,
        },
    };

    let first_packet = FirstPacket {
        source: Address::from(parse_address(&packet.source)?),
        destination: Address::from(parse_address(&packet.destination)?),
        protocol: parse_protocol(packet.protocol)?,
        port: parse_port(packet.port)?,
    };
    Ok((first_packet, arrival))
}

pub(super) fn departure(departure: &Departure, node: &ObjectName) -> DepartResponse {
    DepartResponse {
        steps: departure.steps.iter().map(step).collect(),
        ways: departure.ways.iter().map(way).collect(),
        omitted: departure.omitted.try_into().unwrap_or(u32::MAX),
        node: node.to_string(),
        next_hops: departure.next_hops.iter().map(next_hop).collect(),
    }
}

fn next_hop(hop: &NextHop) -> api::NextHop {
    let (service, port) = hop
        .backend
        .as_ref()
        .map_or_default(|backend| (backend.service.to_string(), backend.port.into()));
    let gateway = hop.gateway.as_ref().map_or_default(ToString::to_string);
    api::NextHop {
        step: Some(step(&hop.step)),
        gateway,
        service,
        port,
        http: hop.request.clone().unwrap_or_default(),
    }
}

/// Converts the trace for one destination, such as a service backend, into its API message. If the
/// traced packet would reach a node, the message describes the packet, so that the trace can
/// continue on that node.
fn way(way: &Way) -> api::Way {
    let text = |address: Address| IpAddr::from(address).to_string();
    let FirstPacket {
        source,
        destination,
        protocol,
        port,
    } = way.packet;
    let receiver = match &way.receiver {
        Some(AddressName::Pod {
            cluster,
            pod: Some(pod),
        }) => format!("{cluster}/{pod}"),
        Some(AddressName::Node(node)) => node.to_string(),
        _ => text(destination),
    };

    let node = way.node.as_ref();
    let packet = way.arrival.map(|arrival| {
        let (carrier, tunnel_source, identity) = match arrival {
            Arrival::SameNode => (Carrier::SameNode, String::new(), 0),
            Arrival::Underlay => (Carrier::Underlay, String::new(), 0),
            Arrival::Tunnel { source, identity } => (Carrier::Tunnel, text(source), identity),
        };
        Packet {
            source: text(source),
            destination: text(way.real_destination.map_or(destination, Address::from)),
            protocol: protocol.into(),
            port: port.into(),
            carrier: carrier.into(),
            tunnel_source,
            identity,
            http: String::new(),
        }
    });

    api::Way {
        receiver,
        cluster: node.map_or_default(|node| node.cluster.to_string()),
        node: node.map_or_default(|node| node.node.to_string()),
        address: text(destination),
        port: port.into(),
        steps: way.steps.iter().map(step).collect(),
        packet,
        drops: None,
    }
}

/// Converts one step of a trace into its API message. If the step blocks the connection, the
/// message includes the reason, the closest policy rule and a suggested `NetworkPolicy`.
pub(super) fn step(step: &Step) -> api::Step {
    let obstacle = step.obstacle.as_ref().map(|obstacle| api::Obstacle {
        drop_reason: obstacle.reason.map_or(0, |reason| reason.0.into()),
        drop_reason_name: obstacle
            .reason
            .map_or_default(|reason| reason.name().to_owned()),
        policies: obstacle.policies.iter().map(ToString::to_string).collect(),
        nearest: obstacle.nearest.as_ref().map(
            |NearestRule {
                 policy,
                 allows,
                 differences,
             }| {
                api::NearestRule {
                    policy: policy.to_string(),
                    allows: allows.clone(),
                    differences: differences.clone(),
                }
            },
        ),
        advice: obstacle.advice.clone(),
        policy: obstacle
            .missing_rule
            .as_ref()
            .map_or_default(|rule| manifest(rule).to_string()),
    });

    api::Step {
        name: step.kind.name().to_owned(),
        text: translate_flags(&step.text).into_owned(),
        obstacle,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_requests_name_the_value() {
        let own = ClusterName::new("a").unwrap();
        let to = |kind| {
            Some(api::Destination {
                cluster: String::new(),
                kind: Some(kind),
                host: String::new(),
            })
        };
        let request = |destination| DepartRequest {
            destination,
            protocol: 6,
            port: 80,
            ..DepartRequest::default()
        };
        let valid = request(to(Kind::Pod("shop/db".to_owned())));
        assert!(question(valid.clone(), &own).is_ok());
        for (request, expected) in [
            (request(None), "no destination"),
            (
                request(to(Kind::Address("10.1".to_owned()))),
                "\"10.1\" is not an IP address",
            ),
            (request(to(Kind::Service("db".to_owned()))), "db"),
            (
                DepartRequest {
                    protocol: 300,
                    ..valid.clone()
                },
                "no IP protocol 300",
            ),
            (
                DepartRequest {
                    port: 70_000,
                    ..valid.clone()
                },
                "no port 70000",
            ),
            (
                DepartRequest {
                    pod: "Shop/web".to_owned(),
                    ..valid
                },
                "Shop",
            ),
        ] {
            let error = question(request, &own).unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        }
        assert!(packet(None).unwrap_err().message().contains("no packet"));
    }

    #[test]
    fn a_way_leads_to_the_same_packet() {
        let first = FirstPacket {
            source: Address::from_ipv4([10, 1, 1, 5]),
            destination: Address::from_ipv4([10, 2, 1, 5]),
            protocol: 6,
            port: 80,
        };
        let tunnel = Arrival::Tunnel {
            source: Address::from_ipv4([172, 30, 1, 1]),
            identity: 65_800,
        };
        for arrival in [Arrival::SameNode, Arrival::Underlay, tunnel] {
            let sent = Way {
                packet: first,
                real_destination: None,
                receiver: None,
                node: None,
                steps: vec![],
                arrival: Some(arrival),
            };
            assert_eq!(packet(way(&sent).packet).unwrap(), (first, arrival));
        }
    }
}
