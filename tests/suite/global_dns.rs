//! External clients find a healthy cluster through the DNS zone. The lab's router is the client.

mod gateways;
mod pebble;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use landbridge_demo::Mesh;
use landbridge_demo::global_dns::{FLAGS, NAME, NAME_SERVERS, SITE_ADDRESSES, site};
use landbridge_demo::names::resolve;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{LabName, Programs, wait_until};
use serde_json::Value;

use crate::scene::Scene;

const IN_A: IpAddr = SITE_ADDRESSES[0];
const IN_B: IpAddr = SITE_ADDRESSES[1];
const SERVER_A: IpAddr = NAME_SERVERS[0];
const SERVER_B: IpAddr = NAME_SERVERS[1];

struct WithZone;

impl Scene<WithZone> {
    /// Starts and connects the clusters. Returns `None` if the test has to be skipped.
    fn start_with_zone(stem: &str, requirements: &[Requirement]) -> Option<Self> {
        if !met(&[&[Requirement::Namespaces, Requirement::Ebpf], requirements].concat()) {
            return None;
        }

        let name = LabName::unique(stem).unwrap();
        let programs = Programs::beside_this().unwrap();
        let scene = Self {
            mesh: Mesh::start_build(name, None, programs, [FLAGS, FLAGS], |_| {}).unwrap(),
            fixture: WithZone,
        };
        scene.assert_exit("connect a b", 0, "");
        Some(scene)
    }

    /// Applies an object in both clusters. `object_at` gets the address of the cluster's site.
    fn apply_at_both(&self, file: &str, object_at: impl Fn(IpAddr) -> Value) {
        for (cluster, address) in [(&self.mesh.a, IN_A), (&self.mesh.b, IN_B)] {
            cluster
                .apply(file, &object_at(address).to_string())
                .unwrap();
        }
    }

    fn apply_site_with(&self, annotation: &str, value: &str) {
        self.apply_at_both("site.yaml", |address| {
            let mut service = site(address);
            service["metadata"]["annotations"][annotation] = value.into();
            service
        });
    }

    fn ask(&self, server: IpAddr, name: &str, is_tcp: bool) -> Result<BTreeSet<IpAddr>, String> {
        let answer = self
            .host("wan")
            .inside(|| resolve(server, name, is_tcp))
            .unwrap();
        answer
            .map(BTreeSet::from_iter)
            .map_err(|error| format!("{error:#}"))
    }

    /// Waits until each of `servers` answers with exactly `expected`.
    #[track_caller]
    fn expect_answers(&self, servers: &[IpAddr], expected: &[IpAddr]) {
        let expected = Ok(expected.iter().copied().collect());
        for server in servers {
            wait_until(&format!("{server} to answer with {expected:?}"), || {
                let answer = self.ask(*server, NAME, false);
                (answer == expected)
                    .then_some(())
                    .ok_or(format!("{answer:?}"))
            });
        }
    }

    /// Decides whether the clusters reach each other. The router reaches both in any case.
    fn set_forwarding(&self, is_on: bool) {
        let value = u8::from(is_on);
        for setting in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
            self.shell("wan", &format!("echo {value} > /proc/sys/net/{setting}"));
        }
    }
}

#[test]
fn the_answers_follow_the_order_drains_and_health() {
    let Some(scene) = Scene::start_with_zone("zone", &[]) else {
        return;
    };

    scene.apply_at_both("site.yaml", site);
    scene.expect_answers(&NAME_SERVERS, &SITE_ADDRESSES);
    assert_eq!(scene.ask(SERVER_B, NAME, true), Ok(SITE_ADDRESSES.into()));
    assert_eq!(
        scene.ask(SERVER_B, "example.org", false),
        Err("REFUSED".to_owned())
    );
    scene.expect("status a", "a www.mesh.example a 50 %, b 50 % -");

    // The response has to come from the address that the client has asked.
    scene.shell("a1", "ip address add 172.30.1.99/24 dev eth0");
    scene.expect_answers(&["172.30.1.99".parse().unwrap()], &SITE_ADDRESSES);

    scene.apply_site_with("landbridge.io/order", "b, a");
    scene.expect_answers(&NAME_SERVERS, &[IN_B]);
    scene.expect(
        "why 203.0.113.9 a/shop/site:80",
        "www.mesh.example points to b 100 %",
    );

    scene.assert_exit(
        "drain b --wait --force",
        0,
        "from before the drain have expired",
    );
    assert_eq!(scene.ask(SERVER_A, NAME, false), Ok([IN_A].into()));
    assert_eq!(scene.ask(SERVER_B, NAME, false), Ok([IN_A].into()));
    scene.assert_exit("undrain b", 0, "");
    scene.expect_answers(&NAME_SERVERS, &[IN_B]);

    scene.set_forwarding(false);
    scene.expect_answers(&[SERVER_A], &[IN_A]);
    scene.expect_answers(&[SERVER_B], &[IN_B]);
    scene.expect("status a", "a 100 % b (unreachable)");
    scene.set_forwarding(true);

    // Cluster b does not own the second name, and cluster a does not ask for it.
    let mut greedy = site(IN_B);
    greedy["metadata"]["annotations"]["landbridge.io/dns-names"] =
        format!("{NAME},only-a.mesh.example").into();
    greedy["spec"]["selector"]["app"] = "none".into();
    scene
        .mesh
        .b
        .apply("site.yaml", &greedy.to_string())
        .unwrap();
    scene.expect(
        "status b",
        "Service shop/site does not get the DNS name only-a.mesh.example",
    );
    scene.expect("status a", "a 100 % b (no backends)");
    scene.expect(
        "drain a --dry-run --force",
        "no other cluster can serve them: www.mesh.example",
    );
    scene.expect_answers(&NAME_SERVERS, &[IN_A]);
    assert_eq!(
        scene.ask(SERVER_B, "only-a.mesh.example", false),
        Err("NXDOMAIN".to_owned())
    );
}

