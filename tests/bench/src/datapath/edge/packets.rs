//! The CPU time of one packet at the node that forwards or drops it.
//!
//! The switch sends frames into the cable of a1, and discards those that return. All of that runs on one CPU. The *floor* is the
//! time with a program that only sends each packet back. Every contender has an XDP program, so that veth copies all packets.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, ensure};
use landbridge_bpf_loader::maps::{CidrKey, NodeConfig, PrefilterKey, Reason};
use landbridge_bpf_loader::{Build, MapSizes, Trial};

use super::{Cluster, SERVICES, TCP, service};
use crate::datapath::load::pin;
use crate::datapath::node::{Routing, feed, ip, link};
use crate::datapath::{Scale, median};
use crate::report::{Goal, Row};

/// Connections of one measurement. All of them need ports for masquerading.
const CONNECTIONS: u32 = 1_000;
const PACKETS_PER_CONNECTION: usize = 20;
const PREFIXES: u32 = 1_000_000;
const SYN: u8 = 2;
const ACK: u8 = 16;

struct Contender {
    cluster: Cluster,
    mac: [u8; 6],
    _program: Option<Box<Trial>>,
}

impl Contender {
    /// `program` is for a node that has none.
    fn new(cluster: Cluster, program: Option<&'static str>) -> Result<Self> {
        let (node, other) = (cluster.host("a1")?, cluster.address("a2")?);
        let attach = |name| {
            let mut sizes = MapSizes::default();
            sizes.set("connections", 64)?;
            let mut trial = Trial::load(Build::Trial(None), NodeConfig::default(), &sizes)?;
            node.inside(|| trial.attach_xdp(name, "eth0"))??;
            anyhow::Ok(Box::new(trial))
        };
        let program = program.map(attach).transpose()?;
        cluster.network.lab.allow_xdp("a")?;
        ip(&cluster.host("a")?, "link set a1 nomaster\n")?;
        ip(
            &node,
            &format!("neigh replace {other} lladdr 02:00:00:00:00:01 dev eth0 nud permanent\n"),
        )?;
        Ok(Self {
            mac: link(&node, "eth0")?.1,
            cluster,
            _program: program,
        })
    }

    /// Returns the nanoseconds for each packet from these sources.
    fn time(
        &self,
        sources: impl Iterator<Item = Ipv4Addr>,
        flags: u8,
        is_forwarded: bool,
    ) -> Result<f64> {
        let frames: Vec<_> = sources
            .map(|source| frame(self.mac, source, flags))
            .collect();
        let returned = || {
            self.cluster.statistics("a", "a1")?["rx"]["packets"]
                .as_f64()
                .context("ip(8) prints the packets")
        };
        let (before, time) = (
            returned()?,
            self.cluster.host("a")?.send_frames("a1", &frames)?,
        );
        let (returned, sent) = (
            returned()? - before,
            f64::from(u32::try_from(frames.len())?),
        );
        ensure!(
            (returned / sent - f64::from(is_forwarded)).abs() < 0.01,
            "{returned} of {sent} packets have returned"
        );
        Ok(time.as_secs_f64() * 1e9 / sent)
    }
}

pub(super) fn rows(scale: Scale) -> Result<Vec<Row>> {
    let mut all = [
        Contender::new(Cluster::without_services()?, Some("xdp_bounce"))?,
        Contender::new(Cluster::with_landbridge(Routing::OverlayWithXdp)?, None)?,
        Contender::new(
            Cluster::with_landbridge(Routing::Overlay)?,
            Some("xdp_paused"),
        )?,
        Contender::new(Cluster::with_kube_proxy()?, Some("xdp_paused"))?,
    ];
    pin()?;
    let mut times: [[Vec<f64>; 2]; 4] = Default::default();
    for round in 0..u32::from(scale.repeats) {
        let clients = (0..CONNECTIONS)
            .map(|number| Ipv4Addr::from_bits(0xc612_0000 + round * CONNECTIONS + number));
        for (place, (contender, [first, later])) in all.iter().zip(&mut times).enumerate() {
            first.push(contender.time(clients.clone(), SYN, true)?);
            // Without a SYN-ACK, kube-proxy's rules drop the others.
            if place < 3 {
                later.push(contender.time(
                    std::iter::repeat_n(clients.clone(), PACKETS_PER_CONNECTION).flatten(),
                    ACK,
                    true,
                )?);
            }
        }
    }
    // XDP leaves to tc what it cannot forward, and the packets would return all the same.
    let counts = all[1].cluster.datapaths[0].counts()?;
    let in_xdp: u64 = counts
        .iter()
        .filter(|counter| counter.reason == Reason::ACCELERATED)
        .map(|counter| counter.count.packets)
        .sum();
    let sent =
        u64::from(scale.repeats) * u64::from(CONNECTIONS) * (PACKETS_PER_CONNECTION as u64 + 1);
    ensure!(
        in_xdp * 100 >= sent * 99,
        "XDP has forwarded only {in_xdp} of {sent} packets"
    );
    let above_floor = |place: usize, kind: usize| {
        Some(median(
            times[place][kind]
                .iter()
                .zip(&times[0][kind])
                .map(|(time, floor)| time - floor)
                .collect(),
        ))
    };
    let mut rows = vec![
        Row::new(
            "floor: XDP_TX, with sender and veth",
            "ns",
            (Some(median(times[0][1].clone())), None),
            Goal::None,
        ),
        Row::new(
            "packet above the floor, XDP vs tc",
            "ns",
            (above_floor(1, 1), above_floor(2, 1)),
            Goal::RatioAtMost(0.8),
        ),
        Row::new(
            "first packet above the floor, XDP vs tc",
            "ns",
            (above_floor(1, 0), above_floor(2, 0)),
            Goal::None,
        ),
        Row::new(
            format!("first packet above the floor, XDP vs iptables with {SERVICES} services"),
            "ns",
            (above_floor(1, 0), above_floor(3, 0)),
            Goal::RatioAtMost(1.0 / 3.0),
        ),
    ];
    let [_, ours, _, peer] = &mut all;
    rows.extend(drops(ours, peer, scale)?);
    Ok(rows)
}

