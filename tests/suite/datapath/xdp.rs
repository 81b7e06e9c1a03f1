//! XDP beside tc, and the other programs for traffic with the outside.

use std::net::IpAddr;
use std::time::Duration;

use landbridge_bpf_loader::maps::{
    Address, Backend, CidrKey, Direction, IpcacheEntry, NodeConfig, NodeNumber, PrefilterKey,
    Reason, ServiceKey, ServiceSettings, Uplink,
};
use landbridge_bpf_loader::{Build, Datapath, Trial, XdpRefusal};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, try_wait_until};

use super::fixture::{
    Mesh, Routing, SIZES, arrives, identity_of, ip, is_lost, one_node, options, udp, wait_until,
};
use super::masquerade::world;
use super::packets::{self, ACK, DONT_FRAGMENT, FIN, Ip, MORE, SYN, TCP, UDP, checksum};
use super::trial;

const PORT: u16 = 30_080;
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 0xa1];
/// Pods that node b does not have, so that nothing answers.
const BACKENDS: [&str; 2] = ["10.2.1.99", "fd10:2:1::99"];

fn start(stem: &str, routing: Routing) -> Mesh {
    let mut mesh = Mesh::start_with(stem, 1, routing, |host, options| {
        let [masquerade, masquerade6] =
            host.node_addresses().unwrap().underlay().map(Address::from);
        options.config.uplinks = Uplink {
            masquerade,
            masquerade6,
            interface: 0,
        }
        .alone();
        options.uplink_interfaces = vec!["eth0".to_owned()];
        if host.name() == "a1" {
            options.config.flags |= NodeConfig::XDP;
            ip(host, "link set eth0 address 02:00:00:00:00:a1\n");
        }
    });
    mesh.lab.allow_xdp("a").unwrap();
    assert_eq!(mesh.a.datapath.xdp(), &[("eth0".to_owned(), Ok(()))]);
    // So the tunnels of the kernel have their checksums, too.
    assert!(
        mesh.a
            .host
            .run("ethtool", ["-K", "eth0", "tx", "off"])
            .unwrap()
            .status
            .success()
    );
    let own = mesh.a.host.node_addresses().unwrap().underlay();
    mesh.a
        .datapath
        .set_tunnel_sources(own.map(Address::from))
        .unwrap();
    mesh
}

/// With the programs of drills, XDP leaves all packets to tc.
fn use_xdp(mesh: &mut Mesh, is_used: bool) {
    let (host, datapath) = (&mesh.a.host, &mut mesh.a.datapath);
    host.inside(|| {
        if is_used {
            datapath.detach_faults()
        } else {
            datapath.attach_faults()
        }
    })
    .unwrap()
    .unwrap();
}

/// The frames of a client, from the port `first` on. XDP takes the first [`PLAIN`] of them.
fn frames(family: usize, node: IpAddr, first: u16) -> Vec<Vec<u8>> {
    let [tcp, udp] = [TCP, UDP].map(|protocol| Ip::new(world()[family], node, protocol));
    let frames = [
        tcp.frame(&packets::tcp(first, PORT, SYN, b"")),
        tcp.frame(&packets::tcp(first, PORT, ACK, b"odd")),
        Ip {
            fragment: DONT_FRAGMENT,
            ..tcp
        }
        .frame(&packets::tcp(first, PORT, ACK, &[0xff; 1360])),
        tcp.frame(&packets::tcp(first + 1, PORT, ACK, b"without a SYN")),
        tcp.frame(&packets::tcp(first, PORT, ACK | FIN, b"")),
        udp.frame(&packets::udp(first, PORT, b"")),
        Ip { ttl: 3, ..udp }.frame(&packets::udp(first + 1, PORT, &[0x5a; 1001])),
        Ip { options: 2, ..udp }.frame(&packets::udp(first + 2, PORT, b"options")),
        Ip {
            fragment: MORE,
            ..udp
        }
        .frame(&packets::udp(first + 3, PORT, &[1; 16])),
        Ip { fragment: 3, ..udp }.frame(&[2; 16]),
        // None of these is forwarded.
        Ip { ttl: 1, ..udp }.frame(&packets::udp(first + 4, PORT, b"")),
        tcp.frame(&packets::tcp(first + 5, PORT, SYN | ACK, b"")),
        tcp.frame(&packets::tcp(first, PORT + 1, SYN, b"")),
    ];
    frames
        .into_iter()
        .map(|frame| [&MAC, &frame[6..]].concat())
        .collect()
}
const PLAIN: u64 = 7;
const FORWARDED: usize = 10;

