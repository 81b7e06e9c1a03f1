//! Serves the node API on a Unix socket, for the CNI plugin and `landbridge-agent monitor`.

mod socket;

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use landbridge_agent_mesh::NodeRef;
use landbridge_api::hubble::observer::{GetFlowsRequest, GetFlowsResponse};
use landbridge_api::node;
use landbridge_api::node::node_server::{Node, NodeServer};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::NamespacedName;
use tokio::time::timeout;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

pub(crate) use socket::NodeSocket;

use crate::datapath::endpoints::record::{Activation, Attachment, ChainedInterface};
use crate::datapath::endpoints::{AllocateError, EndpointClient, EndpointError, NewEndpoint};
use crate::datapath::view::{EndpointStatus, NodeView};
use crate::flows::hubble::observer::{Responses, flows};
use crate::flows::monitor::LiveFlows;
use crate::host::netlink::Mac;
use crate::store::feeds::PREFIXES;

/// The longest time that a node API call may wait, even if the client's deadline is later.
const MAX_WAIT: Duration = Duration::from_mins(1);
/// How long before the client's gRPC deadline the agent stops waiting, so that its error response
/// still arrives in time.
const RESPONSE_TIME: Duration = Duration::from_millis(500);
/// The maximum number of digits in a `grpc-timeout` header.
const MAX_TIMEOUT_DIGITS: usize = 8;

const IDENTITY_ADVICE: &str =
    "check that the apiserver publishes the pod (landbridge/local/pods/) and its identity";
const MAPS_ADVICE: &str = "check the agent's log for warnings about maps";

pub(crate) struct NodeService {
    pub(crate) node: Arc<NodeRef>,
    pub(crate) endpoints: EndpointClient,
    pub(crate) view: NodeView,
    pub(crate) flows: LiveFlows,
    /// Ends the streams of flows, so that the server can stop.
    pub(crate) stop: CancellationToken,
}

impl NodeService {
    /// Serves `socket` until `stop`, and then completes the calls in progress.
    pub(crate) async fn serve(
        self,
        socket: NodeSocket,
        stop: CancellationToken,
    ) -> Result<(), tonic::transport::Error> {
        let (listener, _path_and_lock) = socket.into_listener();
        let calls = UnixListenerStream::new(listener);
        let streams = self.stop.clone();
        let stopped = async move {
            stop.cancelled().await;
            streams.cancel();
        };

        Server::builder()
            .add_service(NodeServer::new(self))
            .serve_with_incoming_shutdown(calls, stopped)
            .await
    }

