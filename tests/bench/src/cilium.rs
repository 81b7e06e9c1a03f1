//! Landbridge beside the real Cilium, in a mesh of two real Kubernetes clusters with two nodes each.
//!
//! ```text
//! traffic    client ─► service ─► server on the other node, in each cluster in turn
//! failover   a client in each cluster calls a global service, and the link between the clusters is cut
//! records    the same records of simulated clusters ─► an etcd ─► each agent ─► its ipcache
//! ```
//!
//! Both have IPv4 and IPv6, VXLAN, Hubble, and room for 262,144 connections.

mod records;

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use landbridge_lab::{Impairment, Kubernetes};
use landbridge_soak::cilium_chart;
use landbridge_soak::two_clusters::{
    TIMEOUT, TwoClusters, address_of, expect_answers, kubectl, start_load,
};
use serde_json::json;

use self::records::Policies;
use crate::datapath::load::{LoadResult, Mode};
use crate::datapath::median;
use crate::report::{Goal, Report, Row, write_section};

/// Cilium has one table for TCP and one for the rest, for each IP family. Together they are as large as ours.
/// Its policy map needs room for the identities of all simulated clusters.
const CILIUM_VALUES: &str = "--set=ipv6.enabled=true,ipam.operator.clusterPoolIPv6PodCIDRList={fd10:2::/104},\
    bpf.ctTcpMax=65536,bpf.ctAnyMax=65536,bpf.natMax=65536,bpf.neighMax=65536,bpf.policyMapMax=65536";
/// The fastest failover that kvstoremesh offers. It still waits for two missing heartbeats.
const BEST_SETTINGS: [&str; 2] = [
    "--clustermesh-cache-ttl=1s",
    "--kvstore-max-consecutive-quorum-errors=1",
];
const OUTAGE: Duration = Duration::from_mins(3);
const REPEATS: usize = 9;
/// Two runs of the same program differ by up to this factor.
const NOISE: f64 = 0.95;
const PROGRAM: &str = "chroot /node /opt/landbridge/landbridge-bench load";
const ECHO: &str = "
{apiVersion: v1, kind: Service, metadata: {name: echo}, spec: {selector: {app: echo}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: echo, labels: {app: echo}}, spec: {nodeName: NODE,
  containers: [{name: echo, image: 'landbridge.test/busybox:1', command: [sh, -c, 'exec PROGRAM server 0.0.0.0:80'],
    volumeMounts: [{name: node, mountPath: /node, readOnly: true}]}], volumes: [{name: node, hostPath: {path: /}}]}}
";

/// Compare memory, CPU time, traffic and failover with the real Cilium
///
/// Needs root. It takes about 30 minutes on 2 cores.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only this case. Repeat it for several
    #[arg(long = "case", value_name = "NAME", conflicts_with = "write")]
    cases: Vec<Case>,
    /// After a failure, keep the clusters until you press Enter
    #[arg(long)]
    hold: bool,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    Traffic,
    Failover,
    Records,
    RecordsWithPolicy,
}

impl Args {
    pub(crate) fn measure(&self) -> Result<Report> {
        let mut rows = Vec::new();
        TwoClusters::run("cilium", 2, self.hold, |clusters| {
            cilium_chart::install_beside_landbridge(clusters, &[CILIUM_VALUES])?;
            clusters.clusterctl("connect a b --encryption off", 0, "connected a and b")?;
            for case in Case::value_variants()
                .iter()
                .filter(|case| self.cases.is_empty() || self.cases.contains(case))
            {
                let measured = match case {
                    Case::Traffic => traffic(clusters)?,
                    Case::Failover => failover(clusters)?,
                    Case::Records => records::measure(clusters, Policies::None)?,
                    Case::RecordsWithPolicy => {
                        records::measure(clusters, Policies::SelectAllRemotePods)?
                    }
                };
                for row in &measured {
                    eprintln!("{}: {:?}, Cilium {:?}", row.metric, row.ours, row.peer);
                }
                rows.extend(measured);
            }
            Ok(())
        })?;
        let (peer, command) = (
            "Cilium 1.20.5".to_owned(),
            "cargo xtask bench cilium".to_owned(),
        );
        let report = Report {
            bench: "cilium",
            peer,
            command,
            rows,
        };
        if self.write {
            write_section(report.bench, &report)?;
        }
        Ok(report)
    }
}

