//! WireGuard between clusters, as users see it, and as the router between them does.

mod large_mesh;
mod scene;
mod ways;

use std::net::UdpSocket;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use landbridge_lab::requirement::{Requirement, hubble, met};
use landbridge_lab::{Flags, wait_until};
use rustix::process::Signal;

use self::scene::{EncryptionScene, Settings};
use crate::payloads::{Traffic, Wire};

/// "Traffic is unencrypted" among Cilium's drop reasons.
const UNENCRYPTED: u64 = 195;
const ENCRYPTED: &str = "the traffic is encrypted with WireGuard";

impl EncryptionScene {
    fn encrypt(&self, flags: &str) {
        self.assert_exit(
            format!("connect a b --timeout 2m {flags}").trim(),
            0,
            ENCRYPTED,
        );
        self.fixture.is_secret.store(true, Relaxed);
    }

    /// Connects without encryption, and switches it on below open connections.
    fn switch_on(&self) -> Traffic {
        self.assert_exit(
            "connect a b --timeout 2m --encryption off",
            0,
            "the traffic is not encrypted",
        );
        let traffic = self.traffic("a2", "b2");
        traffic.assert_flows();
        self.assert_exit(
            "connect a b --timeout 2m",
            0,
            "the traffic is not encrypted",
        );
        self.encrypt("--encryption on");
        traffic.assert_flows();
        traffic
    }

    fn switch_off(&self, traffic: &Traffic) {
        self.fixture.is_secret.store(false, Relaxed);
        self.assert_exit(
            "connect a b --timeout 2m --encryption off",
            0,
            "the traffic is not encrypted",
        );
        traffic.assert_flows();
    }

    /// Replaces the keys of both clusters.
    fn rotate_keys(&self, traffic: &Traffic) {
        let keys = || {
            ["a", "b"].map(|cluster| {
                self.mesh.status(cluster).unwrap()["nodes"][1]["publicKey"].to_string()
            })
        };
        let before = keys();
        for cluster in ["a", "b"] {
            self.assert_exit(
                &format!("rotate-keys {cluster}"),
                0,
                "2 nodes have new keys",
            );
            traffic.assert_flows();
        }
        assert!(keys().iter().zip(&before).all(|(new, old)| new != old));
    }

    /// Takes parts of node a2 away, with and without its agent.
    fn disturb(&mut self, traffic: &Traffic) {
        self.mesh.a.restart_agent(1).unwrap();
        traffic.assert_flows();
        self.signal("a2", "landbridge-agent", Signal::STOP);
        traffic.assert_flows();
        let before = self.mesh.dropped_packets("a", UNENCRYPTED).unwrap();
        self.shell(
            "a2",
            "ip link del lb_wg; for n in 76 77; do ip rule del pref $n || ip -6 rule del pref $n; done",
        );
        // Packets, errors and drops.
        let sent = || {
            self.shell(
                "a2",
                "awk '/lb_vxlan/ {print $11 + $12 + $13}' /proc/net/dev",
            )
            .trim()
            .parse::<u64>()
            .unwrap()
        };
        let enough = sent() + 10;
        wait_until("packets to look for another way", || sent() > enough);
        self.signal("a2", "landbridge-agent", Signal::CONT);
        traffic.assert_flows();
        wait_until("the drops to be counted", || {
            self.mesh.dropped_packets("a", UNENCRYPTED).unwrap() > before
        });
        if self
            .host("b2")
            .find_process("landbridge-wireguard")
            .is_some()
        {
            self.signal("b2", "landbridge-wireguard", Signal::KILL);
            traffic.assert_flows();
        }
    }

