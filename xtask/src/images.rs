//! `cargo xtask images`: writes the container image of Landbridge, without Docker.
//!
//! ```text
//! programs ─► root filesystem of each architecture ─► layers ─► OCI archive
//! ```
//!
//! The image contains the Landbridge programs and nothing else, not even a shell or a library.

mod archive;

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::Context;

use crate::{
    architecture::Architecture,
    process,
    programs::{self, Build},
    workspace,
};

/// Build the container image as an OCI archive for `ctr`, `kind` or `skopeo`
///
/// The binaries are statically linked, so that the agent can copy the CNI plugin to any node.
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Target architectures, separated by commas [default: the host architecture]
    #[arg(long, value_name = "ARCH", value_delimiter = ',')]
    arch: Vec<Architecture>,
    /// Push the image to this registry, with skopeo and its credentials
    #[arg(long, value_name = "REGISTRY")]
    push: Option<String>,
    /// Write the image's root filesystem to this directory instead of an archive, for use in a
    /// Dockerfile
    #[arg(long, value_name = "FOLDER", conflicts_with_all = ["arch", "push"])]
    root: Option<PathBuf>,
    /// Use the binaries in target/debug and this machine's libraries, for nodes that run on this
    /// machine
    #[arg(long)]
    debug: bool,
}

const EXAMPLES: &str = "\
Examples:
  # Build the image, and load it on a node
  cargo xtask images
  ctr --namespace k8s.io images import target/images/landbridge.tar

  # Build it for two architectures, and push it
  cargo xtask images --arch amd64,arm64 --push registry.example/team
  clusterctl install --set image.repository=registry.example/team/landbridge";

/// The name of the image, as in the Helm chart.
const NAME: &str = "landbridge";
const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let build = if args.debug {
        Build::Debug
    } else {
        Build::Release
    };
    if let Some(root) = &args.root {
        return install(Architecture::host()?, build, root).map(|()| ExitCode::SUCCESS);
    }

    let architectures = if args.arch.is_empty() {
        vec![Architecture::host()?]
    } else {
        args.arch.clone()
    };
    let archive = write(&architectures, build)?;
    let size = fs::metadata(&archive)?.len() / 1_000_000;
    println!(
        "localhost/{NAME}:{VERSION} is in {} ({size} MB)",
        archive.display()
    );

    if let Some(registry) = &args.push {
        push(&archive, registry)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Builds a container image from the debug binaries, for tests and the demo.
pub(crate) fn write_debug() -> anyhow::Result<()> {
    write(&[Architecture::host()?], Build::Debug).map(drop)
}

pub(crate) fn write(architectures: &[Architecture], build: Build) -> anyhow::Result<PathBuf> {
    let folder = workspace::target_dir().join("images");
    let staging = folder.join("staging");
    workspace::remove(&staging)?;

    let mut images = Vec::new();
    for architecture in architectures {
        let root = staging.join(architecture.name());
        install(*architecture, build, &root)?;
        images.push((*architecture, root));
    }

    let archive = folder.join("landbridge.tar");
    archive::write(&images, &staging, &archive)?;
    workspace::remove(&staging)?;
    Ok(archive)
}

/// Writes the container image's root filesystem to `root`.
fn install(architecture: Architecture, build: Build, root: &Path) -> anyhow::Result<()> {
    let programs = root.join("usr/bin");
    programs::install(architecture, build, &programs::OF_CLUSTERS, &programs)?;
    // The image includes the CLI, because `clusterctl drill schedule` and
    // `clusterctl connectivity test` run it in pods.
    programs::install(architecture, build, &programs::TOOLS[..1], &programs)?;
    if build != Build::Release {
        programs::install_libraries(&programs, root)?;
    }

    // Link `/var/run` to `/run`, because container runtimes use that legacy path to refer to
    // network namespaces.
    fs::create_dir_all(root.join("run"))?;
    fs::create_dir_all(root.join("var"))?;
    symlink("/run", root.join("var/run")).context("the folder of the image is not empty")
}

fn push(archive: &Path, registry: &str) -> anyhow::Result<()> {
    let target = format!("{}/{NAME}:{VERSION}", registry.trim_end_matches('/'));
    let mut skopeo = Command::new("skopeo");
    skopeo
        .args(["copy", "--all"])
        .arg(format!("oci-archive:{}", archive.display()));
    skopeo.arg(format!("docker://{target}"));
    process::run_quietly(&mut skopeo)
        .context("cannot push the image; `skopeo login` stores credentials")?;
    println!("pushed {target}");
    Ok(())
}
