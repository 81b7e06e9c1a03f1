//! The conformance suite of `ClusterNetworkPolicy`, on a real Kubernetes with the chart.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use landbridge_lab::requirement::{Requirement, programs_of};
use landbridge_lab::{
    ContainerImage, Kubernetes, KubernetesPrograms, Lab, LabName, LabSpec, PodNetwork, PodWiring,
    Programs, install_program, write_images,
};
use landbridge_soak::two_clusters::{install_alone, kubectl};

/// Run the conformance suite of the Network Policy API on a real cluster
///
/// Needs root. It takes about 20 minutes, most of them waiting for denied connections to time out.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only the tests with matching names, such as `CNPAdminTierPriorityField`
    #[arg(long, value_name = "REGEX")]
    focus: Option<String>,
}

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
    let suite = programs_of("network-policy")
        .context("the suite is not built: use `cargo xtask soak network-policy`")?;
    let programs = Programs::beside_this()?;
    let kubernetes = KubernetesPrograms::find().context("Kubernetes is not built")?;

    println!("starting Kubernetes, which takes about a minute");
    let spec = LabSpec::new(LabName::unique("policy")?).with_clusters(1, 3, 0);
    let lab = Lab::start(spec.with_pods(PodWiring::Unwired))?;
    let cluster = Kubernetes::start(&lab, "a", &programs, &kubernetes, PodNetwork::None)?;
    cluster.import_images(&write_stand_in(&suite, &lab.data().join("images"))?)?;

    // The CRD comes last, as it does in a cluster that adopts the API later.
    install_alone(&cluster, &programs, &[])?;
    let crd = suite.join(
        "source/config/crd/experimental/policy.networking.k8s.io_clusternetworkpolicies.yaml",
    );
    kubectl(
        &cluster,
        &format!("apply --server-side --filename={}", crd.display()),
    )?;

    let mut command = cluster
        .control_plane()
        .command(suite.join("network-policy"))?;
    command
        .env("KUBECONFIG", cluster.kubeconfig())
        .arg("-test.v");
    command.args(
        args.focus
            .iter()
            .map(|regex| format!("-test.run=TestConformance/{regex}")),
    );
    ensure!(command.status()?.success(), "tests have failed");

    println!("all tests have passed");
    Ok(())
}

/// Writes an archive with the image that the suite's pods name. It has our stand-in for agnhost.
fn write_stand_in(suite: &Path, folder: &Path) -> Result<PathBuf> {
    let root = folder.join("root");
    install_program(&root, "bash", "bin/bash")?;
    install_program(&root, suite.join("agnhost"), "agnhost")?;

    let manifests = fs::read_to_string(suite.join("source/conformance/base/manifests.yaml"))?;
    let names: BTreeSet<&str> = manifests
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix("image: "))
        .collect();
    let images = names.into_iter().map(|name| ContainerImage {
        name: name.to_owned(),
        entrypoint: vec!["/agnhost".to_owned()],
        command: vec!["pause".to_owned()],
    });

    let archive = folder.join("images.tar");
    write_images(&root, &images.collect::<Vec<_>>(), &archive)?;
    Ok(archive)
}
