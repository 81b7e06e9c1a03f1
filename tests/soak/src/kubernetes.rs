//! Kubernetes' own network tests, `[sig-network]`, on a real Kubernetes with Landbridge.
//!
//! ```text
//! e2e.test --list-images ─► images ─► nodes of the lab
//! ginkgo ─► e2e.test, several at a time ─► report.json ─► Results
//! ```

mod images;
mod results;

use std::fs;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use landbridge_lab::requirement::{Requirement, kubernetes_tests};
use landbridge_lab::{
    Kubernetes, KubernetesPrograms, Lab, LabName, LabSpec, PodNetwork, PodWiring, Programs,
};

use self::results::Results;

/// Tests of topology need three.
const ZONES: u8 = 3;
/// Tests with other features need more than this cluster has, for example SCTP in the kernel or the internet.
const TESTS: &str = "sig-network && !Disruptive && Feature: isSubsetOf {NetworkPolicy, IPv6DualStack, Ingress, LoadBalancer}";
/// Tests that cannot pass here, as regular expressions.
const LEFT_OUT: [&str; 5] = [
    // They check how kube-proxy sets up the kernel's connection tracking, which Landbridge does not use.
    r"\[sig-network\] KubeProxy ",
    // It asks a name server in the internet.
    "should forward PTR records lookup to upstream nameserver",
    // It waits for the finalizer of a cloud controller. An address of our pool needs no cleanup.
    "should handle load balancer cleanup finalizer",
    // It takes each client address in the /16 of the nodes for a translated one, and its client has such an address here.
    "Local .* should work for type=LoadBalancer",
    // It expects answers of several nodes. But one node announces the address, and uses only its own backend.
    "switch session affinity for LoadBalancer service with Local traffic policy",
];

/// Run Kubernetes' own network tests against Landbridge
///
/// Starts a Kubernetes cluster on this machine, and removes it at the end. Needs root. All tests take about 50 minutes on
/// 2 cores.
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Run only tests whose full names match
    #[arg(long, value_name = "REGEX")]
    focus: Option<String>,
    /// Leave out tests whose full names match
    #[arg(long, value_name = "REGEX")]
    skip: Option<String>,
    /// Number of nodes, in three zones; some tests of topology need six
    #[arg(long, default_value_t = ZONES, value_name = "N", value_parser = clap::value_parser!(u8).range(2..=50))]
    nodes: u8,
    /// Number of tests at a time
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    processes: u8,
    /// Test kube-proxy and the reference CNI plugins instead of Landbridge, to compare
    #[arg(long)]
    reference: bool,
    /// Give the nodes XDP and direct server return
    #[arg(long, conflicts_with = "reference")]
    edge: bool,
    /// More options of ginkgo, such as --label-filter or --dry-run
    #[arg(last = true, value_name = "OPTIONS")]
    ginkgo: Vec<String>,
}

const EXAMPLES: &str = "\
Examples:
  # All tests of services, except slow ones
  cargo xtask soak kubernetes --focus '\\] Services ' --skip '\\[Slow\\]'

  # The same tests with kube-proxy
  cargo xtask soak kubernetes --focus '\\] Services ' --skip '\\[Slow\\]' --reference";

pub(crate) fn run(args: &Args) -> Result<()> {
    for requirement in [
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Kubernetes,
    ] {
        if let Some(missing) = requirement.missing() {
            bail!(missing);
        }
    }
    let kubernetes = KubernetesPrograms::find().context("Kubernetes is not built")?;
    println!("starting Kubernetes, which takes about a minute");
    let spec = LabSpec::new(LabName::unique("e2e")?).with_clusters(1, args.nodes + 1, 0);
    let lab = Lab::start(spec.with_pods(PodWiring::Unwired))?;
    let network = match (args.reference, args.edge) {
        (true, _) => PodNetwork::Reference,
        (_, true) => PodNetwork::EdgeLandbridge,
        _ => PodNetwork::Landbridge,
    };
    let cluster = Kubernetes::start(&lab, "a", &Programs::beside_this()?, &kubernetes, network)?;
    let folder = cluster.control_plane().data_folder()?.join("e2e");
    fs::create_dir(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    cluster.import_images(&images::write(&program("e2e.test")?, &kubernetes, &folder)?)?;
    prepare(&cluster, args.nodes)?;

    let results = run_tests(&cluster, &kubernetes, args, &folder)?;
    drop(cluster);
    lab.remove()?;
    print!("{results}");
    ensure!(
        results.failed.is_empty(),
        "{} of Kubernetes' tests failed",
        results.failed.len()
    );
    Ok(())
}

/// Adds what the tests expect of a cluster.
fn prepare(cluster: &Kubernetes, nodes: u8) -> Result<()> {
    cluster.route_api_server_to_pods()?;
    // The first host is the control plane.
    for number in 2..nodes + 2 {
        let zone = format!("topology.kubernetes.io/zone=zone-{}", number % ZONES);
        cluster.kubectl(&[
            "label",
            "node",
            &format!("{}{number}", cluster.cluster()),
            &zone,
        ])?;
    }
    Ok(())
}

fn run_tests(
    cluster: &Kubernetes,
    kubernetes: &KubernetesPrograms,
    args: &Args,
    folder: &Path,
) -> Result<Results> {
    let mut command = cluster.control_plane().command(program("ginkgo")?)?;
    command
        .args([
            "run",
            "--timeout=24h",
            "--json-report=report.json",
            "--output-dir",
        ])
        .arg(folder);
    command
        .arg(format!("--procs={}", args.processes))
        .arg(format!("--label-filter={TESTS}"));
    command.args(LEFT_OUT.map(|regex| format!("--skip={regex}")));
    command.args(args.focus.iter().map(|regex| format!("--focus={regex}")));
    command.args(args.skip.iter().map(|regex| format!("--skip={regex}")));
    command.args((!io::stdout().is_terminal()).then_some("--no-color"));
    command.args(&args.ginkgo).arg(program("e2e.test")?);
    command.args([
        "--",
        "--provider=skeleton",
        "--dump-logs-on-failure=false",
        "--disable-log-dump",
    ]);
    command.arg(format!("--num-nodes={}", args.nodes));
    command
        .arg("--kubeconfig")
        .arg(cluster.kubeconfig())
        .arg("--kubectl-path")
        .arg(kubernetes.kubectl());
    // It also fails if a test does, which the report says in more detail.
    let status = command.status().context("cannot start ginkgo")?;
    let report = folder.join("report.json");
    let report =
        fs::read(&report).with_context(|| format!("ginkgo failed ({status}) without a report"))?;
    Results::parse(&report)
}

/// Finds a file that belongs to the tests.
fn program(name: &str) -> Result<PathBuf> {
    kubernetes_tests(name)
        .with_context(|| format!("there is no {name}: run `cargo xtask setup --kubernetes-tests`"))
}
