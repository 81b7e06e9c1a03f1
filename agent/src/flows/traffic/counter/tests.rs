//! Sequences of events as the datapath reports them, see `tests/suite/datapath/events.rs`.

use landbridge_agent_mesh::NodeRef;
use landbridge_api::traffic::{Kind, Workload};
use landbridge_bpf_maps::{Direction, identity};
use landbridge_kvstore_schema::{NamespacedName, ObjectName};

use super::*;
use crate::flows::flow::tests::sample_flow;
use crate::flows::flow::{UDP, Verdict};

const SYN: u8 = 2;
const SYN_ACK: u8 = 18;

/// An endpoint: the name of its pod, its address and port.
fn pod(cluster: &str, pod: &str, address: [u8; 4], port: u16) -> FlowEndpoint {
    let (cluster, pod) = (
        ClusterName::new(cluster).unwrap(),
        NamespacedName::new("shop", pod).unwrap(),
    );
    let name = AddressName::Pod {
        cluster,
        pod: Some(pod),
    };
    FlowEndpoint {
        address: address.into(),
        real_address: None,
        port,
        identity: 65_800,
        name: Some(Arc::new(name)),
        labels: None,
    }
}

fn web(port: u16) -> FlowEndpoint {
    pod("a", "web-0", [10, 1, 1, 3], port)
}

fn cart(port: u16) -> FlowEndpoint {
    pod("b", "cart-0", [10, 2, 1, 3], port)
}

fn world(address: [u8; 4], port: u16) -> FlowEndpoint {
    FlowEndpoint {
        address: address.into(),
        real_address: None,
        port,
        identity: identity::WORLD,
        name: None,
        labels: None,
    }
}

fn service() -> FlowEndpoint {
    let name = Arc::new(AddressName::Service(
        NamespacedName::new("shop", "cart").unwrap(),
    ));
    FlowEndpoint {
        address: [10, 96, 0, 20].into(),
        real_address: None,
        port: 80,
        identity: 0,
        name: Some(name),
        labels: None,
    }
}

#[derive(Clone, Copy)]
enum Is {
    Opening,
    Reply,
    Untracked,
}

/// A trace of a packet, at this time in microseconds.
fn trace(
    micros: u64,
    source: FlowEndpoint,
    destination: FlowEndpoint,
    point: TracePoint,
    is: Is,
) -> Flow {
    let mut flow = sample_flow(EventKind::Trace);
    flow.time = SystemTime::UNIX_EPOCH + Duration::from_micros(micros);
    flow.direction = if point == TracePoint::ToEndpoint {
        Direction::Ingress
    } else {
        Direction::Egress
    };
    (flow.source, flow.destination) = (Some(source), Some(destination));
    let FlowDetails::Packet(packet) = &mut flow.details else {
        panic!()
    };
    packet.trace_point = Some(point);
    (packet.opens, packet.is_reply) = match is {
        Is::Opening => (true, Some(false)),
        Is::Reply => (false, Some(true)),
        Is::Untracked => (false, None),
    };
    packet.tcp_flags = if matches!(is, Is::Reply) {
        SYN_ACK
    } else {
        SYN
    };
    flow
}

fn call(micros: u64, source: FlowEndpoint, backend: Option<FlowEndpoint>) -> Flow {
    let has_backend = backend.is_some();
    Flow {
        time: SystemTime::UNIX_EPOCH + Duration::from_micros(micros),
        verdict: if has_backend {
            Verdict::Translated
        } else {
            Verdict::Dropped
        },
        drop_reason: (!has_backend).then_some(Reason::NO_SERVICE_BACKEND),
        source: Some(source),
        destination: backend,
        details: FlowDetails::Socket(Box::new(SocketDetails {
            point: if has_backend {
                SocketPoint::AfterForward
            } else {
                SocketPoint::BeforeForward
            },
            service: service(),
            cookie: 1,
            cgroup_id: 1,
        })),
        ..sample_flow(EventKind::Socket)
    }
}

