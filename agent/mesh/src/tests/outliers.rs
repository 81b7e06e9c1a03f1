//! Ejection of backends by the results of connections, and limits of open connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use landbridge_bpf_maps::ConnectResult::{
    self, Accepted, Failed, Late, Refused, Responded, Stalled, Unanswered,
};
use landbridge_bpf_maps::{Address, BACKEND_KEYS_LEN, BackendKey, ConnectStats};
use landbridge_kvstore_schema::{ConnectErrors, PassiveHealth, ServiceReport};

use super::fixture::{cluster, named};
use crate::{
    BackendId, BackendResults, CalledService, DatagramCounts, InquiryAnswer, InquiryClient,
    Outliers,
};

const SERVICE: u32 = 7;
const PORT: [u8; 2] = [0, 80];
const CLIENT: Address = Address::from_ipv4([10, 1, 1, 1]);
const OTHER_POD: Address = Address::from_ipv4([10, 1, 1, 2]);

const fn backend(number: u8) -> Address {
    Address::from_ipv4([10, 2, 1, number])
}

const fn tcp(number: u8) -> BackendId {
    BackendId {
        address: backend(number),
        port: PORT,
        is_udp: false,
    }
}

const fn udp(number: u8) -> BackendId {
    BackendId {
        is_udp: true,
        ..tcp(number)
    }
}

const fn external(number: u8) -> Address {
    Address::from_ipv4([203, 0, 113, number])
}

/// The results of one interval.
#[derive(Clone, Default)]
struct Traffic(BTreeMap<BackendKey, BackendResults>);

impl Traffic {
    fn with(mut self, client: Address, to: BackendId, counts: &[(ConnectResult, i64)]) -> Self {
        let entry = self.0.entry(to.key(client, SERVICE)).or_default();
        for (result, count) in counts {
            entry.connects.record(*result, *count);
        }
        self
    }

    fn served(self, client: Address, to: BackendId, count: i64) -> Self {
        self.with(client, to, &[(Accepted, count), (Responded, count)])
    }

    fn stalled(self, client: Address, to: BackendId, count: i64) -> Self {
        self.with(client, to, &[(Accepted, count), (Stalled, count)])
    }

    /// The backend closes the connection instead of responding.
    fn closed(mut self, client: Address, to: BackendId, count: i64) -> Self {
        let entry = self.0.entry(to.key(client, SERVICE)).or_default();
        entry.server_errors += count.unsigned_abs();
        self.with(client, to, &[(Failed, count)])
    }

    fn server_errors(mut self, client: Address, to: BackendId, count: i64) -> Self {
        let entry = self.0.entry(to.key(client, SERVICE)).or_default();
        entry.server_errors += count.unsigned_abs();
        self.with(client, to, &[(Responded, count)])
    }
}

