//! Cut and degraded links, measured between pods of two clusters.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Direction, Host, Impairment, Share, wait_until};

use crate::support::{addresses, reaches, two_clusters};

#[test]
fn pods_reach_the_other_cluster_through_the_router() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = two_clusters("reach", 2);
    let (near, far) = (lab.host("a1p1").unwrap(), lab.host("b2p1").unwrap());
    for address in addresses(&far) {
        assert!(reaches(&near, address), "{address}");
    }
    // Three hops: the node, the router, the other node.
    let route = near
        .run(
            "ping",
            ["-n", "-c", "1", "-t", "2", &addresses(&far)[0].to_string()],
        )
        .unwrap();
    let route = String::from_utf8(route.stdout).unwrap();
    let router = lab.cluster("a").unwrap().router()[0];
    assert!(
        route.contains(&format!("From {router} icmp_seq=1 Time to live exceeded")),
        "{route}"
    );
}

#[test]
fn a_cut_can_affect_one_direction_only() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = two_clusters("oneway", 1);
    let (a, b) = (lab.host("a1p1").unwrap(), lab.host("b1p1").unwrap());
    for (link, direction) in [
        ("a", Direction::Outbound),
        ("a", Direction::Inbound),
        ("a1", Direction::Outbound),
        ("b1", Direction::Inbound),
    ] {
        let link = lab.link(link).unwrap();
        let cut_a_to_b = direction == Direction::Outbound || link.name() == "b1";
        // Neighbour discovery needs both directions, so it has to happen before the cut.
        let pairs: Vec<_> = addresses(&a).into_iter().zip(addresses(&b)).collect();
        for (_, address_b) in &pairs {
            assert!(reaches(&a, *address_b), "before cutting {link:?}");
        }
        link.cut(direction).unwrap();
        for (address_a, address_b) in &pairs {
            // Datagrams test one direction, because they need no reply.
            assert_eq!(
                datagram_arrives(&a, &b, *address_b),
                !cut_a_to_b,
                "a to b, {link:?} {direction}"
            );
            assert_eq!(
                datagram_arrives(&b, &a, *address_a),
                cut_a_to_b,
                "b to a, {link:?} {direction}"
            );
        }
        // Ping fails both ways, because request or reply needs the cut direction.
        assert!(
            !reaches(&a, pairs[0].1) && !reaches(&b, pairs[1].0),
            "{link:?} {direction}"
        );
        let counters = link.clear().unwrap();
        let other = Direction::BOTH
            .into_iter()
            .find(|other| *other != direction)
            .unwrap();
        assert!(
            counters.of(direction).cut > 0 && counters.of(direction).delivered == 0,
            "{counters:?}"
        );
        assert!(
            counters.of(other).cut == 0 && counters.of(other).delivered > 0,
            "{counters:?}"
        );

        // A neighbour entry can expire during the cut, and discovery retries only once a second.
        wait_until(&format!("replies after clearing {link:?}"), || {
            pairs
                .iter()
                .all(|(address_a, address_b)| reaches(&b, *address_a) && reaches(&a, *address_b))
        });
    }
}

/// Sends datagrams, and returns whether one of them arrives.
fn datagram_arrives(from: &Host, to: &Host, address: IpAddr) -> bool {
    let receiver = to
        .inside(|| UdpSocket::bind((address, 0)))
        .unwrap()
        .unwrap();
    receiver
        .set_read_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    let target = receiver.local_addr().unwrap();
    let own = addresses(from)[usize::from(address.is_ipv6())];
    let sender = from.inside(|| UdpSocket::bind((own, 0))).unwrap().unwrap();
    for _ in 0..3 {
        sender.send_to(b"landbridge", target).unwrap();
    }
    receiver.recv_from(&mut [0; 64]).is_ok()
}

#[test]
fn delay_loss_and_duplicates_have_the_configured_size() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    let lab = two_clusters("degrade", 1);
    let (near, far) = (
        lab.host("a1p1").unwrap(),
        addresses(&lab.host("b1p1").unwrap()),
    );
    let link = lab.link("a").unwrap();

    let delay = Duration::from_millis(400);
    link.set(
        Direction::Outbound,
        Impairment {
            delay,
            ..Impairment::NONE
        },
    )
    .unwrap();
    for address in far {
        let summary = near.ping(address, 10, Duration::from_millis(100)).unwrap();
        let shortest = summary
            .shortest
            .unwrap_or_else(|| panic!("no reply: {summary:?}"));
        // Timestamps are rounded to microseconds. Twice the delay would mean that both directions are
        // delayed.
        assert!(
            shortest >= Duration::from_micros(399_990) && shortest < delay * 2,
            "{summary:?}"
        );
    }

    link.set(
        Direction::Outbound,
        Impairment {
            loss: Share::percent(10),
            ..Impairment::NONE
        },
    )
    .unwrap();
    let before = link.counters().unwrap().outbound_frames;
    let summary = near.ping(far[0], 1_000, Duration::from_millis(2)).unwrap();
    let lost = link.counters().unwrap().outbound_frames.lost - before.lost;
    // Five standard deviations of a binomial distribution with 1,000 trials. The relay also drops some frames
    // of neighbour discovery.
    let unanswered = summary.sent - summary.received;
    assert!(
        (53..=147).contains(&unanswered) && lost.abs_diff(unanswered) <= 10,
        "{summary:?}, {lost} frames lost"
    );

    link.set(
        Direction::Outbound,
        Impairment {
            duplicate: Share::percent(100),
            ..Impairment::NONE
        },
    )
    .unwrap();
    let summary = near.ping(far[0], 20, Duration::from_millis(10)).unwrap();
    // Ping ends soon after its last request, and may miss the reply to it or the duplicate.
    assert!(
        (19..=20).contains(&summary.received) && (19..=20).contains(&summary.duplicates),
        "{summary:?}"
    );
}

#[test]
fn the_rate_limit_applies_to_tcp() {
    const BITS_PER_SECOND: u64 = 20_000_000;
    const BYTES: usize = 2_000_000;
    if !met(&[Requirement::Namespaces]) {
        return;
    }

    let lab = two_clusters("rate", 1);
    let (near, far) = (lab.host("a1p1").unwrap(), lab.host("b1p1").unwrap());
    let impairment = Impairment {
        rate_bits_per_second: NonZeroU64::new(BITS_PER_SECOND),
        ..Impairment::NONE
    };
    lab.link("a")
        .unwrap()
        .set(Direction::Outbound, impairment)
        .unwrap();

    let listener = far
        .inside(|| TcpListener::bind((addresses(&far)[0], 0)))
        .unwrap()
        .unwrap();
    let target = listener.local_addr().unwrap();
    let sender = near
        .inside(move || TcpStream::connect(target))
        .unwrap()
        .unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    let start = Instant::now();
    let writer = std::thread::spawn(move || { sender }.write_all(&vec![1; BYTES]).unwrap());
    let mut received = Vec::new();
    receiver.read_to_end(&mut received).unwrap();
    writer.join().unwrap();
    assert_eq!(
        received,
        vec![1; BYTES],
        "the relay should not change the data, also with checksum offload"
    );
    // Oversized frames would make it faster. How much slower it is depends on the machine.
    let fastest = Duration::from_micros(BYTES as u64 * 8 * 1_000_000 / BITS_PER_SECOND);
    assert!(
        start.elapsed() >= fastest.mul_f64(0.95),
        "{:?} instead of {fastest:?}",
        start.elapsed()
    );
}
