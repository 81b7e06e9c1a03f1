//! Traffic between pods and hosts outside of the mesh, and packets to unused addresses.

use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use landbridge_kvstore_schema::{LandbridgeRecord, Protocol, ServiceCidrs};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, wait_until};

use crate::world::{World, v4};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The router of the lab, outside of the mesh.
pub(crate) const OUTSIDE: &str = "172.30.1.254";

/// A rule of kube-proxy and firewalld.
pub(crate) const DROP_INVALID: &str =
    "iptables-nft -A FORWARD -m conntrack --ctstate INVALID -j DROP";

pub(crate) fn sh(host: &Host, line: &str) {
    host.shell(line).unwrap();
}

/// Connects to a server, which returns the address that it sees.
pub(crate) fn source_seen(client: &Host, server: &Host, address: IpAddr) -> Option<IpAddr> {
    let listener = server
        .inside(|| TcpListener::bind((address, 0)))
        .unwrap()
        .unwrap();
    let to = listener.local_addr().unwrap();
    let mut stream = client
        .inside(|| TcpStream::connect_timeout(&to, TIMEOUT))
        .unwrap()
        .ok()?;
    let (mut accepted, from) = listener.accept().unwrap();
    // Enough packets for a firewall that tracks connections.
    for _ in 0..3 {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        std::io::Write::write_all(&mut accepted, b"x").unwrap();
        stream.read_exact(&mut [0]).ok()?;
        std::io::Write::write_all(&mut stream, b"y").unwrap();
        accepted.read_exact(&mut [0]).ok()?;
    }
    Some(from.ip())
}

#[test]
fn pods_reach_other_nodes_and_the_world_under_the_address_of_their_node() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
        Requirement::Firewall,
    ]) {
        return;
    }
    let world = World::start("sources");
    let (mut one, _two) = (world.start_agent("a1"), world.start_agent("a2"));
    world.add_pod(&one, "a1p1");
    let (pod, node, other, wan) = (
        world.host("a1p1"),
        world.host("a1"),
        world.host("a2"),
        world.host("wan"),
    );
    let (own, there) = (node.addresses().unwrap()[0], other.addresses().unwrap()[0]);
    let outside = v4(OUTSIDE).into();
    wait_until("the first connection", || {
        source_seen(&pod, &wan, outside) == Some(own)
    });
    assert_eq!(source_seen(&pod, &other, there), Some(own));

    // The metadata service of a cloud is behind the firewall, so both directions have to pass it.
    sh(&wan, "ip address add 169.254.169.254/32 dev lo");
    sh(&node, DROP_INVALID);
    assert_eq!(
        source_seen(&pod, &wan, v4("169.254.169.254").into()),
        Some(own)
    );

    // As Docker does.
    sh(
        &node,
        "iptables-nft -P FORWARD DROP; iptables-legacy -P FORWARD DROP",
    );
    assert_eq!(source_seen(&pod, &wan, outside), Some(own));
    assert_eq!(source_seen(&pod, &other, there), Some(own));

    sh(
        &node,
        "iptables-nft -A INPUT -j ACCEPT; iptables-nft -P INPUT DROP",
    );
    // firewalld and the images of some clouds accept by policy, and reject in their last rule.
    sh(
        &node,
        "iptables-nft -t security -A INPUT -j ACCEPT; iptables-nft -t security -A INPUT -m comment --comment last -j DROP",
    );
    for (table, last) in [("rejects", "reject"), ("harmless", "tcp dport 23 drop")] {
        sh(
            &node,
            &format!(
                "nft 'table inet {table} {{ chain in {{ type filter hook input priority 0; meta length > 0 accept; {last}; }}; }}'"
            ),
        );
    }
    one.process.restart().unwrap();
    one.until_ready();
    let log = one.process.log();
    for chain in ["filter INPUT", "security INPUT", "rejects in"] {
        assert!(
            log.contains(&format!(
                r#"UDP port 8472 from other nodes chain="{chain}""#
            )),
            "{chain}: {log}"
        );
    }
    assert!(
        log.contains("rules of iptables-legacy") && !log.contains("harmless"),
        "{log}"
    );
}

