//! Which of the clusters a, b and c the answers of cluster a contain.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    ClusterName, DnsNames, Drains, LocalService, NameHealth, Ramp, ServedName, TrafficRecords,
};

use super::parse;
use crate::fuzz::{served_at, settings};
use crate::zone::{Choice, choose};
use crate::{Claims, MeshView, PeerCondition, Zone};

const NAME: &str = "www.mesh.example";

struct Mesh {
    served: BTreeMap<&'static str, ServedName>,
    peers: BTreeMap<ClusterName, PeerCondition>,
    service: LocalService,
    traffic: TrafficRecords,
}

impl Mesh {
    fn new() -> Self {
        let targets = [("a", "192.0.2.1"), ("b", "192.0.2.2"), ("c", "192.0.2.3")];
        Self {
            served: targets
                .map(|(cluster, target)| (cluster, served_at(target)))
                .into(),
            peers: ["b", "c"]
                .map(|peer| (parse(peer), PeerCondition::Reachable))
                .into(),
            service: LocalService::default(),
            traffic: TrafficRecords::default(),
        }
    }

    /// Applies changes such as `drain b` or `order c a`, which are separated by commas.
    fn after(changes: &str) -> Self {
        let mut mesh = Self::new();
        for change in changes.split_terminator(',') {
            let words: Vec<_> = change.split_whitespace().collect();
            for argument in &words[1..] {
                mesh.apply(words[0], argument);
            }
        }
        mesh
    }

    fn apply(&mut self, verb: &str, argument: &str) {
        let (cluster, number) = argument.split_once('=').unwrap_or((argument, "0"));
        let number: u32 = parse(number);
        let name: ClusterName = parse(cluster);
        let served = self.served.get_mut(cluster);

        match verb {
            "order" => self.service.balance.failover.order.push(name),
            "weight" => drop(self.service.balance.weights.insert(name, number)),
            "override" => {
                let weights = self.traffic.clients.weights.entry(parse("shop/web"));
                weights.or_default().insert(name, Ramp::constant(number));
            }
            "drain" => {
                let drains = Drains {
                    services: [(parse("shop/web"), Ramp::constant(number))].into(),
                    ..Drains::default()
                };
                self.traffic.drains.insert(name, drains);
            }
            "capacity" => served.unwrap().capacity = number,
            "down" | "forwarding" => {
                let served = served.unwrap();
                served.has_backends = false;
                served.health = if verb == "down" {
                    NameHealth::Down
                } else {
                    NameHealth::Forwarding
                };
            }
            "without-proxies" => served.unwrap().health = NameHealth::Down,
            "own-rank" => served.unwrap().rank = number as usize,
            "degraded" => served.unwrap().health = NameHealth::Degraded,
            "foreign" => served.unwrap().namespace = parse("other"),
            "without" => drop(self.served.remove(cluster)),
            "stale" => drop(self.peers.insert(name, PeerCondition::Stale)),
            "lossy" => drop(self.peers.insert(name, PeerCondition::Lossy)),
            "cut" => drop(self.peers.insert(name, PeerCondition::Unreachable)),
            "disconnect" => drop(self.peers.remove(&name)),
            _ => panic!("unknown change {verb}"),
        }
    }

    fn zone(&self) -> Zone {
        let mut records: BTreeMap<ClusterName, DnsNames> = BTreeMap::new();
        for (cluster, served) in &self.served {
            let record = records.entry(parse(cluster)).or_default();
            record.names.insert(parse(NAME), served.clone());
        }

        let cluster = parse("a");
        let claims = Claims {
            record: records.remove(&cluster).unwrap_or_default(),
            ..Claims::default()
        };
        let view = MeshView {
            cluster: &cluster,
            services: &[(parse("shop/web"), &self.service)].into(),
            peers: self.peers.clone(),
            names_of_peers: records
                .iter()
                .map(|(peer, record)| (peer.clone(), record))
                .collect(),
            traffic: &self.traffic,
            now_millis: 0,
        };
        Zone::new(settings(), claims, &view)
    }
}

