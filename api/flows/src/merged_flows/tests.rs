//! Flows of several servers on loopback.

use std::collections::BTreeSet;
use std::sync::Mutex;

use futures_util::future::ready;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Response;
use tonic::transport::{Endpoint, Server as GrpcServer};

use super::*;
use landbridge_api::hubble::observer::observer_server::{Observer, ObserverServer};
use landbridge_api::hubble::observer::{
    GetEventsRequest, GetEventsResponse, GetNamespacesRequest, GetNamespacesResponse,
    GetNodesRequest, GetNodesResponse, ServerStatusRequest, ServerStatusResponse,
};

type Responses<T> = std::pin::Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

type Answer = Result<Responses<GetFlowsResponse>, Status>;

/// Longest time of a test that waits for flows.
const DEADLINE: Duration = Duration::from_mins(1);

/// Answers requests for flows with a function.
struct Flows(Box<dyn Fn(GetFlowsRequest) -> Answer + Send + Sync>);

#[tonic::async_trait]
impl Observer for Flows {
    type GetFlowsStream = Responses<GetFlowsResponse>;
    type GetAgentEventsStream = Responses<GetEventsResponse>;
    type GetDebugEventsStream = Responses<GetEventsResponse>;

    async fn get_flows(
        &self,
        request: Request<GetFlowsRequest>,
    ) -> Result<Response<Self::GetFlowsStream>, Status> {
        self.0(request.into_inner()).map(Response::new)
    }

    async fn get_agent_events(
        &self,
        _: Request<GetEventsRequest>,
    ) -> Result<Response<Self::GetAgentEventsStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn get_debug_events(
        &self,
        _: Request<GetEventsRequest>,
    ) -> Result<Response<Self::GetDebugEventsStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn get_nodes(
        &self,
        _: Request<GetNodesRequest>,
    ) -> Result<Response<GetNodesResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn get_namespaces(
        &self,
        _: Request<GetNamespacesRequest>,
    ) -> Result<Response<GetNamespacesResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn server_status(
        &self,
        _: Request<ServerStatusRequest>,
    ) -> Result<Response<ServerStatusResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

fn flow(time: SystemTime) -> GetFlowsResponse {
    let response_types = Some(ResponseTypes::Flow(vec![]));
    GetFlowsResponse {
        time: Some(time.into()),
        response_types,
        node_name: String::new(),
    }
}

fn at(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

/// Sends flows at these seconds. If the client follows, the stream stays open. `first` fails the first request.
async fn start(
    name: &str,
    seconds: impl IntoIterator<Item = u64>,
    first: Option<Status>,
) -> FlowServer {
    let (flows, first): (Vec<_>, _) = (
        seconds.into_iter().map(at).map(flow).collect(),
        Mutex::new(first),
    );
    serve(name, move |request| {
        if let Some(status) = first.lock().unwrap().take() {
            return Err(status);
        }
        let flows = stream::iter(flows.clone()).map(Ok);
        Ok(if request.follow {
            flows.chain(stream::pending()).boxed()
        } else {
            flows.boxed()
        })
    })
    .await
}

async fn serve(
    name: &str,
    answer: impl Fn(GetFlowsRequest) -> Answer + Send + Sync + 'static,
) -> FlowServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let flows = Flows(Box::new(answer));
    let server = GrpcServer::builder().add_service(ObserverServer::new(flows));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let channel = Endpoint::from_shared(url).unwrap().connect_lazy();
    FlowServer {
        name: name.to_owned(),
        is_relay: false,
        channel: Ok(channel),
        check: None,
    }
}

fn peer(server: FlowServer) -> FlowServer {
    FlowServer {
        check: Some(Arc::new(|_| Ok(()))),
        ..server
    }
}

fn merge(
    servers: &[FlowServer],
    request: GetFlowsRequest,
) -> std::pin::Pin<Box<impl Stream<Item = Result<GetFlowsResponse, Status>> + use<>>> {
    let servers = servers.to_vec();
    Box::pin(merged_flows(
        Arc::new(move || servers.clone()),
        request,
        MetadataMap::new(),
    ))
}

/// Returns the seconds of flows, and the names of nodes that failed.
fn read(responses: Vec<Result<GetFlowsResponse, Status>>) -> (Vec<u64>, BTreeSet<String>) {
    let (mut seconds, mut failed) = (Vec::new(), BTreeSet::new());
    for response in responses {
        let response = response.unwrap();
        match &response.response_types {
            Some(ResponseTypes::Flow(_)) => {
                seconds.push(
                    time(&response)
                        .duration_since(SystemTime::UNIX_EPOCH)
                        .unwrap()
                        .as_secs(),
                );
            }
            Some(ResponseTypes::NodeStatus(event)) => {
                let event = NodeStatusEvent::decode(&event[..]).unwrap();
                if event.state_change() != NodeState::NodeConnected {
                    failed.extend(event.node_names);
                }
            }
            _ => panic!("{response:?}"),
        }
    }
    (seconds, failed)
}

#[tokio::test]
async fn flows_are_in_order_and_their_number_is_that_of_the_request() {
    let down = FlowServer {
        name: "a/3".to_owned(),
        is_relay: false,
        channel: Err("no address".to_owned()),
        check: None,
    };
    let servers = [
        start("a/1", (1..10_000).step_by(2), None).await,
        start("a/2", 5000..5010, None).await,
        down,
    ];
    let all = |request| merge(&servers, request).collect::<Vec<_>>();
    let (seconds, failed) = read(all(GetFlowsRequest::default()).await);
    assert!(seconds.len() == 5010 && seconds.is_sorted());
    assert_eq!(failed, BTreeSet::from(["a/3".to_owned()]));
    let (last, _) = read(
        all(GetFlowsRequest {
            number: 3,
            ..GetFlowsRequest::default()
        })
        .await,
    );
    assert_eq!(last, [9995, 9997, 9999]);
    let first = GetFlowsRequest {
        number: 3,
        first: true,
        ..GetFlowsRequest::default()
    };
    assert_eq!(read(all(first).await).0, [1, 3, 5]);
}

#[tokio::test]
async fn a_client_that_follows_gets_the_flows_of_servers_that_return() {
    let stopped = Some(Status::unavailable("stopped"));
    let servers = [
        start("a/1", [1, 3], None).await,
        start("a/2", [2], stopped).await,
    ];
    let request = GetFlowsRequest {
        follow: true,
        number: 10,
        ..GetFlowsRequest::default()
    };
    // A failure, two connections, and three flows.
    let responses = timeout(
        Duration::from_secs(20),
        merge(&servers, request).take(6).collect::<Vec<_>>(),
    );
    let (seconds, failed) = read(responses.await.expect("all flows arrive"));
    assert_eq!(
        (seconds, failed),
        (vec![1, 3, 2], BTreeSet::from(["a/2".to_owned()]))
    );
}

#[tokio::test]
async fn a_request_that_a_server_refuses_fails() {
    let refused = Some(Status::invalid_argument("unknown filter"));
    let servers = [
        start("a/1", 0..10, None).await,
        start("a/2", [2], refused).await,
    ];
    let responses = merge(&servers, GetFlowsRequest::default())
        .collect::<Vec<_>>()
        .await;
    let status = responses.last().unwrap().as_ref().unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::InvalidArgument, "unknown filter")
    );

    // A server that is not trusted cannot end the stream.
    let refused = Some(Status::invalid_argument("unknown filter"));
    let peer = peer(start("b", [2], refused).await);
    let responses = merge(
        &[start("a/1", [7], None).await, peer],
        GetFlowsRequest::default(),
    )
    .collect::<Vec<_>>();
    assert_eq!(
        read(responses.await),
        (vec![7], BTreeSet::from(["b".to_owned()]))
    );
}