    /// Builds the error for a node API call that timed out. The message ends with the
    /// troubleshooting hint `advice`. If the initial sync with the store is incomplete, it tells
    /// the user to look for store errors instead.
    fn timed_out(&self, what: &str, waited: Duration, advice: &str) -> Status {
        let synced = self.view.status().synced_feeds;
        let total = PREFIXES.len();
        let advice = if synced < total {
            format!(
                "{synced} of {total} store prefixes are read, check the agent's log for store errors"
            )
        } else {
            advice.to_owned()
        };
        Status::unavailable(format!("{what} after {waited:?}: {advice}"))
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    type MonitorStream = Responses<GetFlowsResponse>;

    async fn monitor(
        &self,
        request: Request<node::MonitorRequest>,
    ) -> Result<Response<Self::MonitorStream>, Status> {
        let node::MonitorRequest {
            whitelist,
            blacklist,
            arrivals,
        } = request.into_inner();
        let request = GetFlowsRequest {
            follow: true,
            whitelist,
            blacklist,
            ..GetFlowsRequest::default()
        };

        let flows = flows(
            &self.node,
            &self.view,
            self.flows.follow(arrivals),
            request,
            arrivals,
        )
        .await?;
        Ok(Response::new(Box::pin(
            flows.take_until(self.stop.clone().cancelled_owned()),
        )))
    }

    /// Allocates an endpoint for a new pod, and returns the settings that the CNI plugin needs for
    /// the pod's interface. Waits for the pod's security identity until shortly before the deadline.
    async fn allocate_endpoint(
        &self,
        request: Request<node::AllocateEndpointRequest>,
    ) -> Result<Response<node::AllocateEndpointResponse>, Status> {
        let wait = wait(&request);
        let request = request.into_inner();
        let attachment = attachment(request.attachment)?;
        let pod = NamespacedName::new(&request.namespace, &request.pod)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let uid = request.pod_uid;
        let uid_description = if uid.is_empty() {
            String::new()
        } else {
            format!(" with the UID {uid:?}")
        };

        let chained =
            parse_chained_interface(request.chained_host_interface, &request.chained_addresses)?;
        let endpoint = NewEndpoint {
            attachment,
            pod: pod.clone(),
            uid,
            chained,
        };

        let allocation = timeout(wait, self.endpoints.allocate(endpoint)).await;
        let allocation = allocation.map_err(|_| {
            self.timed_out(
                &format!("pod {pod}{uid_description} has no identity"),
                wait,
                IDENTITY_ADVICE,
            )
        })?;
        let allocation = allocation.map_err(|error| status(&error))?;

        Ok(Response::new(node::AllocateEndpointResponse {
            addresses: allocation
                .addresses
                .iter()
                .map(ToString::to_string)
                .collect(),
            gateways: allocation
                .gateways
                .iter()
                .map(ToString::to_string)
                .collect(),
            host_interface: allocation.host_interface,
            mtu: allocation.mtu,
            identity: allocation.identity,
            ingress_rate: allocation.rate_limits.ingress,
            egress_rate: allocation.rate_limits.egress,
        }))
    }

    async fn activate_endpoint(
        &self,
        request: Request<node::ActivateEndpointRequest>,
    ) -> Result<Response<node::ActivateEndpointResponse>, Status> {
        let wait = wait(&request);
        let request = request.into_inner();
        let attachment = attachment(request.attachment)?;
        let activation = Activation {
            pod_mac: mac("pod_mac", &request.pod_mac)?,
            host_mac: mac("host_mac", &request.host_mac)?,
            network_namespace: request.network_namespace,
            is_rate_limited: request.rate_limited,
            network: request.network,
        };

        let activated = timeout(wait, self.endpoints.activate(attachment, activation)).await;
        let activated = activated.map_err(|_| {
            self.timed_out("the endpoint is not in the BPF maps", wait, MAPS_ADVICE)
        })?;
        activated.map_err(|error| status(&error))?;
        Ok(Response::new(node::ActivateEndpointResponse {}))
    }

    async fn delete_endpoint(
        &self,
        request: Request<node::DeleteEndpointRequest>,
    ) -> Result<Response<node::DeleteEndpointResponse>, Status> {
        let attachment = attachment(request.into_inner().attachment)?;
        self.endpoints
            .delete(attachment)
            .await
            .map_err(|error| status(&error))?;
        Ok(Response::new(node::DeleteEndpointResponse {}))
    }

    async fn check_endpoint(
        &self,
        request: Request<node::CheckEndpointRequest>,
    ) -> Result<Response<node::CheckEndpointResponse>, Status> {
        let attachment = attachment(request.into_inner().attachment)?;
        self.endpoints
            .check(attachment)
            .await
            .map_err(|error| status(&error))?;
        Ok(Response::new(node::CheckEndpointResponse {}))
    }

    /// Returns the agent's cluster, node name and version, and all endpoints on this node.
    async fn get_status(
        &self,
        _: Request<node::GetStatusRequest>,
    ) -> Result<Response<node::GetStatusResponse>, Status> {
        let endpoints = self.view.endpoints().await;
        let endpoints = endpoints.map_err(|error| Status::unavailable(chain(&error)))?;
        let endpoints = endpoints.into_iter().map(
            |EndpointStatus {
                 record,
                 addresses,
                 identity,
             }| node::Endpoint {
                namespace: record.namespace.to_string(),
                pod: record.pod.to_string(),
                addresses: addresses.iter().map(ToString::to_string).collect(),
                identity: identity.unwrap_or_default(),
                network: record
                    .activation
                    .map_or_default(|activation| activation.network),
                attachment: Some(node::Attachment {
                    container_id: record.attachment.container_id,
                    interface: record.attachment.interface,
                }),
            },
        );

        Ok(Response::new(node::GetStatusResponse {
            cluster: self.node.cluster.to_string(),
            node: self.node.node.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            endpoints: endpoints.collect(),
        }))
    }
}

/// Parses the pod interface that the primary CNI has set up in chaining mode. Returns `None` if
/// there are no addresses, which means that the agent assigns the pod IPs.
fn parse_chained_interface(
    host_interface: String,
    addresses: &[String],
) -> Result<Option<ChainedInterface>, Status> {
    if addresses.is_empty() {
        return Ok(None);
    }

    let addresses = addresses
        .iter()
        .map(|address| address.parse())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| Status::invalid_argument("chained_addresses has an invalid address"))?;
    Ok(Some(ChainedInterface {
        host_interface,
        addresses,
    }))
}

