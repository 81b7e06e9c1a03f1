//! `clusterctl demo run`: starts two clusters, shows what Landbridge does, and removes everything again.
//!
//! Every number in its output is measured while it runs.

mod equal_addresses;
mod external_client;
mod failover;
mod kubernetes;
mod names;
mod packet_path;
mod requests;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use landbridge_lab::requirement::Requirement;
use landbridge_lab::{Deployment, LabName, Programs, RunningPod, try_wait_until};
use landbridge_output::print_line;

use crate::mesh::{Mesh, WEB_PORT};
use crate::{global_dns, program_name};

/// Good requests in a row that make a state stable: one second of them.
const MIN_GOOD: usize = 50;
/// How long counters may take until `status` shows them.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Start two clusters, show what Landbridge does, and clean up
///
/// Connects the clusters, sends requests between their pods, and enforces a cross-cluster policy.
/// Then each cluster fails under load, followed by the link between them. Finally, it connects two
/// clusters that have the same addresses. Takes about a minute. Ctrl-C cleans up at any time.
#[derive(Args)]
pub(crate) struct Run {
    /// Folder with your own manifests, in the subfolders `a` and `b` [default: those of deploy/demo]
    #[arg(long, value_name = "FOLDER")]
    manifests: Option<PathBuf>,
    /// Use two real Kubernetes clusters, and install Landbridge on them. Takes a few minutes
    #[arg(long, conflicts_with = "manifests")]
    kubernetes: bool,
}

impl Run {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let start = Instant::now();
        // Report what is missing or wrong before anything changes.
        if let Some(missing) = [Requirement::Namespaces, Requirement::Ebpf]
            .into_iter()
            .find_map(Requirement::missing)
        {
            bail!(missing);
        }
        if self.kubernetes {
            return kubernetes::run();
        }
        if let Some(folder) = &self.manifests {
            let programs = Programs::beside_this()?;
            ["a", "b"]
                .iter()
                .try_for_each(|cluster| programs.check_manifests(&folder.join(cluster)))?;
        }

        heading("Two clusters on this machine: every node and pod is a network namespace")?;
        let mut mesh = Mesh::start_build(
            LabName::unique("tour")?,
            self.manifests.as_deref(),
            Programs::beside_this()?,
            [global_dns::FLAGS; 2],
            |_| {},
        )?;
        for cluster in [&mesh.a, &mesh.b] {
            let (name, nodes) = (cluster.cluster(), cluster.nodes().count());
            let pods: Vec<&str> = cluster.pods().iter().map(RunningPod::name).collect();
            report(format_args!(
                "cluster {name}: {nodes} nodes, pods {}",
                pods.join(", ")
            ))?;
        }
        report(format_args!(
            "started in {:.1} s",
            start.elapsed().as_secs_f64()
        ))?;

        if let Err(error) = show_all(&mut mesh) {
            // After a signal the error is only that the lab is being removed.
            if !landbridge_lab::is_ending() {
                eprintln!("{}", mesh.log_tails());
            }
            return Err(error);
        }

        mesh.remove()?;
        if self.manifests.is_none() {
            equal_addresses::show()?;
        }

        heading("Cleanup")?;
        report(format_args!(
            "removed everything after {:.1} s",
            start.elapsed().as_secs_f64()
        ))?;
        print_line(format_args!("\nTry more:  {} demo --help", program_name()))
    }
}

fn show_all(mesh: &mut Mesh) -> anyhow::Result<()> {
    mesh.wait_until_healthy()?;
    // Without it, the tour still shows everything else.
    let map = mesh.open_map();
    if let Ok(map) = &map {
        report(format_args!("watch them in a browser: {}", map.link()))?;
    }

    // On a busy machine, debug builds need longer than the default timeout of `status`.
    for args in [&["connect", "a", "b"], &["status", "--timeout", "15s"]] {
        run_clusterctl(mesh.clusterctl(args)?, args)?;
    }

    pods_reach_pods(mesh)?;
    service_has_backends_in_both_clusters(mesh)?;
    heading(
        "The same service works for virtual machines, where Landbridge sees packets but no sockets",
    )?;
    packet_path::show(mesh)?;
    policy_applies_across_clusters(mesh)?;
    failover::show(mesh)?;
    requests::show(mesh)?;
    names::show(mesh)?;
    external_client::show(mesh)
}

