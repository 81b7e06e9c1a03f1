//! Ejection of backends by the results of connections, and limits of open connections.

use std::collections::BTreeMap;
use std::time::Instant;

use landbridge_bpf_maps::ConnectResult::{
    self, Accepted, Late, Refused, Responded, Stalled, Unanswered,
};
use landbridge_bpf_maps::{Address, BackendKey};
use landbridge_kvstore_schema::{PassiveHealth, ServiceReport};

use super::fixture::{cluster, named};
use crate::{BackendResults, CalledService, Outliers};

const SERVICE: u32 = 7;
const PORT: [u8; 2] = [0, 80];
const CLIENT: Address = Address::from_ipv4([10, 1, 1, 1]);

const fn backend(number: u8) -> Address {
    Address::from_ipv4([10, 2, 1, number])
}

fn service(health: PassiveHealth) -> CalledService {
    let backends = (1..=4)
        .map(|number| ((backend(number), PORT), cluster("b")))
        .collect();
    CalledService {
        name: named("shop/cart"),
        health,
        backends,
        avoided: [].into(),
        in_service: 4,
    }
}

/// A node whose clients call a service with four backends.
struct Node {
    outliers: Outliers,
    now: Instant,
}

impl Node {
    fn new(health: PassiveHealth) -> Self {
        let mut node = Self {
            outliers: Outliers::default(),
            now: Instant::now(),
        };
        node.outliers
            .set_services(node.now, [(SERVICE, service(health))].into());
        node
    }

    /// Passes one interval, in which a client has these results with backends.
    fn step(&mut self, client: Address, results: &[(u8, ConnectResult, i64)]) {
        let mut stats: BTreeMap<BackendKey, BackendResults> = BTreeMap::new();
        for (number, result, count) in results {
            let entry = stats
                .entry(BackendKey::new(client, SERVICE, backend(*number), PORT))
                .or_default();
            entry.connects = entry.connects.with(*result, *count);
        }
        self.now += Outliers::INTERVAL;
        self.outliers.observe(self.now, &stats);
    }

    fn allowance(&self, client: Address, number: u8) -> Option<u32> {
        self.outliers
            .allowances(self.now)
            .get(&BackendKey::new(client, SERVICE, backend(number), PORT))
            .copied()
    }

    /// Passes time until the allowance of the first backend changes. Returns the seconds.
    fn wait_for_change(&mut self) -> u64 {
        let (begin, before) = (self.now, self.allowance(CLIENT, 1));
        while self.allowance(CLIENT, 1) == before {
            assert!(
                (self.now - begin).as_secs() < 1000,
                "it stays at {before:?}"
            );
            self.step(CLIENT, &[]);
        }
        (self.now - begin).as_secs()
    }

    fn report(&self) -> ServiceReport {
        self.outliers
            .reports(self.now)
            .into_values()
            .next()
            .unwrap_or_default()
    }
}

#[test]
fn a_backend_is_ejected_for_a_growing_time_and_returns_gently() {
    let mut node = Node::new(PassiveHealth::default());
    node.step(CLIENT, &[(1, Refused, 4)]);
    assert_eq!(node.allowance(CLIENT, 1), None);
    for seconds in [10, 20, 30] {
        node.step(CLIENT, &[(1, Refused, 1)]);
        assert_eq!(
            (node.allowance(CLIENT, 1), node.wait_for_change()),
            (Some(0), seconds)
        );
    }
    for allowed in [1, 2, 4, 8, 16, 32] {
        assert_eq!(
            (node.allowance(CLIENT, 1), node.wait_for_change()),
            (Some(allowed), 1)
        );
    }
    assert_eq!(node.allowance(CLIENT, 1), None);
}

#[test]
fn at_most_half_of_the_backends_are_ejected() {
    let mut node = Node::new(PassiveHealth::default());
    node.step(CLIENT, &[1, 2, 3, 4].map(|number| (number, Refused, 9)));
    assert_eq!(node.report().ejected.len(), 2);
    let mut node = Node::new(PassiveHealth {
        eject_after: 0,
        ..PassiveHealth::default()
    });
    node.step(CLIENT, &[(1, Refused, 9)]);
    assert!(node.report().ejected.is_empty() && node.report().has_too_many_errors);
}

#[test]
fn a_client_ejects_no_backend_for_others() {
    let mut node = Node::new(PassiveHealth::default());
    for client in [CLIENT, BackendKey::OUTSIDE] {
        for _ in 0..5 {
            node.step(client, &[(1, Unanswered, 1000)]);
        }
    }
    let clients: Vec<_> = node
        .outliers
        .allowances(node.now)
        .keys()
        .map(|key| key.client)
        .collect();
    assert_eq!(clients, [CLIENT]);
}

#[test]
fn late_answers_and_rare_failures_eject_nothing() {
    let mut node = Node::new(PassiveHealth::default());
    for _ in 0..1000 {
        node.step(
            CLIENT,
            &[(1, Unanswered, 50), (2, Accepted, 100), (2, Refused, 2)],
        );
        node.step(CLIENT, &[(1, Late, 50), (1, Accepted, 50)]);
        assert!(node.report().ejected.is_empty() && !node.report().has_too_many_errors);
    }
}

#[test]
fn stalls_count_once_the_service_has_responded() {
    let mut node = Node::new(PassiveHealth::default());
    let hanging = [(1, Accepted, 9), (1, Stalled, 9)];
    node.step(CLIENT, &hanging);
    assert_eq!(
        node.allowance(CLIENT, 1),
        None,
        "a sink for logs never responds"
    );
    node.step(CLIENT, &[(2, Responded, 1)]);
    node.step(CLIENT, &hanging);
    assert_eq!(node.allowance(CLIENT, 1), Some(0));
}

#[test]
fn a_limit_leaves_what_open_connections_do_not_use() {
    let mut node = Node::new(PassiveHealth {
        max_connections: 10,
        ..PassiveHealth::default()
    });
    node.outliers.set_open(
        node.now,
        [((backend(1), PORT), 12), ((backend(2), PORT), 3)].into(),
    );
    let allowances = node.outliers.allowances(node.now);
    assert_eq!(
        [1, 2, 3].map(|number| allowances[&BackendKey::limit(backend(number), PORT)]),
        [0, 7, 10]
    );
}

#[test]
fn a_backend_returns_with_its_node() {
    let mut node = Node::new(PassiveHealth::default());
    node.step(CLIENT, &[(1, Refused, 9), (2, Refused, 9)]);
    let avoided = CalledService {
        avoided: [(backend(1), PORT)].into(),
        ..service(PassiveHealth::default())
    };
    node.outliers
        .set_services(node.now, [(SERVICE, avoided)].into());
    node.step(CLIENT, &[(1, Refused, 9)]);
    assert_eq!(
        [1, 2].map(|number| node.allowance(CLIENT, number)),
        [None, Some(0)]
    );
}
