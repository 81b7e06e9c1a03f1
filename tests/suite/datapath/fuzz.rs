//! Fuzzer: sends random packets through the programs in the kernel and through a model, and compares the
//! results.
//!
//! ```text
//!  seed ─► maps ──┬──► kernel maps    packets ─┬─► kernel ─► action, frame, mark, counters ─┬─ equal?
//!                 └──► model                   └─► model ──► the same ──────────────────────┘
//! ```
//!
//! Pods are not masqueraded here, and external clients share a single masquerading port, because a random
//! port could not be predicted. The choice of ports has tests in `landbridge-bpf-verdict`, and
//! [`masquerade`](super::masquerade) sends masqueraded packets between hosts, which verify the checksums.

mod external_services;
mod frames;
mod model;
mod random_maps;
mod rewrite;
mod service_packets;
mod services;

use std::collections::BTreeMap;
use std::env;

use fastrand::Rng;
use landbridge_bpf_loader::maps::{
    ConnectionEntry, ConnectionKey, Direction, FragmentKey, FragmentPorts, MasqueradeEntry,
    MasqueradeKey, NodeConfig, Reason, ServiceFlow, ServiceFlowKey, Step, TrafficCount,
};
use landbridge_bpf_loader::{Build, MapSizes, Trial, TrialAction, TrialPacket};
use landbridge_bpf_verdict::{Flow, conntrack::is_alive, packet::tcp, parse, tables::v4};
use landbridge_lab::by_size;
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::SIZES;
use super::trial::{config, now, uplinks};
use model::{Arrival, Model};

/// The minimum number of packets, in the gate and with `--full`.
const MIN_PACKETS: (u64, u64) = (100_000, 1_000_000);
/// Packets per random contents of the maps.
const PACKETS_PER_MODEL: u64 = 500;
/// Environment variables: the seed, which `cargo xtask soak` chooses at random, and the number of packets.
const SEED: &str = "LANDBRIDGE_FUZZ_SEED";
const PACKETS: &str = "LANDBRIDGE_FUZZ_PACKETS";

fn setting(name: &str) -> Option<u64> {
    env::var(name).ok().map(|value| {
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name}={value} is no number"))
    })
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) build: Build,
    pub(super) programs: &'static [&'static str],
    /// Direct routing instead of tunnels.
    pub(super) is_direct: bool,
    pub(super) seed: u64,
    pub(super) packets: u64,
}

/// How often each program ended with each counter.
type Endings = BTreeMap<(&'static str, Option<(Reason, Direction)>), u64>;
/// How often each tail call was taken.
type Steps = BTreeMap<Step, u64>;
type Counts = BTreeMap<(Reason, Direction), TrafficCount>;

#[test]
fn random_packets_match_the_model() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let (seed, min_packets) = (
        setting(SEED).unwrap_or(1),
        by_size(MIN_PACKETS.0, MIN_PACKETS.1),
    );
    let packets = setting(PACKETS).unwrap_or_default().max(min_packets);
    // Only the test object supports simulated tunnel keys.
    let released = Plan {
        build: Build::Released,
        programs: &[
            "from_pod",
            "to_pod",
            "to_overlay",
            "from_overlay",
            "from_uplink",
            "to_uplink",
        ],
        is_direct: false,
        seed,
        packets: packets * 3 / 5,
    };
    let fifth = Plan {
        packets: packets / 5,
        ..released
    };
    let trial = Plan {
        build: Build::Trial(None),
        programs: &["from_overlay"],
        ..fifth
    };
    let direct = Plan {
        programs: &["from_pod", "from_uplink"],
        is_direct: true,
        ..fifth
    };
    let runs = [released, trial, direct]
        .map(|plan| run(&plan).unwrap_or_else(|difference| panic!("{difference}")));
    let (endings, steps): (Vec<Endings>, Vec<Steps>) = runs.into_iter().unzip();
    let ran: u64 = endings.iter().flat_map(BTreeMap::values).sum();
    // Copies of fragments need a real interface, see `fragments`. So does the proxy, see `dns_policies`. Direct server
    // return needs two nodes, see `xdp` and `edge`.
    for step in Step::ALL.into_iter().filter(|step| {
        ![
            Step::HeldFragment,
            Step::ToProxy,
            Step::FromProxy,
            Step::DsrArrival,
        ]
        .contains(step)
    }) {
        let times: u64 = steps.iter().filter_map(|steps| steps.get(&step)).sum();
        println!("{} took {times} packets", step.program());
        assert!(
            times >= ran / 20_000,
            "{SEED}={seed}: {} took only {times} packets",
            step.program()
        );
    }
    assert!(ran >= min_packets, "only {ran} packets ran");
    println!("{ran} packets ran, {SEED}={seed}");
    // What never happens is not tested, so each of these endings must be frequent enough.
    for ((program, reason, direction), endings) in OFTEN
        .iter()
        .map(|often| (often, &endings[0]))
        .chain(OFTEN_FROM_TUNNELS.iter().map(|often| (often, &endings[1])))
        .chain(
            OFTEN_WITHOUT_TUNNELS
                .iter()
                .map(|often| (often, &endings[2])),
        )
    {
        let times = endings
            .get(&(*program, Some((*reason, *direction))))
            .copied()
            .unwrap_or_default();
        let name = reason.name();
        println!("{program} ended as {name} {direction:?} {times} times");
        assert!(
            times >= ran / 40_000,
            "{SEED}={seed}: {program} ended as {name} {direction:?} only {times} times"
        );
    }
}

