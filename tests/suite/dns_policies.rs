//! Rules for DNS and `toFQDNs`, as pods see them.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::{fs, thread};

use landbridge_demo::layer7::start_successor;
use landbridge_demo::names::{ADS, API, Servers, bucket, policy, query, resolve};
use landbridge_lab::requirement::{Requirement, hubble, met};
use landbridge_lab::{Host, WAIT_TIMEOUT, wait_until};
use rustix::process::Signal;

use crate::hubble::has_gaps;
use crate::scene::{Scene, start_connected_mesh};

const ASKED: [&str; 4] = [
    "api.example.com",
    "big.example.com",
    "whoami.example.com",
    "**.s3.example.com",
];
const REACHED: [&str; 2] = ["api.example.com", "*.s3.example.com"];

type DnsScene = Scene<DnsFixture>;

struct DnsFixture {
    _servers: Servers,
    /// Of `client-a1`.
    client: Host,
    /// The DNS server on another node.
    server: IpAddr,
}

impl DnsScene {
    fn start(stem: &str) -> Option<Self> {
        let mesh = start_connected_mesh(stem)?;

        let mut servers = Servers::default();
        for pod in mesh
            .a
            .pods()
            .iter()
            .chain(mesh.b.pods())
            .filter(|pod| pod.name().starts_with("web-"))
        {
            pod.addresses()
                .iter()
                .for_each(|address| servers.serve_names(pod.host(), *address).unwrap());
        }
        let node = mesh.lab.host("a1").unwrap();
        node.run("ip", ["address", "add", "169.254.20.10/32", "dev", "lo"])
            .unwrap();
        servers
            .serve_names(&node, [169, 254, 20, 10].into())
            .unwrap();
        servers.serve_outside(&mesh).unwrap();

        let fixture = DnsFixture {
            _servers: servers,
            client: mesh.a.pod("client-a1").unwrap().host().clone(),
            server: mesh.a.pod("web-a2").unwrap().address(),
        };
        let scene = Self { fixture, mesh };

        assert_eq!(scene.ask("ads"), ADS.to_string());
        assert_eq!(
            node.find_process("landbridge-proxy"),
            None,
            "nothing needs it yet"
        );
        scene.apply(&ASKED, &REACHED);
        wait_until("the policy to apply", || scene.ask("ads") == "NXDOMAIN");
        Some(scene)
    }

    fn apply(&self, asked: &[&str], reached: &[&str]) {
        self.mesh
            .a
            .apply("names.yaml", &policy(asked, reached))
            .unwrap();
    }

    /// Returns the addresses of a name in `example.com`, or the error.
    fn ask_at(&self, server: IpAddr, name: &str, is_tcp: bool) -> String {
        match self
            .fixture
            .client
            .inside(|| resolve(server, &format!("{name}.example.com"), is_tcp))
            .unwrap()
        {
            Ok(addresses) => addresses
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" "),
            Err(error) => error.to_string(),
        }
    }

    fn ask(&self, name: &str) -> String {
        self.ask_at(self.fixture.server, name, false)
    }

    fn reaches(&self, address: IpAddr, port: u16) -> bool {
        connect(&self.fixture.client, address, port).is_some()
    }

    fn process(&self, program: &str) -> Option<u32> {
        self.host("a1").find_process(program)
    }
}

/// A first packet that is dropped would be repeated after a second.
fn connect(host: &Host, address: IpAddr, port: u16) -> Option<TcpStream> {
    host.inside(|| {
        TcpStream::connect_timeout(&SocketAddr::new(address, port), Duration::from_millis(900))
    })
    .unwrap()
    .ok()
}

fn echoes(mut stream: &TcpStream, patience: Duration) -> bool {
    stream.set_read_timeout(Some(patience)).unwrap();
    stream
        .write_all(b"x")
        .and_then(|()| stream.read_exact(&mut [0]))
        .is_ok()
}