fn udp(flow: Flow) -> Flow {
    Flow {
        protocol: UDP,
        ..flow
    }
}

/// A node of cluster `a` with the pods 10.1.1.0/24.
fn counter() -> TrafficCounter {
    TrafficCounter::new(
        ClusterName::new("a").unwrap(),
        vec!["10.1.1.0/24".parse().unwrap()],
    )
}

fn count(flows: Vec<Flow>) -> Vec<Edge> {
    let mut counter = counter();
    for flow in flows {
        counter.record(&ring::Entry::Flow(Arc::new(flow)));
    }
    counter.finish(Duration::from_secs(2)).edges
}

fn name(workload: Option<&Workload>) -> String {
    let Some(Workload {
        cluster,
        namespace,
        name,
        ..
    }) = workload
    else {
        return "?".to_owned();
    };
    [cluster, namespace, name]
        .into_iter()
        .filter(|part| !part.is_empty())
        .cloned()
        .collect::<Vec<_>>()
        .join("/")
}

/// Source, destination, called service, and connections of each edge.
fn summary(edges: &[Edge]) -> Vec<[String; 4]> {
    let summary = |edge: &Edge| {
        let [from, to] = [&edge.source, &edge.destination].map(|side| name(side.as_ref()));
        [from, to, edge.service.clone(), edge.connections.to_string()]
    };
    edges.iter().map(summary).collect()
}

fn expected(from: &str, to: &str, service: &str, connections: u64) -> [String; 4] {
    [from, to, service, &connections.to_string()].map(str::to_owned)
}

#[test]
fn a_connection_to_another_node_counts_once_with_its_latency() {
    use TracePoint::{ToEndpoint, ToOverlay};
    let edges = count(vec![
        call(0, web(0), Some(cart(8080))),
        trace(10, web(40_000), cart(8080), ToOverlay, Is::Opening),
        trace(510, cart(8080), web(40_000), ToEndpoint, Is::Reply),
        // The end of the connection is a reply, too.
        trace(9000, cart(8080), web(40_000), ToEndpoint, Is::Reply),
    ]);
    assert_eq!(
        summary(&edges),
        [expected("a/shop/web", "b/shop/cart", "shop/cart", 1)]
    );
    let [edge] = &edges[..] else { panic!() };
    assert_eq!(
        (edge.port, &*edge.protocol, edge.counted_by_destination),
        (8080, "TCP", false)
    );
    assert_eq!(
        (edge.latency_p50_micros, edge.latency_p99_micros),
        (512, 512)
    );
}

#[test]
fn the_node_of_the_destination_marks_connections_of_other_nodes() {
    let edges = count(vec![trace(
        0,
        cart(40_000),
        web(8080),
        TracePoint::ToEndpoint,
        Is::Opening,
    )]);
    assert_eq!(
        summary(&edges),
        [expected("b/shop/cart", "a/shop/web", "", 1)]
    );
    assert!(edges[0].counted_by_destination);
}

#[test]
fn a_call_between_pods_of_one_node_counts_once() {
    let neighbour = |port| pod("a", "db-0", [10, 1, 1, 4], port);
    let edges = count(vec![
        call(0, web(0), Some(neighbour(5432))),
        trace(
            10,
            web(40_000),
            neighbour(5432),
            TracePoint::ToEndpoint,
            Is::Opening,
        ),
        trace(
            20,
            neighbour(5432),
            web(40_000),
            TracePoint::ToEndpoint,
            Is::Reply,
        ),
    ]);
    assert_eq!(
        summary(&edges),
        [expected("a/shop/web", "a/shop/db", "shop/cart", 1)]
    );
}

