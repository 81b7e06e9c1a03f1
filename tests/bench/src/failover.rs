//! Counts the requests that fail during outages, beside an earlier build.
//!
//! Both builds run the clusters of the demo, with the same clients and servers. Half of the backends are in cluster b.

mod paths;

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, hint, thread};

use anyhow::{Context, Result};
use landbridge_demo::{Load, Mesh, Outage, Requests};
use landbridge_lab::{Impairment, LabName, Process, Programs, WAIT_TIMEOUT, try_wait_until};

use crate::datapath::load::{self, Mode};
use crate::earlier_build::Options;
use crate::report::{Goal, Report, Row};

/// Each opens 100 connections a second.
const CLIENTS: [&str; 2] = ["client-a1", "client-a2"];
const ECHO: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(10, 96, 200, 1)), 9000);
const ROUNDS: usize = 9;

/// Count failed requests during outages, beside the build without connection retries
///
/// 200 new connections a second, with a timeout of 1 s and without retries, for 30 s from the start of each outage. --peer and
/// --ours are the paths of agents; the CNI plugin is beside them.
///
/// The rows for each traffic path use the clients of docs/guarantees.md, with 100 requests a second for each kind of client, a
/// timeout of 2 s, and 60 s for each fault. They count the requests from 2 s after the fault on, or from 10 s on where the goal
/// is 10 of 1,000.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only these outages (repeatable) [default: all, and then the cases without an outage]
    #[arg(long = "case", value_name = "OUTAGE")]
    cases: Vec<Outage>,
    /// Only the rows for each traffic path
    #[arg(long, requires = "alone", conflicts_with_all = ["cases", "write"])]
    paths: bool,
    #[command(flatten)]
    options: Options,
}

impl Args {
    pub(crate) fn measure(&self) -> Result<Report> {
        let folder = tempfile::tempdir()?;
        let ours = programs(
            &self.options.ours("landbridge-agent")?,
            &folder.path().join("ours"),
        )?;
        let peer = self
            .options
            .peer
            .as_ref()
            .map(|agent| programs(agent, &folder.path().join("peer")))
            .transpose()?;
        let (seconds, calm) = if self.options.quick {
            (5, 10)
        } else {
            (30, 600)
        };
        let outages = if self.paths {
            &[]
        } else if self.cases.is_empty() {
            clap::ValueEnum::value_variants()
        } else {
            &self.cases[..]
        };
        let (mut rows, mut curves) = (Vec::new(), Vec::new());
        for &outage in outages {
            let measure = |programs: &Programs| failures(programs, outage, seconds);
            let (ours, peer) = (measure(&ours)?, peer.as_ref().map(measure).transpose()?);
            let goal = match outage {
                Outage::LossyLink => Goal::RatioAtMost(0.1),
                Outage::HangingBackends => Goal::None,
                _ => Goal::RatioAtMost(0.05),
            };
            let sum = |curve: &[u32]| f64::from(curve.iter().sum::<u32>());
            rows.push(self.options.row(
                outage.text(),
                "failed requests",
                (sum(&ours), peer.as_deref().map(sum)),
                goal,
            ));
            curves.push((outage, [peer.unwrap_or_default(), ours]));
        }
        if self.cases.is_empty() {
            rows.extend(paths::measure(&ours, &self.options)?);
        }
        if self.cases.is_empty() && !self.paths {
            rows.push(self.connection_rate(&ours, peer.as_ref())?);
            let found = false_alarms(&ours, Duration::from_secs(calm))?;
            let metric = format!("{calm} s with 100 ms of delay and busy CPUs");
            rows.push(self.options.row(
                &metric,
                "avoided backends and paths",
                (found, None),
                Goal::AtMost(0.0),
            ));
        }
        if self.options.write {
            let path =
                Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/pictures/failover.svg");
            fs::write(&path, picture(&curves)?).with_context(|| path.display().to_string())?;
        }
        let (peer, command) = (
            "commit ff54ab1a".to_owned(),
            "cargo xtask bench failover".to_owned(),
        );
        self.options.finish(Report {
            bench: "failover",
            peer,
            command,
            rows,
        })
    }

