//! `cargo xtask images`: writes the container image of Landbridge, without Docker.
//!
//! ```text
//! programs ─► root filesystem of each architecture ─► layers ─► OCI archive
//! ```
//!
//! The image contains the Landbridge programs and their licences, and nothing else, not even a shell or a library.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::Context;
use serde_json::{Value, json};

use crate::{
    architecture::Architecture,
    archive, dependencies,
    oci::Layout,
    programs::{self, Binaries, Build},
    registry::Registry,
    setup::{self, Extra},
    workspace::{self, VERSION},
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
    #[arg(long, value_name = "REGISTRY", value_parser = Registry::parse)]
    push: Option<Registry>,
    /// With --push, replace an image of this version that the registry already has
    #[arg(long, requires = "push")]
    replace: bool,
    /// Write the image's root filesystem to this directory instead of an archive, for use in a
    /// Dockerfile
    #[arg(long, value_name = "FOLDER", conflicts_with_all = ["arch", "push"])]
    root: Option<PathBuf>,
    /// Use the binaries in target/debug and this machine's libraries, for nodes that run on this
    /// machine
    #[arg(long, conflicts_with = "arch")]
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

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    if args.push.is_some() {
        setup::install(&[Extra::Skopeo])?;
    }
    if args.root.is_none() {
        setup::install(&[Extra::Zstd])?;
    }

    let registry = args.push.clone().unwrap_or_default();
    let mut platforms = if args.debug {
        vec![Binaries::debug()?]
    } else if args.arch.is_empty() {
        vec![Binaries::build_release(Architecture::host()?, &registry)?]
    } else {
        let build = |architecture: &Architecture| Binaries::build_release(*architecture, &registry);
        args.arch.iter().map(build).collect::<anyhow::Result<_>>()?
    };

    if !args.debug {
        dependencies::attach_licenses(&mut platforms, &workspace::target_dir())?;
    }

    if let Some(root) = &args.root {
        install(&platforms[0], root)?;
        return Ok(ExitCode::SUCCESS);
    }

    let archive = default_archive();
    write(&platforms, &registry, &archive)?;
    println!("{} is in {}", registry.image(), archive.display());

    if args.push.is_some() {
        if !args.replace {
            registry
                .check_is_not_replaced(&archive, &registry.image())
                .context("the image was not pushed; --replace pushes it without this check")?;
        }
        registry.push(&archive, &registry.image())?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Builds a container image from the debug binaries, for tests and the demo.
pub(crate) fn write_debug() -> anyhow::Result<()> {
    write_for_lab(Binaries::debug()?)
}

/// Builds the container image that the Kubernetes lab loads on its nodes.
pub(crate) fn write_for_lab(binaries: Binaries) -> anyhow::Result<()> {
    write(&[binaries], &Registry::default(), &default_archive())
}

fn default_archive() -> PathBuf {
    workspace::target_dir().join("images/landbridge.tar")
}

/// Writes an OCI archive with one image for each of `platforms`, and prints their sizes.
pub(crate) fn write(
    platforms: &[Binaries],
    registry: &Registry,
    destination: &Path,
) -> anyhow::Result<()> {
    let staging = destination.with_extension("staging");
    workspace::remove(&staging)?;
    let layout = Layout::create(staging.join("layout"))?;

    let mut manifests = Vec::new();
    for binaries in platforms {
        let root = staging.join(binaries.architecture.name());
        install(binaries, &root)?;
        manifests.push(add_image(&layout, binaries, &root)?);
    }

    // The archive has a single tagged entry, so wrap multiple architectures in an image index.
    let mut entry = match &manifests[..] {
        [manifest] => manifest.clone(),
        manifests => layout.add_index(manifests)?,
    };
    entry["annotations"] = json!({
        "io.containerd.image.name": registry.image(),
        "org.opencontainers.image.ref.name": VERSION,
    });

    layout.finish(&entry, destination)?;
    workspace::remove(&staging)
}

/// Writes the container image's root filesystem to `root`.
fn install(binaries: &Binaries, root: &Path) -> anyhow::Result<()> {
    let programs = root.join("usr/bin");
    binaries.install(&programs::IN_IMAGE, &programs)?;
    binaries.install_licenses(&root.join(programs::LICENSES_FOLDER))?;
    if binaries.build != Build::Release {
        programs::install_libraries(&programs, root)?;
    }

    // Link `/var/run` to `/run`, because container runtimes use that legacy path to refer to
    // network namespaces.
    fs::create_dir_all(root.join("run"))?;
    fs::create_dir_all(root.join("var"))?;
    symlink("/run", root.join("var/run")).context("the folder of the image is not empty")
}

/// Adds the layer, config and manifest of a single-layer image with the root filesystem `root`.
/// Returns the OCI descriptor of the manifest.
fn add_image(layout: &Layout, binaries: &Binaries, root: &Path) -> anyhow::Result<Value> {
    let architecture = binaries.architecture.name();

    // The image config identifies a layer by its uncompressed digest, so hash it before compressing it.
    let layer = root.with_extension("tar");
    archive::pack(root, &["."], &layer)?;
    let diff_id = archive::sha256(&layer)?;

    let layer = archive::zstd(&layer, binaries.build.compression())?;
    let megabytes = fs::metadata(&layer)?.len().div_ceil(1_000_000);
    println!("the image for {architecture} has {megabytes} MB, compressed");
    let layer = layout.add_file(&layer, "application/vnd.oci.image.layer.v1.tar+zstd")?;

    let platform = json!({"architecture": architecture, "os": "linux"});
    let mut config = platform.clone();
    config["rootfs"] = json!({"type": "layers", "diff_ids": [format!("sha256:{diff_id}")]});
    config["config"] = json!({
        "Env": ["PATH=/usr/bin"],
        "Labels": {"org.opencontainers.image.version": VERSION},
    });
    let config = layout.add_json(&config, "application/vnd.oci.image.config.v1+json")?;

    let mut descriptor = layout.add_manifest(&config, &layer)?;
    descriptor["platform"] = platform;
    Ok(descriptor)
}