/// Leaves out what may differ: the MAC addresses unless they name a backend, and the IP ID and source port of a tunnel.
fn essence(frame: &[u8]) -> Option<Vec<u8>> {
    let (is_ipv4, packet) = (frame[12..14] == [8, 0], &frame[14..]);
    let (protocol, addresses, payload) = if is_ipv4 {
        (packet[9], &packet[12..20], &packet[20..])
    } else {
        (*packet.get(6)?, packet.get(8..40)?, &packet[40..])
    };
    if protocol != UDP || payload.get(2..4) != Some(&8472_u16.to_be_bytes()) {
        let [v4, v6] = BACKENDS.map(|text| Address::from(text.parse::<IpAddr>().unwrap()).0);
        return (addresses.ends_with(&v4[12..]) || addresses.ends_with(&v6))
            .then(|| packet.to_vec());
    }
    let len = u16::try_from(payload.len()).unwrap().to_be_bytes();
    let covered = if is_ipv4 {
        packet[..20].to_vec()
    } else {
        [addresses, &[0, UDP], &len, payload].concat()
    };
    assert_eq!(
        (checksum(&covered), &payload[4..6]),
        (0, &len[..]),
        "{frame:02x?}"
    );
    let (header, inner) = payload[8..].split_at(8);
    Some(
        [
            addresses,
            header,
            if header[6] == 255 {
                inner
            } else {
                &inner[12..]
            },
        ]
        .concat(),
    )
}

/// Returns what arrives at node b, and how many packets XDP has forwarded.
fn forwarded(mesh: &Mesh, frames: &[Vec<u8>]) -> (Vec<Vec<u8>>, u64) {
    let (wan, file) = (
        mesh.lab.host("wan").unwrap(),
        mesh.lab.data().join("b.pcap"),
    );
    let accelerated = || mesh.a.packets(Reason::ACCELERATED, Direction::Egress);
    let (before, capture) = (accelerated(), mesh.b.host.capture("eth0", &file).unwrap());
    wan.send_frames("a", frames).unwrap();
    let seen = || {
        Some(
            landbridge_lab::frames(&file)
                .ok()?
                .iter()
                .filter_map(|frame| essence(frame))
                .collect::<Vec<_>>(),
        )
    };
    // The caller says which ones are missing.
    let _ = try_wait_until("the packets", Duration::from_secs(30), || {
        seen().is_some_and(|seen| seen.len() >= FORWARDED)
    });
    capture.stop().unwrap();
    let mut seen = seen().unwrap();
    seen.sort();
    (seen, accelerated() - before)
}

fn compare_with_tc(stem: &str, routing: Routing) {
    let mut mesh = start(stem, routing);
    let (wan, nodes) = (
        mesh.lab.host("wan").unwrap(),
        mesh.a.host.node_addresses().unwrap().underlay(),
    );
    let others = mesh.b.host.node_addresses().unwrap().underlay();
    ip(
        &mesh.b.host,
        &BACKENDS
            .map(|address| format!("route add blackhole {address}\n"))
            .concat(),
    );
    let mut first = 40_000;
    for case in 0..8 {
        let (family, has_dsr, underlay) = (case & 1, u8::from(case & 2 != 0), case >> 2);
        mesh.a.set_underlay(others[underlay], 2);
        let address = Address::from(BACKENDS[family].parse::<IpAddr>().unwrap());
        mesh.a
            .datapath
            .ipcache()
            .upsert(
                &address,
                &IpcacheEntry {
                    identity: identity_of(2, 300),
                    node: NodeNumber(1),
                },
            )
            .unwrap();
        for protocol in [TCP, UDP] {
            let every_node = [ServiceKey::NODE_PORT, ServiceKey::NODE_PORT6][family];
            let key = ServiceKey {
                address: every_node,
                port: PORT.to_be_bytes(),
                protocol,
                scope: ServiceKey::EXTERNAL,
            };
            let backend = Backend {
                has_dsr,
                ..Backend::new(address, 8080_u16.to_be_bytes(), 2)
            };
            mesh.a
                .datapath
                .services()
                .set(key, ServiceSettings::default(), &[backend])
                .unwrap();
        }
        // XDP needs the address of the next hop.
        for (node, router) in nodes.into_iter().zip(world()) {
            assert!(arrives(&udp(&mesh.a.host, node), &udp(&wan, router)));
        }
        // Either one starts the connections, and the other one continues them.
        for starts_in_xdp in [true, false] {
            first += 10;
            let frames = frames(family, nodes[family], first);
            let [(one, by_one), (other, by_other)] =
                [starts_in_xdp, !starts_in_xdp].map(|is_xdp| {
                    use_xdp(&mut mesh, is_xdp);
                    forwarded(&mesh, &frames)
                });
            let case = format!(
                "IP family {family}, DSR {has_dsr}, underlay {underlay}, XDP first: {starts_in_xdp}"
            );
            assert_eq!(
                (one.len(), by_one.max(by_other), by_one.min(by_other)),
                (FORWARDED, PLAIN, 0),
                "{case}: {}",
                mesh.a.drops()
            );
            let difference = one.iter().zip(&other).find(|(one, other)| one != other);
            assert!(one == other, "{case}: {difference:02x?}");
        }
    }
}