#[test]
fn a_reply_names_the_service_whose_packets_were_translated() {
    use TracePoint::{ToEndpoint, ToOverlay};
    let reply = service();
    let edges = count(vec![
        trace(0, web(40_000), cart(8080), ToOverlay, Is::Opening),
        trace(1, web(40_001), cart(8080), ToOverlay, Is::Opening),
        trace(10, reply.clone(), web(40_000), ToEndpoint, Is::Reply),
        trace(11, reply, web(40_001), ToEndpoint, Is::Reply),
        // From now on, the service is known at once.
        trace(20, web(40_002), cart(8080), ToOverlay, Is::Opening),
    ]);
    assert_eq!(
        summary(&edges),
        [expected("a/shop/web", "b/shop/cart", "shop/cart", 3)]
    );
    assert_eq!(
        edges[0]
            .latencies
            .iter()
            .map(|bucket| bucket.count)
            .sum::<u64>(),
        2
    );
}

#[test]
fn a_retry_moves_its_connection() {
    use TracePoint::{ToEndpoint, ToOverlay};
    let other = || pod("a", "cart-1", [10, 1, 2, 3], 8080);
    // A socket is connected to its first backend. Other clients send packets to the service.
    for (port, called) in [(0, cart(8080)), (40_000, service())] {
        let mut retry = call(125_000, web(40_000), Some(other()));
        let FlowDetails::Socket(socket) = &mut retry.details else {
            panic!()
        };
        socket.service = called.clone();
        let edges = count(vec![
            call(0, web(port), Some(cart(8080))),
            trace(10, web(40_000), cart(8080), ToOverlay, Is::Opening),
            retry,
            trace(125_010, web(40_000), other(), ToOverlay, Is::Opening),
            trace(125_510, called, web(40_000), ToEndpoint, Is::Reply),
        ]);
        assert_eq!(
            summary(&edges),
            [expected("a/shop/web", "a/shop/cart", "shop/cart", 1)]
        );
        assert!(edges[0].latency_p50_micros > 100_000, "{edges:?}");
    }
}

#[test]
fn datagrams_of_a_socket_share_one_call() {
    let minute = 60_000_000;
    let packet = |micros, is| {
        udp(trace(
            micros,
            web(5000),
            cart(53),
            TracePoint::ToOverlay,
            is,
        ))
    };
    let edges = count(vec![
        udp(call(0, web(0), Some(cart(53)))),
        packet(10, Is::Opening),
        // The connection is forgotten after a minute without packets.
        packet(2 * minute, Is::Opening),
    ]);
    assert_eq!(
        summary(&edges),
        [expected("a/shop/web", "b/shop/cart", "shop/cart", 2)]
    );
    let tcp = |micros| {
        trace(
            micros,
            web(40_000),
            cart(80),
            TracePoint::ToOverlay,
            Is::Opening,
        )
    };
    let edges = count(vec![
        call(0, web(0), Some(cart(80))),
        tcp(10),
        tcp(2 * minute),
    ]);
    assert_eq!(
        summary(&edges),
        [
            expected("a/shop/web", "b/shop/cart", "", 1),
            expected("a/shop/web", "b/shop/cart", "shop/cart", 1),
        ],
        "a connection to the address of the pod"
    );
}

#[test]
fn traffic_with_the_outside_is_one_edge() {
    use TracePoint::{ToEndpoint, ToNetwork, ToStack};
    let node = AddressName::Node(NodeRef {
        cluster: ClusterName::new("a").unwrap(),
        node: ObjectName::new("a1").unwrap(),
    });
    let masqueraded = FlowEndpoint {
        name: Some(Arc::new(node.clone())),
        ..world([172, 30, 1, 1], 40_000)
    };
    let kubelet = FlowEndpoint {
        identity: identity::HOST,
        name: Some(Arc::new(node)),
        ..world([10, 1, 1, 1], 1)
    };
    let edges = count(vec![
        // The packet passes the stack, and leaves with the address of the node.
        trace(
            0,
            web(40_000),
            world([192, 0, 2, 1], 443),
            ToStack,
            Is::Opening,
        ),
        trace(
            1,
            masqueraded.clone(),
            world([192, 0, 2, 1], 443),
            ToNetwork,
            Is::Untracked,
        ),
        trace(
            2,
            web(40_000),
            world([192, 0, 2, 2], 443),
            ToStack,
            Is::Opening,
        ),
        // A client of a node port of this node, whose backend is on another one.
        trace(
            3,
            world([192, 0, 2, 3], 40_000),
            cart(8080),
            TracePoint::ToOverlay,
            Is::Opening,
        ),
        // A client of a node port of another node.
        trace(4, masqueraded, web(8080), ToEndpoint, Is::Opening),
        trace(5, kubelet, web(8080), ToEndpoint, Is::Opening),
    ]);
    assert_eq!(
        summary(&edges),
        [
            expected("a/shop/web", "world", "", 2),
            expected("world", "a/shop/web", "", 1),
            expected("a/a1", "a/shop/web", "", 1),
        ]
    );
    let kinds: Vec<_> = edges
        .iter()
        .map(|edge| edge.source.as_ref().unwrap().kind())
        .collect();
    assert_eq!(kinds, [Kind::Pod, Kind::World, Kind::Node]);
}

