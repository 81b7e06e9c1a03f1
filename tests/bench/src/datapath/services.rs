//! Connections through services.

use std::collections::BTreeMap;
use std::net::{SocketAddr, SocketAddrV4};
use std::time::Instant;

use anyhow::Result;
use landbridge_bpf_loader::maps::{Backend, ServiceKey, ServiceSettings};
use landbridge_bpf_loader::{Datapath, MapSizes};

use super::kube_proxy::{self, SERVICE_PORT, Service, service_address};
use super::load::{Mode, client};
use super::node::{Network, Routing, feed, load_datapath};
use super::{Scale, median};
use crate::report::{Goal, Row};

/// The software that handles the packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Path {
    /// Plain routing between pods, without any rules.
    Direct,
    /// Plain routing with the kernel's connection tracking.
    Tracked,
    Ours,
    Nftables,
    IptablesNft,
    IptablesLegacy,
}

/// With more services, `iptables-nft` needs more than ten minutes to load its rules.
const MAX_SERVICES_IPTABLES_NFT: u32 = 5_000;
/// With more services, the rules of kube-proxy take too long to load.
const MAX_SERVICES_KUBE_PROXY: u32 = 20_000;
const TCP: u8 = 6;
const CHANGES: u32 = 1_000;
/// A rule that makes the kernel track connections.
const TRACKING: &str = "*filter\n-A FORWARD -m conntrack --ctstate INVALID -j DROP\nCOMMIT\n";
const MODES: [(Mode, &str); 3] = [
    (Mode::Connect, "connect and close"),
    (Mode::ConnectExchange, "connect and exchange"),
    (Mode::Exchange, "exchange on an open connection"),
];

impl Path {
    fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Tracked => "direct with conntrack",
            Self::Ours => "ours",
            Self::Nftables => "nftables",
            Self::IptablesNft => "iptables-nft",
            Self::IptablesLegacy => "iptables-legacy",
        }
    }
}

/// A node with all services.
struct Contender {
    path: Path,
    network: Network,
    /// The address for the client.
    to: SocketAddr,
    /// Seconds to load all services. For Landbridge, only the writes to BPF maps.
    load: Option<f64>,
    /// Seconds to change one service.
    change: Option<f64>,
    _datapath: Option<Datapath>,
}

/// Measures with `count` services of three backends each. The client uses the last service.
pub(super) fn rows(count: u32, scale: Scale, peers: bool) -> Result<Vec<Row>> {
    let mut paths = vec![Path::Direct, Path::Ours];
    if peers && count <= MAX_SERVICES_KUBE_PROXY {
        paths.extend([Path::Tracked, Path::Nftables, Path::IptablesLegacy]);
        if count <= MAX_SERVICES_IPTABLES_NFT {
            paths.push(Path::IptablesNft);
        }
    }
    let mut contenders = Vec::new();
    for path in paths {
        eprintln!("{count} services, {}: setting up", path.name());
        match Contender::start(path, count) {
            Ok(contender) => contenders.push(contender),
            Err(error) => eprintln!("{count} services, {}: {error:#}", path.name()),
        }
    }
    let mut rates: BTreeMap<(Mode, Path), Vec<f64>> = BTreeMap::new();
    for _ in 0..scale.repeats {
        for (mode, _) in MODES {
            for contender in &contenders {
                let host = contender.network.lab.host("a1p1")?;
                match client(&host, mode, contender.to, scale.time) {
                    Ok(result) => rates
                        .entry((mode, contender.path))
                        .or_default()
                        .push(result.rate),
                    Err(error) => {
                        eprintln!("{count} services, {}: {error:#}", contender.path.name());
                    }
                }
            }
        }
    }
    Ok(rows_of(count, &contenders, &rates))
}

fn rows_of(
    count: u32,
    contenders: &[Contender],
    rates: &BTreeMap<(Mode, Path), Vec<f64>>,
) -> Vec<Row> {
    let rate = |mode, path| rates.get(&(mode, path)).cloned().map(median);
    let mut rows = Vec::new();
    for (mode, what) in MODES {
        let ours = rate(mode, Path::Ours);
        for contender in contenders
            .iter()
            .filter(|contender| contender.path != Path::Ours)
        {
            let goal = match (mode, contender.path) {
                (Mode::Connect, Path::Direct) => Goal::RatioAtLeast(0.97),
                (Mode::Exchange, Path::Direct) => Goal::RatioAtLeast(1.0),
                (Mode::Connect, Path::Nftables) if count == MAX_SERVICES_KUBE_PROXY => {
                    Goal::RatioAtLeast(1.2)
                }
                _ => Goal::None,
            };
            let metric = format!("{count} services: {what} vs {}", contender.path.name());
            rows.push(Row::new(
                metric,
                "/s",
                (ours, rate(mode, contender.path)),
                goal,
            ));
        }
    }
    let find = |path| contenders.iter().find(|contender| contender.path == path);
    let ours = find(Path::Ours);
    for path in [Path::Nftables, Path::IptablesNft, Path::IptablesLegacy] {
        let Some(peer) = find(path) else { continue };
        let name = path.name();
        let pair = |of: fn(&Contender) -> Option<f64>| (ours.and_then(of), of(peer));
        let load = pair(|contender| contender.load.map(|seconds| seconds * 1e3));
        let change = pair(|contender| contender.change.map(|seconds| seconds * 1e6));
        rows.push(Row::new(
            format!("{count} services: load vs {name}"),
            "ms",
            load,
            Goal::None,
        ));
        rows.push(Row::new(
            format!("{count} services: one change vs {name}"),
            "us",
            change,
            Goal::None,
        ));
    }
    rows
}