#[test]
fn a_node_takes_a_new_pod_cidr_when_its_last_pod_is_gone() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("new-cidr");
    let mut agent = world.start_agent("a1");
    assert_eq!(world.add_pod(&agent, "a1p1"), v4("10.1.1.3"));
    world.publish_node("a1", "10.1.7.0/24");
    world.publish_pod("a1p2");
    // As after a reboot: the kubelet asks at once.
    agent.process.restart().unwrap();
    agent.until_ready();
    let refused = agent.cni(&world, "ADD", "a1p2").unwrap_err();
    assert!(agent.process.log().contains("drain the node"));
    assert_eq!(refused["code"], 11, "{refused}");
    agent.cni(&world, "DEL", "a1p1").unwrap();
    agent.until_set_up_again(1);
    assert_eq!(world.add_pod(&agent, "a1p1"), v4("10.1.7.3"));
}

#[test]
fn a_path_that_forwards_only_smaller_packets_is_reported() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("path-mtu");
    let (_one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    let limit = || {
        let report = crate::mesh::report(&world, "a1")?;
        report
            .paths
            .values()
            .next()?
            .values()
            .next()
            .map(|path| path.mtu)
    };
    wait_until("the first report", || limit() == Some(0));
    // Longer packets get lost on the way to the node.
    sh(&two.node, "ip link set eth0 mtu 1400");
    let found = wait_until("the limit to be found", || limit().filter(|mtu| *mtu > 0));
    // An Ethernet interface accepts 4 bytes more, for a VLAN.
    assert!((1340..=1354).contains(&found), "{found}");
    two.until_set_up_again(1);
    sh(&two.node, "ip link set eth0 mtu 1500");
    wait_until("its end to be noticed", || limit() == Some(0));
}

#[test]
fn tcp_adapts_to_a_path_that_fragments() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("narrow");
    let (there, wan) = (world.address("a2"), world.host("wan"));
    sh(
        &world.host("a1"),
        &format!(
            "sysctl -w net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0; ip route add {there} via {OUTSIDE}"
        ),
    );
    sh(
        &wan,
        &format!(
            "ip route add {there} $(ip route get {there} | grep -o 'dev [^ ]*') mtu lock 1400"
        ),
    );
    let (one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    world.add_pod(&one, "a1p1");
    let server = world.add_pod(&two, "a2p1");
    wait_until("the route to get the limit", || {
        (1342..=1350).any(|mtu| one.routes().contains(&format!("mtu {mtu}")))
    });

    let listener = world
        .host("a2p1")
        .inside(|| TcpListener::bind((server, 0)))
        .unwrap()
        .unwrap();
    let fragmented = || {
        let counters =
            String::from_utf8(wan.run("nstat", ["-asz", "IpFragOKs"]).unwrap().stdout).unwrap();
        counters
            .split_whitespace()
            .nth(2)
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };
    for client in ["a1p1", "a1"] {
        let before = fragmented();
        let to = listener.local_addr().unwrap();
        let mut stream = world
            .host(client)
            .inside(|| TcpStream::connect_timeout(&to, TIMEOUT))
            .unwrap()
            .unwrap();
        let sender = std::thread::spawn(move || {
            std::io::Write::write_all(&mut stream, &vec![0; 1 << 20]).unwrap();
        });
        let (mut accepted, _) = listener.accept().unwrap();
        accepted.set_read_timeout(Some(10 * TIMEOUT)).unwrap();
        assert_eq!(
            std::io::copy(&mut accepted, &mut std::io::sink()).unwrap(),
            1 << 20
        );
        sender.join().unwrap();
        assert_eq!(fragmented(), before, "{client}");
    }
}

#[test]
fn the_mtu_flag_applies_to_pods_and_to_routes_of_the_node() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("set-mtu");
    let agent = world.start_agent_with("a1", &["--mtu", "1300"]);
    world.add_pod(&agent, "a1p1");
    // The tunnel needs 50 bytes.
    sh(&world.host("a1p1"), "ip link show eth0 | grep 'mtu 1250 '");
    wait_until("the route to the other node", || {
        agent.routes().contains("src 10.1.1.1 mtu 1250")
    });
}