mod full {
    use std::io::{BufRead as _, BufReader};
    use std::net::UdpSocket;
    use std::process::Stdio;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use landbridge_demo::global_dns::{
        ExternalClient, Resolver, Visit, start_resolvers, time_to_recover,
    };
    use landbridge_lab::Impairment;

    use super::*;

    /// At 20 requests per second, this outlasts the TTL.
    const STABLE_REQUESTS: usize = 140;

    #[track_caller]
    fn assert_no_failure(visits: &[Visit]) {
        let errors: Vec<_> = visits
            .iter()
            .filter_map(|visit| visit.result.as_ref().err())
            .collect();
        assert_eq!(errors, Vec::<&String>::new());
    }

    #[test]
    fn clients_behind_unbound_and_bind_survive_a_drain_and_a_dead_cluster() {
        let Some(mut scene) = Scene::start_with_zone("resolve", &[Requirement::Resolvers]) else {
            return;
        };
        scene.apply_site_with("landbridge.io/order", "b, a");
        scene.expect_answers(&NAME_SERVERS, &[IN_B]);

        let wan = scene.host("wan");
        let _servers = start_resolvers(&wan, &NAME_SERVERS).unwrap();
        let clients = [Resolver::Unbound, Resolver::Bind]
            .map(|resolver| ExternalClient::start(&wan, resolver.address()));
        let settle = |since, address| {
            let wait = |client: &ExternalClient| {
                client
                    .wait_until_stable(since, &[address], STABLE_REQUESTS)
                    .unwrap()
            };
            clients.each_ref().map(wait)
        };
        settle(Instant::now(), IN_B);

        // The site of b stops serving as soon as the command has returned.
        let start = Instant::now();
        scene.assert_exit("drain b --wait --force", 0, "");
        scene.shell("wan", &format!("ip route add unreachable {IN_B}"));
        assert_no_failure(&settle(start, IN_A).concat());

        let start = Instant::now();
        scene.shell("wan", &format!("ip route delete unreachable {IN_B}"));
        scene.assert_exit("undrain b", 0, "");
        assert_no_failure(&settle(start, IN_B).concat());

        // The replica on a1 keeps answering without a quorum, and still notices a dead cluster.
        let start = Instant::now();
        for node in ["a2", "a3"] {
            scene.mesh.a.kill_replica(node).unwrap();
        }
        assert_no_failure(&settle(start, IN_B).concat());
        scene.expect_answers(&[SERVER_A], &[IN_B]);

        let uplink = scene.mesh.lab.link("b").unwrap();
        let start = Instant::now();
        uplink.set_both(Impairment::CUT).unwrap();
        scene.expect_answers(&[SERVER_A], &[IN_A]);
        println!(
            "without a quorum, cluster a left b out after {:?}",
            start.elapsed()
        );

        uplink.clear().unwrap();
        for node in ["a2", "a3"] {
            scene.mesh.a.restart_replica(node).unwrap();
        }
        scene.expect_exit("status", 0, "");
        settle(Instant::now(), IN_B);

        let start = Instant::now();
        uplink.set_both(Impairment::CUT).unwrap();
        scene.expect_answers(&[SERVER_A], &[IN_A]);
        println!("cluster a left b out after {:?}", start.elapsed());

        for (resolver, visits) in ["Unbound", "BIND"].into_iter().zip(settle(start, IN_A)) {
            println!(
                "clients of {resolver} recovered after {:?}",
                time_to_recover(&visits, start)
            );
        }
    }