    /// Both meshes run at once, and take turns.
    fn connection_rate(&self, ours: &Programs, peer: Option<&Programs>) -> Result<Row> {
        let meshes: Vec<_> = [Some(ours), peer]
            .into_iter()
            .flatten()
            .map(with_echo_service)
            .collect::<Result<_>>()?;
        let mut rates = vec![Vec::new(); meshes.len()];
        for _ in 0..ROUNDS {
            for ((_, mesh), rates) in meshes.iter().zip(&mut rates) {
                let client = mesh.a.pod(CLIENTS[0])?.host();
                rates.push(
                    load::client(client, Mode::ConnectExchange, ECHO, Duration::from_secs(1))?.rate,
                );
            }
        }
        let mut medians = rates
            .into_iter()
            .map(|mut rates| *rates.select_nth_unstable_by(ROUNDS / 2, f64::total_cmp).1);
        let rates = (medians.next().context("no rate")?, medians.next());
        Ok(self.options.row(
            "new connections without an outage",
            "1/s",
            rates,
            Goal::RatioAtLeast(0.95),
        ))
    }
}

/// Fills a folder with an agent and its plugin. The apiserver has no part in a failover, and is that of this build.
fn programs(agent: &Path, folder: &Path) -> Result<Programs> {
    fs::create_dir(folder)?;
    for name in ["landbridge-agent", "landbridge-cni"] {
        symlink(
            std::path::absolute(agent.with_file_name(name))?,
            folder.join(name),
        )?;
    }
    for name in ["clusterctl", "landbridge-apiserver"] {
        symlink(
            Programs::beside_this()?.folder().join(name),
            folder.join(name),
        )?;
    }
    Ok(Programs::in_folder(folder)?)
}

fn start(programs: &Programs) -> Result<Mesh> {
    Mesh::start_connected_with(LabName::unique("failover")?, programs.clone(), "off")
}

/// Starts the clients, and waits until both clusters answer them.
fn start_loads(mesh: &Mesh) -> Result<Vec<Load>> {
    let web = mesh.web_service("a")?[0];
    let start = |name: &&str| mesh.start_load_at(mesh.a.pod(name)?.host(), web, 100);
    let loads: Vec<_> = CLIENTS.iter().map(start).collect::<Result<_>>()?;
    for load in &loads {
        let is_steady = |seen: &Requests| seen.sent() >= 500 && seen.clusters().len() == 2;
        load.wait_until("both clusters to answer", WAIT_TIMEOUT, is_steady)?;
    }
    Ok(loads)
}

/// Returns the failed requests of each second of an outage.
fn failures(programs: &Programs, outage: Outage, seconds: u32) -> Result<Vec<u32>> {
    let mesh = start(programs)?;
    let loads = start_loads(&mesh)?;
    let begin = SystemTime::now();
    outage.begin(&mesh)?;
    let length = Duration::from_secs(seconds.into());
    // Reading the results all the time would take CPU time from the mesh.
    thread::sleep(length);
    let mut curve = vec![0; seconds as usize];
    for load in &loads {
        load.wait_until("the last results", WAIT_TIMEOUT, |seen| {
            seen.since(begin + length).sent() > 0
        })?;
        for request in load
            .requests()?
            .since(begin - Duration::from_secs(1))
            .iter()
            .filter(|it| it.answer().is_none())
        {
            let second = request
                .sent_at()
                .duration_since(begin)
                .unwrap_or_default()
                .as_secs();
            curve
                .get_mut(usize::try_from(second)?)
                .into_iter()
                .for_each(|count| *count += 1);
        }
    }
    Ok(curve)
}

/// Starts a mesh with a global service of echo servers.
fn with_echo_service(programs: &Programs) -> Result<(Vec<Process>, Mesh)> {
    let (mesh, mut servers) = (start(programs)?, Vec::new());
    for cluster in [&mesh.a, &mesh.b] {
        let service = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: echo, namespace: shop, annotations: {{service.cilium.io/global: 'true'}}}}, \
             spec: {{clusterIP: {}, selector: {{app: web}}, ports: [{{port: {}}}]}}}}",
            ECHO.ip(),
            ECHO.port()
        );
        for pod in cluster
            .pods()
            .iter()
            .filter(|pod| pod.name().starts_with("web-"))
        {
            let mut server = pod.host().command(std::env::current_exe()?)?;
            server.args(["load", "server", &format!("0.0.0.0:{}", ECHO.port())]);
            servers.push(pod.host().spawn("echo", server)?);
        }
        cluster.apply("echo.yaml", &service)?;
    }
    try_wait_until(
        "the echo service to have all backends",
        WAIT_TIMEOUT,
        || {
            let status = mesh.status("a").unwrap_or_default();
            let mut services = status["services"].as_array().into_iter().flatten();
            services.any(|service| {
                service["name"] == "echo"
                    && service["backends"]["a"] == 2
                    && service["backends"]["b"] == 2
            })
        },
    )?;
    Ok((servers, mesh))
}

