//! Traces how this node would handle a connection, for `clusterctl why`.
//!
//! ```text
//! TraceService ─► NodeView ─► reconciler's task: the mesh, and the BPF maps as they are now
//!      ├────────► sockets: does a process listen?
//!      └────────► flows: were such packets dropped recently?
//! ```

mod manifest;
mod wire;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use landbridge_agent_mesh::{
    Departure, Destination, EjectionKey, FirstPacket, NodeRef, Question, Sender, Way,
};
use landbridge_api::maps::Map;
use landbridge_api::trace::trace_server::Trace;
use landbridge_api::trace::{
    ArriveRequest, ArriveResponse, DepartRequest, DepartResponse, FindRequest, FindResponse,
    Obstacle, Step,
};
use landbridge_bpf_maps::BackendKey;
use landbridge_bpf_verdict::packet::protocol::{TCP, UDP};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{EjectionCause, NamespacedName};
use landbridge_proxy_contract::control;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

use crate::datapath::view::{About, MapQuery, NodeView, QueryError, Reception};
use crate::flows::recent_drops::recent_drops;
use crate::flows::ring::FlowRing;
use crate::services::sockets::{Listening, listening};

pub(super) struct TraceService {
    pub(super) node: Arc<NodeRef>,
    pub(super) view: NodeView,
    pub(super) flows: watch::Receiver<FlowRing>,
}

impl TraceService {
    /// Finds the IP for a traced DNS name, or the DNS name for a traced IP, in the DNS responses
    /// that the sending pod has received. Returns `None` if no unexpired response matches.
    async fn destination_from_dns(&self, question: &Question) -> Option<Destination> {
        let (Sender::Pod(pod), Destination::Host(..) | Destination::Address(_)) =
            (&question.sender, &question.destination)
        else {
            return None;
        };

        let learned: Vec<_> = self
            .view
            .ask_proxy(control::Request::Names, control::TIMEOUT)
            .await
            .ok()?;
        let query = MapQuery {
            map: Map::Names,
            about: Some(About::Pod(pod.clone())),
            limit: usize::MAX,
            learned,
        };
        let entries = self.view.map_entries(query).await.ok()?;

        let mut live_entries = entries
            .names
            .into_iter()
            .filter(|entry| entry.expires_seconds > 0);
        live_entries.find_map(|entry| {
            let address = entry.address.parse().ok()?;
            let name = match &question.destination {
                Destination::Host(name, _) => entry.names.iter().find(|known| *known == name),
                // The user is tracing a connection to an IP. Treat it as a connection to a DNS name
                // that resolved to this IP only if a policy's `toFQDNs` selector matches the name.
                Destination::Address(destination)
                    if *destination == address && !entry.selectors.is_empty() =>
                {
                    entry.names.first()
                }
                _ => None,
            };
            Some(Destination::Host(name?.clone(), address))
        })
    }

    async fn depart_in_view(&self, question: Question) -> Result<Departure, Status> {
        let departure = self.view.depart(question).await;
        departure.map_err(|error| unavailable(&error))
    }
}

#[tonic::async_trait]
impl Trace for TraceService {
    /// Traces a connection on the sending node. For each possible receiver, returns the steps that
    /// the first packet takes, recent drops of such packets, and any ejection by outlier detection.
    async fn depart(
        &self,
        request: Request<DepartRequest>,
    ) -> Result<Response<DepartResponse>, Status> {
        let request = request.into_inner();
        check_node(&self.node, &request.node)?;
        let http = request.http.clone();
        let mut question = wire::question(request, &self.node.cluster)?;
        if let Some(learned) = self.destination_from_dns(&question).await {
            question.destination = learned;
        }

        let health = self.view.service_health();
        let is_from_node = question.sender == Sender::Node;
        let ejection_of =
            |packet: &FirstPacket| health.ejected.get(&ejection_key(packet, is_from_node)?);

        let mut departure = self.depart_in_view(question.clone()).await?;
        let is_ejected = |way: &Way| ejection_of(&way.packet).is_some();
        // If outlier detection has ejected all regular backends, clients fall back to the service's
        // standby backends, so trace the connection to those instead.
        if !departure.ways.is_empty() && departure.ways.iter().all(is_ejected) {
            question.uses_standby = true;
            departure = self.depart_in_view(question).await?;
        }

        let mut response = wire::departure(&departure, &self.node.node);
        for (way, message) in departure.ways.iter().zip(&mut response.ways) {
            if let Some(packet) = &mut message.packet {
                packet.http.clone_from(&http);
            }
            message.drops = recent_drops(&self.flows, &way.packet, SystemTime::now()).await;
            if let Some(ejection) = ejection_of(&way.packet) {
                message
                    .steps
                    .push(ejection_step(&ejection.service, ejection.cause));
            }
        }
        Ok(Response::new(response))
    }

