//! Connection tracking: a full map, the flow cache, spoofed ICMP errors, and concurrent packets.

use std::net::Ipv4Addr;
use std::sync::Barrier;
use std::thread;

use landbridge_bpf_loader::maps::{
    Direction, Endpoint, IpcacheEntry, NodeConfig, NodeEntry, NodeNumber, PeerKind, PolicyEntry,
    PolicyKey, PolicySet, PolicyVerdict, Reason, Step, identity,
};
use landbridge_bpf_loader::{Build, MapSizes, Trial, TrialAction, TrialPacket};
use landbridge_lab::requirement::{Requirement, met};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::fixture::{SIZES, identity_of, wait_until};
use super::packets::{self, ACK, ICMP, Ip, SYN, TCP};
use super::trial;

const POD: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 10);
const WORLD: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// Size of the connection map.
const ROOM: u32 = 1024;

/// A pod that may open any connection and accepts none.
fn node(connections: u32) -> Trial {
    node_of(Build::Released, connections)
}

fn node_of(build: Build, connections: u32) -> Trial {
    let sizes = MapSizes {
        connections,
        ..SIZES
    };
    let mut trial = Trial::load(build, trial::config(), &sizes).unwrap();
    let pod = Endpoint {
        interface: trial::INTERFACE,
        identity: identity_of(1, 300),
        ingress: PolicySet(1),
        egress: PolicySet(2),
        ..Endpoint::default()
    };
    trial.maps.endpoints().upsert(&POD.into(), &pod).unwrap();
    let allow = PolicyEntry {
        verdict: PolicyVerdict::Allow as u8,
        ..PolicyEntry::default()
    };
    trial.maps.policy().upsert(&ALLOW_ALL, &allow).unwrap();
    trial
}

/// The rule that allows all egress.
const ALLOW_ALL: PolicyKey = PolicyKey {
    set: PolicySet(2),
    peer: 0,
    port: [0; 2],
    protocol: 0,
    kind: PeerKind::Any as u8,
    port_prefix_len: 0,
    reserved: [0; 3],
};

fn send(trial: &Trial, port: u16, flags: u8) -> TrialAction {
    let frame = Ip::new(POD, WORLD, TCP).frame(&packets::tcp(port, 443, flags, b""));
    let packet = TrialPacket {
        interface: trial::INTERFACE,
        ..TrialPacket::new(&frame)
    };
    trial.run("from_pod", &packet).unwrap().action
}

fn reply(trial: &Trial, port: u16, flags: u8) -> TrialAction {
    let frame = Ip::new(WORLD, POD, TCP).frame(&packets::tcp(443, port, flags, b""));
    let packet = TrialPacket {
        interface: trial::INTERFACE,
        arrival_interface: 5,
        ..TrialPacket::new(&frame)
    };
    trial.run("to_pod", &packet).unwrap().action
}

#[test]
fn a_full_map_accepts_new_connections_and_still_enforces_policy() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = node(ROOM);
    const FIRST: u16 = 1000;
    for port in FIRST..FIRST + 20_000 {
        assert_eq!(send(&trial, port, SYN), TrialAction::Pass, "{port}");
        assert_eq!(
            reply(&trial, port, SYN | ACK),
            TrialAction::Pass,
            "the reply to {port}"
        );
    }
    assert!(trial.maps.connections().entries().unwrap().len() <= ROOM as usize);
    let denied = || {
        trial
            .maps
            .count(Reason::POLICY_DENIED, Direction::Ingress)
            .unwrap()
            .packets
    };
    assert_eq!(denied(), 0);
    assert_eq!(
        reply(&trial, FIRST, ACK),
        TrialAction::Drop,
        "a reply of an evicted connection"
    );
    assert_eq!(denied(), 1);
    // The next packet of the pod tracks the connection again.
    assert_eq!(send(&trial, FIRST, ACK), TrialAction::Pass);
    assert_eq!(reply(&trial, FIRST, ACK), TrialAction::Pass);
}

/// Checks that cached flows follow changes of the policy. Returns what is wrong.
pub(super) fn cached_flows_follow_the_policy(build: Build) -> Result<(), String> {
    on_one_cpu(|| check_cached_flows(build))
}

/// Runs on one CPU, because each CPU has its own flow cache.
fn on_one_cpu<T>(act: impl FnOnce() -> T) -> T {
    let here = sched_getaffinity(None).unwrap();
    let mut only = CpuSet::new();
    only.set((0..CpuSet::MAX_CPU).find(|cpu| here.is_set(*cpu)).unwrap());
    sched_setaffinity(None, &only).unwrap();
    let outcome = act();
    sched_setaffinity(None, &here).unwrap();
    outcome
}

fn check_cached_flows(build: Build) -> Result<(), String> {
    let mut trial = node_of(build, SIZES.connections);
    let allow = trial.maps.policy().get(&ALLOW_ALL).unwrap().unwrap();
    let expect = |trial: &Trial, what: &str, flags, expected| {
        let action = send(trial, 1000, flags);
        if action == expected {
            Ok(())
        } else {
            Err(format!("{what}: {action:?}"))
        }
    };
    expect(&trial, "the first packet", SYN, TrialAction::Pass)?;
    for number in 2..5 {
        expect(&trial, &format!("packet {number}"), ACK, TrialAction::Pass)?;
    }
    assert!(trial.maps.policy().remove(&ALLOW_ALL).unwrap());
    expect(
        &trial,
        "a packet whose rule was removed",
        ACK,
        TrialAction::Drop,
    )?;
    trial.maps.policy().upsert(&ALLOW_ALL, &allow).unwrap();
    expect(
        &trial,
        "a packet whose rule was restored",
        ACK,
        TrialAction::Pass,
    )
}