#[test]
fn drops_have_the_direction_of_the_connection() {
    let drop = |source, destination, tcp_flags| {
        let mut flow = trace(
            10,
            source,
            destination,
            TracePoint::ToEndpoint,
            Is::Untracked,
        );
        (flow.verdict, flow.drop_reason) = (Verdict::Dropped, Some(Reason::POLICY_DENIED));
        let FlowDetails::Packet(packet) = &mut flow.details else {
            panic!()
        };
        (packet.kind, packet.trace_point, packet.tcp_flags) = (EventKind::Drop, None, tcp_flags);
        flow
    };
    let mut reply = drop(cart(8080), web(40_000), SYN_ACK);
    reply.drop_reason = Some(Reason::INVALID_CONNECTION);
    let edges = count(vec![
        call(0, web(0), Some(cart(8080))),
        drop(web(40_000), cart(8080), SYN),
        drop(web(40_001), cart(8080), SYN),
        reply,
    ]);
    assert_eq!(
        summary(&edges),
        [expected("a/shop/web", "b/shop/cart", "shop/cart", 0)]
    );
    let drops: Vec<_> = edges[0]
        .drops
        .iter()
        .map(|drops| (&*drops.name, drops.packets))
        .collect();
    assert_eq!(
        drops,
        [("Policy denied", 2), (Reason::INVALID_CONNECTION.name(), 1)]
    );
}

#[test]
fn a_call_without_backend_is_a_drop() {
    let edges = count(vec![call(0, web(0), None)]);
    assert_eq!(
        summary(&edges),
        [expected("a/shop/web", "a/shop/cart", "shop/cart", 0)]
    );
    assert_eq!(edges[0].destination.as_ref().unwrap().kind(), Kind::Service);
    assert_eq!((edges[0].port, edges[0].drops[0].packets), (80, 1));
}

#[test]
fn memory_is_bounded_and_the_busiest_pairs_stay() {
    let mut counter = counter();
    let mut record = |flow: Flow| counter.record(&ring::Entry::Flow(Arc::new(flow)));
    for number in 0..40_000u32 {
        let [_, high, middle, low] = number.to_be_bytes();
        let neighbour = pod("b", "scanned-0", [10, high, middle, low], 80);
        record(call(0, web(0), Some(neighbour.clone())));
        record(trace(
            0,
            web(1),
            neighbour,
            TracePoint::ToOverlay,
            Is::Opening,
        ));
        record(trace(
            0,
            web(1),
            cart(8080),
            TracePoint::ToOverlay,
            Is::Opening,
        ));
    }
    assert!(counter.pairs.len() <= MAX_PAIRS && counter.calls.len() <= MAX_CALLS);
    assert!(counter.opening.len() <= MAX_OPENING);
    let response = counter.finish(Duration::from_secs(2));
    let busiest = &response.edges[0];
    assert_eq!(
        (name(busiest.destination.as_ref()), busiest.connections),
        ("b/shop/cart".to_owned(), 40_000)
    );
    assert!(
        response.omitted_edges > 20_000,
        "{}",
        response.omitted_edges
    );
}