    /// Traces a connection's first packet on the receiving node. If the packet is for a pod, also
    /// checks whether a process listens on the destination port.
    async fn arrive(
        &self,
        request: Request<ArriveRequest>,
    ) -> Result<Response<ArriveResponse>, Status> {
        let request = request.into_inner();
        check_node(&self.node, &request.node)?;
        let http = wire::parse_request(request.packet.as_ref().map_or("", |packet| &packet.http))?;
        let (packet, arrival) = wire::packet(request.packet)?;

        let Reception {
            packet,
            steps,
            pod,
            blocked_connections,
        } = self
            .view
            .arrive(packet, arrival, http)
            .await
            .map_err(|error| unavailable(&error))?;

        let mut steps: Vec<Step> = steps.iter().map(wire::step).collect();
        if let Some((pod, namespace)) = pod {
            let find_listener = move || listening(&namespace, packet.protocol, packet.port);
            if let Ok(Some(listener)) = spawn_blocking(find_listener).await {
                steps.push(socket_step(&pod, &packet, listener));
            }
        }

        let drops = recent_drops(&self.flows, &packet, SystemTime::now()).await;
        Ok(Response::new(ArriveResponse {
            steps,
            drops,
            blocked_connections,
        }))
    }

    async fn find(&self, _: Request<FindRequest>) -> Result<Response<FindResponse>, Status> {
        Err(Status::unimplemented(
            "only the apiserver knows the objects of the cluster",
        ))
    }
}

/// Rejects a gRPC request that names another node. An empty node name is accepted.
pub(super) fn check_node(local_node: &NodeRef, node: &str) -> Result<(), Status> {
    if node.is_empty() || node == local_node.node.as_str() {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "this is the agent of node {local_node}, and not of {node}"
    )))
}

pub(super) fn unavailable(error: &QueryError) -> Status {
    Status::unavailable(chain(error))
}

/// Returns the key under which outlier detection would record the ejection of the packet's backend.
/// Returns `None` for protocols other than TCP and UDP, which have no outlier detection.
fn ejection_key(packet: &FirstPacket, is_from_node: bool) -> Option<EjectionKey> {
    if !matches!(packet.protocol, TCP | UDP) {
        return None;
    }

    let client = if is_from_node {
        BackendKey::NODE
    } else {
        packet.source
    };
    Some(EjectionKey {
        client: client.into(),
        backend: SocketAddr::new(packet.destination.into(), packet.port),
        is_udp: packet.protocol == UDP,
    })
}

fn ejection_step(service: &NamespacedName, cause: EjectionCause) -> Step {
    let text = format!(
        "the backend {}, so it is ejected from service {service} for this client",
        cause.text()
    );
    let advice = "check the backend's log; the backend is retried automatically".to_owned();
    Step {
        name: "health".to_owned(),
        text,
        obstacle: Some(Obstacle {
            advice,
            ..Obstacle::default()
        }),
    }
}

/// Builds the trace step that reports whether a process in the pod listens on the packet's
/// destination port, with troubleshooting advice if the port is not reachable.
fn socket_step(pod: &NamespacedName, packet: &FirstPacket, listener: Listening) -> Step {
    let port = packet.port;
    let (text, advice) = match listener {
        Listening::Yes => (format!("a process of {pod} listens at port {port}"), None),
        Listening::Sidecar => (format!("a sidecar of {pod} accepts the connection"), None),
        Listening::OnlyAtLoopback => (
            format!(
                "the process of {pod} at port {port} accepts only connections from the pod itself"
            ),
            Some(
                "configure the process to listen on all addresses (0.0.0.0 or ::) instead of localhost"
                    .to_owned(),
            ),
        ),
        Listening::No { others } if others.is_empty() => (
            format!("no process of {pod} listens at port {port}"),
            Some("look at the log of the pod: its server may not have started".to_owned()),
        ),
        Listening::No { others } => {
            let others: Vec<_> = others.iter().map(ToString::to_string).collect();
            (
                format!("no process of {pod} listens at port {port}"),
                Some(format!(
                    "its processes listen at {}: use one of these ports",
                    others.join(", ")
                )),
            )
        }
    };

    let obstacle = advice.map(|advice| Obstacle {
        advice,
        ..Obstacle::default()
    });
    Step {
        name: "socket".to_owned(),
        text,
        obstacle,
    }
}
