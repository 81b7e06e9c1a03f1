//! The rate of new masqueraded connections, if closed ones fill the tables.

use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::thread;

use anyhow::{Context, Result, ensure};
use landbridge_bpf_loader::maps::{Endpoint, PolicySet};
use landbridge_bpf_loader::{Datapath, MapSizes};

use super::load::{Mode, client};
use super::node::{Network, Routing, load_datapath};
use super::{Scale, median};
use crate::report::{Goal, Row};

const CLOSED_PORTS: Range<u16> = 10_000..40_000;
const FILL_THREADS: usize = 4;
const FILL_ATTEMPTS: usize = 2;

/// A pod whose connections to `server` are masqueraded: the datapath does not know the other node.
struct Contender {
    datapath: Datapath,
    network: Network,
    server: SocketAddr,
}

impl Contender {
    fn start() -> Result<Self> {
        let network = Network::start(2, 1)?;
        let mut datapath = load_datapath(&network, 1, 1, Routing::Overlay, MapSizes::default())?;
        for (address, pod) in datapath.endpoints().entries()? {
            datapath.endpoints().upsert(
                &address,
                &Endpoint {
                    egress: PolicySet::NOT_ENFORCED,
                    ..pod
                },
            )?;
        }
        Ok(Self {
            server: network.backends(2, 1)?[0].into(),
            network,
            datapath,
        })
    }

    /// Calls ports that refuse, until the table of connections is 90 % full. That of masquerading is smaller.
    ///
    /// A closed connection expires after 10 s, and its slot is then reused first. So the calls come
    /// from several threads, and the table is not read until they could have filled it.
    fn fill(&mut self) -> Result<()> {
        let size = MapSizes::default().connections as usize;
        let pod = self.network.lab.host("a1p1")?;
        let server = self.server.ip();
        let call_closed_ports = || {
            for port in CLOSED_PORTS.cycle().take(2 * size / FILL_THREADS) {
                drop(TcpStream::connect((server, port)));
            }
        };

        for _ in 0..FILL_ATTEMPTS {
            // The threads inherit the pod's network namespace.
            pod.inside(|| {
                thread::scope(|scope| {
                    for _ in 0..FILL_THREADS {
                        scope.spawn(call_closed_ports);
                    }
                });
            })?;

            if self.datapath.connections().entries()?.len() >= size / 10 * 9 {
                ensure!(
                    !self.datapath.masquerade().entries()?.is_empty(),
                    "nothing is masqueraded"
                );
                return Ok(());
            }
        }
        anyhow::bail!("closed connections expire faster than this machine opens new ones")
    }

    fn rate(&self, scale: Scale) -> Result<f64> {
        Ok(client(
            &self.network.lab.host("a1p1")?,
            Mode::Connect,
            self.server,
            scale.time,
        )?
        .rate)
    }
}

pub(super) fn row(scale: Scale) -> Result<Row> {
    let mut full = Contender::start()?;
    full.fill().context("cannot fill the tables")?;
    let (mut ours, mut peer) = (Vec::new(), Vec::new());
    for _ in 0..scale.repeats {
        // Each measurement leaves entries.
        let empty = Contender::start()?;
        peer.push(empty.rate(scale)?);
        ours.push(full.rate(scale)?);
    }
    let metric = "masqueraded connect and close, tables 90 % full vs empty";
    Ok(Row::new(
        metric,
        "/s",
        (Some(median(ours)), Some(median(peer))),
        Goal::RatioAtLeast(0.95),
    ))
}
