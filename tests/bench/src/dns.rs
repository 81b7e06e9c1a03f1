//! Compares the proxy with dnsdist, which forwards the same queries through the same datapath.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use landbridge_demo::Mesh;
use landbridge_demo::names::{Servers, bucket, policy, resolve};
use landbridge_lab::{Host, LabName, WAIT_TIMEOUT, try_wait_until};

use crate::report::{Goal, Report, Row, write_section};
use crate::usage::{cpu_seconds, memory_mib};

const SELECTORS: u16 = 1000;
/// Below the limit for one pod.
const RATE: u32 = 3000;

/// Compare the proxy for DNS rules with dnsdist
///
/// It needs dnsperf and dnsdist, such as Debian's packages. All are pods of one node.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use a small size, to check that the benchmark works
    #[arg(long, conflicts_with = "write")]
    quick: bool,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

impl Args {
    pub(crate) fn measure(&self) -> Result<Report> {
        let (seconds, addresses) = if self.quick { (3, 500) } else { (20, 10_000) };
        let (mesh, folder) = (
            Mesh::start(LabName::unique("dns")?, None)?,
            tempfile::tempdir()?,
        );
        let (client, server) = (mesh.a.pod("client-a1")?, mesh.a.pod("web-a1")?);
        let mut servers = Servers::default();
        servers.serve_names(server.host(), server.address())?;
        servers.serve_outside(&mesh)?;
        let names: Vec<String> = (1..=SELECTORS)
            .map(|number| format!("{number}.s3.example.com"))
            .collect();
        let (queries, settings) = (
            folder.path().join("queries"),
            folder.path().join("dnsdist.conf"),
        );
        fs::write(&queries, names.join(" A\n") + " A\n")?;

        let forwarding = format!(
            "setSecurityPollSuffix('') setLocal('0.0.0.0:53') newServer('{}'):setUp()",
            server.address()
        );
        fs::write(&settings, forwarding)?;
        let mut dnsdist = client.host().command("dnsdist")?;
        dnsdist
            .args(["--supervised", "--disable-syslog", "--config"])
            .arg(&settings);
        let dnsdist = client.host().spawn("dnsdist", dnsdist)?;
        let answers = |from: &Host, at, name| {
            from.inside(|| resolve(at, name, false))
                .is_ok_and(|found| found.is_ok())
        };
        try_wait_until("dnsdist to answer; is it installed?", WAIT_TIMEOUT, || {
            answers(server.host(), client.address(), "ads.example.com")
        })?;
        let peer = load(
            dnsdist.id(),
            (server.host(), client.address()),
            &queries,
            seconds,
        )?;
        drop(dnsdist);

        let mut names: Vec<&str> = names.iter().map(String::as_str).collect();
        names.push("*.s3.example.com");
        mesh.a.apply("names.yaml", &policy(&names, &names))?;
        try_wait_until("the policy to apply", WAIT_TIMEOUT, || {
            !answers(client.host(), server.address(), "ads.example.com")
        })?;
        let proxy = mesh
            .lab
            .host("a1")?
            .find_process("landbridge-proxy")
            .context("no proxy runs")?;
        let ours = load(proxy, (client.host(), server.address()), &queries, seconds)?;
        let dropped = client
            .host()
            .inside(|| dropped_first_packets(server.address(), addresses))??;

        let goal = |goal| if self.quick { Goal::None } else { goal };
        let rows = vec![
            Row::new(
                format!("CPU per query, {SELECTORS} selectors"),
                "µs",
                (Some(ours.0), Some(peer.0)),
                goal(Goal::RatioAtMost(1.0)),
            ),
            Row::new(
                "memory at rest".to_owned(),
                "MiB",
                (Some(ours.1), Some(peer.1)),
                goal(Goal::RatioAtMost(0.5)),
            ),
            Row::new(
                format!("{addresses} new addresses"),
                "dropped first packets",
                (Some(dropped), None),
                Goal::AtMost(0.0),
            ),
        ];
        let report = Report {
            bench: "dns",
            peer: "dnsdist".to_owned(),
            command: "cargo xtask bench dns".to_owned(),
            rows,
        };
        if self.write {
            write_section(report.bench, &report)?;
        }
        Ok(report)
    }
}

/// Returns the microseconds of CPU that a process needs for a query, and its memory before the first one.
fn load(
    pid: u32,
    (client, server): (&Host, IpAddr),
    queries: &Path,
    seconds: u32,
) -> Result<(f64, f64)> {
    let (memory, before) = (memory_mib(pid)?, cpu_seconds(pid)?);
    let options = format!(
        "-s {server} -d {} -Q {RATE} -l {seconds}",
        queries.display()
    );
    let output = client
        .command("dnsperf")?
        .args(options.split(' '))
        .output()
        .context("cannot run dnsperf")?;
    let (used, text) = (
        cpu_seconds(pid)? - before,
        String::from_utf8_lossy(&output.stdout),
    );
    let answered = text
        .split_once("NOERROR ")
        .and_then(|(_, rest)| rest.split(' ').next()?.parse::<f64>().ok());
    let answered = answered.with_context(|| format!("dnsperf got no answers:\n{text}"))?;
    ensure!(
        answered >= 0.9 * f64::from(RATE * seconds),
        "dnsperf got too few answers:\n{text}"
    );
    Ok((used * 1e6 / answered, memory))
}

/// Connects right after each answer. A SYN that is dropped comes again only after a second.
fn dropped_first_packets(server: IpAddr, addresses: u16) -> Result<f64> {
    let mut dropped = 0;
    for number in (SELECTORS + 1..).take(addresses.into()) {
        resolve(server, &format!("{number}.s3.example.com"), false)?;
        let connected = TcpStream::connect_timeout(
            &SocketAddr::new(bucket(number), 443),
            Duration::from_millis(900),
        );
        dropped += u32::from(connected.is_err());
        // The server accepts in batches.
        thread::sleep(Duration::from_micros(200));
    }
    Ok(dropped.into())
}
