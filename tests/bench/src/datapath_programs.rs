//! Measures the time of BPF programs for one packet, with `BPF_PROG_TEST_RUN`.
//!
//! The results are the minima of many measurements, because other load on the machine can only add time.

use std::net::Ipv4Addr;
use std::num::NonZeroU32;
use std::time::Duration;

use anyhow::{Context, Result};
use landbridge_bpf_loader::maps::{
    Address, Endpoint, EventKind, IpcacheEntry, KeyForms, NodeConfig, NodeEntry, NodeNumber,
    PeerKind, PolicyEntry, PolicyKey, PolicySet, PolicyVerdict, TRIAL_ADDRESSES, Uplink, identity,
};
use landbridge_bpf_loader::{Build, MapSizes, Subscription, Trial, TrialPacket};

use crate::report::{Goal, Report, Row};

/// Time of the BPF programs for one packet
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of measurements; the table has the minima
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    repeats: u16,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

/// Runs per measurement of a known flow. Each run decrements the TTL, so there can be at most [`TTL`]. A
/// short measurement is also less often interrupted.
const RUNS: u32 = 200;
const TTL: u8 = 255;
/// Packets per measurement of new flows. Each needs its own system call.
const NEW_FLOWS: u16 = 500;
const SHIFT: u32 = 16;
const POD: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 10);
const NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 11);
const FAR: Ipv4Addr = Ipv4Addr::new(10, 2, 1, 10);
const WORLD: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const NODE: Ipv4Addr = Ipv4Addr::new(172, 30, 1, 1);
/// The loopback interface, on which `BPF_PROG_TEST_RUN` runs programs.
const INTERFACE: u32 = 1;
const ACK: u8 = 16;
const SYN: u8 = 2;

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        let minimum = |once: &mut dyn FnMut() -> Result<f64>| -> Result<f64> {
            let figures = (0..self.repeats)
                .map(|_| once())
                .collect::<Result<Vec<_>>>()?;
            Ok(figures.into_iter().fold(f64::INFINITY, f64::min))
        };
        let row = |metric: &str, ours: f64, goal| Row::new(metric, "ns", (Some(ours), None), goal);
        let mut rows = Vec::new();

        // The next port gives a new flow.
        let mut port = 0;
        let mut baseline = Trial::load(Build::Trial(None), config(0), &MapSizes::default())?;
        let any = segment(WORLD, 1, ACK);
        rows.push(row(
            "empty program",
            minimum(&mut || repeated(&baseline, "no_op", &any))?,
            Goal::None,
        ));
        let single = minimum(&mut || one_by_one(&baseline, "no_op", WORLD, &mut port))?;
        rows.push(row(
            "empty program, one run per system call",
            single,
            Goal::None,
        ));
        let redirect = minimum(&mut || repeated(&baseline, "encapsulate", &any))?;
        rows.push(row(
            "program that only redirects into a tunnel",
            redirect,
            Goal::None,
        ));

        let few = node(0, 10)?;
        let direct = node(NodeConfig::DIRECT, 10)?;
        for (path, trial, to) in [
            ("to a pod on the same node", &few, NEIGHBOUR),
            ("through a tunnel", &few, FAR),
            ("to another node without a tunnel", &direct, FAR),
            ("to the world", &few, WORLD),
        ] {
            let known = minimum(&mut || known_flow(trial, to))?;
            rows.push(row(
                &format!("known flow, {path}"),
                known,
                Goal::AtMost(70.0),
            ));
        }
        for (path, trial, to) in [
            ("to a pod on the same node", &few, NEIGHBOUR),
            ("through a tunnel", &few, FAR),
        ] {
            let new = minimum(&mut || new_flows(trial, to, &mut port))?;
            rows.push(row(
                &format!("new flow, {path}"),
                new,
                Goal::AtMost(1_000.0),
            ));
            let first = segment(to, 40_001, SYN);
            let again = minimum(&mut || repeated(trial, "from_pod", &first))?;
            let metric = format!("new flow, {path}, many runs per system call");
            rows.push(row(&metric, again, Goal::AtMost(1_000.0)));
        }
        let many = node(0, 200_000)?;
        let new = minimum(&mut || new_flows(&many, FAR, &mut port))?;
        rows.push(row(
            "new flow, through a tunnel, 200,000 policy rules",
            new,
            Goal::AtMost(1_000.0),
        ));
        drop(many);
        let mut monitored = node(0, 10)?;
        let per_second = NonZeroU32::new(10_000_000).context("the number is not 0")?;
        let lease = Duration::from_mins(10);
        let interest = Subscription {
            kinds: &EventKind::ALL,
            arrivals: false,
            per_second,
            lease,
        };
        monitored.events.listen(&interest)?;
        let with_events = minimum(&mut || {
            let time = new_flows(&monitored, FAR, &mut port)?;
            while monitored.events.read().is_some() {}
            Ok(time)
        })?;
        rows.push(row(
            "new flow, through a tunnel, with events",
            with_events,
            Goal::AtMost(1_000.0),
        ));

        for number in 0..TRIAL_ADDRESSES {
            let address = Ipv4Addr::from_bits(10 << 24 | number);
            let entry = IpcacheEntry {
                identity: identity::FIRST_ALLOCATED + number,
                node: NodeNumber(1),
            };
            baseline.maps.ipcache().upsert(&address.into(), &entry)?;
        }
        let with_lookup = minimum(&mut || repeated(&baseline, "lookup_random", &any))?;
        let without = minimum(&mut || repeated(&baseline, "no_lookup", &any))?;
        let metric = format!("ipcache lookup, {TRIAL_ADDRESSES} addresses");
        rows.push(row(&metric, with_lookup - without, Goal::AtMost(100.0)));

        let command = format!(
            "cargo xtask bench datapath-programs --repeats {}",
            self.repeats
        );
        let report = Report {
            bench: "datapath-programs",
            peer: "none".to_owned(),
            command,
            rows,
        };
        if self.write {
            crate::report::write_section("datapath-programs", &report)?;
        }
        Ok(report)
    }
}