/// Compares the prefilter with a set of nftables at the ingress hook, with few and with many prefixes.
fn drops(ours: &mut Contender, peer: &Contender, scale: Scale) -> Result<Vec<Row>> {
    // Networks of four addresses, with gaps between them.
    let network = |number: u32| Ipv4Addr::from_bits((32 << 24) + number * 64);
    let mut prefilter = ours.cluster.datapaths[0]
        .take_prefilter()
        .context("the prefilter has no other owner")?;
    let nft = |text: &str| feed(&peer.cluster.host("a1")?, "nft", &["-f", "-"], text);
    nft(
        "table netdev edge {\nset sources { type ipv4_addr; flags interval; }\n\
         chain drops { type filter hook ingress device eth0 priority 0; ip saddr @sources drop; }\n}\n",
    )?;
    let mut rows = Vec::new();
    for added in [0..1_000, 1_000..PREFIXES] {
        let key = |number| {
            PrefilterKey::new(CidrKey {
                prefix_len: 126,
                address: network(number).into(),
            })
        };
        prefilter.insert(&added.clone().map(key).collect::<Vec<_>>())?;
        let mut elements = String::new();
        added
            .clone()
            .try_for_each(|number| writeln!(elements, "{}/30,", network(number)))?;
        nft(&format!(
            "add element netdev edge sources {{\n{elements}}}\n"
        ))?;
        let sources =
            (0..20_000_u32).map(|number| network(number.wrapping_mul(2_654_435_761) % added.end));
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..scale.repeats {
            for (contender, times) in [&*ours, peer].into_iter().zip(&mut times) {
                times.push(contender.time(sources.clone(), SYN, false)?);
            }
        }
        let metric = format!(
            "drop with {} prefixes, with sender and veth, XDP vs nftables",
            added.end
        );
        rows.push(Row::new(
            metric,
            "ns",
            times.map(median).map(Some).into(),
            Goal::None,
        ));
    }
    Ok(rows)
}

/// A TCP segment without data to the service.
fn frame(to: [u8; 6], source: Ipv4Addr, flags: u8) -> Vec<u8> {
    let IpAddr::V4(service_ip) = service().ip() else {
        unreachable!("services have IPv4 addresses")
    };
    let addresses = [source.octets(), service_ip.octets()].concat();
    let mut ip = [
        &[0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, TCP, 0, 0],
        &addresses[..],
    ]
    .concat();
    let ports = [40_000_u16.to_be_bytes(), service().port().to_be_bytes()].concat();
    let mut tcp = [
        &ports[..],
        &[0, 0, 0, 1, 0, 0, 0, 0, 0x50, flags, 0x20, 0, 0, 0, 0, 0],
    ]
    .concat();
    let sums = [
        checksum(&ip),
        checksum(&[&addresses[..], &[0, TCP, 0, 20], &tcp].concat()),
    ];
    ip[10..12].copy_from_slice(&sums[0]);
    tcp[16..18].copy_from_slice(&sums[1]);
    [&to[..], &[2, 0, 0, 0, 0, 1, 8, 0], &ip, &tcp].concat()
}

/// RFC 1071, for an even number of bytes.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let add = |sum: u16, pair: &[u8; 2]| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*pair));
        sum + u16::from(carry)
    };
    let (pairs, _) = bytes.as_chunks();
    (!pairs.iter().fold(0, add)).to_be_bytes()
}
