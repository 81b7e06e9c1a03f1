//! Hubble's service `observer.Observer`: the recent flows of this node.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use futures_util::stream::{self, Stream, StreamExt};
use landbridge_agent_mesh::NodeRef;
use landbridge_api::hubble::flow::{LostEvent, LostEventSource};
use landbridge_api::hubble::observer::get_flows_response::ResponseTypes;
use landbridge_api::hubble::observer::observer_server::Observer;
use landbridge_api::hubble::observer::{
    GetEventsRequest, GetEventsResponse, GetFlowsRequest, GetFlowsResponse, GetNamespacesRequest,
    GetNamespacesResponse, GetNodesRequest, GetNodesResponse, Namespace, ServerStatusRequest,
    ServerStatusResponse,
};
use landbridge_kvstore_schema::Labels;
use prost::Message;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::field_mask::FieldMask;
use super::filter::{Filters, needs_node_labels};
use super::interfaces::InterfaceNames;
use super::message::message;
use super::reader::{Amount, FlowReader, Item, Selection};
use crate::datapath::view::NodeView;
use crate::flows::clients::ClientLimit;
use crate::flows::ring::FlowRing;

pub(crate) struct ObserverService {
    pub(crate) node: Arc<NodeRef>,
    pub(crate) ring: watch::Receiver<FlowRing>,
    pub(crate) view: NodeView,
    pub(crate) started_at: Instant,
    pub(crate) clients: ClientLimit,
}

pub(crate) type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Observer for ObserverService {
    type GetFlowsStream = Responses<GetFlowsResponse>;
    type GetAgentEventsStream = Responses<GetEventsResponse>;
    type GetDebugEventsStream = Responses<GetEventsResponse>;

    async fn get_flows(
        &self,
        request: Request<GetFlowsRequest>,
    ) -> Result<Response<Self::GetFlowsStream>, Status> {
        let client = self.clients.admit()?;
        let flows = flows(
            &self.node,
            &self.view,
            self.ring.clone(),
            request.into_inner(),
            false,
        )
        .await?;
        // Move the client's permit into the stream, so that it counts toward the limit on
        // concurrent clients until the stream ends.
        Ok(Response::new(Box::pin(flows.inspect(move |_| {
            let _client = &client;
        }))))
    }

    async fn get_agent_events(
        &self,
        _: Request<GetEventsRequest>,
    ) -> Result<Response<Self::GetAgentEventsStream>, Status> {
        Err(Status::unimplemented(
            "this agent reports no agent events, see its log",
        ))
    }

    async fn get_debug_events(
        &self,
        _: Request<GetEventsRequest>,
    ) -> Result<Response<Self::GetDebugEventsStream>, Status> {
        Err(Status::unimplemented("this agent reports no debug events"))
    }

    async fn get_nodes(
        &self,
        _: Request<GetNodesRequest>,
    ) -> Result<Response<GetNodesResponse>, Status> {
        Err(Status::unimplemented(
            "only Hubble Relay lists nodes: use --server with its address",
        ))
    }

    async fn get_namespaces(
        &self,
        _: Request<GetNamespacesRequest>,
    ) -> Result<Response<GetNamespacesResponse>, Status> {
        let ring = self.ring.borrow();
        let namespaces = ring
            .namespaces(SystemTime::now())
            .map(|(cluster, namespace)| Namespace {
                cluster: cluster.to_string(),
                namespace: namespace.to_string(),
            });
        Ok(Response::new(GetNamespacesResponse {
            namespaces: namespaces.collect(),
        }))
    }

    async fn server_status(
        &self,
        _: Request<ServerStatusRequest>,
    ) -> Result<Response<ServerStatusResponse>, Status> {
        let ring = self.ring.borrow();
        Ok(Response::new(ServerStatusResponse {
            num_flows: ring.len(),
            max_flows: ring.capacity(),
            seen_flows: ring.seen(),
            uptime_ns: self
                .started_at
                .elapsed()
                .as_nanos()
                .try_into()
                .unwrap_or(u64::MAX),
            version: concat!("landbridge-agent ", env!("CARGO_PKG_VERSION")).to_owned(),
            flows_rate: ring.rate(SystemTime::now()),
            ..ServerStatusResponse::default()
        }))
    }
}

/// Streams the buffered flows that match a Hubble `GetFlows` request. The request may filter for
/// trace events of arriving packets only if `has_arrivals` says that the buffer records such
/// events.
///
/// # Errors
/// If the request is invalid, or the agent is stopping.
pub(crate) async fn flows(
    node: &Arc<NodeRef>,
    view: &NodeView,
    ring: watch::Receiver<FlowRing>,
    request: GetFlowsRequest,
    has_arrivals: bool,
) -> Result<Responses<GetFlowsResponse>, Status> {
    let GetFlowsRequest {
        whitelist,
        blacklist,
        ..
    } = &request;

    // Fetching the node labels waits for the reconciler, so it is only done if a filter needs them.
    let node_labels = if whitelist
        .iter()
        .chain(blacklist)
        .any(|filter| needs_node_labels(filter))
    {
        view.node_labels()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?
    } else {
        Labels::default()
    };
    let filters = Filters::parse(whitelist, blacklist, node, &node_labels, has_arrivals);
    let filters = filters.map_err(|error| Status::invalid_argument(error.to_string()))?;

    let reader = FlowReader::new(ring, selection(&request, filters)?).await;
    let mask = FieldMask::new(&request.field_mask.unwrap_or_default().paths);
    let node = Arc::clone(node);
    let mut interfaces = InterfaceNames::default();

    let items = stream::unfold(reader, |mut reader| async {
        Some((reader.next().await?, reader))
    });
    Ok(Box::pin(items.map(move |item| {
        Ok(response(item, &mask, &node, &mut interfaces))
    })))
}