const IN: Direction = Direction::Ingress;
const OUT: Direction = Direction::Egress;

/// Endings that must occur often in a run with tunnels.
const OFTEN: [(&str, Reason, Direction); 29] = [
    ("from_pod", Reason::FORWARDED, OUT),
    ("from_pod", Reason::FORWARDED, IN),
    ("from_pod", Reason::INVALID_SOURCE, OUT),
    ("from_pod", Reason::POLICY_DENIED, OUT),
    ("from_pod", Reason::POLICY_DENIED, IN),
    ("from_pod", Reason::POLICY_DENIED_BY_DENYLIST, OUT),
    ("from_pod", Reason::POLICY_DENIED_BY_DENYLIST, IN),
    ("from_pod", Reason::INVALID_PACKET, OUT),
    ("from_pod", Reason::UNSUPPORTED_PROTOCOL, OUT),
    ("from_pod", Reason::INVALID_CONNECTION, OUT),
    ("from_pod", Reason::INVALID_EXTENSION_HEADER, OUT),
    ("from_pod", Reason::UNKNOWN_TRANSPORT, OUT),
    ("to_pod", Reason::FRAGMENT_NOT_FOUND, IN),
    ("from_pod", Reason::FRAGMENTATION_NEEDED, OUT),
    ("from_pod", Reason::ENCAPSULATION_PROHIBITED, OUT),
    ("from_pod", Reason::FORBIDDEN_ICMP6, OUT),
    ("from_pod", Reason::TTL_EXCEEDED, OUT),
    ("from_pod", Reason::NO_TUNNEL_ENDPOINT, OUT),
    ("from_pod", Reason::NO_SERVICE_BACKEND, OUT),
    ("to_pod", Reason::FORWARDED, IN),
    ("to_pod", Reason::INVALID_SOURCE, IN),
    ("to_pod", Reason::UNKNOWN_TARGET, IN),
    ("to_pod", Reason::POLICY_DENIED, IN),
    ("to_overlay", Reason::FORWARDED, OUT),
    ("to_overlay", Reason::INVALID_SOURCE, OUT),
    ("to_overlay", Reason::NO_TUNNEL_ENDPOINT, OUT),
    ("from_overlay", Reason::INVALID_TUNNEL_KEY, IN),
    ("from_uplink", Reason::INVALID_SOURCE, IN),
    ("to_uplink", Reason::INVALID_SOURCE, OUT),
];
const OFTEN_WITHOUT_TUNNELS: [(&str, Reason, Direction); 5] = [
    ("from_pod", Reason::FORWARDED, OUT),
    ("from_uplink", Reason::FORWARDED, IN),
    ("from_uplink", Reason::INVALID_SOURCE, IN),
    ("from_uplink", Reason::POLICY_DENIED, IN),
    ("from_uplink", Reason::TTL_EXCEEDED, IN),
];
const OFTEN_FROM_TUNNELS: [(&str, Reason, Direction); 7] = [
    ("from_overlay", Reason::FORWARDED, IN),
    ("from_overlay", Reason::INVALID_TUNNEL_KEY, IN),
    ("from_overlay", Reason::INVALID_IDENTITY, IN),
    ("from_overlay", Reason::UNKNOWN_SENDER, IN),
    ("from_overlay", Reason::UNKNOWN_TARGET, IN),
    ("from_overlay", Reason::POLICY_DENIED, IN),
    ("from_overlay", Reason::TTL_EXCEEDED, IN),
];