/// Starts the server on one node. Returns a function that measures from a pod on the other.
fn echo_client(cluster: &Kubernetes) -> Result<impl Fn(Mode) -> Result<f64>> {
    let name = cluster.cluster();
    cluster.apply(
        &ECHO
            .replace("NODE", &format!("{name}3"))
            .replace("PROGRAM", PROGRAM),
    )?;
    cluster.wait_for("condition=Ready", &["pod/echo"])?;
    let find = format!(
        "get pods --selector=app=client --field-selector=spec.nodeName={name}2 --output=name"
    );
    let (client, service): (_, SocketAddr) = (
        kubectl(cluster, &find)?,
        address_of(cluster, "service/echo")?,
    );
    let run = move |words: String| {
        kubectl(
            cluster,
            &format!("exec {} -- {PROGRAM} {words}", client.trim()),
        )
    };
    run(format!("await {service} 1"))?;
    Ok(move |mode: Mode| {
        let mode = mode.to_possible_value().context("all modes have a name")?;
        let result: LoadResult =
            serde_json::from_str(&run(format!("client {} {service} 1500", mode.get_name()))?)?;
        ensure!(
            result.errors == 0,
            "{} operations have failed in cluster {name}",
            result.errors
        );
        Ok(result.rate)
    })
}

fn traffic(TwoClusters { a, b, .. }: &TwoClusters) -> Result<Vec<Row>> {
    let (ours, cilium) = (echo_client(a)?, echo_client(b)?);
    let modes = [
        (Mode::ConnectExchange, "new connections", "1/s", 1.0),
        (Mode::Exchange, "request rate", "1/s", 1.0),
        (Mode::Bulk, "throughput", "Gbit/s", 8e-9),
    ];
    let measure = |(mode, name, unit, factor): (Mode, &str, _, f64)| {
        let pairs: Vec<_> = (0..REPEATS)
            .map(|_| Ok((ours(mode)? * factor, cilium(mode)? * factor)))
            .collect::<Result<_>>()?;
        eprintln!("{name}: {pairs:.1?}");
        let (ours, cilium) = pairs.into_iter().unzip();
        let medians = (Some(median(ours)), Some(median(cilium)));
        Ok(Row::new(
            format!("{name} through a service to another node"),
            unit,
            medians,
            Goal::RatioAtLeast(NOISE),
        ))
    };
    modes.into_iter().map(measure).collect()
}

fn failover(clusters: &TwoClusters) -> Result<Vec<Row>> {
    let defaults = outage(clusters, "defaults")?;
    let add = |flag| json!({"op": "add", "path": "/spec/template/spec/containers/2/args/-", "value": flag});
    let patch = json!(BEST_SETTINGS.map(add));
    kubectl(
        &clusters.b,
        &format!(
            "patch deployment clustermesh-apiserver --namespace=kube-system --type=json --patch={patch}"
        ),
    )?;
    cilium_chart::wait_for_pods(clusters)?;
    Ok(vec![defaults, outage(clusters, "Cilium's best settings")?])
}

/// For each of the clusters, the other one dies.
fn outage(TwoClusters { a, b, lab, .. }: &TwoClusters, settings: &str) -> Result<Row> {
    let start = |cluster| {
        let service = address_of(cluster, "service/web")?;
        expect_answers(cluster, service, "ab")?;
        let load = start_load(cluster, service, "1s")?;
        load.wait_until("the load to start", TIMEOUT, |seen| seen.sent() > 0)?;
        anyhow::Ok(load)
    };
    let (loads, link, cut) = ([start(a)?, start(b)?], lab.link("b")?, SystemTime::now());
    link.set_both(Impairment::CUT)?;
    std::thread::sleep(OUTAGE);
    let [ours, cilium] = loads.map(|load| {
        let requests = load.requests()?.since(cut);
        eprintln!("{requests}");
        anyhow::Ok(f64::from(u32::try_from(requests.failed())?))
    });
    link.set_both(Impairment::default())?;
    let metric = format!("failed of 9,000 requests in 3 minutes after a cluster dies, {settings}");
    Ok(Row::new(
        metric,
        "requests",
        (Some(ours?), Some(cilium?)),
        Goal::None,
    ))
}