    /// The router sends datagrams as node b1 and as its pod: in its tunnel, and beside it.
    fn assert_drops_forged_packets(&self) {
        let (pod, node) = (self.pod_on("a1"), self.host("a1"));
        let (from, to) = (self.pod_on("b1").address(), pod.address());
        let forge = |rule: &str, target: &str| {
            format!(
                "nft 'table ip forged {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}'
                 bash -c 'echo forged >/dev/udp/{target}/7000'; nft delete table ip forged"
            )
        };
        let in_tunnel = format!(
            "ip link add forged type vxlan id 131328 remote 172.30.1.1 dstport 8472; ip link set forged up arp off
             ip address add {from} dev forged; ip route add {to} dev forged; {}; ip link del forged",
            forge("udp dport 8472 ip saddr set 172.30.2.1", &to.to_string())
        );
        let to_pod = format!(
            "ip route add {to} via 172.30.1.1; {}; ip route del {to}",
            forge("udp dport 7000 ip saddr set 172.30.2.1", &to.to_string())
        );
        let to_node = forge(&format!("udp dport 7000 ip saddr set {from}"), "172.30.1.1");
        for (script, host) in [
            (in_tunnel, pod.host()),
            (to_pod, pod.host()),
            (to_node, &node),
        ] {
            let receiver = host
                .inside(|| UdpSocket::bind("0.0.0.0:7000"))
                .unwrap()
                .unwrap();
            receiver.set_nonblocking(true).unwrap();
            let dropped = || self.mesh.dropped_packets("a", UNENCRYPTED).unwrap();
            let before = dropped();
            self.shell("wan", &script);
            wait_until("the packet to be dropped", || {
                assert!(receiver.recv(&mut [0]).is_err(), "{script}");
                dropped() > before
            });
        }
    }

    fn disconnect(&self) {
        self.assert_exit("disconnect a b", 0, "cluster b");
        let before = self.mesh.dropped_packets("a", UNENCRYPTED).unwrap();
        wait_until("pods to send more", || {
            self.mesh.dropped_packets("a", UNENCRYPTED).unwrap() > before + 10
        });
    }
}

#[test]
fn the_router_between_clusters_sees_no_payload() {
    let Some(mut scene) = EncryptionScene::start("secret", &Settings::default()) else {
        return;
    };
    let wire = scene.capture("wan", "a");
    let traffic = scene.switch_on();
    scene.rotate_keys(&traffic);
    scene.expect_exit("status", 0, "synced WireGuard (");
    scene.expect_exit("peers", 0, "ms WireGuard (");
    scene.expect_exit(
        "why a/shop/pod-a2 b/shop/pod-b2:80",
        3,
        "encrypted with WireGuard (",
    );
    scene.expect_exit("observe a --encrypted --last 1", 0, "shop/pod-b2");
    scene.assert_drops_forged_packets();
    scene.disturb(&traffic);
    scene.disconnect();
    wait_until("the device to be removed", || {
        !scene.shell("a2", "ip link; ip rule").contains("lb_wg")
    });
    assert!(
        wire.assert_has_no_secret(),
        "before the switch, the capture has the payload"
    );
}