#[test]
fn xdp_and_tc_send_the_same_packets_into_tunnels() {
    if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        compare_with_tc("xdp", Routing::Overlay);
    }
}

#[test]
fn xdp_and_tc_send_the_same_packets_with_direct_routing() {
    if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        compare_with_tc("xdpd", Routing::Direct);
    }
}

#[test]
fn both_hooks_drop_the_sources_of_the_prefilter() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = start("prefilter", Routing::Overlay);
    let (wan, nodes) = (
        mesh.lab.host("wan").unwrap(),
        mesh.a.host.node_addresses().unwrap().underlay(),
    );
    let mut prefilter = mesh.a.datapath.take_prefilter().unwrap();
    let sockets =
        [0, 1].map(|family| (udp(&wan, world()[family]), udp(&mesh.a.host, nodes[family])));
    // The first one is 0.0.0.0/0, and the second one `::/0`. Neither drops the other family.
    let all = [(96, Address::from_ipv4([0; 4])), (0, Address::default())];
    for (family, (prefix_len, address)) in all.into_iter().enumerate() {
        let key = [PrefilterKey::new(CidrKey {
            prefix_len,
            address,
        })];
        for is_xdp in [true, false] {
            use_xdp(&mut mesh, is_xdp);
            let before = mesh.a.packets(Reason::PREFILTERED, Direction::Ingress);
            prefilter.insert(&key).unwrap();
            wait_until("the flow to be dropped", || {
                is_lost(&udp(&wan, world()[family]), &sockets[family].1)
            });
            wait_until("the count", || {
                mesh.a.packets(Reason::PREFILTERED, Direction::Ingress) > before
            });
            assert!(arrives(&sockets[1 - family].0, &sockets[1 - family].1));
            prefilter.remove(&key).unwrap();
        }
    }
}

#[test]
fn an_interface_that_does_not_fit_is_named_and_left_alone() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, node) = one_node("noxdp");
    ip(
        &node,
        "link add taken type veth peer name free\nlink add bridge0 type bridge\n",
    );
    let mut other = Trial::load(Build::Trial(None), trial::config(), &SIZES).unwrap();
    node.inside(|| other.attach_xdp("xdp_bounce", "taken"))
        .unwrap()
        .unwrap();
    let program = |host: &Host, name: &str| {
        let text = String::from_utf8(
            host.run("ip", ["link", "show", "dev", name])
                .unwrap()
                .stdout,
        )
        .unwrap();
        text.split_once("prog/xdp").map(|(_, rest)| rest.to_owned())
    };
    let (before, mut options) = (program(&node, "taken"), options(&node, 1));
    options.uplink_interfaces = ["taken", "bridge0", "free"].map(str::to_owned).into();
    options.config.flags |= NodeConfig::XDP;
    let datapath = node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    let states: Vec<_> = datapath
        .xdp()
        .iter()
        .map(|(_, state)| state.clone())
        .collect();
    assert_eq!(
        states,
        [Err(XdpRefusal::Taken), Err(XdpRefusal::Unsupported), Ok(())]
    );
    drop(datapath);
    assert!(
        program(&node, "free").is_some(),
        "it stays without the agent"
    );

    options.config.flags &= !NodeConfig::XDP;
    let _datapath = node.inside(|| Datapath::open(&options)).unwrap().unwrap();
    assert!(
        before.is_some() && program(&node, "taken") == before && program(&node, "free").is_none()
    );
}

/// Without `fq`, packets leave at once. The horizon limits them nevertheless.
#[test]
fn a_paced_pod_cannot_send_more_than_its_rate() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("paced", 2);
    let pod = mesh.a.pods[0].clone();
    // A datagram takes 100 s at this rate.
    mesh.a
        .host
        .inside(|| mesh.a.datapath.pace_endpoint(&pod.interface, 4))
        .unwrap()
        .unwrap();
    let sender = udp(&pod.host, pod.address);
    let [near, far] = [&mesh.a.pods[1], &mesh.b.pods[0]].map(|pod| udp(&pod.host, pod.address));
    assert!(arrives(&sender, &far) && is_lost(&sender, &far));
    assert_eq!(mesh.a.packets(Reason::PACING_HORIZON, Direction::Egress), 1);
    assert!(arrives(&sender, &near) && arrives(&far, &sender));
}