/// Validates a `GetFlows` request, and extracts its time range and the number of flows to return.
fn selection(request: &GetFlowsRequest, filters: Filters) -> Result<Selection, Status> {
    let GetFlowsRequest {
        number,
        follow,
        first,
        since,
        until,
        ..
    } = request;
    if *follow && *first {
        return Err(Status::invalid_argument(
            "first and follow are mutually exclusive: remove one",
        ));
    }
    if *follow && until.is_some() {
        return Err(Status::invalid_argument(
            "until and follow are mutually exclusive: remove one",
        ));
    }

    let time = |time: &Option<prost_types::Timestamp>| {
        let time = time.map(SystemTime::try_from).transpose();
        time.map_err(|error| Status::invalid_argument(format!("invalid time: {error}")))
    };
    Ok(Selection {
        filters,
        since: time(since)?,
        until: time(until)?,
        amount: match number {
            // A requested flow count of zero means no limit. The exception is a `follow` request
            // without a start time, which gets only new flows.
            0 if *follow && since.is_none() => Amount::None,
            0 => Amount::All,
            number if *first => Amount::First(*number),
            number => Amount::Last(*number),
        },
        follow: *follow,
    })
}

/// Encodes a flow, or a notice about lost flows, as a `GetFlows` response. Flows are reduced to the
/// fields that `mask` selects.
fn response(
    item: Item,
    mask: &FieldMask,
    node: &NodeRef,
    interfaces: &mut InterfaceNames,
) -> GetFlowsResponse {
    let lost = |source: LostEventSource, num_events_lost| {
        ResponseTypes::LostEvents(
            LostEvent {
                source: source.into(),
                num_events_lost,
            }
            .encode_to_vec(),
        )
    };

    let (time, response) = match item {
        Item::Flow(flow) => {
            let mut message = message(&flow, node);
            mask.apply(&mut message);
            if let Some(interface) = &mut message.interface {
                interface.name = interfaces.get(interface.index);
            }
            (flow.time, ResponseTypes::Flow(message.encode_to_vec()))
        }
        // These events were lost on their way from the kernel to the agent.
        Item::Lost(events) => (
            events.time,
            lost(LostEventSource::PerfEventRingBuffer, events.count),
        ),
        // These flows left the agent's buffer before this client read them.
        Item::Missed(count) => (
            SystemTime::now(),
            lost(LostEventSource::HubbleRingBuffer, count),
        ),
    };

    GetFlowsResponse {
        node_name: node.to_string(),
        time: Some(time.into()),
        response_types: Some(response),
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::{ClusterName, ObjectName};
    use tonic::Code;

    use super::*;
    use crate::flows::clients::MAX_CLIENTS;

    #[tokio::test]
    async fn the_number_of_followers_is_limited() {
        let (_ring, flows) = watch::channel(FlowRing::new(1 << 20));
        let node = NodeRef {
            cluster: ClusterName::new("a").unwrap(),
            node: ObjectName::new("a1").unwrap(),
        };
        let (started_at, clients) = (Instant::now(), ClientLimit::new());
        let (view, _) = NodeView::new(
            watch::channel(crate::datapath::view::SyncStatus::default()).1,
            watch::channel(Arc::default()).1,
        );
        let service = ObserverService {
            node: Arc::new(node),
            ring: flows,
            view,
            started_at,
            clients,
        };
        let follow = || {
            Request::new(GetFlowsRequest {
                follow: true,
                ..GetFlowsRequest::default()
            })
        };
        let mut followers = Vec::new();
        for _ in 0..MAX_CLIENTS {
            followers.push(service.get_flows(follow()).await.unwrap());
        }
        let refused = service.get_flows(follow()).await.err().unwrap();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(
            refused
                .message()
                .contains("100 clients are already reading"),
            "{refused}"
        );
        drop(followers.pop());
        assert!(service.get_flows(follow()).await.is_ok());

        let until = Some(SystemTime::now().into());
        for (first, until) in [(true, None), (false, until)] {
            let request = GetFlowsRequest {
                follow: true,
                first,
                until,
                ..GetFlowsRequest::default()
            };
            let refused = service
                .get_flows(Request::new(request))
                .await
                .err()
                .unwrap();
            assert_eq!(refused.code(), Code::InvalidArgument);
        }
    }
}