/// Follows the servers until they have sent `count` flows after 1970.
async fn follow(servers: &[FlowServer], count: usize) {
    let flows = merge(
        servers,
        GetFlowsRequest {
            follow: true,
            ..GetFlowsRequest::default()
        },
    );
    let flows =
        flows.filter(|response| ready(time(response.as_ref().unwrap()) > SystemTime::UNIX_EPOCH));
    assert_eq!(
        timeout(DEADLINE, flows.take(count).count()).await,
        Ok(count)
    );
}

#[tokio::test]
async fn the_waits_for_quiet_servers_do_not_add_up() {
    let server = serve("a", |_| {
        let flows = vec![flow(SystemTime::now()); 3];
        Ok(stream::iter(flows).map(Ok).chain(stream::pending()).boxed())
    });
    let server = server.await;
    // One wait after another would take longer than the deadline.
    let servers: Vec<_> = (0..150)
        .map(|number| FlowServer {
            name: format!("a/{number}"),
            ..server.clone()
        })
        .collect();
    follow(&servers, 3 * servers.len()).await;
}

#[tokio::test]
async fn a_follower_gets_the_flows_from_the_time_without_a_connection() {
    let happened_at = Mutex::new(None);
    let server = serve("a/1", move |request| {
        let mut happened_at = happened_at.lock().unwrap();
        let Some(time) = *happened_at else {
            *happened_at = Some(SystemTime::now());
            return Ok(stream::empty().boxed());
        };
        let is_wanted = request
            .since
            .is_some_and(|since| SystemTime::try_from(since).unwrap() <= time);
        Ok(stream::iter(is_wanted.then(|| Ok(flow(time))))
            .chain(stream::pending())
            .boxed())
    });
    follow(&[server.await], 1).await;
}

#[tokio::test]
async fn old_flows_of_a_peer_do_not_stop_a_follower() {
    let old = serve("b", |_| {
        let slowly = stream::repeat(flow(at(0))).then(|flow| async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            Ok(flow)
        });
        Ok(slowly.boxed())
    });
    let own = serve("a/1", |_| {
        Ok(stream::iter([Ok(flow(SystemTime::now()))])
            .chain(stream::pending())
            .boxed())
    });
    follow(&[own.await, peer(old.await)], 1).await;
}

#[tokio::test]
async fn a_peer_gets_half_of_the_places_if_both_have_enough_flows() {
    let own = start("a/1", 10..20, None).await;
    for (seconds, first, expected) in [
        (100..104, false, [18, 19, 102, 103]),
        (1..5, true, [1, 2, 10, 11]),
        (1..5, false, [16, 17, 18, 19]),
    ] {
        let servers = [own.clone(), peer(start("b", seconds, None).await)];
        let request = GetFlowsRequest {
            number: 4,
            first,
            ..GetFlowsRequest::default()
        };
        assert_eq!(read(merge(&servers, request).collect().await).0, expected);
    }
}

#[tokio::test]
async fn a_silent_peer_cannot_keep_the_stream_open() {
    let silent = peer(serve("b", |_| Ok(stream::pending().boxed())).await);
    let responses = merge(
        &[start("a/1", [7], None).await, silent],
        GetFlowsRequest::default(),
    );
    let responses = timeout(DEADLINE, responses.collect())
        .await
        .expect("the stream ends");
    assert_eq!(read(responses), (vec![7], BTreeSet::from(["b".to_owned()])));
}