#[test]
fn health_drains_weights_and_the_order_decide_the_shares() {
    let cases = [
        ("", "a 333, b 333, c 333"),
        ("cut b", "a 500, c 500"),
        ("down a", "b 500, c 500"),
        ("drain a b", "c 1000"),
        ("drain a=500, without c", "a 333, b 667"),
        ("order b a", "b 1000"),
        ("order local b", "a 1000"),
        ("order b c, cut b", "c 1000"),
        ("order b a, drain b=300", "a 700, b 300"),
        ("order b a, capacity b=710", "a 290, b 710"),
        ("order b, stale b", "a 500, c 500"),
        ("order b, lossy b", "a 500, c 500"),
        ("lossy b c", "a 333, b 333, c 333"),
        ("order b a, without a", "b 1000"),
        ("weight a=90 b=10, order c", "a 900, b 100"),
        ("weight a=90 b=10, cut b, down a", "c 1000"),
        ("weight a=90 b=10, override b=1000", "b 1000"),
        ("weight a=0 b=1, stale b c", "b 1000"),
        ("degraded a, forwarding b", "c 1000"),
        ("degraded a, down b c", "a 1000"),
        // The settings also apply among clusters that are equally bad.
        ("drain a b c, order b a", "b 1000"),
        ("drain a b c, weight a=0 b=100", "b 1000"),
        ("drain a b c, weight a=10 b=90", "a 100, b 900"),
        ("degraded a b c, weight a=0 b=100", "b 1000"),
        // A cluster that is cut off answers with itself, whatever the settings say.
        ("cut b c, order b", "a 1000"),
        ("cut b c, weight a=0 b=1", "a 1000"),
        ("cut b c, drain a", "a 1000"),
        // Cluster c has no address for the name, but may have the backends.
        ("without c, forwarding a b, cut b", "a 1000"),
        ("without c, disconnect c, forwarding a, drain b", "a 1000"),
        (
            "without c, disconnect c, forwarding a, without-proxies b",
            "a 1000",
        ),
        // Only a cluster that does not serve the name follows the settings of its peers.
        ("own-rank b=2 c=1, without a", "c 1000"),
        ("own-rank b=2 c=1", "a 333, b 333, c 333"),
        // Without any healthy cluster, all are in the answer.
        ("down a b c, order b", "a 333, b 333, c 333"),
        ("forwarding a, cut b c", "a 333, b 333, c 333"),
        ("foreign b", "a 500, c 500"),
        ("disconnect b", "a 500, c 500"),
    ];

    for (changes, expected) in cases {
        let zone = Mesh::after(changes).zone();
        let chosen = zone.names[NAME]
            .iter()
            .filter(|candidate| candidate.share > 0);
        let shares: Vec<_> = chosen
            .map(|candidate| format!("{} {}", candidate.cluster, candidate.share))
            .collect();

        assert_eq!(shares.join(", "), expected, "{changes}");
    }
}

#[test]
fn a_peer_gets_only_the_names_that_list_it() {
    let mut mesh = Mesh::new();
    mesh.served.insert("d", served_at("203.0.113.66"));
    mesh.peers.insert(parse("d"), PeerCondition::Reachable);

    let zone = mesh.zone();

    assert_eq!(zone.names[NAME].len(), 3);
    assert!(zone.problems[0].starts_with("cluster d serves the DNS name www.mesh.example"));
}

#[test]
fn equal_shares_are_in_one_answer_and_others_are_drawn() {
    let count_answers = |changes, expected: &[&str]| {
        let zone = Mesh::after(changes).zone();
        let expected = Choice::Addresses(expected.iter().copied().map(parse).collect());
        (0..1000)
            .filter(|random| choose(&zone.names[NAME], true, *random) == expected)
            .count()
    };

    assert_eq!(count_answers("cut c", &["192.0.2.1", "192.0.2.2"]), 1000);
    assert_eq!(count_answers("weight a=9 b=1", &["192.0.2.1"]), 900);
    assert_eq!(count_answers("weight a=9 b=1", &["192.0.2.2"]), 100);
}

#[test]
fn a_standby_cluster_is_not_used_for_the_only_ipv6_address() {
    for (changes, is_used) in [("", true), ("order a b", false), ("drain b", false)] {
        let mut mesh = Mesh::after(changes);
        mesh.served.insert("b", served_at("192.0.2.2,2001:db8::2"));

        let zone = mesh.zone();
        let is_empty = choose(&zone.names[NAME], false, 0) == Choice::Addresses(Vec::new());
        assert_eq!(!is_empty, is_used, "{changes}");
    }
}

#[test]
fn a_loop_of_aliases_is_reported() {
    let problems_with = |last_target: &str| {
        let mut claims = Claims::default();
        let names = &mut claims.record.names;
        names.insert(
            parse("x.shop.mesh.example"),
            served_at("y.shop.mesh.example"),
        );
        names.insert(parse("y.shop.mesh.example"), served_at(last_target));

        let view = MeshView {
            cluster: &parse("a"),
            services: &BTreeMap::new(),
            peers: BTreeMap::new(),
            names_of_peers: BTreeMap::new(),
            traffic: &TrafficRecords::default(),
            now_millis: 0,
        };
        Zone::new(settings(), claims, &view).problems.join("; ")
    };

    assert_eq!(problems_with("lb.example.org"), "");
    assert!(problems_with("x.shop.mesh.example").contains("x.shop.mesh.example lead back to it"));
}
