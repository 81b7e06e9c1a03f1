//! XDP on virtio-net, and pacing with `fq`. It runs in a virtual machine, and prints what it saw.

use std::io::{self, Read as _};
use std::net::{IpAddr, TcpListener};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use landbridge_demo::check_fair_queue_repair;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, Lab};

use super::{Edge, XDP_AND_DSR, run};
use crate::datapath::fixture::{connect, echo_server, exchange};

/// Bytes of the stream that is measured, and before it.
const MEASURED: u64 = 5_000_000;
const WARM_UP: u64 = 1_000_000;

/// Replaces the cable of node a3 by the one between the two cards of the machine.
fn connect_by_virtio(lab: &Lab) {
    let (node, switch) = (lab.host("a3").unwrap(), lab.host("a").unwrap());
    let ([v4, v6], [router, router6]) = (
        node.addresses().unwrap(),
        lab.cluster("a").unwrap().router(),
    );
    run(&node, "ip link delete eth0");
    let [one, other] = [&node, &switch].map(|host| host.namespace_path().display().to_string());
    let script = format!(
        "modprobe virtio_net; ip link set eth0 netns {one}; ip link set eth1 netns {other}"
    );
    assert!(
        Command::new("sh")
            .args(["-ec", &script])
            .status()
            .unwrap()
            .success()
    );
    run(&switch, "ip link set eth1 master br0 up");
    run(
        &node,
        &format!(
            "ip address add {v4}/24 dev eth0; ip address add {v6}/64 dev eth0 nodad; ip link set eth0 up
         ip route add default via {router}; ip route add default via {router6}"
        ),
    );
}

/// Returns the rate of a stream in Mbit/s, and the median round trip of another connection of the sender meanwhile.
fn measure(sender: &Host, (receiver, address): (&Host, IpAddr)) -> (f64, Duration) {
    let listener = receiver
        .inside(|| TcpListener::bind((address, 0)))
        .unwrap()
        .unwrap();
    let mut bulk = connect(sender, listener.local_addr().unwrap()).unwrap();
    let mut probe = connect(sender, echo_server(receiver, address)).unwrap();
    let (stream, _) = listener.accept().unwrap();
    let receive = |len| {
        assert_eq!(
            io::copy(&mut (&stream).take(len), &mut io::sink()).unwrap(),
            len
        );
    };
    thread::scope(|scope| {
        scope.spawn(|| io::copy(&mut io::repeat(7).take(WARM_UP + MEASURED), &mut bulk).unwrap());
        receive(WARM_UP);
        let start = Instant::now();
        let time = scope.spawn(move || {
            receive(MEASURED);
            start.elapsed()
        });
        let mut round_trips = Vec::new();
        while !time.is_finished() {
            let sent = Instant::now();
            exchange(&mut probe, 1);
            round_trips.push(sent.elapsed());
            thread::sleep(Duration::from_millis(100));
        }
        round_trips.sort();
        (
            f64::from(u32::try_from(MEASURED).unwrap()) * 8e-6 / time.join().unwrap().as_secs_f64(),
            round_trips[round_trips.len() / 2],
        )
    })
}

#[test]
fn virtio_net_has_xdp_and_pods_are_paced() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Sctp,
    ]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let demo = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/demo/.");
    assert!(
        Command::new("cp")
            .args(["-r", demo])
            .arg(folder.path())
            .status()
            .unwrap()
            .success()
    );
    for file in
        ["a/pods/client-a1.yaml", "b/pods/client-b1.yaml"].map(|name| folder.path().join(name))
    {
        let limited = "metadata:\n  annotations: {kubernetes.io/egress-bandwidth: 10M}\n";
        fs::write(
            &file,
            fs::read_to_string(&file)
                .unwrap()
                .replace("metadata:\n", limited),
        )
        .unwrap();
    }
    let flags = [&XDP_AND_DSR[..], &["--bandwidth-manager"]].concat();
    let edge = Edge::start("virtio", Some(folder.path()), [&flags, &[]], |lab| {
        connect_by_virtio(lab);
        run(
            &lab.host("a2").unwrap(),
            "tc qdisc add dev eth0 root handle 1: pfifo",
        );
    });
    edge.expect_direct(&[("web-a1", true), ("web-a2", true)]);
    edge.wait_for_status("XDP on virtio-net", |status| {
        status["nodes"][2]["edge"]["acceleratedPackets"].as_u64() > Some(0)
    });
    let table = edge.clusterctl(&["status", "a"], 0);
    println!("{table}");
    assert!(
        table.contains("pacing")
            && table
                .contains("token bucket (another program has set the queueing discipline pfifo)")
    );

    edge.connect_clusters("on");
    check_fair_queue_repair(&edge.mesh.lab.host("a1").unwrap()).unwrap();

    let (a, b) = (&edge.mesh.a, &edge.mesh.b);
    let [paced, limited, near, far] = [
        a.pod("client-a1"),
        b.pod("client-b1"),
        a.pod("web-a2"),
        b.pod("web-b2"),
    ]
    .map(Result::unwrap);
    for (way, to) in [
        ("tunnel", (near.host(), near.address())),
        ("encrypted", (far.host(), far.address())),
        ("masqueraded", (&edge.wan, edge.client()[0])),
    ] {
        let (rate, delay) = measure(paced.host(), to);
        println!("pacing, {way}: {rate:.2} Mbit/s, round trip {delay:.1?}");
        assert!((9.5..=10.5).contains(&rate));
    }
    let (rate, delay) = measure(limited.host(), (far.host(), far.address()));
    println!("token bucket, tunnel: {rate:.2} Mbit/s, round trip {delay:.1?}");
    assert_eq!(
        edge.mesh.dropped_packets("a", 162).unwrap(),
        0,
        "TCP slows down without a loss"
    );
}