fn attachment(attachment: Option<node::Attachment>) -> Result<Attachment, Status> {
    let attachment = attachment.filter(|attachment| !attachment.container_id.is_empty());
    let attachment = attachment.filter(|attachment| !attachment.interface.is_empty());
    let attachment =
        attachment.ok_or_else(|| Status::invalid_argument("the attachment is incomplete"))?;
    Ok(Attachment {
        container_id: attachment.container_id,
        interface: attachment.interface,
    })
}

fn mac(field: &str, bytes: &[u8]) -> Result<Mac, Status> {
    Mac::try_from(bytes)
        .map_err(|_| Status::invalid_argument(format!("{field} has {} bytes, not 6", bytes.len())))
}

fn status(error: &EndpointError) -> Status {
    let message = chain(error);
    match error {
        EndpointError::Stopping | EndpointError::OldPodCidr(_) => Status::unavailable(message),
        EndpointError::Allocate(AllocateError::Exhausted(_) | AllocateError::NoFreeId) => {
            Status::resource_exhausted(message)
        }
        EndpointError::Allocate(AllocateError::OtherPod { .. } | AllocateError::NameTaken(_)) => {
            Status::already_exists(message)
        }
        EndpointError::Unknown(_) => Status::not_found(message),
        EndpointError::Broken { .. } | EndpointError::Allocate(AllocateError::Chaining) => {
            Status::failed_precondition(message)
        }
        EndpointError::Interface(_) | EndpointError::Datapath(_) | EndpointError::State(_) => {
            Status::internal(message)
        }
    }
}

/// Returns how long a call may wait so that its response arrives before the deadline.
fn wait<T>(request: &Request<T>) -> Duration {
    let deadline = request
        .metadata()
        .get("grpc-timeout")
        .and_then(|value| value.to_str().ok());
    let deadline = deadline
        .and_then(parse_timeout)
        .map(|deadline| deadline.saturating_sub(RESPONSE_TIME));
    deadline.unwrap_or(MAX_WAIT).min(MAX_WAIT)
}

/// Parses the `grpc-timeout` header: up to 8 digits and a unit (gRPC over HTTP/2, "Requests").
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > MAX_TIMEOUT_DIGITS {
        return None;
    }

    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(amount * 3600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_parsed() {
        for (text, expected) in [
            ("30S", Some(Duration::from_secs(30))),
            ("1500m", Some(Duration::from_millis(1500))),
            ("99999999u", Some(Duration::from_micros(99_999_999))),
            ("2H", Some(Duration::from_hours(2))),
            ("100000000n", None),
            ("S", None),
            ("", None),
            ("5ä", None),
            ("5x", None),
        ] {
            assert_eq!(parse_timeout(text), expected, "{text:?}");
        }
    }

    #[test]
    fn a_call_ends_before_its_deadline() {
        let mut request = Request::new(());
        assert_eq!(wait(&request), MAX_WAIT);
        request
            .metadata_mut()
            .insert("grpc-timeout", "2000m".parse().unwrap());
        assert_eq!(wait(&request), Duration::from_millis(1500));
        request
            .metadata_mut()
            .insert("grpc-timeout", "100m".parse().unwrap());
        assert_eq!(wait(&request), Duration::ZERO);
    }
}