/// Returns the highest number of ejected backends and avoided paths of a healthy mesh under stress.
fn false_alarms(programs: &Programs, length: Duration) -> Result<f64> {
    let mesh = start(programs)?;
    let _loads = start_loads(&mesh)?;
    mesh.lab.link("b")?.set_both(Impairment {
        delay: Duration::from_millis(100),
        ..Impairment::NONE
    })?;
    let (end, is_done) = (Instant::now() + length, AtomicBool::new(false));
    let watch = || {
        let mut highest = 0;
        while Instant::now() < end {
            // An ejection lasts 10 s, and a lossy path is avoided for 20 s.
            thread::sleep(Duration::from_secs(2));
            let status = mesh.status("a")?;
            let list = |name: &str| status[name].as_array().into_iter().flatten();
            let ejected = list("serviceHealth")
                .filter_map(|service| service["ejected"].as_array())
                .map(|all| all.len() as u64);
            let avoided = list("links")
                .flat_map(|link| ["unreachable", "lossy", "slow"].map(|kind| link[kind].as_u64()));
            highest = highest.max(ejected.chain(avoided.flatten()).sum());
        }
        Ok(f64::from(u32::try_from(highest)?))
    };
    let cpus = thread::available_parallelism()?.get();
    thread::scope(|scope| {
        for _ in 0..cpus {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    hint::black_box(());
                }
            });
        }
        let outcome = watch();
        is_done.store(true, Relaxed);
        outcome
    })
}

/// Draws the failed requests of each second as SVG, with the earlier build first.
fn picture(curves: &[(Outage, [Vec<u32>; 2])]) -> Result<String> {
    const COLORS: [(&str, &str); 2] = [("#c4c9d1", "before"), ("#1f6feb", "now")];
    let height = 100 * curves.len() + 40;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 800 {height}' font-family='sans-serif' font-size='13'>\n\
         <rect width='800' height='{height}' fill='#fff'/>\n"
    );
    for (row, (outage, curves)) in curves.iter().enumerate() {
        let base = 100 * row + 95;
        writeln!(
            svg,
            "<text x='10' y='{}' font-weight='bold'>{}</text>",
            base - 55,
            outage.text()
        )?;
        writeln!(
            svg,
            "<path d='M180 {base}h600M180 {}h600' stroke='#e3e6ea'/>",
            base - 67
        )?;
        writeln!(
            svg,
            "<text x='780' y='{}' text-anchor='end' fill='#57606a'>100 failed requests a second</text>",
            base - 72
        )?;
        for (build, (curve, (color, name))) in curves.iter().zip(COLORS).enumerate() {
            let (y, sum) = (base - 35 + 18 * build, curve.iter().sum::<u32>());
            writeln!(
                svg,
                "<path d='M10 {y}h10v-10h-10z' fill='{color}'/><text x='26' y='{y}'>{name}: {sum} failed</text>"
            )?;
            let mut bars = String::new();
            for (second, count) in curve.iter().enumerate().filter(|(_, count)| **count > 0) {
                write!(
                    bars,
                    "M{} {base}h9v-{}h-9z",
                    180 + 20 * second + 9 * build,
                    (count * 2).div_ceil(3)
                )?;
            }
            writeln!(svg, "<path d='{bars}' fill='{color}'/>")?;
        }
    }
    for second in (0..=30).step_by(5) {
        writeln!(
            svg,
            "<text x='{}' y='{}' text-anchor='middle'>{second} s</text>",
            180 + 20 * second,
            height - 22
        )?;
    }
    Ok(svg + "</svg>\n")
}