#[test]
fn a_pod_reaches_the_addresses_of_its_names_and_no_others() {
    let Some(scene) = DnsScene::start("names") else {
        return;
    };
    let own = scene.mesh.a.pod("client-a1").unwrap().addresses();
    let service = "{apiVersion: v1, kind: Service, metadata: {name: dns, namespace: shop}, spec: {clusterIP: 10.96.200.53, \
        selector: {app: web}, ports: [{name: udp, port: 53, protocol: UDP}, {name: tcp, port: 53}]}}";
    scene.mesh.a.apply("dns.yaml", service).unwrap();
    scene.expect("bpf services list a/a1 shop/dns", "web-a2");
    let pods = [
        scene.mesh.a.pod("web-a1"),
        scene.mesh.a.pod("web-a2"),
        scene.mesh.b.pod("web-b1"),
    ];
    let servers = pods
        .iter()
        .flat_map(|pod| pod.as_ref().unwrap().addresses().to_vec());
    for server in servers.chain([[169, 254, 20, 10].into(), [10, 96, 200, 53].into()]) {
        for is_tcp in [false, true] {
            let answers = ["whoami", "ads"].map(|name| scene.ask_at(server, name, is_tcp));
            assert_eq!(
                answers,
                [
                    own[usize::from(server.is_ipv6())].to_string(),
                    "NXDOMAIN".into()
                ],
                "{server}, TCP: {is_tcp}"
            );
        }
    }
    assert!(!scene.reaches(API[0], 443), "it has not asked yet");
    for (server, api) in pods[1].as_ref().unwrap().addresses().iter().zip(API) {
        assert_eq!(scene.ask_at(*server, "API", false), api.to_string());
        assert!(scene.reaches(api, 443), "{api}");
    }
    assert!(!scene.reaches(API[0], 22));
    assert!(connect(scene.mesh.a.pod("client-a2").unwrap().host(), API[0], 443).is_none());
    assert_eq!(
        scene
            .ask_at(scene.fixture.server, "big", true)
            .split(' ')
            .count(),
        100
    );
    assert!(!scene.reaches(bucket(60_000), 443), "it may only ask");

    scene.expect(
        "bpf names list a/shop/client-a1 --limit 200",
        "api.example.com",
    );
    scene.expect(
        "observe a --protocol dns --verdict DROPPED",
        "DNS Query ads.example.com. A",
    );
    scene.expect(
        "observe a --to-fqdn *.com --verdict DROPPED",
        "-> api.example.com:22 (world)",
    );
    scene.expect(
        "observe a --to-fqdn *.com --type policy-verdict",
        "allowed by CiliumNetworkPolicy shop/names",
    );
    scene.expect("why a/shop/client-a1 api.example.com:443", "can connect");
    scene.expect("why a/shop/client-a1 198.18.255.1:443", "can connect");
    scene.expect(
        "why a/shop/client-a1 api.example.com:22",
        "allow api.example.com with toFQDNs",
    );
    scene.expect(
        "why a/shop/client-a1 ads.example.com:443",
        "no DNS rule allows",
    );
    scene.expect("nodes a -o wide", "running");
}

mod full {
    use super::*;

    /// The numbers are those of issues in Cilium's repository.
    #[test]
    fn what_users_of_cilium_have_reported_works() {
        const MORE: &str =
            "{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {name: more, namespace: shop},
        spec: {endpointSelector: {matchLabels: {app: client}}, egress: [
          {toCIDR: [198.18.0.0/24], toPorts: [{ports: [{port: '22'}]}]},
          {toFQDNs: [{matchName: 62000.s3.example.com.}], toPorts: [{ports: [{port: '22'}]}]}]}}";
        let Some(scene) = DnsScene::start("reports") else {
            return;
        };
        scene.mesh.a.apply("more.yaml", MORE).unwrap();
        let names = [
            "wide.example.com",
            "cut.example.com",
            "stray.example.com",
            "*.s3.example.com",
            "edge.example.net",
        ];
        scene.apply(
            &[
                &names[..],
                &["api.example.com", "*._tcp.example.com", "ads.example.com"],
            ]
            .concat(),
            &names,
        );
        wait_until("the policies to apply", || {
            scene.ask("ads") == ADS.to_string() && scene.reaches(bucket(1), 22)
        });