fn service(health: PassiveHealth) -> CalledService {
    let backends = (1..=4)
        .flat_map(|number| [tcp(number), udp(number)])
        .map(|backend| (backend, cluster("b")))
        .collect();
    CalledService {
        name: named("shop/cart"),
        health,
        backends,
        avoided: [].into(),
        dsr: [].into(),
        own_pods: [].into(),
        nodes: [].into(),
        has_uncounted_traffic: false,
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
            .set_services([(SERVICE, service(health))].into());
        node.outliers.set_pods([(CLIENT, 1), (OTHER_POD, 2)].into());
        node
    }

    /// Passes one interval, in which a client has these results with backends.
    fn step(&mut self, client: Address, results: &[(u8, ConnectResult, i64)]) {
        let mut traffic = Traffic::default();
        for (number, result, count) in results {
            traffic = traffic.with(client, tcp(*number), &[(*result, *count)]);
        }
        self.pass(1, &traffic);
    }

    /// Passes some intervals, each with the same traffic.
    fn pass(&mut self, intervals: usize, traffic: &Traffic) {
        for _ in 0..intervals {
            self.now += Outliers::INTERVAL;
            self.outliers.observe(self.now, &traffic.0);
        }
    }

    /// Like [`Node::pass`], while the backends' nodes give this answer to every inquiry.
    fn pass_with_answer(&mut self, intervals: usize, traffic: &Traffic, answer: InquiryAnswer) {
        for _ in 0..intervals {
            self.pass(1, traffic);
            for inquiry in self.outliers.inquiries(self.now) {
                self.outliers.apply_answer(self.now, &inquiry, &answer);
            }
        }
    }

    fn allowance(&self, client: Address, number: u8) -> Option<u32> {
        self.outliers
            .allowances(self.now)
            .get(&tcp(number).key(client, SERVICE))
            .copied()
    }

    /// Returns the clients for which any backend is ejected or on trial.
    fn ejecting_clients(&self) -> Vec<Address> {
        let allowances = self.outliers.allowances(self.now);
        allowances.keys().map(|key| key.client).collect()
    }

    /// Returns the backends that are ejected or on trial for any client.
    fn ejected_backends(&self) -> Vec<BackendId> {
        let allowances = self.outliers.allowances(self.now);
        allowances.keys().map(BackendId::of).collect()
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
    node.step(CLIENT, &[1, 2, 3, 4].map(|number| (number, Unanswered, 9)));
    node.pass(2, &Traffic::default());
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
fn one_failure_after_its_trial_ejects_a_backend_unless_it_has_recovered() {
    let idle = Traffic::default();
    let accepted = Traffic::default().with(CLIENT, tcp(1), &[(Accepted, 1)]);
    let served = Traffic::default().served(CLIENT, tcp(1), 1);

    for (cause, during_trial, is_ejected_again) in [
        (Stalled, &idle, true),
        (Stalled, &accepted, true),
        (Stalled, &served, false),
        (Refused, &idle, true),
        (Refused, &accepted, false),
    ] {
        let mut node = Node::new(PassiveHealth::default());
        node.pass(1, &served);
        node.step(CLIENT, &[(1, cause, 9)]);
        node.wait_for_change();

        node.pass(14, during_trial);
        assert_eq!(node.allowance(CLIENT, 1), None);

        node.step(CLIENT, &[(1, cause, 1)]);
        assert_eq!(
            node.allowance(CLIENT, 1).is_some(),
            is_ejected_again,
            "{cause:?}"
        );
    }
}

#[test]
fn a_namespace_cannot_displace_the_limits_and_ejections_of_others() {
    let health = PassiveHealth {
        max_connections: 10,
        ..PassiveHealth::default()
    };

    // Another namespace fills the map, either with one large service or with many small services.
    for service_count in [1, BACKEND_KEYS_LEN] {
        let mut services = BTreeMap::from([(SERVICE, service(health))]);
        for number in 0..BACKEND_KEYS_LEN {
            let id = SERVICE + 1 + number % service_count;
            let called = services.entry(id).or_insert_with(|| CalledService {
                name: named(&format!("aaa/web-{id}")),
                backends: BTreeMap::new(),
                ..service(health)
            });
            let [_, _, high, low] = number.to_be_bytes();
            let address = Address::from_ipv4([10, 0, high, low]);
            called
                .backends
                .insert(BackendId { address, ..tcp(1) }, cluster("b"));
        }

        let mut node = Node::new(health);
        node.step(CLIENT, &[(1, Refused, 5)]);
        node.outliers.set_services(services);

        let allowances = node.outliers.allowances(node.now);
        assert_eq!(allowances.len(), BACKEND_KEYS_LEN as usize);
        assert_eq!(allowances.get(&tcp(1).key(CLIENT, SERVICE)), Some(&0));
        assert_eq!(
            allowances.get(&BackendKey::limit(backend(4), PORT)),
            Some(&10)
        );

        let truncated = node.outliers.truncated_namespaces(node.now, &allowances);
        assert_eq!(Vec::from_iter(truncated), [named("aaa/web").namespace]);
    }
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
fn a_client_with_many_backends_leaves_room_for_the_results_of_others() {
    let health = PassiveHealth::default();
    let large = CalledService {
        name: named("aaa/web"),
        backends: (1..=200)
            .map(|number| (tcp(number), cluster("b")))
            .collect(),
        ..service(health)
    };
    let mut node = Node::new(health);
    node.outliers
        .set_services([(1, large), (SERVICE, service(health))].into());

    let mut traffic = Traffic::default().served(OTHER_POD, tcp(1), 1);
    traffic
        .0
        .insert(tcp(1).key(CLIENT, 1), BackendResults::default());
    node.pass(1, &traffic);

    let keys = node.outliers.expected_keys(20);
    assert_eq!(keys.len(), 20);
    for backend in service(health).backends.keys() {
        assert!(
            keys.contains(&backend.key(OTHER_POD, SERVICE)),
            "{backend:?}"
        );
    }
}

#[test]
fn a_backend_returns_with_its_node() {
    let mut node = Node::new(PassiveHealth::default());
    node.step(CLIENT, &[(1, Refused, 9), (2, Refused, 9)]);
    let avoided = CalledService {
        avoided: [tcp(1)].into(),
        ..service(PassiveHealth::default())
    };
    node.outliers.set_services([(SERVICE, avoided)].into());
    node.step(CLIENT, &[(1, Refused, 9)]);
    assert_eq!(
        [1, 2].map(|number| node.allowance(CLIENT, number)),
        [None, Some(0)]
    );
}

/// A node whose service has room for one ejection.
fn node_with_one_place() -> Node {
    Node::new(PassiveHealth {
        max_ejected_percent: 25,
        ..PassiveHealth::default()
    })
}

#[test]
fn a_newer_failure_takes_the_place_of_a_stale_ejection() {
    for (state, intervals) in [("ejected", 10), ("on trial", 22)] {
        for client in [CLIENT, BackendKey::NODE, BackendKey::OUTSIDE] {
            let mut node = node_with_one_place();
            node.step(client, &[(1, Refused, 9)]);
            node.pass(intervals, &Traffic::default());
            assert_eq!(node.ejected_backends(), [tcp(1)], "{state}");

            node.step(client, &[(2, Refused, 9)]);
            assert_eq!(node.ejected_backends(), [tcp(2)], "{state}");
        }
    }
}

#[test]
fn all_refusing_backends_stay_ejected_except_the_last_backend() {
    for client in [CLIENT, BackendKey::NODE, BackendKey::OUTSIDE] {
        for crash_interval in [0, 15, 50] {
            let mut node = node_with_one_place();

            for interval in 0..600 {
                let refusals: Vec<_> = (1..=3)
                    .filter(|&number| interval >= u32::from(number) * crash_interval)
                    .filter(|&number| node.allowance(client, number) != Some(0))
                    .map(|number| (number, Refused, 9))
                    .collect();
                node.step(client, &refusals);

                if interval > 3 * crash_interval {
                    assert_eq!(node.ejected_backends(), [1, 2, 3].map(tcp), "{interval}");
                }
            }

            node.step(client, &[(4, Refused, 9)]);
            assert!(node.ejected_backends().len() < 4);
        }
    }
}

#[test]
fn a_fresh_ejection_keeps_its_place() {
    let mut node = node_with_one_place();
    node.step(CLIENT, &[(1, Refused, 9)]);
    node.pass(9, &Traffic::default().server_errors(CLIENT, tcp(2), 9));
    assert_eq!(node.ejected_backends(), [tcp(1)]);
}

#[test]
fn each_ip_family_has_its_own_limit_of_ejections() {
    let ipv6 = BackendId {
        address: Address([0xfd; 16]),
        ..tcp(1)
    };
    let mut node = node_with_one_place();
    let mut called = service(PassiveHealth {
        max_ejected_percent: 25,
        ..PassiveHealth::default()
    });
    for byte in 0xfa..=0xfd {
        let backend = BackendId {
            address: Address([byte; 16]),
            ..ipv6
        };
        called.backends.insert(backend, cluster("b"));
    }
    node.outliers.set_services([(SERVICE, called)].into());

    let traffic = Traffic::default()
        .with(BackendKey::NODE, tcp(1), &[(Refused, 9)])
        .with(BackendKey::NODE, ipv6, &[(Refused, 9)]);
    node.pass(1, &traffic);
    assert_eq!(node.ejected_backends(), [tcp(1), ipv6]);
}

type Failure = fn(Traffic, Address, BackendId, i64) -> Traffic;

/// The failures that an external client can cause with its own requests.
const INDUCIBLE: [(&str, Failure); 3] = [
    ("closed connections", Traffic::closed),
    ("server errors", Traffic::server_errors),
    ("stalls", Traffic::stalled),
];

#[test]
fn an_external_client_ejects_a_backend_only_for_itself() {
    for (name, fail) in INDUCIBLE {
        let mut node = Node::new(PassiveHealth::default());
        let others = Traffic::default().served(external(1), tcp(1), 1);
        node.pass(1, &others);
        node.pass(4, &fail(others, external(2), tcp(1), 1000));

        assert_eq!(node.ejecting_clients(), [external(2)], "{name}");
        assert!(!node.report().is_suffering(), "{name}");
        assert!(node.report().ejected.is_empty(), "{name}");
    }
}

#[test]
fn one_external_client_at_its_request_limit_is_no_problem_of_the_service() {
    let served = Traffic::default().served(external(1), tcp(1), 1);
    let rejected = |traffic: &Traffic, client| {
        traffic
            .clone()
            .with(client, BackendId::default(), &[(Failed, 100)])
    };
    let one_client = rejected(&served, external(2));

    let cases = [
        ("one client", one_client.clone(), false),
        ("two clients", rejected(&one_client, external(3)), true),
        ("a pod", rejected(&served, CLIENT), true),
        (
            "nobody is served",
            rejected(&Traffic::default(), external(2)),
            true,
        ),
    ];
    for (name, traffic, is_problem) in cases {
        let mut node = Node::new(PassiveHealth::default());
        node.pass(1, &served);
        node.pass(12, &traffic);

        let report = node.report();
        assert!(report.errors.failed > 0, "{name}");
        assert_eq!(report.has_too_many_errors, is_problem, "{name}");
    }
}

#[test]
fn a_crashed_backend_does_not_turn_the_fault_of_a_client_into_a_problem() {
    let mut node = Node::new(PassiveHealth::default());
    let served = Traffic::default().served(CLIENT, tcp(1), 1);
    node.pass(1, &served);
    node.pass(2, &served.server_errors(external(1), tcp(1), 1000));
    node.step(CLIENT, &[(2, Refused, 9)]);

    let ejected = node.outliers.ejected(node.now);
    let blame: BTreeMap<_, _> = ejected
        .iter()
        .map(|(key, ejection)| (key.backend, ejection.is_fault_of_client))
        .collect();
    let expected = [
        (tcp(1).socket_address(), true),
        (tcp(2).socket_address(), false),
    ];
    assert_eq!(blame, expected.into());
}

#[test]
fn a_backend_that_hangs_for_the_only_client_is_reported() {
    let mut node = Node::new(PassiveHealth::default());
    node.pass(1, &Traffic::default().served(external(1), tcp(1), 5));
    node.pass(1, &Traffic::default().stalled(external(1), tcp(1), 5));

    assert_eq!(node.ejecting_clients(), [external(1)]);
    let report = node.report();
    assert!(report.has_too_many_errors);
    assert!(report.ejected.contains_key(&tcp(1).socket_address()));
}

#[test]
fn clients_that_connect_only_once_eject_a_backend_for_all() {
    for (name, fail) in INDUCIBLE {
        let mut node = Node::new(PassiveHealth::default());
        node.pass(1, &Traffic::default().served(external(0), tcp(2), 1));
        for number in 1..=5 {
            assert!(node.ejecting_clients().is_empty(), "{name}");
            node.pass(1, &fail(Traffic::default(), external(number), tcp(1), 1));
        }
        assert_eq!(node.ejecting_clients(), [BackendKey::OUTSIDE], "{name}");
        assert!(node.report().has_too_many_errors, "{name}");
    }
}

#[test]
fn failures_of_many_external_clients_must_outweigh_all_successes() {
    let mut node = Node::new(PassiveHealth::default());
    for number in 1..100 {
        let traffic = Traffic::default()
            .served(external(0), tcp(1), 2)
            .server_errors(external(number), tcp(1), 1);
        node.pass(1, &traffic);
    }
    assert!(node.ejecting_clients().is_empty());
    assert!(node.report().has_too_many_errors);
}

#[test]
fn the_addresses_of_an_ipv6_network_count_as_one_client() {
    for (byte, is_ejected) in [(15, false), (7, true)] {
        let mut node = Node::new(PassiveHealth::default());
        for number in 1..=10 {
            let mut client = Address([0x20; 16]);
            client.0[byte] = number;
            node.pass(1, &Traffic::default().server_errors(client, tcp(1), 1));
        }
        assert_eq!(node.allowance(BackendKey::OUTSIDE, 1).is_some(), is_ejected);
    }
}

#[test]
fn refusals_of_one_external_client_eject_a_backend_for_all() {
    let mut node = Node::new(PassiveHealth::default());
    node.step(external(1), &[(1, Refused, 5)]);
    assert_eq!(node.ejecting_clients(), [BackendKey::OUTSIDE]);
}

#[test]
fn spoofed_syns_eject_no_backend_that_answers_others() {
    let mut traffic = Traffic::default().served(external(0), tcp(1), 1);
    for number in 1..=200 {
        traffic = traffic.with(external(number), tcp(1), &[(Unanswered, 9), (Failed, 9)]);
    }
    let mut node = Node::new(PassiveHealth::default());
    node.pass(10, &traffic);
    assert!(node.ejecting_clients().is_empty());
    assert!(!node.report().is_suffering());
}

#[test]
fn the_state_of_external_clients_is_bounded_and_expires() {
    let mut traffic = Traffic::default().served(external(0), tcp(1), 100_000);
    for number in 0..3000_u16 {
        let [high, low] = number.to_be_bytes();
        traffic = traffic.server_errors(Address::from_ipv4([198, 18, high, low]), tcp(1), 5);
    }
    let mut node = Node::new(PassiveHealth::default());
    node.pass(1, &traffic);
    assert_eq!(node.ejecting_clients().len(), 1024);

    node.pass(40, &Traffic::default());
    assert!(node.ejecting_clients().is_empty());
}

#[test]
fn stalls_and_server_errors_are_a_problem_unless_one_client_causes_them() {
    for (name, fail) in INDUCIBLE {
        let served = Traffic::default()
            .served(CLIENT, tcp(1), 20)
            .served(OTHER_POD, tcp(1), 20);
        let one_fails = fail(served, CLIENT, tcp(1), 10);
        let both_fail = fail(one_fails.clone(), OTHER_POD, tcp(1), 10);

        for (traffic, is_problem) in [(one_fails, false), (both_fail, true)] {
            let mut node = Node::new(PassiveHealth::default());
            node.pass(4, &traffic);
            assert_eq!(node.report().has_too_many_errors, is_problem, "{name}");
        }
    }
}

#[test]
fn one_client_cannot_make_a_working_service_look_broken() {
    for (name, fail) in INDUCIBLE {
        for hostile in [OTHER_POD, external(1)] {
            let mut node = Node::new(PassiveHealth::default());
            let served = Traffic::default().served(CLIENT, tcp(1), 5);
            node.pass(1, &served.clone().served(hostile, tcp(1), 1));

            // Once the hostile client has ejected the first backend, it goes to the second, which no other client uses.
            for backend in [tcp(1), tcp(2)] {
                node.pass(6, &fail(served.clone(), hostile, backend, 10));

                let report = node.report();
                assert!(node.ejected_backends().contains(&backend), "{name}");
                assert!(
                    report.ejected.is_empty() && !report.has_too_many_errors,
                    "{name}: {report:?}"
                );
            }
        }
    }
}

#[test]
fn an_occasional_server_error_excuses_no_failure_of_another_backend() {
    let mut node = Node::new(PassiveHealth::default());
    let served = Traffic::default()
        .served(CLIENT, tcp(1), 5)
        .served(OTHER_POD, tcp(1), 5);
    node.pass(1, &served.clone().server_errors(CLIENT, tcp(1), 1));
    node.pass(4, &served.server_errors(CLIENT, tcp(2), 10));

    let report = node.report();
    assert!(report.has_too_many_errors);
    assert!(report.ejected.contains_key(&tcp(2).socket_address()));
}

#[test]
fn backends_that_fail_all_clients_stay_reported() {
    for (name, fail) in INDUCIBLE {
        let mut node = Node::new(PassiveHealth::default());
        let mut served = Traffic::default();
        let mut failed = Traffic::default();
        for client in [CLIENT, OTHER_POD] {
            for backend in [tcp(1), tcp(2)] {
                served = served.served(client, backend, 10);
                failed = fail(failed, client, backend, 10);
            }
        }
        node.pass(1, &served);
        node.pass(4, &failed);
        assert!(!node.report().ejected.is_empty(), "{name}");

        for _ in 0..300 {
            node.pass(1, &failed);
            assert!(node.report().has_too_many_errors, "{name}");
        }
    }
}

#[test]
fn failures_without_a_service_count_for_the_services_that_the_client_has_called() {
    let of_proxy = |client| {
        let counts = ConnectStats::default().with(Refused, 9).with(Failed, 9);
        let key = tcp(1).key(client, BackendKey::UNKNOWN_SERVICE);
        Traffic([(key, counts.into())].into())
    };
    let mut node = Node::new(PassiveHealth::default());
    node.step(CLIENT, &[(1, Accepted, 9)]);
    node.pass(1, &of_proxy(CLIENT));
    node.pass(1, &of_proxy(OTHER_POD));
    node.pass(2, &Traffic::default());

    assert_eq!(node.ejecting_clients(), [CLIENT]);
    let report = node.report();
    assert!(report.accepted.is_empty());
    assert_eq!((report.errors.refused, report.errors.failed), (9, 9));
}

#[test]
fn failures_of_the_local_proxy_are_reported_but_eject_nothing() {
    let key = tcp(1).key(CLIENT, BackendKey::UNKNOWN_SERVICE);
    let failed = ConnectStats::default().with(Failed, 9);

    let mut node = Node::new(PassiveHealth::default());
    node.step(CLIENT, &[(1, Accepted, 9)]);
    node.pass(1, &Traffic([(key, failed.into())].into()));
    node.pass(2, &Traffic::default());

    let report = node.report();
    assert!(node.ejecting_clients().is_empty());
    assert!(report.accepted.is_empty() && report.has_too_many_errors);
    assert_eq!(report.errors.failed, 9);
}

#[test]
fn a_new_pod_does_not_inherit_ejections() {
    let mut node = Node::new(PassiveHealth::default());
    node.step(CLIENT, &[(1, Refused, 9)]);
    node.outliers.set_pods([(CLIENT, 3)].into());
    assert!(node.ejecting_clients().is_empty());
}

#[test]
fn icmp_errors_eject_the_udp_port_of_a_backend_but_not_its_tcp_port() {
    for client in [CLIENT, BackendKey::NODE, external(1)] {
        let mut node = Node::new(PassiveHealth::default());
        // The backend's kernel limits the rate of its errors.
        let refused = Traffic::default().with(client, udp(1), &[(Unanswered, 4), (Refused, 1)]);
        node.pass(4, &refused);

        assert_eq!(node.ejected_backends(), [udp(1)]);
        assert!(node.report().has_too_many_errors);
    }
}

#[test]
fn silence_ejects_a_udp_backend_only_if_the_service_replies() {
    let cases = [
        ("the backend has replied before", Some((1, 3)), true),
        ("another backend replies", Some((2, 3)), true),
        ("a handshake before a one-way stream", Some((1, 2)), false),
        ("a one-way protocol", None, false),
    ];
    for (name, replies, is_ejected) in cases {
        for client in [CLIENT, BackendKey::NODE, external(1)] {
            let mut node = Node::new(PassiveHealth::default());
            if let Some((number, intervals)) = replies {
                let exchange = [(Unanswered, 4), (Responded, 4)];
                node.pass(
                    intervals,
                    &Traffic::default().with(client, udp(number), &exchange),
                );
            }
            node.pass(
                8,
                &Traffic::default().with(client, udp(1), &[(Unanswered, 4)]),
            );

            assert_eq!(node.ejected_backends() == [udp(1)], is_ejected, "{name}");
            assert_eq!(node.report().is_suffering(), is_ejected, "{name}");
        }
    }
}

#[test]
fn replies_that_the_flow_cache_hides_are_not_silence() {
    let requests = Traffic::default().with(CLIENT, udp(1), &[(Unanswered, 4)]);
    let with_reply = requests.clone().with(CLIENT, udp(1), &[(Responded, 1)]);
    let mut node = Node::new(PassiveHealth::default());
    for _ in 0..10 {
        node.pass(1, &with_reply);
        node.pass(2, &requests);
    }
    node.pass(4, &Traffic::default());
    assert_eq!(node.report().errors, ConnectErrors::default());
}

#[test]
fn max_ejected_refers_to_the_backends_of_the_same_protocol() {
    let mut called = service(PassiveHealth::default());
    called.backends.remove(&tcp(3));
    called.backends.remove(&tcp(4));
    let mut node = Node::new(PassiveHealth::default());
    node.outliers.set_services([(SERVICE, called)].into());

    node.step(CLIENT, &[(1, Refused, 9), (2, Refused, 9)]);
    assert_eq!(node.ejected_backends().len(), 1);
}

#[test]
fn only_the_policy_for_the_right_source_excuses_silence() {
    let gateway = IpAddr::from([10, 1, 1, 9]);
    let scanner = external(1);
    let users = [2, 3, 4, 5, 6].map(external);

    let mut silence = Traffic::default().with(scanner, tcp(1), &[(Unanswered, 100)]);
    for user in users {
        silence = silence.with(user, tcp(1), &[(Unanswered, 3), (Failed, 3)]);
    }

    // Without the Gateway, the policy denies only the scanner. With it, it allows only the Gateway.
    for is_through_gateway in [false, true] {
        let mut node = Node::new(PassiveHealth::default());
        for _ in 0..10 {
            for key in silence.0.keys().filter(|_| is_through_gateway) {
                node.outliers.note_gateway(node.now, key, gateway);
            }
            node.pass(1, &silence);

            for inquiry in node.outliers.inquiries(node.now) {
                let is_denied = if is_through_gateway {
                    inquiry.client != InquiryClient::Direct(gateway)
                } else {
                    inquiry.client == InquiryClient::Forwarded(scanner.into())
                };
                let answer = InquiryAnswer {
                    is_denied,
                    ..InquiryAnswer::default()
                };
                node.outliers.apply_answer(node.now, &inquiry, &answer);
            }
        }

        let shared_allowance = node.allowance(BackendKey::OUTSIDE, 1);
        assert_eq!(shared_allowance, Some(0), "{is_through_gateway}");
    }
}

#[test]
fn silence_that_a_policy_causes_is_not_a_failure_of_the_service() {
    for client in [CLIENT, BackendKey::NODE, external(1)] {
        for (backend, counts) in [
            (tcp(1), [(Unanswered, 3), (Failed, 3)]),
            (udp(1), [(Unanswered, 3), (Failed, 0)]),
        ] {
            let mut node = Node::new(PassiveHealth::default());
            // The service becomes known to reply while the client is already sending.
            let silence =
                Traffic::default()
                    .with(client, backend, &counts)
                    .served(OTHER_POD, udp(2), 1);
            let denied = InquiryAnswer {
                is_denied: true,
                ..InquiryAnswer::default()
            };

            for _ in 0..30 {
                node.pass_with_answer(1, &silence, denied);
                let report = node.report();
                assert_eq!(report.errors, ConnectErrors::default());
                assert!(!report.is_suffering());
            }
            assert_eq!(
                node.ejecting_clients(),
                [client],
                "it may reach other backends"
            );

            // The policy changes, but the backend stays silent.
            node.pass_with_answer(10, &silence, InquiryAnswer::default());
            assert!(node.report().has_too_many_errors);
        }
    }
}

/// A node whose backends reply to external clients directly.
fn node_with_dsr() -> Node {
    let mut called = service(PassiveHealth::default());
    called.dsr = called.backends.keys().copied().collect();
    let mut node = Node::new(PassiveHealth::default());
    node.outliers.set_services([(SERVICE, called)].into());
    node
}

#[test]
fn the_node_of_a_backend_reports_udp_with_direct_server_return() {
    let answer = |replies, refusals| InquiryAnswer {
        is_denied: false,
        datagrams: DatagramCounts {
            requests: 8,
            replies,
            refusals,
        },
    };
    let requests = Traffic::default().with(external(1), udp(1), &[(Unanswered, 4)]);
    let cases = [
        ("healthy", Some(answer(8, 0)), false),
        ("crashed", Some(answer(0, 1)), true),
        ("silent", Some(answer(0, 0)), true),
        ("its agent is down", None, false),
    ];
    for (name, later_answer, is_ejected) in cases {
        let mut node = node_with_dsr();
        node.pass_with_answer(5, &requests, answer(8, 0));
        assert!(!node.report().accepted.is_empty());

        match later_answer {
            Some(answer) => node.pass_with_answer(10, &requests, answer),
            None => node.pass(10, &requests),
        }
        assert_eq!(node.ejected_backends() == [udp(1)], is_ejected, "{name}");
    }
}

#[test]
fn spoofed_stalls_eject_no_backend_that_responds_to_others() {
    let mut traffic = Traffic::default().served(external(0), tcp(1), 1);
    for number in 1..=200 {
        traffic = traffic.stalled(external(number), tcp(1), 9);
    }
    let mut node = node_with_dsr();
    node.pass(10, &traffic);
    assert!(node.ejecting_clients().is_empty());
}

#[test]
fn a_hanging_backend_is_ejected_for_ten_seconds_and_then_returns_in_steps() {
    let mut node = Node::new(PassiveHealth::default());
    node.step(
        CLIENT,
        &[(2, Responded, 1), (1, Accepted, 9), (1, Stalled, 9)],
    );

    for (allowed, seconds) in [(0, 10), (1, 3), (2, 1)] {
        assert_eq!(node.allowance(CLIENT, 1), Some(allowed));
        assert_eq!(node.wait_for_change(), seconds);
    }
}

#[test]
fn a_trial_grows_later_if_its_failures_take_time_to_show() {
    let served = Traffic::default().served(CLIENT, tcp(2), 1);
    let refused = Traffic::default().with(CLIENT, tcp(1), &[(Refused, 9)]);
    let server_errors = Traffic::default().server_errors(CLIENT, tcp(1), 9);
    let unanswered = Traffic::default().with(CLIENT, tcp(1), &[(Unanswered, 9)]);
    let stalled = Traffic::default().stalled(CLIENT, tcp(1), 9);

    for (cause, failures, seconds_at_lowest_rate) in [
        ("refused", refused, 1),
        ("server errors", server_errors, 1),
        ("unanswered", unanswered, 3),
        ("stalled", stalled, 3),
    ] {
        let mut node = Node::new(PassiveHealth::default());
        node.pass(1, &served);
        node.pass(1, &failures);
        node.pass(2, &Traffic::default());
        assert_eq!(node.allowance(CLIENT, 1), Some(0), "{cause}");

        node.wait_for_change();
        assert_eq!(node.allowance(CLIENT, 1), Some(1), "{cause}");
        assert_eq!(node.wait_for_change(), seconds_at_lowest_rate, "{cause}");
        assert_eq!(node.allowance(CLIENT, 1), Some(2), "{cause}");
    }
}
