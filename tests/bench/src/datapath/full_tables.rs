//! The rate of new masqueraded connections, if closed ones fill the tables.

use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use landbridge_bpf_loader::maps::{Endpoint, PolicySet};
use landbridge_bpf_loader::{Datapath, MapSizes};

use super::load::{Mode, client};
use super::node::{Network, Routing, load_datapath};
use super::{Scale, median};
use crate::report::{Goal, Row};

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
    fn fill(&mut self) -> Result<()> {
        let size = MapSizes::default().connections as usize;
        let (pod, server) = (self.network.lab.host("a1p1")?, self.server.ip());
        for _ in 0..20 {
            pod.inside(|| {
                (10_000..40_000).for_each(|port| drop(TcpStream::connect((server, port))));
            })?;
            if self.datapath.connections().entries()?.len() >= size / 10 * 9 {
                ensure!(
                    !self.datapath.masquerade().entries()?.is_empty(),
                    "nothing is masqueraded"
                );
                return Ok(());
            }
        }
        anyhow::bail!("the table of connections does not fill")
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