#[test]
fn unused_addresses_are_refused_at_once() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("unused");
    let agent = world.start_agent("a1");
    let pod = world.add_pod(&agent, "a1p1");
    let cidrs = ServiceCidrs {
        load_balancer_pool: Vec::new(),
        cidrs: vec!["10.96.0.0/16".parse().unwrap()],
    };
    world.put(&ServiceCidrs::key().to_string(), cidrs.encode());
    let connect = |host: &str, address: Ipv4Addr| {
        let to = SocketAddr::from((address, 80));
        let connected = world
            .host(host)
            .inside(|| TcpStream::connect_timeout(&to, TIMEOUT))
            .unwrap();
        connected.unwrap_err().kind()
    };
    wait_until("the service CIDR to be known", || {
        connect("a1p1", v4("10.96.7.7")) == std::io::ErrorKind::ConnectionRefused
    });
    // Packets of the node itself do not leave either. The router would receive them.
    let (node, wan) = (world.host("a1"), world.host("wan"));
    sh(&wan, "ip address add 10.96.7.7/32 dev lo");
    assert!(!node.reaches(v4("10.96.7.7").into()).unwrap());
    // An address of this node that no pod has.
    assert_eq!(
        connect("a1", v4("10.1.1.77")),
        std::io::ErrorKind::HostUnreachable
    );
    assert_eq!(
        connect("a1p1", v4("10.1.1.77")),
        std::io::ErrorKind::HostUnreachable
    );
    // With direct routing, such packets come from the router.
    sh(
        &wan,
        &format!("ip route add 10.1.1.77 via {}", world.address("a1")),
    );
    assert_eq!(
        connect("wan", v4("10.1.1.77")),
        std::io::ErrorKind::HostUnreachable
    );
    assert_eq!(pod, v4("10.1.1.3"));
}

#[test]
fn a_virtual_address_of_the_node_leads_to_its_services() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("virtual");
    let agent = world.start_agent("a1");
    let pod = world.add_pod(&agent, "a1p1");
    world.publish_host_ports("a1p1", &[(Protocol::Tcp, 80)]);
    crate::sockets::serve(&world.host("a1p1"), pod, "here");
    let node = world.host("a1");
    let is_reached = || {
        let line = "exec 3<>/dev/tcp/172.30.1.100/80 && echo -n '?' >&3 && timeout 1 head -c 4 <&3";
        world
            .host("wan")
            .run("timeout", ["2", "bash", "-c", line])
            .unwrap()
            .stdout
            == b"here"
    };
    // As keepalived and kube-vip do.
    sh(&node, "ip address add 172.30.1.100/32 dev eth0");
    wait_until("the virtual address to be used", is_reached);
    sh(&node, "ip address del 172.30.1.100/32 dev eth0");
    wait_until("the virtual address to be forgotten", || !is_reached());
}

#[test]
fn load_balancers_and_tools_get_the_responses_of_kube_proxy() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("proxy-ports");
    let _agent = world.start_agent_with("a1", &["--kube-proxy-ports"]);
    let (node, wan) = (world.host("a1"), world.host("wan"));
    let get = |client: &Host, address: IpAddr, path: &str| {
        let port = if path == "/healthz" { 10_256 } else { 10_249 };
        let line = format!(
            "exec 3<>/dev/tcp/{address}/{port}; printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3"
        );
        String::from_utf8(
            client
                .run("timeout", ["5", "bash", "-c", &line])
                .unwrap()
                .stdout,
        )
        .unwrap()
    };
    let own = node.addresses().unwrap()[0];
    wait_until("the maps to be written", || {
        get(&wan, own, "/healthz").contains("200 OK")
    });
    assert!(get(&node, v4("127.0.0.1").into(), "/healthz").contains("\"lastUpdated\""));
    assert!(get(&node, v4("127.0.0.1").into(), "/proxyMode").contains("200 OK"));
    assert_eq!(get(&wan, own, "/proxyMode"), "", "only for the node itself");
}