/// Rules for the router. Only public addresses pass between the clusters.
fn nat(scene: &EncryptionScene, destinations: &str, sources: &str) {
    scene.shell("wan", &format!("nft -f - <<END
        table inet nat {{
            chain early {{ type filter hook prerouting priority raw; ip daddr 172.30.0.0/16 drop; ip6 daddr fd30::/16 meta l4proto udp drop; }}
            chain in {{ type nat hook prerouting priority dstnat; {destinations} }}
            chain out {{ type nat hook postrouting priority srcnat; {sources} }}
        }}\nEND"));
}

const PUBLIC_STORES: [Flags<'static>; 2] = [
    Flags {
        apiservers: &["--public-url=https://203.0.113.11:2379"],
        agents: &[],
    },
    Flags {
        apiservers: &["--public-url=https://203.0.113.21:2379"],
        agents: &[],
    },
];

mod full {
    use super::*;

    #[test]
    fn hubble_tells_encrypted_flows_from_plain_ones() {
        if !met(&[Requirement::Hubble]) {
            return;
        }
        let Some(scene) = EncryptionScene::start("flags", &Settings::default()) else {
            return;
        };
        scene.encrypt("");
        let _traffic = [scene.traffic("a2", "b2"), scene.traffic("a2", "a1")];
        let socket = scene.host("a2").data_folder().unwrap().join("hubble.sock");
        let observe = format!(
            "{} observe --server unix://{} --last 200",
            hubble("hubble").unwrap().display(),
            socket.display()
        );
        for (flag, shown, hidden) in [
            ("--encrypted", "pod-b2", "pod-a1"),
            ("--unencrypted", "pod-a1", "pod-b2"),
        ] {
            wait_until(flag, || {
                let flows = scene.shell("a2", &format!("{observe} {flag}"));
                if flows.contains(shown) && !flows.contains(hidden) {
                    Ok(())
                } else {
                    Err(flows)
                }
            });
        }
        assert!(
            scene
                .shell("a2", &format!("{observe} --to-pod shop/pod-b2 -o json"))
                .contains(r#""encrypted":true"#)
        );
    }

    /// Cluster a also encrypts within itself. Where the kernel has WireGuard, its device works with
    /// itself and with the library.
    #[test]
    fn the_kernel_and_the_library_work_with_each_other() {
        let own = Flags {
            apiservers: &["--encryption=true"],
            agents: &[],
        };
        let flags = [
            own,
            Flags {
                apiservers: &[],
                agents: &["--wireguard=user-space"],
            },
        ];
        let Some(mut scene) = EncryptionScene::start(
            "kinds",
            &Settings {
                flags,
                ..Settings::default()
            },
        ) else {
            return;
        };
        scene.fixture.is_secret.store(true, Relaxed);
        let wires = [scene.capture("wan", "b"), scene.capture("a2", "eth0")];
        let within = scene.traffic("a1", "a2");
        scene.encrypt("");
        let traffic = scene.traffic("a2", "b2");
        let has_module = Path::new("/sys/module/wireguard").exists();
        scene.expect_exit(
            "peers a",
            0,
            if has_module {
                "WireGuard (kernel)"
            } else {
                "WireGuard (user space)"
            },
        );
        scene.expect_exit("peers b", 0, "WireGuard (user space)");
        scene.rotate_keys(&traffic);
        scene.assert_drops_forged_packets();
        scene.disturb(&traffic);
        scene.disconnect();
        within.assert_flows();
        assert_eq!(wires.map(Wire::assert_has_no_secret), [false; 2]);
    }

    #[test]
    fn direct_routing_gets_a_tunnel_for_encrypted_nodes() {
        let flags = [Flags {
            apiservers: &[],
            agents: &["--routing=direct"],
        }; 2];
        let Some(mut scene) = EncryptionScene::start(
            "direct",
            &Settings {
                flags,
                ..Settings::default()
            },
        ) else {
            return;
        };
        scene.shell("wan", "for c in 1 2; do for n in 1 2; do
        ip route add 10.$c.$n.0/24 via 172.30.$c.$n; ip route add fd10:$c:$n::/64 via fd30:$c::$n; done; done");
        let wire = scene.capture("wan", "a");
        let traffic = scene.switch_on();
        scene.disturb(&traffic);
        scene.expect_exit("status", 0, "synced WireGuard (");
        scene.switch_off(&traffic);
        scene.encrypt("--encryption on");
        scene.disconnect();
        assert!(wire.assert_has_no_secret());
    }

    #[test]
    fn nodes_without_ipv4_encrypt() {
        let Some(mut scene) = EncryptionScene::start(
            "secret6",
            &Settings {
                has_ipv4: false,
                ..Settings::default()
            },
        ) else {
            return;
        };
        let wire = scene.capture("wan", "a");
        let traffic = scene.switch_on();
        scene.rotate_keys(&traffic);
        scene.disturb(&traffic);
        scene.expect_exit("status", 0, "synced WireGuard (");
        scene.switch_off(&traffic);
        assert!(wire.assert_has_no_secret());
    }

    #[test]
    fn nodes_without_ipv4_use_border_nodes() {
        let settings = Settings {
            has_ipv4: false,
            has_borders: true,
            ..Settings::default()
        };
        let Some(scene) = EncryptionScene::start("borders6", &settings) else {
            return;
        };
        scene.shell(
            "wan",
            "nft 'table inet f { chain f { type filter hook forward priority 0; udp dport != 51873 drop; }; }'",
        );

        let wire = scene.capture("wan", "a");
        scene.encrypt("");
        let traffic = scene.traffic("a2", "b2");
        scene.rotate_keys(&traffic);
        scene.expect_exit("status", 0, "border nodes");
        wire.assert_has_no_secret();
    }

    #[test]
    fn a_key_waits_for_nodes_that_cannot_learn_it() {
        let flags = [
            Flags {
                apiservers: &[],
                agents: &["--key-lifetime=8s"],
            },
            Flags::default(),
        ];
        let Some(scene) = EncryptionScene::start(
            "keys",
            &Settings {
                flags,
                ..Settings::default()
            },
        ) else {
            return;
        };
        let wire = scene.capture("wan", "a");
        scene.encrypt("");
        let traffic = scene.traffic("a2", "b2");
        let at_start = scene.failovers();
        let key = || scene.mesh.status("a").unwrap()["nodes"][1]["publicKey"].to_string();
        let wait_for_a_new_key = || {
            let old = key();
            wait_until("a new key", || {
                traffic.assert_flows();
                key() != old
            });

            // Traffic flows again only after the other agent has moved the node's IP to the new key.
            traffic.assert_flows();
        };
        wait_for_a_new_key();
        scene.signal("b2", "landbridge-agent", Signal::STOP);
        scene.expect_exit(
            "status a",
            3,
            "nodes a1, a2: the next WireGuard key waits for b/b2",
        );
        scene.assert_exit(
            "rotate-keys a --timeout 1s",
            4,
            "a1, a2 will follow when b/b2 have learned the keys",
        );
        traffic.assert_flows();
        let failovers = scene.failovers();
        scene.signal("b2", "landbridge-agent", Signal::CONT);
        wait_for_a_new_key();
        assert_eq!(failovers, at_start, "{}", scene.mesh.log_tails());

        // A removed node keeps its device and its sessions, because its agent does not learn of it.
        scene.signal("b2", "landbridge-agent", Signal::STOP);
        scene
            .mesh
            .b
            .apply(
                "b2.yaml",
                "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}",
            )
            .unwrap();
        wait_until("the node to be removed", || {
            scene.mesh.status("a").unwrap()["nodes"][1]["encryptedPaths"][0]["nodes"] == 1
        });
        let decrypted = scene.capture("a2", "lb_wg");
        scene.traffic("a2", "b1").assert_flows();
        assert!(!decrypted.has([172, 30, 2, 2]));
        assert!(!wire.assert_has_no_secret());
    }

    #[test]
    fn a_switch_looks_at_the_paths_and_agents_of_now() {
        let Some(scene) = EncryptionScene::start("switch", &Settings::default()) else {
            return;
        };
        scene.encrypt("");
        let traffic = scene.traffic("a2", "b2");
        scene.shell(
            "wan",
            "nft 'table inet f { chain f { type filter hook forward priority 0; udp dport 51871 drop; }; }'",
        );
        scene.expect_exit("status a", 3, "cannot reach");
        scene.assert_exit("connect a b --timeout 1s", 1, "allow UDP port 51871");
        scene.switch_off(&traffic);

        scene.shell("wan", "nft delete table inet f");
        scene.signal("b2", "landbridge-agent", Signal::KILL);
        scene.assert_exit(
            "connect a b --encryption on",
            1,
            "node b2 has traffic with cluster a, but its agent does not report",
        );
        traffic.assert_flows();
    }

    /// Each node has a public address that is not on its interface.
    #[test]
    fn nodes_in_two_clouds_meet_at_their_public_addresses() {
        let of_node = |cluster, node| match cluster {
            1 => [
                String::new(),
                format!("{{type: ExternalIP, address: 203.0.113.1{node}}}"),
            ],
            _ => [
                format!("landbridge.io/public-address: '203.0.113.2{node}:40000'"),
                String::new(),
            ],
        };
        let Some(scene) = EncryptionScene::start(
            "clouds",
            &Settings {
                flags: PUBLIC_STORES,
                of_node,
                ..Settings::default()
            },
        ) else {
            return;
        };
        let nodes = [(1, 1), (1, 2), (2, 1), (2, 2)]
            .map(|(c, n)| (format!("203.0.113.{c}{n}"), format!("172.30.{c}.{n}")));
        let inward = nodes.clone().map(|(public, own)| {
            format!(
                "ip daddr {public} udp dport 40000 dnat ip to {own}:51871; ip daddr {public} dnat ip to {own};"
            )
        });
        nat(
            &scene,
            &inward.concat(),
            &nodes
                .map(|(public, own)| format!("ip saddr {own} snat ip to {public};"))
                .concat(),
        );
        let wire = scene.capture("wan", "b");
        scene.assert_exit(
            "connect a b --encryption off --timeout 10s",
            1,
            "across NAT, only --encryption on works",
        );
        scene.encrypt("");
        let traffic = scene.traffic("a2", "b2");
        scene.rotate_keys(&traffic);
        scene.expect_exit("status", 0, "synced WireGuard (");
        scene.expect_exit(
            "why a/shop/pod-a2 203.0.113.22:80",
            0,
            "outside of the mesh",
        );
        assert!(!wire.assert_has_no_secret());
        scene.assert_exit(
            "connect a b --encryption off",
            1,
            "the encryption between a and b is unchanged",
        );
        traffic.assert_flows();
    }

    /// The nodes of b share one address, at which only their store has a port.
    #[test]
    fn a_cluster_in_a_basement_calls_one_that_can_be_reached() {
        let of_node = |cluster, node| {
            [
                String::new(),
                if cluster == 1 {
                    format!("{{type: ExternalIP, address: 203.0.113.1{node}}}")
                } else {
                    String::new()
                },
            ]
        };
        let Some(mut scene) = EncryptionScene::start(
            "basement",
            &Settings {
                flags: PUBLIC_STORES,
                of_node,
                ..Settings::default()
            },
        ) else {
            return;
        };
        let stores = "ip daddr 203.0.113.21 tcp dport 2379 dnat ip to 172.30.2.1; ip daddr 203.0.113.11 tcp dport 2379 dnat ip to 172.30.1.1;";
        let outward = "ip saddr 172.30.2.0/24 snat ip to 203.0.113.21 random; ip saddr 172.30.1.1 snat ip to 203.0.113.11; ip saddr 172.30.1.2 snat ip to 203.0.113.12;";
        nat(&scene, stores, outward);
        scene.assert_exit(
            "connect a b --timeout 10s",
            1,
            "node b2 gets no WireGuard handshake from a1 at 172.30.1.1:51871 or 203.0.113.11:51871",
        );
        scene.shell(
            "wan",
            "for n in 1 2; do nft add rule inet nat in ip daddr 203.0.113.1$n dnat ip to 172.30.1.$n; done",
        );
        let wire = scene.capture("wan", "b");
        scene.encrypt("");
        let traffic = [scene.traffic("a2", "b2"), scene.traffic("b1", "a2")];
        let failovers = scene.failovers();
        scene.rotate_keys(&traffic[0]);
        assert_eq!(scene.failovers(), failovers);
        scene.disturb(&traffic[0]);
        traffic[1].assert_flows();
        scene.expect_exit("status", 0, "synced WireGuard (");
        assert!(!wire.assert_has_no_secret());
    }
}

mod guest {
    use super::*;

    /// Runs in virtual machines, because their kernels have Geneve.
    #[test]
    fn geneve_replaces_vxlan_with_and_without_encryption() {
        let flags = [
            Flags {
                apiservers: &[],
                agents: &["--tunnel-protocol=geneve"],
            },
            Flags::default(),
        ];
        let Some(mut scene) = EncryptionScene::start(
            "geneve",
            &Settings {
                flags,
                ..Settings::default()
            },
        ) else {
            return;
        };
        scene.expect_exit(
            "connect a b --dry-run",
            1,
            "the tunnels of cluster a use Geneve, but those of b use VXLAN",
        );
        scene
            .mesh
            .b
            .set_agent_env("LANDBRIDGE_AGENT_TUNNEL_PROTOCOL", "geneve");
        (0..2).for_each(|node| scene.mesh.b.restart_agent(node).unwrap());
        scene.expect_exit("connect a b --dry-run", 0, "can be connected");
        let (wire, tunnels) = (scene.capture("wan", "a"), scene.capture("b2", "eth0"));
        let traffic = scene.switch_on();
        assert!(
            tunnels.has([0, 0, 0x65, 0x58]),
            "Geneve without options, with Ethernet inside"
        );
        let interface =
            |scene: &EncryptionScene| scene.shell("a2", "ip -oneline link show lb_vxlan");
        let before = interface(&scene);
        scene.mesh.a.restart_agent(1).unwrap();
        traffic.assert_flows();
        assert_eq!(interface(&scene), before, "a restart keeps it");
        assert!(wire.assert_has_no_secret());
    }
}