impl Contender {
    fn start(path: Path, count: u32) -> Result<Self> {
        let network = Network::start(1, 2)?;
        let node = network.lab.host("a1")?;
        let backends = network.backends(1, 2)?;
        let (two, three) = (&backends[..2], &backends[..]);
        let change = |backends| Service {
            number: count / 2,
            backends,
        };
        let restore = |tool: &str, text: &str| {
            feed(
                &node,
                &format!("iptables-{tool}-restore"),
                &["--wait", "5", "--noflush"],
                text,
            )
        };
        let nft = |text: &str| feed(&node, "nft", &["-f", "-"], text);
        let mut datapath = None;
        let (load, change) = match path {
            Path::Direct => (None, None),
            Path::Tracked => {
                restore("legacy", TRACKING)?;
                (None, None)
            }
            Path::Ours => {
                let (opened, load, change) = ours(&network, count, three)?;
                datapath = Some(opened);
                (Some(load), Some(change))
            }
            Path::Nftables => {
                let all = kube_proxy::nftables(count, three);
                let load = timed(|| nft(&all))?;
                let changes =
                    [two, three].map(|backends| kube_proxy::nftables_change(change(backends)));
                (Some(load), Some(best(&changes, nft)?))
            }
            Path::IptablesNft | Path::IptablesLegacy => {
                let tool = if path == Path::IptablesNft {
                    "nft"
                } else {
                    "legacy"
                };
                let all = kube_proxy::iptables(count, three);
                let load = timed(|| restore(tool, &all))?;
                let changes = [two, three]
                    .map(|backends| kube_proxy::iptables_change(count, change(backends)));
                (
                    Some(load),
                    Some(best(&changes, |text| restore(tool, text))?),
                )
            }
        };
        if !matches!(path, Path::Direct | Path::Ours) {
            // Otherwise reset connections fill the connection table during a measurement.
            node.inside(|| {
                std::fs::write(
                    "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close",
                    "1",
                )
            })??;
        }
        let to = match path {
            Path::Direct | Path::Tracked => backends[0].into(),
            _ => SocketAddr::from((service_address(count - 1), SERVICE_PORT)),
        };
        Ok(Self {
            path,
            network,
            to,
            load,
            change,
            _datapath: datapath,
        })
    }
}

/// Loads the datapath with all services. Returns the seconds to load them, and to change one.
fn ours(network: &Network, count: u32, backends: &[SocketAddrV4]) -> Result<(Datapath, f64, f64)> {
    let sizes = MapSizes {
        services: count,
        backends: 4 * count + 1024,
        ..MapSizes::default()
    };
    let mut datapath = load_datapath(network, 1, 2, Routing::Overlay, sizes)?;
    let run: Vec<Backend> = backends
        .iter()
        .map(|backend| Backend::new((*backend.ip()).into(), backend.port().to_be_bytes(), 1))
        .collect();
    let key = |number| ServiceKey {
        address: service_address(number).into(),
        port: SERVICE_PORT.to_be_bytes(),
        protocol: TCP,
        scope: 0,
    };
    let settings = |number| ServiceSettings {
        service: number + 1,
        ..ServiceSettings::default()
    };
    let all = (0..count)
        .map(|number| (key(number), (settings(number), run.as_slice())))
        .collect();
    let start = Instant::now();
    datapath.services().load(&all)?;
    let load = start.elapsed().as_secs_f64();
    let changes = (0..CHANGES).map(|turn| {
        let backends = if turn % 2 == 0 { &run[..2] } else { &run[..] };
        let start = Instant::now();
        datapath
            .services()
            .set(key(count / 2), settings(count / 2), backends)?;
        Ok(start.elapsed().as_secs_f64())
    });
    let change = median(changes.collect::<Result<_>>()?);
    Ok((datapath, load, change))
}

fn timed(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    work()?;
    Ok(start.elapsed().as_secs_f64())
}

/// Applies both changes twice, and returns the shortest time. The start of the program adds noise to the
/// others.
fn best(changes: &[String; 2], apply: impl Fn(&str) -> Result<()>) -> Result<f64> {
    let times = changes
        .iter()
        .chain(changes)
        .map(|text| timed(|| apply(text)));
    Ok(times
        .collect::<Result<Vec<_>>>()?
        .into_iter()
        .fold(f64::INFINITY, f64::min))
}
