//! Fragmented datagrams.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use landbridge_bpf_loader::maps::{Direction, PeerKind, PolicyVerdict, Reason};
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{Mesh, Pod, Routing, is_lost, send_large, udp, wait_until};
use super::packets::{self, Ip, MORE};

/// Three fragments.
const LEN: usize = 4_000;
const UDP: u8 = 17;

fn both(pod: &Pod) -> [IpAddr; 2] {
    [pod.address.into(), pod.address6.into()]
}

#[test]
fn fragmented_datagrams_follow_the_policy_for_their_ports() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("pieces", 2);
    let (client, server, neighbour) = (
        mesh.a.pods[0].clone(),
        mesh.b.pods[0].clone(),
        mesh.a.pods[1].clone(),
    );
    for (from, far, near) in both(&client)
        .into_iter()
        .zip(both(&server))
        .zip(both(&neighbour))
        .map(|((a, b), c)| (a, b, c))
    {
        let from = udp(&client.host, from);
        let (far, near) = (udp(&server.host, far), udp(&neighbour.host, near));
        assert!(
            send_large(&from, &far, LEN),
            "a: {}; b: {}",
            mesh.a.drops(),
            mesh.b.drops()
        );
        assert!(
            send_large(&far, &from, LEN),
            "a: {}; b: {}",
            mesh.a.drops(),
            mesh.b.drops()
        );
        assert!(send_large(&from, &near, LEN), "{}", mesh.a.drops());
    }
    for (from, to) in both(&client).into_iter().zip(both(&server)) {
        let (from, to) = (udp(&client.host, from), udp(&server.host, to));
        let other = udp(&server.host, to.local_addr().unwrap().ip());
        let port = to.local_addr().unwrap().port();
        mesh.b.enforce(
            0,
            Direction::Ingress,
            &[(
                PeerKind::Identity,
                client.identity,
                UDP,
                port,
                PolicyVerdict::Allow,
            )],
        );
        assert!(send_large(&from, &to, LEN), "{}", mesh.b.drops());
        let denied = || mesh.b.packets(Reason::POLICY_DENIED, Direction::Ingress);
        let before = denied();
        from.send_to(&[0; LEN], other.local_addr().unwrap())
            .unwrap();
        wait_until("all fragments are dropped", || denied() == before + 3);
        assert!(is_lost(&from, &other));
    }
    assert_eq!(mesh.a.drops(), "");
}

/// The frames of a datagram with `LEN` bytes of `content`, which also is its identification.
fn fragments(from: IpAddr, to: SocketAddr, content: u8) -> Vec<Vec<u8>> {
    const PIECE: usize = 1200;
    let whole = Ip::new(from, to.ip(), UDP);
    let packet = whole.packet(&packets::udp(40_000, to.port(), &[content; LEN]));
    let pieces = packet[packet.len() - LEN - 8..].chunks(PIECE).enumerate();
    let frames = pieces.map(|(index, piece)| {
        let more = if piece.len() == PIECE { MORE } else { 0 };
        let fragment = u16::try_from(index * PIECE / 8).unwrap() | more;
        let mut frame = Ip {
            fragment,
            ..Ip::new(from, to.ip(), UDP)
        }
        .frame(piece);
        if from.is_ipv4() {
            (frame[18], frame[24], frame[25]) = (content, 0, 0);
            let sum = packets::checksum(&frame[14..34]);
            frame[24..26].copy_from_slice(&sum.to_be_bytes());
        } else {
            frame[58] = content;
        }
        // A bridge forwards it to all hosts.
        frame[..12].copy_from_slice(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2, 0, 0, 0, 0, 9]);
        frame
    });
    frames.collect()
}

/// Sends datagrams from `source` to the first pod of `b`, each with its four fragments in another order.
fn expect_any_order(mesh: &mut Mesh, source: &Pod, send: impl Fn(&[u8])) {
    let server = mesh.b.pods[0].clone();
    for (from, to) in both(source).into_iter().zip(both(&server)) {
        let (allowed, denied) = (udp(&server.host, to), udp(&server.host, to));
        let address = |socket: &UdpSocket| socket.local_addr().unwrap();
        let rule = (
            PeerKind::Identity,
            source.identity,
            UDP,
            address(&allowed).port(),
            PolicyVerdict::Allow,
        );
        mesh.b.enforce(0, Direction::Ingress, &[rule]);
        let mut received = [0; 2 * LEN];
        for (content, order) in (1..).zip([[1, 0, 2, 3], [3, 2, 1, 0], [2, 3, 0, 1]]) {
            let frames = fragments(from, address(&allowed), content);
            // A fragment of another datagram waits in vain.
            send(&fragments(from, address(&allowed), content + 100)[1]);
            for index in order {
                send(&frames[index]);
            }
            let len = allowed
                .recv(&mut received)
                .unwrap_or_else(|_| panic!("{to}, {order:?}: {}", mesh.b.drops()));
            assert_eq!(received[..len], [content; LEN]);
        }
        let count = || mesh.b.packets(Reason::POLICY_DENIED, Direction::Ingress);
        let before = count();
        fragments(from, address(&denied), 9)
            .iter()
            .rev()
            .for_each(|frame| send(frame));
        wait_until("all fragments are denied", || count() == before + 4);
    }
}

#[test]
fn fragments_are_delivered_in_any_order() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("swapped", 2);
    let (neighbour, far) = (mesh.b.pods[1].clone(), mesh.a.pods[0].clone());
    expect_any_order(&mut mesh, &neighbour, |frame| {
        neighbour.host.send_frame("eth0", frame).unwrap();
    });

    let tunnel = udp(&mesh.a.host, mesh.a.host.address().unwrap());
    let (end, [_, a, b, c]) = (
        (mesh.b.host.address().unwrap(), 8472),
        far.identity.to_be_bytes(),
    );
    expect_any_order(&mut mesh, &far, |frame| {
        tunnel
            .send_to(&[&[8, 0, 0, 0, a, b, c, 0], frame].concat(), end)
            .unwrap();
    });

    let mut mesh = Mesh::start_with("swapped", 1, Routing::Direct, |_, _| ());
    let (router, far) = (mesh.lab.host("wan").unwrap(), mesh.a.pods[0].clone());
    let route = router
        .run(
            "ip",
            ["route", "get", &mesh.b.host.address().unwrap().to_string()],
        )
        .unwrap();
    let route = String::from_utf8(route.stdout).unwrap();
    let interface = route
        .split_whitespace()
        .skip_while(|word| *word != "dev")
        .nth(1)
        .unwrap();
    expect_any_order(&mut mesh, &far, |frame| {
        router.send_frame(interface, frame).unwrap();
    });
}
