//! The conformance suite of the Gateway API, on a real Kubernetes with the chart.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, bail, ensure};
use landbridge_lab::requirement::{Requirement, programs_of};
use landbridge_lab::{
    ContainerImage, Kubernetes, KubernetesPrograms, Lab, LabName, LabSpec, PodNetwork, PodWiring,
    Programs, install_busybox, install_program, write_images,
};

use landbridge_soak::two_clusters::{install_alone, kubectl};

const PROFILES: &str =
    "GATEWAY-HTTP,GATEWAY-GRPC,GATEWAY-TLS,GATEWAY-TCP,GATEWAY-UDP,MESH-HTTP,MESH-GRPC";
/// The class has the other features in its status. The standard channel has no object for those of a mesh.
const MESH_FEATURES: &str = "Mesh,MeshClusterIPMatching,MeshConsumerRoute,MeshHTTPRouteBackendRequestHeaderModification,\
    MeshHTTPRouteNamedRouteRule,MeshHTTPRouteQueryParamMatching,MeshHTTPRouteRedirectPath,MeshHTTPRouteRedirectPort,\
    MeshHTTPRouteRewritePath,MeshHTTPRouteSchemeRedirect";
/// In the network of the nodes.
const POOL: [&str; 2] = ["172.30.1.200", "172.30.1.239"];

/// Run the conformance suite of the Gateway API on a real cluster
///
/// Needs root. It takes about five minutes on 2 cores.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Where to write the report of the suite
    #[arg(
        long,
        value_name = "FILE",
        default_value = "target/gateway-conformance.yaml"
    )]
    report: PathBuf,
    /// After a failure, keep the cluster until you press Enter
    #[arg(long)]
    hold: bool,
    /// More options of the suite, such as -run-test=HTTPRouteWeight
    #[arg(last = true, value_name = "OPTIONS")]
    options: Vec<String>,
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
    let suite =
        programs_of("gateway").context("the suite is not built: use `cargo xtask soak gateway`")?;
    let (programs, kubernetes) = (
        Programs::beside_this()?,
        KubernetesPrograms::find().context("Kubernetes is not built")?,
    );
    println!("starting Kubernetes, which takes about a minute");
    let lab = Lab::start(
        LabSpec::new(LabName::unique("gateway")?)
            .with_clusters(1, 3, 0)
            .with_pods(PodWiring::Unwired),
    )?;
    let cluster = Kubernetes::start(&lab, "a", &programs, &kubernetes, PodNetwork::None)?;
    let result = write_stand_ins(&suite, &kubernetes, &lab.data().join("images"))
        .and_then(|images| install(&cluster, &programs, &suite, &images))
        .and_then(|()| run_suite(&cluster, &suite, args));
    if let (Err(error), true) = (&result, args.hold) {
        eprintln!(
            "error: {error:#}\nexport KUBECONFIG={}\nEnter removes the cluster",
            cluster.open_to_machine()?.display()
        );
        io::stdin().read_line(&mut String::new())?;
    }
    result
}

/// Writes an archive with the images that the manifests of the suite name. They contain programs that were built on this machine.
fn write_stand_ins(
    suite: &Path,
    kubernetes: &KubernetesPrograms,
    folder: &Path,
) -> Result<PathBuf> {
    let (root, archive, mut images) = (
        folder.join("root"),
        folder.join("images.tar"),
        BTreeSet::new(),
    );
    install_busybox(&root)?;
    for (program, to) in [
        (suite.join("echo-basic"), "echo-basic"),
        (suite.join("client"), "bin/client"),
        (kubernetes.coredns(), "coredns"),
    ] {
        install_program(&root, program, to)?;
    }
    // The manifests are a part of the program.
    for line in fs::read(suite.join("gateway"))?
        .split(|byte| *byte == b'\n')
        .filter_map(|line| str::from_utf8(line).ok())
    {
        images.extend(line.trim_start().strip_prefix("image: ").map(str::to_owned));
    }
    let images = images.into_iter().filter_map(|name| {
        let program = [
            ("/echo-basic:", "/echo-basic"),
            ("/echo-advanced:", "/bin/client"),
            ("/coredns:", "/coredns"),
        ];
        let (_, program) = program.into_iter().find(|(part, _)| name.contains(part))?;
        Some(ContainerImage {
            name,
            entrypoint: vec![program.to_owned()],
            command: Vec::new(),
        })
    });
    write_images(&root, &images.collect::<Vec<_>>(), &archive)?;
    Ok(archive)
}

fn install(cluster: &Kubernetes, programs: &Programs, suite: &Path, images: &Path) -> Result<()> {
    kubectl(
        cluster,
        &format!(
            "apply --server-side --filename={}",
            suite.join("source/config/crd/standard").display()
        ),
    )?;
    cluster.import_images(images)?;

    let pool = format!("loadBalancer.pool={{{}}}", POOL.join("-"));
    install_alone(cluster, programs, &["gatewayAPI.enabled=true", &pool])?;
    Ok(cluster.wait_for("condition=Accepted", &["gatewayclass/landbridge"])?)
}

fn run_suite(cluster: &Kubernetes, suite: &Path, args: &Args) -> Result<()> {
    let features = kubectl(
        cluster,
        "get gatewayclass/landbridge --output=jsonpath={.status.supportedFeatures[*].name}",
    )?;
    let mut command = cluster.control_plane().command(suite.join("gateway"))?;
    command.env("KUBECONFIG", cluster.kubeconfig()).args([
        "-test.v",
        "-gateway-class=landbridge",
        "-cleanup-base-resources=false",
    ]);
    command.args([
        "-conformance-profiles",
        PROFILES,
        "-supported-features",
        &format!("{},{MESH_FEATURES}", features.replace(' ', ",")),
    ]);
    command.args(["-usable-address", POOL[1], "-unusable-address", "192.0.2.1"]);
    command.args([
        "-organization=landbridge",
        "-project=landbridge",
        "-url=https://landbridge.io",
        "-contact=landbridge",
    ]);
    command
        .args(["-version", env!("CARGO_PKG_VERSION"), "-report-output"])
        .arg(std::path::absolute(&args.report)?);
    ensure!(
        command.args(&args.options).status()?.success(),
        "tests have failed: see {}",
        args.report.display()
    );
    println!("all tests have passed: see {}", args.report.display());
    Ok(())
}