/// Runs `clusterctl` and shows its output, as if the user had typed `args`.
fn run_clusterctl(mut clusterctl: Command, args: &[&str]) -> anyhow::Result<()> {
    let typed = format!("clusterctl {}", args.join(" "));
    heading(&format!("$ {typed}"))?;
    let status = clusterctl.stdin(Stdio::null()).status();
    let status = status.with_context(|| format!("cannot run `{typed}`"))?;
    ensure!(status.success(), "`{typed}` failed: {status}");
    Ok(())
}

fn pods_reach_pods(mesh: &Mesh) -> anyhow::Result<()> {
    heading("Pods reach pods of the other cluster, over IPv4 and IPv6")?;
    for (from, to) in [
        (mesh.a.pod("client-a1")?, mesh.b.pod("web-b2")?),
        (mesh.b.pod("client-b1")?, mesh.a.pod("web-a2")?),
    ] {
        for address in to.addresses() {
            let target = SocketAddr::new(*address, WEB_PORT);
            let requests = mesh.send_requests(from.host(), target, 5)?;
            report(format_args!(
                "{} sends 5 requests to {target}: {requests}",
                from.name()
            ))?;
            ensure!(
                requests.answered_by(to.name()) == requests.sent(),
                "{} did not answer all",
                to.name()
            );
        }
    }
    Ok(())
}

fn service_has_backends_in_both_clusters(mesh: &Mesh) -> anyhow::Result<()> {
    heading("A global service has backends in both clusters")?;
    for (cluster, client) in [(&mesh.a, "client-a1"), (&mesh.b, "client-b1")] {
        for target in mesh.web_service(cluster.cluster())? {
            let requests = mesh.send_requests(cluster.pod(client)?.host(), target, 100)?;
            report(format_args!(
                "{client} sends 100 requests to {target}: {requests}"
            ))?;
            ensure!(requests.failed() == 0, "some requests failed");
            ensure!(requests.clusters().len() == 2, "only one cluster answered");
        }
    }
    Ok(())
}

fn policy_applies_across_clusters(mesh: &Mesh) -> anyhow::Result<()> {
    /// "Policy denied" among Cilium's drop reasons.
    const POLICY_DENIED: u64 = 133;
    heading("A policy in cluster b lets only clients of cluster a reach the vault")?;
    let target = SocketAddr::new(mesh.b.pod("vault")?.address(), WEB_PORT);
    let dropped_before = mesh.dropped_packets("b", POLICY_DENIED)?;
    let send = |cluster: &Deployment, client: &str| {
        let requests = mesh.send_requests(cluster.pod(client)?.host(), target, 5)?;
        report(format_args!(
            "{client} sends 5 requests to {target}: {requests}"
        ))?;
        anyhow::Ok(requests)
    };
    ensure!(
        send(&mesh.a, "client-a1")?.failed() == 0,
        "the policy should allow client-a1"
    );
    let denied = send(&mesh.b, "client-b1")?;
    ensure!(
        denied.failed() == denied.sent(),
        "the policy should deny client-b1"
    );

    let dropped = try_wait_until("the drops to be counted", SETTLE_TIMEOUT, || {
        let dropped = mesh
            .dropped_packets("b", POLICY_DENIED)
            .ok()?
            .checked_sub(dropped_before)?;
        (dropped >= denied.sent() as u64).then_some(dropped)
    })?;
    report(format_args!(
        "the nodes of cluster b dropped {dropped} packets: Policy denied"
    ))
}

fn heading(text: &str) -> anyhow::Result<()> {
    print_line(format_args!("\n{text}"))
}

fn report(text: fmt::Arguments<'_>) -> anyhow::Result<()> {
    print_line(format_args!("  {text}"))
}
