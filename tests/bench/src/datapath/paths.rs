//! Latency and throughput between pods, on one node and between two nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use landbridge_bpf_loader::{Datapath, MapSizes};

use super::load::{LoadResult, Mode, client};
use super::node::{Network, Routing, add_other_node, ip, load_datapath, v4};
use super::{Scale, median};
use crate::report::{Goal, Row};

/// The path between two pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Path {
    /// One node, plain routing.
    Node,
    /// One node, Landbridge.
    NodeOurs,
    /// Two nodes, plain routing.
    Routed,
    /// Two nodes, VXLAN and routing of the kernel.
    Vxlan,
    /// Two nodes, Landbridge with its overlay.
    OverlayOurs,
    /// Two nodes, Landbridge with direct routing.
    DirectOurs,
}

const PATHS: [Path; 6] = [
    Path::Node,
    Path::NodeOurs,
    Path::Routed,
    Path::Vxlan,
    Path::OverlayOurs,
    Path::DirectOurs,
];
const MODES: [Mode; 3] = [Mode::Exchange, Mode::ConnectExchange, Mode::Bulk];

/// Two pods and the path between them.
struct Contender {
    path: Path,
    network: Network,
    to: SocketAddr,
    _datapaths: Vec<Datapath>,
}

pub(super) fn rows(scale: Scale) -> Result<Vec<Row>> {
    let contenders = PATHS
        .iter()
        .map(|path| Contender::start(*path))
        .collect::<Result<Vec<_>>>()?;
    let mut results: BTreeMap<(Path, Mode), Vec<LoadResult>> = BTreeMap::new();
    for _ in 0..scale.repeats {
        for mode in MODES {
            for contender in &contenders {
                let host = contender.network.lab.host("a1p1")?;
                let result = client(&host, mode, contender.to, scale.time)
                    .with_context(|| format!("{:?}", contender.path))?;
                results
                    .entry((contender.path, mode))
                    .or_default()
                    .push(result);
            }
        }
    }
    let figure = |path, mode, of: fn(&LoadResult) -> f64| {
        results
            .get(&(path, mode))
            .map(|results| median(results.iter().map(of).collect()))
    };
    let pairs = [
        (Path::NodeOurs, Path::Node, "one node vs plain routing", 1.0),
        (
            Path::DirectOurs,
            Path::Routed,
            "two nodes without tunnel vs plain routing",
            1.0,
        ),
        (
            Path::OverlayOurs,
            Path::Vxlan,
            "overlay vs kernel VXLAN",
            1.05,
        ),
        (
            Path::OverlayOurs,
            Path::Routed,
            "overlay vs plain routing",
            f64::INFINITY,
        ),
    ];
    let rows = pairs.iter().flat_map(|(ours, peer, what, most)| {
        let (at_most, at_least) = if most.is_finite() {
            (Goal::RatioAtMost(*most), Goal::RatioAtLeast(0.98))
        } else {
            (Goal::None, Goal::None)
        };
        let pair = |mode, of| (figure(*ours, mode, of), figure(*peer, mode, of));
        let p50: fn(&LoadResult) -> f64 = |result| result.p50;
        [
            Row::new(
                format!("round trip p50, {what}"),
                "us",
                pair(Mode::Exchange, p50),
                at_most,
            ),
            Row::new(
                format!("connect and exchange p50, {what}"),
                "us",
                pair(Mode::ConnectExchange, p50),
                Goal::None,
            ),
            Row::new(
                format!("throughput, {what}"),
                "Gbit/s",
                pair(Mode::Bulk, |result| result.rate * 8.0 / 1e9),
                at_least,
            ),
        ]
    });
    Ok(rows.collect())
}

impl Contender {
    fn start(path: Path) -> Result<Self> {
        let (nodes, pods) = if matches!(path, Path::Node | Path::NodeOurs) {
            (1, 2)
        } else {
            (2, 1)
        };
        let network = Network::start(nodes, pods)?;
        let to = network.backends(nodes, pods)?[0].into();
        let mut datapaths = Vec::new();
        match path {
            Path::Node | Path::Routed => {}
            Path::Vxlan => kernel_vxlan(&network)?,
            Path::NodeOurs | Path::OverlayOurs | Path::DirectOurs => {
                let routing = if path == Path::DirectOurs {
                    Routing::Direct
                } else {
                    Routing::Overlay
                };
                for node in 1..=nodes {
                    datapaths.push(load_datapath(
                        &network,
                        node,
                        pods,
                        routing,
                        MapSizes::default(),
                    )?);
                }
                if let [a, b] = &mut datapaths[..] {
                    add_other_node(&network, a, 2, pods)?;
                    add_other_node(&network, b, 1, pods)?;
                }
            }
        }
        Ok(Self {
            path,
            network,
            to,
            _datapaths: datapaths,
        })
    }
}

/// Creates a VXLAN tunnel between the two nodes, and routes the pods of the other node through it.
fn kernel_vxlan(network: &Network) -> Result<()> {
    for (own, other) in [(1, 2), (2, 1)] {
        let [host, peer] = [
            network.lab.host(&format!("a{own}"))?,
            network.lab.host(&format!("a{other}"))?,
        ];
        let addresses = peer.node_addresses().context("a node has addresses")?;
        let [pods, _] = addresses.pod_cidrs();
        let remote = v4(addresses.underlay());
        ip(
            &host,
            &format!(
                "link add vx0 type vxlan id 42 dstport 8472 remote {remote} dev eth0\n\
                 link set vx0 mtu 1450 up\naddr add 10.255.255.{own}/24 dev vx0\n\
                 route replace {pods} via 10.255.255.{other} dev vx0\n"
            ),
        )?;
    }
    Ok(())
}