#[test]
fn icmp_errors_are_accepted_only_from_routers_on_the_path() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = node_of(Build::Trial(None), SIZES.connections);
    let (far, lost) = (Ipv4Addr::new(10, 2, 1, 10), Ipv4Addr::new(10, 3, 1, 10));
    let gateways = [Ipv4Addr::new(10, 2, 1, 1), Ipv4Addr::new(10, 3, 1, 1)];
    let ends = [Ipv4Addr::new(172, 30, 2, 1), Ipv4Addr::new(172, 30, 3, 1)];
    for ((number, cluster), ((pod, gateway), end)) in [(1, 2), (2, 3)]
        .into_iter()
        .zip([far, lost].into_iter().zip(gateways).zip(ends))
    {
        let node = NodeNumber(number);
        trial
            .maps
            .nodes()
            .set(
                node,
                NodeEntry {
                    underlay: end.into(),
                    cluster,
                    renumbered_bits: 0,
                    mtu: 0,
                },
            )
            .unwrap();
        for (address, identity) in [
            (pod, identity_of(cluster.into(), 300)),
            (gateway, identity::REMOTE_NODE),
        ] {
            trial
                .maps
                .ipcache()
                .upsert(&address.into(), &IpcacheEntry { identity, node })
                .unwrap();
        }
    }
    for (called, teller, program, tunnel, expected) in [
        (
            far,
            gateways[0],
            "from_overlay",
            Some(ends[0]),
            TrialAction::Redirect,
        ),
        (
            far,
            gateways[1],
            "from_overlay",
            Some(ends[1]),
            TrialAction::Drop,
        ),
        (far, WORLD, "from_uplink", None, TrialAction::Drop),
        (far, WORLD, "to_pod", None, TrialAction::Drop),
        (WORLD, ends[0], "from_uplink", None, TrialAction::Pass),
        (WORLD, ends[0], "to_pod", None, TrialAction::Pass),
    ] {
        let sent = Ip::new(POD, called, TCP);
        let segment = packets::tcp(1000, 443, SYN, b"");
        assert_ne!(
            trial
                .run("from_pod", &TrialPacket::new(&sent.frame(&segment)))
                .unwrap()
                .action,
            TrialAction::Drop
        );
        let error = packets::icmp(3, 4, [0, 0, 2, 0], &sent.packet(&segment));
        let frame = Ip::new(teller, POD, ICMP).frame(&error);
        let tunnel = tunnel.map(|end| (identity::REMOTE_NODE, end.into()));
        let packet = TrialPacket {
            tunnel,
            arrival_interface: 5,
            ..TrialPacket::new(&frame)
        };
        assert_eq!(
            trial.run(program, &packet).unwrap().action,
            expected,
            "{program}: {teller} of {called}"
        );
    }
}

#[test]
fn the_nodes_own_flows_are_cached_unless_the_port_may_be_masqueraded() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let (masquerade, other) = (Ipv4Addr::new(172, 30, 1, 1), Ipv4Addr::new(172, 30, 1, 2));
    let config = NodeConfig {
        uplinks: trial::uplinks(masquerade),
        flags: NodeConfig::MASQUERADE,
        ..trial::config()
    };
    let flows = [(masquerade, 443), (masquerade, 20_000), (other, 20_000)];
    let cached = || {
        let mut trial = Trial::load(Build::Released, config, &SIZES).unwrap();
        let arrive = |trial: &Trial| {
            flows.map(|(node, port)| {
                let frame = Ip::new(WORLD, node, TCP).frame(&packets::tcp(1000, port, ACK, b""));
                trial
                    .run("from_uplink", &TrialPacket::new(&frame))
                    .unwrap()
                    .action
                    == TrialAction::Pass
            })
        };
        assert_eq!(arrive(&trial), [true; 3]);
        // Packets that need the slow path are dropped from now on.
        trial.remove_step(Step::UplinkInSlow).unwrap();
        arrive(&trial)
    };
    // Entries expire quickly, and the machine may be slow.
    wait_until("two of three flows are cached", || {
        on_one_cpu(cached) == [true, false, true]
    });
}

#[test]
fn both_sides_may_send_at_once_on_two_cpus() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let trial = node(SIZES.connections);
    const ROUNDS: u16 = 20_000;
    assert_eq!(send(&trial, 1000, SYN), TrialAction::Pass);
    let begin = Barrier::new(2);
    let pinned = |cpu: usize| {
        let mut only = CpuSet::new();
        only.set(cpu);
        // On a machine with one CPU, both threads share it.
        let _ = sched_setaffinity(None, &only);
        begin.wait();
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            pinned(0);
            for round in 0..ROUNDS {
                assert_eq!(send(&trial, 1000, ACK), TrialAction::Pass, "{round}");
            }
        });
        scope.spawn(|| {
            pinned(1);
            for round in 0..ROUNDS {
                assert_eq!(reply(&trial, 1000, ACK), TrialAction::Pass, "{round}");
            }
        });
    });
    let forwarded = |direction| {
        trial
            .maps
            .count(Reason::FORWARDED, direction)
            .unwrap()
            .packets
    };
    assert_eq!(forwarded(Direction::Egress), u64::from(ROUNDS) + 1);
    assert_eq!(forwarded(Direction::Ingress), u64::from(ROUNDS));
}