fn config(flags: u32) -> NodeConfig {
    NodeConfig {
        router: Ipv4Addr::new(10, 1, 1, 1).into(),
        health: Ipv4Addr::new(10, 1, 1, 2).into(),
        uplinks: Uplink {
            interface: INTERFACE,
            masquerade: NODE.into(),
            ..Uplink::NONE
        }
        .alone(),
        cluster: 1,
        cluster_shift: SHIFT,
        flags: NodeConfig::MASQUERADE | flags,
        ..NodeConfig::default()
    }
}

/// Loads the programs with a pod whose policy has this many rules, a pod on the same node, and one on another
/// node.
fn node(flags: u32, rules: u32) -> Result<Trial> {
    let mut trial = Trial::load(Build::Released, config(flags), &MapSizes::default())?;
    let set = PolicySet(1);
    let far = IpcacheEntry {
        identity: (2 << SHIFT) + 300,
        node: NodeNumber(1),
    };
    trial.maps.ipcache().upsert(&FAR.into(), &far)?;
    let underlay = Address::from(Ipv4Addr::new(172, 30, 2, 1));
    trial.maps.nodes().set(
        NodeNumber(1),
        NodeEntry {
            underlay,
            cluster: 2,
            renumbered_bits: 0,
            mtu: 0,
        },
    )?;
    let allow = PolicyEntry {
        verdict: PolicyVerdict::Allow as u8,
        ..PolicyEntry::default()
    };
    let any_peer = PolicyKey {
        set,
        kind: PeerKind::Any as u8,
        ..PolicyKey::default()
    };
    let peers = identity::FIRST_ALLOCATED..identity::FIRST_ALLOCATED + rules.saturating_sub(1);
    let key_for = |peer| PolicyKey {
        set,
        peer,
        kind: PeerKind::Identity as u8,
        ..PolicyKey::default()
    };
    let keys: Vec<PolicyKey> = peers.map(key_for).chain([any_peer]).collect();
    for key in &keys {
        trial.maps.policy().upsert(key, &allow)?;
    }
    let lacks = KeyForms::unused_by(&keys);
    for (address, interface) in [(POD, INTERFACE), (NEIGHBOUR, 7)] {
        let pod = Endpoint {
            interface,
            identity: (1 << SHIFT) + 300,
            ingress: set,
            egress: set,
            ingress_unused_forms: lacks,
            egress_unused_forms: lacks,
            ..Endpoint::default()
        };
        trial.maps.endpoints().upsert(&address.into(), &pod)?;
    }
    Ok(trial)
}

/// Mean time of a program in nanoseconds, with many runs per system call.
fn repeated(trial: &Trial, program: &'static str, frame: &[u8]) -> Result<f64> {
    Ok(nanoseconds(
        trial
            .run_repeatedly(program, &TrialPacket::new(frame), RUNS)?
            .duration,
    ))
}

/// Mean time for a packet of a known flow, in nanoseconds.
fn known_flow(trial: &Trial, to: Ipv4Addr) -> Result<f64> {
    // The first packet creates the connection. The second one adds the known flow, which all later runs use.
    trial.run("from_pod", &TrialPacket::new(&segment(to, 40_000, SYN)))?;
    repeated(trial, "from_pod", &segment(to, 40_000, ACK))
}

/// Mean time for the first packet of a flow, in nanoseconds.
fn new_flows(trial: &Trial, to: Ipv4Addr, port: &mut u16) -> Result<f64> {
    one_by_one(trial, "from_pod", to, port)
}

/// Mean time of a program in nanoseconds, with one run per system call. Each run has a new flow.
fn one_by_one(trial: &Trial, program: &'static str, to: Ipv4Addr, port: &mut u16) -> Result<f64> {
    let mut sum = 0.0;
    for _ in 0..NEW_FLOWS {
        *port = port.wrapping_add(1);
        sum += nanoseconds(
            trial
                .run(program, &TrialPacket::new(&segment(to, *port, SYN)))?
                .duration,
        );
    }
    Ok(sum / f64::from(NEW_FLOWS))
}

fn nanoseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e9
}

/// Returns a frame with a TCP segment from the pod, without data.
fn segment(to: Ipv4Addr, port: u16, flags: u8) -> Vec<u8> {
    let mut frame = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 8, 0];
    frame.extend([0x45, 0, 0, 40, 0, 0, 0x40, 0, TTL, 6, 0, 0]);
    frame.extend(POD.octets());
    frame.extend(to.octets());
    frame.extend(port.to_be_bytes());
    frame.extend(443u16.to_be_bytes());
    frame.extend([0, 0, 0, 1, 0, 0, 0, 0, 0x50, flags, 0x20, 0, 0, 0, 0, 0]);
    frame
}
