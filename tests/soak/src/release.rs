//! Installs, connects and drills two Kubernetes clusters, with nothing but the files of a release.

use std::env::consts::ARCH;
use std::path::{self, Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use landbridge_lab::Kubernetes;
use landbridge_soak::two_clusters::{
    Artifacts, TwoClusters, address_of, cluster_values, expect_answers, kubectl, open_shop,
};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const NODES_PER_CLUSTER: u8 = 2;
const DRILL: &str = "drill run --kill b --service default/web --http / --rate 50 --max-errors 50% \
                     --baseline 3s --duration 10s --recovery 5s --reports drills --yes";

/// Install, connect and drill two real clusters with the files of a release
///
/// Needs root.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Folder with the files of the release, as `cargo xtask release` writes them
    folder: PathBuf,
    /// After a failure, keep the clusters until you press Enter
    #[arg(long)]
    hold: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let unpacked = tempfile::tempdir()?;
    let artifacts = unpack(&path::absolute(&args.folder)?, unpacked.path())?;

    TwoClusters::run("release", NODES_PER_CLUSTER, args.hold, |clusters| {
        clusters.artifacts = artifacts;
        for cluster in [&clusters.a, &clusters.b] {
            install(clusters, cluster)?;
        }

        clusters.clusterctl("connect a b --timeout 2m", 0, "connected")?;
        for cluster in [&clusters.a, &clusters.b] {
            expect_answers(cluster, address_of(cluster, "service/web")?, "ab")?;
        }

        clusters.clusterctl("connectivity test", 0, "")?;
        clusters.clusterctl(DRILL, 0, "passed")?;
        clusters.clusterctl("status --wait", 0, "")?;

        for cluster in [&clusters.a, &clusters.b] {
            check_no_container_has_restarted(cluster)?;
        }

        clusters_find_moved_apiservers(clusters)?;
        println!("two clusters were installed, connected and drilled with release {VERSION}");
        Ok(())
    })
}

/// Verifies the checksums of a release, and unpacks its `clusterctl` into `destination`.
fn unpack(release: &Path, destination: &Path) -> Result<Artifacts> {
    let run_in_release = |command: &mut Command| {
        let status = command.current_dir(release).status().with_context(|| {
            format!("cannot run {command:?}: check that the folder has a release")
        })?;
        ensure!(
            status.success(),
            "{command:?} failed: check that the folder has all files of release {VERSION}"
        );
        Ok(())
    };

    run_in_release(Command::new("sha256sum").args(["--check", "--strict", "SHA256SUMS"]))?;

    let architecture = if ARCH == "aarch64" { "arm64" } else { "amd64" };
    run_in_release(
        Command::new("tar")
            .args(["--extract", "--file"])
            .arg(format!("clusterctl_{VERSION}_linux_{architecture}.tar.gz"))
            .arg("--directory")
            .arg(destination),
    )?;

    Ok(Artifacts {
        clusterctl: destination.join("clusterctl"),
        image: release.join(format!("landbridge_{VERSION}_image.tar")),
    })
}

/// Installs Landbridge with all its components, and starts the sample application.
fn install(clusters: &TwoClusters, cluster: &Kubernetes) -> Result<()> {
    clusters.install_with_proxy(cluster, &cluster_values(cluster))?;

    kubectl(
        cluster,
        "rollout status deployment/coredns --namespace=kube-system --timeout=5m",
    )?;
    open_shop(cluster)
}

/// Moves the only apiserver of each cluster to its other node, both at once, as an upgrade may do.
fn clusters_find_moved_apiservers(clusters: &TwoClusters) -> Result<()> {
    const APISERVER: &str =
        "--namespace=landbridge-system --selector=app.kubernetes.io/name=landbridge-apiserver";

    for cluster in [&clusters.a, &clusters.b] {
        let node = kubectl(
            cluster,
            &format!("get pods {APISERVER} --output=jsonpath={{..spec.nodeName}}"),
        )?;
        kubectl(cluster, &format!("cordon {node}"))?;
        kubectl(cluster, &format!("delete pods {APISERVER}"))?;
    }

    // A cluster answers again only if the other cluster learns of its new pods.
    for (cluster, other) in [(&clusters.a, &clusters.b), (&clusters.b, &clusters.a)] {
        kubectl(cluster, "delete pods --selector=app=web")?;
        kubectl(cluster, "rollout status daemonset/web --timeout=3m")?;
        expect_answers(other, address_of(other, "service/web")?, "ab")?;
    }
    clusters.clusterctl("status --wait", 0, "").map(drop)
}

/// Checks that no program of the release has crashed, which a restart would otherwise hide.
fn check_no_container_has_restarted(cluster: &Kubernetes) -> Result<()> {
    let counts = kubectl(
        cluster,
        "get pods --namespace=landbridge-system --output=jsonpath={..restartCount}",
    )?;
    ensure!(
        counts.split(' ').all(|count| count == "0"),
        "the containers in cluster {} have these restart counts: {counts}",
        cluster.cluster()
    );
    Ok(())
}
