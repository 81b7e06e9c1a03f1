//! What clients see beside kube-proxy's iptables rules, and what direct server return saves.

use std::io::{self, Read as _};
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use super::{CALLED, Cluster, SERVICES, service};
use crate::datapath::load::{LoadResult, Mode, client};
use crate::datapath::node::{Routing, feed};
use crate::datapath::{Scale, median};
use crate::report::{Goal, Row};

pub(super) const DOWNLOAD_PORT: u16 = 8090;
const DOWNLOAD_LEN: u64 = 1_000_000;
/// How often a backend changes during a rollout: kube-proxy's `minSyncPeriod`.
const SYNC_PERIOD: Duration = Duration::from_secs(1);

pub(super) fn rows(scale: Scale) -> Result<Vec<Row>> {
    let mut clusters = [
        Cluster::with_landbridge(Routing::Direct)?,
        Cluster::with_kube_proxy()?,
    ];
    let pod = clusters[0].backends[0].into();
    let mut rows = Vec::new();
    for (way, from, to) in [
        ("pod to pod, one node", "a2p1", pod),
        ("pod to pod, two nodes", "a1p1", pod),
        ("pod to service", "a1p1", service()),
        ("external client to service", "wan", service()),
    ] {
        for (mode, what) in [
            (Mode::Exchange, "request rate"),
            (Mode::ConnectExchange, "new connections"),
        ] {
            let mut rates = [Vec::new(), Vec::new()];
            for _ in 0..scale.repeats {
                for (cluster, rates) in clusters.iter().zip(&mut rates) {
                    rates.push(
                        client(&cluster.host(from)?, mode, to, scale.time)
                            .context(way)?
                            .rate,
                    );
                }
            }
            let metric = format!("{way}: {what} vs iptables with {SERVICES} services");
            rows.push(Row::new(
                metric,
                "/s",
                rates.map(median).map(Some).into(),
                Goal::None,
            ));
        }
    }
    let [ours, peer] = clusters.each_mut().map(roll_out);
    let [ours, peer] = [ours?, peer?].map(|result| [result.p50, result.p95, result.p99]);
    for (name, (ours, peer)) in ["p50", "p95", "p99"]
        .into_iter()
        .zip(ours.into_iter().zip(peer))
    {
        rows.push(Row::new(
            format!("request during a rollout, {name}, vs iptables"),
            "us",
            (Some(ours), Some(peer)),
            Goal::None,
        ));
    }
    let mut cluster = Cluster::with_landbridge(Routing::Overlay)?;
    // Without offloads the client gets single packets, and acknowledges nearly each.
    for (offloads, goal) in [("on", Goal::AtMost(5.0)), ("off", Goal::None)] {
        for node in ["a1", "a2"] {
            feed(
                &cluster.host(node)?,
                "ethtool",
                &["-K", "eth0", "tx", offloads],
                "",
            )?;
        }
        let shares = (
            Some(carried(&mut cluster, true)?),
            Some(carried(&mut cluster, false)?),
        );
        rows.push(Row::new(
            format!("first node's share of 1 MB responses, offloads {offloads}, DSR vs SNAT"),
            "%",
            shares,
            goal,
        ));
    }
    Ok(rows)
}

/// Measures requests on new connections, while the backends of the service change.
fn roll_out(cluster: &mut Cluster) -> Result<LoadResult> {
    let (pod, backends) = (cluster.host("a1p1")?, cluster.backends);
    thread::scope(|scope| {
        let load = scope.spawn(|| client(&pod, Mode::ConnectExchange, service(), 10 * SYNC_PERIOD));
        for count in [2, 3]
            .into_iter()
            .cycle()
            .take_while(|_| !load.is_finished())
        {
            cluster.set_backends(CALLED, &backends[..count], false)?;
            thread::sleep(SYNC_PERIOD);
        }
        load.join().map_err(|_| anyhow!("the client panicked"))?
    })
}

/// Returns what the first node sends during downloads, in percent of their size.
fn carried(cluster: &mut Cluster, has_dsr: bool) -> Result<f64> {
    const DOWNLOADS: u32 = 20;
    let backend = SocketAddrV4::new(*cluster.backends[0].ip(), DOWNLOAD_PORT);
    cluster.set_backends(CALLED, &[backend], has_dsr)?;
    let (listener, wan) = (
        cluster
            .host("a2p2")?
            .inside(|| TcpListener::bind(backend))??,
        cluster.host("wan")?,
    );
    let sent = || {
        cluster.statistics("a1", "eth0")?["tx"]["bytes"]
            .as_f64()
            .context("ip(8) prints the bytes")
    };
    let before = sent()?;
    for _ in 0..DOWNLOADS {
        let mut stream = wan.inside(|| TcpStream::connect_timeout(&service(), SYNC_PERIOD))??;
        stream.set_read_timeout(Some(SYNC_PERIOD))?;
        let (mut accepted, _) = listener.accept()?;
        thread::spawn(move || io::copy(&mut io::repeat(7).take(DOWNLOAD_LEN), &mut accepted));
        ensure!(
            io::copy(&mut stream, &mut io::sink())? == DOWNLOAD_LEN,
            "a download is incomplete"
        );
    }
    // Each has a million bytes.
    Ok((sent()? - before) / f64::from(DOWNLOADS) / 1e4)
}