    #[test]
    fn a_drain_fails_if_it_is_cancelled_while_the_answers_expire() {
        let Some(scene) = Scene::start_with_zone("cancel", &[]) else {
            return;
        };
        scene.apply_at_both("site.yaml", site);
        scene.expect_answers(&NAME_SERVERS, &SITE_ADDRESSES);

        let arguments = ["drain", "b", "--wait", "--force"];
        let mut command = scene.mesh.clusterctl(&arguments).unwrap();
        let mut drain = command.stdout(Stdio::piped()).spawn().unwrap();

        let mut lines = BufReader::new(drain.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains("for resolvers to drop")));
        scene.assert_exit("undrain b", 0, "");

        assert_eq!(drain.wait().unwrap().code(), Some(1));
    }

    #[test]
    fn a_drill_has_a_row_for_external_clients() {
        let Some(scene) = Scene::start_with_zone("extdrill", &[]) else {
            return;
        };
        scene.apply_at_both("site.yaml", site);
        scene.expect_answers(&NAME_SERVERS, &SITE_ADDRESSES);
        scene.expect_exit("status", 0, "");

        let folder = tempfile::tempdir().unwrap();
        let drill = |target: &str| {
            let arguments = format!(
                "drill run --kill b --service shop/web --rate 20 --baseline 2s --duration 6s --recovery 1s \
                 --max-errors 100% --yes --force --external {target}"
            );
            let mut command = scene
                .mesh
                .clusterctl(&arguments.split_whitespace().collect::<Vec<_>>())
                .unwrap();
            command.env("XDG_DATA_HOME", folder.path());

            let output = scene
                .host("wan")
                .inside(|| command.output())
                .unwrap()
                .unwrap();
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        };

        let text = drill(&format!("{IN_A}:81"));
        assert!(text.contains("fails without any fault"), "{text}");

        let text = drill(&format!("http://{IN_A}/"));
        let row = text.lines().find(|line| line.starts_with("external "));
        assert!(
            row.is_some_and(|row| row.contains("172.30.1.220 100 %")),
            "{text}"
        );
        assert!(
            text.contains("external clients of http://172.30.1.220/: no call failed"),
            "{text}"
        );
        assert!(text.contains("could still reach every cluster"), "{text}");
    }

    #[test]
    fn a_flood_is_limited_and_leaves_the_store_and_other_resolvers_alone() {
        const SINK_PORT: u16 = 9;
        const QUERY: &[u8] =
            b"\0\x07\0\0\0\x01\0\0\0\0\0\0\x03www\x04mesh\x07example\0\0\x01\0\x01";

        let Some(scene) = Scene::start_with_zone("flood", &[]) else {
            return;
        };
        scene.apply_at_both("site.yaml", site);
        scene.expect_answers(&NAME_SERVERS, &SITE_ADDRESSES);
        scene.shell("wan", "ip address add 192.0.2.66/32 dev lo");

        // Each change goes through the store of b, whose only replica is the one that is flooded.
        let time_drains = || {
            let start = Instant::now();
            for command in ["drain b/b2 --force", "undrain b/b2"].repeat(3) {
                scene.assert_exit(command, 0, "");
            }
            start.elapsed()
        };

        // Sending the flood takes a whole CPU core, which also slows the store. So the baseline is the same
        // flood to a port at which nothing reads.
        let _sink = scene
            .host("b1")
            .inside(|| UdpSocket::bind((SERVER_B, SINK_PORT)))
            .unwrap()
            .unwrap();
        let wan = scene.host("wan");
        for port in [SINK_PORT, 53] {
            let is_done = AtomicBool::new(false);
            let flood = || {
                let socket = UdpSocket::bind("192.0.2.66:0").unwrap();
                let start = Instant::now();
                while !is_done.load(Relaxed) && start.elapsed().as_secs() < 60 {
                    let _ = socket.send_to(QUERY, (SERVER_B, port));
                }
            };

            std::thread::scope(|scope| {
                scope.spawn(|| wan.inside(flood).unwrap());

                println!(
                    "six changes took {:?} in a flood of port {port}",
                    time_drains()
                );
                assert_eq!(scene.ask(SERVER_B, NAME, true), Ok(SITE_ADDRESSES.into()));
                scene.expect_answers(&[SERVER_B], &SITE_ADDRESSES);
                is_done.store(true, Relaxed);
            });
        }

        let get_metrics = "printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' | socat -t 5 - TCP:127.0.0.1:9880,shut-none";
        let metrics = scene.shell("b1", get_metrics);
        let count = |result: &str| -> u64 {
            let prefix = format!("landbridge_apiserver_dns_queries_total{{result=\"{result}\"}} ");
            let value = metrics.lines().find_map(|line| line.strip_prefix(&prefix));
            value.unwrap().parse().unwrap()
        };
        println!(
            "{} queries were limited, and {} answered",
            count("limited"),
            count("answered")
        );
        assert!(count("limited") > count("answered"));
    }
}