/// Runs random packets in the kernel and in the model. Returns the first difference.
pub(super) fn run(plan: &Plan) -> Result<(Endings, Steps), String> {
    let Plan {
        build,
        programs,
        is_direct,
        seed,
        packets,
    } = *plan;
    let mut random = Rng::with_seed(seed);
    let direct = if is_direct { NodeConfig::DIRECT } else { 0 };
    let config = NodeConfig {
        flags: direct,
        uplinks: uplinks(v4([172, 30, 1, 1])),
        masquerade_ports: [81, 81],
        ..config()
    };
    // The model never makes room for a translation.
    let sizes = MapSizes {
        masquerade: 1 << 18,
        service_flows: 1 << 18,
        ..SIZES
    };
    let mut trial = Trial::load(build, config, &sizes).unwrap();
    let mut endings = Endings::new();
    let mut counted = Counts::new();
    let mut steps = Steps::new();
    let mut ran = 0;
    while ran < packets {
        let mut model = random_maps::random_model(&mut random, config, now());
        model.tables.endpoint_tags = model
            .endpoints
            .iter()
            .map(|(address, pod)| (*address, pod.tag()))
            .collect();
        model.accepts_simulated_tunnels = build != Build::Released;
        model.counts = std::mem::take(&mut counted);
        model.steps = std::mem::take(&mut steps);
        random_maps::write(&mut trial, &model);
        let (mut program, mut arrival) = (programs[0], frames::any_arrival(&mut random, &model));
        let mut translations = Translations::default();
        translations.update(&model);
        for _ in 0..PACKETS_PER_MODEL {
            // One packet in three is repeated, so that the flow cache is used.
            if random.u8(..3) > 0 {
                program = random_maps::pick(&mut random, programs);
                arrival = frames::any_arrival(&mut random, &model);
                if random.bool() {
                    // A random tunnel key hardly ever matches the source.
                    arrival.tunnel = model.fitting_tunnel(&arrival.frame).or(arrival.tunnel);
                }
            }
            let ending = compare(&trial, &mut model, program, &arrival).map_err(|difference| {
                format!("{SEED}={seed}, packet {ran} of {build:?}: {difference}")
            })?;
            // The flow cache may miss changed reply translations for a second (see `flow_cache`). Invalidate
            // it here.
            if translations.update(&model) || translations.is_any() && is_tcp_open(&arrival.frame) {
                trial.maps.change(|_| ()).unwrap();
            }
            *endings.entry((program, ending)).or_default() += 1;
            ran += 1;
        }
        let differ = |what, model: &dyn std::fmt::Debug, kernel: &dyn std::fmt::Debug| {
            let when = format!("{SEED}={seed}, before packet {ran} of {build:?}");
            Err(format!(
                "{when}: {what} differ\nmodel: {model:#?}\nkernel: {kernel:#?}"
            ))
        };
        let now = u64::try_from(now().as_nanos()).expect("the clock of a machine");
        let kernel = alive(&trial.maps.connections().entries().unwrap(), now);
        let known = alive(&model.tables.connections.borrow(), now);
        if known != kernel {
            return differ("connections", &known, &kernel);
        }
        let (known, kernel) = (
            model.tables.fragments.borrow().clone(),
            datagrams(&mut trial),
        );
        if known != kernel {
            return differ("fragmented datagrams", &known, &kernel);
        }
        let (known, kernel) = (
            model.tables.service_flows.borrow().clone(),
            service_flows(&mut trial),
        );
        if known != kernel {
            return differ("connections to services", &known, &kernel);
        }
        let (known, kernel) = (
            model.tables.masquerades.borrow().clone(),
            masqueraded(&mut trial),
        );
        if known != kernel {
            return differ("masqueraded connections", &known, &kernel);
        }
        if model.counts != counts(&trial) {
            return differ("counts", &model.counts, &counts(&trial));
        }
        counted = model.counts;
        steps = model.steps;
    }
    Ok((endings, steps))
}

