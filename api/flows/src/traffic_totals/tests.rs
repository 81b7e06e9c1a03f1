use super::*;

fn workload(cluster: &str, name: &str) -> Workload {
    Workload {
        cluster: cluster.to_owned(),
        namespace: "shop".to_owned(),
        name: name.to_owned(),
        kind: 0,
    }
}

fn edge(source: &str, destination: &str, service: &str, connections: u64) -> Edge {
    Edge {
        source: Some(workload("a", source)),
        destination: Some(workload("b", destination)),
        service: service.to_owned(),
        port: 8080,
        protocol: "TCP".to_owned(),
        connections,
        ..Edge::default()
    }
}

fn response(edges: Vec<Edge>) -> WatchResponse {
    WatchResponse {
        interval_millis: 2000,
        edges,
        ..WatchResponse::default()
    }
}

fn response_of(edges: impl Iterator<Item = Edge>) -> WatchResponse {
    response(edges.collect())
}

fn total(responses: Vec<WatchResponse>, reporting: &[&str], max_edges: usize) -> WatchResponse {
    let mut totals = TrafficTotals::default();
    for response in responses {
        totals.add(response);
    }
    totals.add_reporting(
        &reporting
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>(),
    );
    totals.finish(max_edges)
}

#[test]
fn percentiles_are_those_of_all_nodes_together() {
    let with = |latencies: &[(u32, u64)]| {
        let bucket = |(up_to_micros, count): &(u32, u64)| LatencyBucket {
            up_to_micros: *up_to_micros,
            count: *count,
        };
        response(vec![Edge {
            latencies: latencies.iter().map(bucket).collect(),
            ..edge("web", "cart", "", 1)
        }])
    };
    let merged = total(
        vec![with(&[(100, 97)]), with(&[(100, 1), (9_000, 2)])],
        &[],
        10,
    );
    let [edge] = &merged.edges[..] else {
        panic!("{merged:?}")
    };
    // An average of both nodes' percentiles would be 4,500 µs.
    assert_eq!(
        (
            edge.latency_p50_micros,
            edge.latency_p99_micros,
            edge.connections
        ),
        (100, 9216, 2)
    );
    assert_eq!(percentile(&BTreeMap::new(), 99), 0);
}

#[test]
fn bounds_are_close_and_stay_the_same() {
    for micros in (1..100_000).chain([u32::MAX - 1, u32::MAX, 1 << 31]) {
        let bound = latency_bound(micros);
        assert!(
            bound >= micros && u64::from(bound) * 100 <= u64::from(micros) * 107,
            "{micros} {bound}"
        );
        assert_eq!(latency_bound(bound), bound);
    }
    assert_eq!(latency_bound(0), 1);
}

#[test]
fn a_connection_that_both_sides_report_counts_once() {
    let by_destination = || Edge {
        counted_by_destination: true,
        ..edge("web", "cart", "", 5)
    };
    let both = || {
        vec![
            response(vec![edge("web", "cart", "shop/cart", 5)]),
            response(vec![by_destination()]),
        ]
    };
    assert_eq!(
        total(both(), &["a", "b"], 10).edges,
        total(vec![both().remove(0)], &[], 10).edges
    );
    // Cluster a does not share its flows.
    assert_eq!(
        total(vec![response(vec![by_destination()])], &["b"], 10).edges,
        [by_destination()]
    );
}

#[test]
fn drops_at_the_destination_belong_to_the_called_service() {
    let drops = vec![DropCount {
        reason: 133,
        packets: 3,
        ..DropCount::default()
    }];
    let dropped = response(vec![Edge {
        drops: drops.clone(),
        ..edge("web", "cart", "", 0)
    }]);
    let calls = response(vec![
        edge("web", "cart", "shop/cart", 3),
        edge("web", "cart", "shop/old", 1),
    ]);
    let merged = total(vec![dropped.clone(), calls], &[], 10);
    assert_eq!(merged.edges.len(), 2);
    assert_eq!(
        (&*merged.edges[0].service, &merged.edges[0].drops),
        ("shop/cart", &drops)
    );
    assert_eq!(total(vec![dropped], &[], 10).edges[0].drops, drops);
}

#[test]
fn a_hostile_cluster_cannot_fill_the_memory() {
    let mut totals = TrafficTotals::default();
    for response in 0..60 {
        let name = |number: u32| format!("{response}-{number}");
        let denied = |number| DropCount {
            name: name(number),
            policies: vec![name(number)],
            ..DropCount::default()
        };
        let scan = (0..1000).map(|number| edge(&name(number), "cart", "", 1));
        let dropped = Edge {
            drops: (0..10).map(denied).collect(),
            ..edge("web", "cart", "", 0)
        };
        let missing_nodes = (0..1000).map(name).collect();
        totals.add(WatchResponse {
            missing_nodes,
            ..response_of(scan.chain([dropped]))
        });
    }
    assert!(totals.edges.len() <= MAX_EDGES && totals.missing_nodes.len() <= MAX_MISSING);
    assert!(
        totals
            .edges
            .values()
            .all(|edge| edge.drops.len() <= MAX_REASONS)
    );
    assert_eq!(totals.finish(10).omitted_edges, 60_001 - 10);
}

#[test]
fn the_edges_with_the_least_traffic_are_omitted_and_counted() {
    let edges = (1..=20)
        .map(|number| edge("web", &format!("db-{number}"), "", number))
        .collect();
    let merged = total(
        vec![WatchResponse {
            omitted_edges: 2,
            ..response(edges)
        }],
        &[],
        5,
    );
    let connections: Vec<_> = merged.edges.iter().map(|edge| edge.connections).collect();
    assert_eq!(
        (connections, merged.omitted_edges),
        (vec![20, 19, 18, 17, 16], 17)
    );
}
