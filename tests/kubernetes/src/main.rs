//! `cargo xtask lab kubernetes`: a real Kubernetes for developers.

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use landbridge_lab::requirement::Requirement;
use landbridge_lab::{
    BUSYBOX_IMAGE, Kubernetes, KubernetesPrograms, Lab, LabName, LabSpec, PodNetwork, PodWiring,
    Programs, is_ending, wait_for_end,
};

/// Run a real Kubernetes on this machine until Ctrl-C
///
/// Each node is a network namespace with containerd, a kubelet and Landbridge. Needs root.
#[derive(Parser)]
#[command(bin_name = "cargo xtask lab kubernetes")]
struct Args {
    /// Number of nodes
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=50))]
    nodes: u8,
    /// Leave out Landbridge; nodes are not ready until you install a network for pods
    #[arg(long)]
    without_landbridge: bool,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if is_ending() {
                // Ctrl-C is removing the cluster, which caused the error.
                wait_for_end();
            }
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<()> {
    if let Some(missing) = Requirement::Kubernetes.missing() {
        anyhow::bail!(missing);
    }
    let kubernetes = KubernetesPrograms::find().context("Kubernetes is not built")?;
    println!("starting Kubernetes, which takes about 30 seconds");
    let spec = LabSpec::new(LabName::unique("kubernetes")?).with_clusters(1, args.nodes + 1, 0);
    let spec = spec.with_pods(PodWiring::Unwired);
    let lab = Lab::start(spec)?;
    let network = if args.without_landbridge {
        PodNetwork::None
    } else {
        PodNetwork::Landbridge
    };
    let cluster = Kubernetes::start(&lab, "a", &Programs::beside_this()?, &kubernetes, network)?;
    let kubeconfig = cluster.open_to_machine()?;
    println!(
        "\
In another terminal, as root:

  export KUBECONFIG={kubeconfig}
  {kubectl} get nodes
  {kubectl} run web --image {BUSYBOX_IMAGE} -- httpd -f -p 8080 -h /etc

The image above is the only one, because the nodes reach no registry. Logs are in {logs}.
Press Ctrl-C to remove everything.",
        kubeconfig = kubeconfig.display(),
        kubectl = kubernetes.kubectl().display(),
        logs = lab.data().display(),
    );
    wait_for_end();
}