/// The connections whose replies get a service's address, and those addresses.
#[derive(Default)]
struct Translations {
    connections: Vec<ConnectionKey>,
    flows: BTreeMap<ServiceFlowKey, ServiceFlow>,
}

impl Translations {
    fn is_any(&self) -> bool {
        !self.connections.is_empty() || !self.flows.is_empty()
    }

    /// Returns whether they have changed.
    fn update(&mut self, model: &Model) -> bool {
        let (connections, flows) = (
            model.tables.connections.borrow(),
            model.tables.service_flows.borrow(),
        );
        let is_translated =
            |entry: &ConnectionEntry| entry.flags & ConnectionEntry::TRANSLATED != 0;
        let translated = || {
            connections
                .iter()
                .filter(|(_, entry)| is_translated(entry))
                .map(|(key, _)| key)
        };
        let is_same = translated().eq(&self.connections) && *flows == self.flows;
        if !is_same {
            *self = Self {
                connections: translated().copied().collect(),
                flows: flows.clone(),
            };
        }
        !is_same
    }
}

/// Whether a frame is a TCP SYN or SYN-ACK.
fn is_tcp_open(frame: &[u8]) -> bool {
    let mut flow = Flow::default();
    parse(frame, &mut flow).is_ok() && flow.tcp_flags & tcp::SYN != 0
}

/// Runs a packet in the kernel and in the model. Returns the counter that it ended with.
fn compare(
    trial: &Trial,
    model: &mut Model,
    program: &'static str,
    arrival: &Arrival,
) -> Result<Option<(Reason, Direction)>, String> {
    let time = u64::try_from(now().as_nanos()).unwrap();
    let expected = model.run(program, arrival, time);
    let packet = TrialPacket {
        frame: &arrival.frame,
        interface: arrival.interface,
        arrival_interface: arrival.arrival_interface,
        mark: arrival.mark,
        tunnel: arrival.tunnel,
    };
    let result = trial.run(program, &packet).unwrap();
    let counted_so = |(reason, direction)| {
        trial.maps.count(reason, direction).unwrap() == model.counts[&(reason, direction)]
    };
    let same = result.action == expected.action
        && result.mark == expected.mark
        // The contents of a dropped packet do not matter.
        && (result.frame == expected.frame || expected.action == TrialAction::Drop)
        && expected.counted.is_none_or(counted_so);
    if same {
        return Ok(expected.counted);
    }
    Err(format!(
        "{program} of {arrival:x?}\nmodel: {expected:x?}\nkernel: {result:x?}\n\
         counted by the model {:?}\nby the kernel {:?}",
        model.counts,
        counts(trial)
    ))
}

fn counts(trial: &Trial) -> Counts {
    let counts = trial.maps.counts().unwrap().into_iter();
    counts
        .map(|counter| ((counter.reason, counter.direction), counter.count))
        .collect()
}

/// A connection without its expiry, because the kernel and the model read the clock at different times.
type Connection = (ConnectionKey, u32, u32);

/// The connections that have not expired. Expired ones may be evicted at any time.
fn alive(connections: &BTreeMap<ConnectionKey, ConnectionEntry>, now: u64) -> Vec<Connection> {
    let alive = connections.iter().filter(|(_, entry)| is_alive(entry, now));
    alive
        .map(|(key, entry)| (*key, entry.peer, entry.flags))
        .collect()
}

fn datagrams(trial: &mut Trial) -> BTreeMap<FragmentKey, FragmentPorts> {
    trial.maps.fragments().entries().unwrap()
}

fn service_flows(trial: &mut Trial) -> BTreeMap<ServiceFlowKey, ServiceFlow> {
    trial.maps.service_flows().entries().unwrap()
}

fn masqueraded(trial: &mut Trial) -> BTreeMap<MasqueradeKey, MasqueradeEntry> {
    trial.maps.masquerade().entries().unwrap()
}