        // 9755: an answer in fragments. 28427: more than 50 addresses for a name.
        assert_eq!(scene.ask("wide").split(' ').count(), 100);
        assert!((61_000..61_100).all(|number| scene.reaches(bucket(number), 443)));
        // 31197: a client uses the addresses of a truncated answer.
        assert_eq!(scene.ask("cut"), bucket(62_000).to_string());
        assert!(scene.reaches(bucket(62_000), 443) && !scene.reaches(bucket(62_000), 22));
        // Two names with different ports share an address.
        scene.ask("62000.s3");
        assert!(scene.reaches(bucket(62_000), 443) && scene.reaches(bucket(62_000), 22));
        // 41873: a rule for a CIDR covers the address, too.
        assert!(!scene.reaches(bucket(1), 443));
        scene.ask("1.s3");
        assert!(scene.reaches(bucket(1), 443) && scene.reaches(bucket(1), 22));
        // 39926: an answer with a record for another name arrives. It teaches nothing.
        assert_eq!(scene.ask("stray"), bucket(62_001).to_string());
        assert!(!scene.reaches(bucket(62_001), 443));
        // 30588, 20191: as in Cilium, a rule for the target of an alias does not count.
        assert_eq!(scene.ask("api"), API[0].to_string());
        assert!(!scene.reaches(API[0], 443));
        // 13938: names of services have underscores.
        scene.ask("_sip._tcp");
        scene.expect(
            "observe a --protocol dns --verdict FORWARDED",
            "DNS Query _sip._tcp.example.com. A",
        );
        // 25877: many queries on one TCP connection, all sent before the first answer.
        let mut stream = connect(&scene.fixture.client, scene.fixture.server, 53).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        for number in 100..300 {
            let query = query(&format!("{number}.s3.example.com"), true).unwrap();
            stream
                .write_all(
                    &[
                        &u16::try_from(query.len()).unwrap().to_be_bytes(),
                        &query[..],
                    ]
                    .concat(),
                )
                .unwrap();
        }
        for _ in 100..300 {
            let mut len = [0; 2];
            stream.read_exact(&mut len).unwrap();
            stream
                .read_exact(&mut vec![0; u16::from_be_bytes(len).into()])
                .unwrap();
        }
        assert!((100..300).all(|number| scene.reaches(bucket(number), 443)));
    }

    #[test]
    fn hubble_shows_queries_and_names() {
        if !met(&[Requirement::Hubble]) {
            return;
        }
        let Some(scene) = DnsScene::start("dnsflows") else {
            return;
        };
        scene.ask("api");
        assert!(scene.reaches(API[0], 443));
        let node = scene.mesh.lab.host("a1").unwrap();
        let server = format!(
            "unix://{}",
            node.data_folder().unwrap().join("hubble.sock").display()
        );
        for (flags, text, other) in [
            (
                "--protocol dns --verdict DROPPED",
                "dns-request proxy DROPPED (DNS Query ads.example.com. A)",
                "api.",
            ),
            (
                "--type l7 --verdict FORWARDED",
                r#"dns-response proxy FORWARDED (DNS Answer "198.18.255.1""#,
                "TCP Flags",
            ),
            (
                "--to-fqdn *.example.com",
                "-> api.example.com:443 (world)",
                "DNS",
            ),
        ] {
            wait_until(text, || {
                let mut command = node.command(hubble("hubble").unwrap()).unwrap();
                let output = command
                    .args(["observe", "--server", &server])
                    .args(flags.split(' '))
                    .output()
                    .unwrap();
                let flows = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
                if flows.contains(text) && !flows.contains(other) && !has_gaps(&flows) {
                    Ok(())
                } else {
                    Err(flows)
                }
            });
        }
        let metrics = node
            .run("curl", ["--silent", "http://127.0.0.1:9962/metrics"])
            .unwrap()
            .stdout;
        let metrics = String::from_utf8(metrics).unwrap();
        for name in ["queries", "responses", "response_types"] {
            assert!(
                metrics.contains(&format!("\nhubble_dns_{name}_total{{")),
                "{name}: {metrics}"
            );
        }
    }

    #[test]
    fn connections_outlive_their_address_but_not_their_rule() {
        let Some(scene) = DnsScene::start("endless") else {
            return;
        };
        scene.ask("api");
        let open = connect(&scene.fixture.client, API[0], 443).unwrap();
        for number in 1..=4500 {
            // Below the limit for one pod.
            thread::sleep(Duration::from_micros(300));
            assert_eq!(
                scene.ask(&format!("{number}.s3")),
                bucket(number).to_string()
            );
            assert!(
                number % 10 != 0 || scene.reaches(bucket(number), 443),
                "{number}"
            );
        }
        assert!(echoes(&open, WAIT_TIMEOUT) && !scene.reaches(API[0], 443));
        scene.ask_at(scene.fixture.server, "big", true);
        scene.apply(&ASKED, &["big.example.com"]);
        wait_until("a known address to be allowed", || {
            scene.reaches(bucket(60_000), 443)
        });
        assert!(!echoes(&open, Duration::from_millis(300)));
    }

    #[test]
    fn no_query_is_lost_while_agent_and_proxy_restart() {
        let Some(mut scene) = DnsScene::start("handover") else {
            return;
        };
        let (client, server, is_done) = (
            scene.fixture.client.clone(),
            scene.fixture.server,
            AtomicBool::new(false),
        );
        let ask = || {
            for number in (1..).take_while(|_| !is_done.load(Relaxed)) {
                let found = resolve(server, &format!("{number}.s3.example.com"), number % 8 == 0);
                assert_eq!(
                    found.map_err(|error| format!("{error:#}")),
                    Ok(vec![bucket(number)])
                );
                thread::sleep(Duration::from_millis(5));
            }
        };
        scene.ask("api");
        let _successor = thread::scope(|scope| {
            let asking = scope.spawn(|| client.inside(ask).unwrap());
            let restarts = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                scene.signal("a1", "landbridge-agent", Signal::KILL);
                let first = scene.process("landbridge-proxy").unwrap();
                let successor =
                    start_successor(&scene.mesh.lab.host("a1").unwrap(), None, &[]).unwrap();
                wait_until("the first proxy to end", || {
                    !scene
                        .mesh
                        .lab
                        .host("a1")
                        .unwrap()
                        .processes()
                        .contains(&first)
                });
                scene.mesh.a.restart_agent(0).unwrap();
                scene.expect("bpf names list a/a1 198.18.255.1", "api.example.com");
                scene.signal("a1", "landbridge-proxy", Signal::TERM);
                wait_until("the agent to start one", || {
                    scene
                        .process("landbridge-proxy")
                        .is_some_and(|pid| pid != successor.id())
                });
                scene.expect("bpf names list a/a1 198.18.255.1", "api.example.com");
                successor
            }));
            is_done.store(true, Relaxed);
            asking.join().unwrap();
            restarts.unwrap()
        });
        let status = fs::read_to_string(format!(
            "/proc/{}/status",
            scene.process("landbridge-proxy").unwrap()
        ))
        .unwrap();
        assert!(
            status.contains("CapPrm:\t0000000000002000"),
            "only CAP_NET_RAW: {status}"
        );
    }

    #[test]
    fn floods_and_a_missing_proxy_allow_nothing_more() {
        let Some(scene) = DnsScene::start("noproxy") else {
            return;
        };
        let flood = || {
            let (socket, query) = (
                UdpSocket::bind("0.0.0.0:0").unwrap(),
                query("ads.example.com", true).unwrap(),
            );
            for len in (0..5000).map(|number| number % (query.len() + 1)) {
                socket
                    .send_to(&query[..len], (scene.fixture.server, 53))
                    .unwrap();
            }
        };
        wait_until("the limit to apply", || {
            scene.fixture.client.inside(flood).unwrap();
            scene.mesh.dropped_packets("a", 198).unwrap() > 0
        });
        assert_eq!(scene.ask("api"), API[0].to_string());

        let saved = scene
            .mesh
            .lab
            .host("a1")
            .unwrap()
            .data_folder()
            .unwrap()
            .join("proxy/names.json");
        wait_until("the names to be saved", || {
            fs::read_to_string(&saved).is_ok_and(|names| names.contains("api."))
        });
        let stop_both = || {
            ["landbridge-agent", "landbridge-proxy"]
                .map(|program| scene.signal("a1", program, Signal::STOP))
        };
        let hanging_proxy = scene.process("landbridge-proxy").unwrap();
        stop_both();
        assert_eq!(
            [
                scene.ask("ads"),
                scene.ask_at(scene.fixture.server, "ads", true)
            ],
            ["no answer"; 2]
        );
        assert!(scene.reaches(API[0], 443));
        scene.signal("a1", "landbridge-agent", Signal::CONT);
        scene.apply(&["*"], &REACHED);
        wait_until("the agent to replace the proxy", || {
            scene.ask("ads") == ADS.to_string()
        });
        wait_until("the agent to kill the hanging proxy", || {
            !scene
                .mesh
                .lab
                .host("a1")
                .unwrap()
                .processes()
                .contains(&hanging_proxy)
        });
        scene.expect("bpf names list a/shop/client-a1", "api.example.com");
        wait_until("the drops to be counted", || {
            scene.mesh.dropped_packets("a", 252).unwrap() > 0
        });

        stop_both();
        wait_until("queries to pass without a proxy", || {
            scene.ask("1.s3") == bucket(1).to_string()
        });
        assert!(!scene.reaches(bucket(1), 443));
    }

    /// Each tries three search domains first, which the policy denies.
    #[test]
    fn real_resolvers_get_past_denied_search_domains() {
        const GO: &str = "package main\nimport \"net\"\nfunc main() { all, _ := net.LookupHost(\"api.example.com\"); for _, one := range all { println(one) } }";
        let Some(scene) = DnsScene::start("resolvers") else {
            return;
        };
        let folder = tempfile::tempdir().unwrap();
        let settings = format!(
            "nameserver {}\nsearch shop.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n",
            scene.fixture.server
        );
        fs::write(folder.path().join("resolv.conf"), settings).unwrap();
        fs::write(folder.path().join("main.go"), GO).unwrap();
        for resolver in [
            "getent ahostsv4 api.example.com",
            "CGO_ENABLED=0 go run main.go",
        ] {
            let mut command = scene.fixture.client.command("unshare").unwrap();
            command.args([
                "--mount",
                "sh",
                "-c",
                &format!("mount --bind resolv.conf /etc/resolv.conf && {resolver} 2>&1"),
            ]);
            let output =
                String::from_utf8(command.current_dir(folder.path()).output().unwrap().stdout)
                    .unwrap();
            assert!(output.contains(&API[0].to_string()), "{resolver}: {output}");
        }
    }
}
