//! `cargo xtask release`: writes everything that a user downloads into one folder.
//!
//! ```text
//! binaries of each architecture ─┬─► clusterctl archives, Debian packages
//!                                └─► image ──────────────────────────────┬─► registry, with --push
//! deploy/chart ────────────────────► chart ──────────────────────────────┘
//!                                    manifests, SBOM, licences, SHA256SUMS
//! ```
//!
//! The same commit, registry and toolchain always produce the same files. `docs/releasing.md` has
//! the procedure.

mod chart;
mod manifests;

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};

use crate::{
    architecture::Architecture,
    archive,
    dependencies::{self, THIRD_PARTY_LICENSES},
    images, package,
    programs::Binaries,
    registry::Registry,
    setup::{self, Extra},
    workspace::{self, VERSION},
};

const CHECKSUMS: &str = "SHA256SUMS";

/// Build all files of a release: clusterctl, packages, image, chart, manifests, SBOM and checksums
///
/// Builds for amd64 and arm64, from the current commit. Two builds of one commit with the same
/// toolchain have the same checksums.
#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  # Build a release whose image is loaded on each node
  cargo xtask release

  # Build a release, and publish its image and chart
  cargo xtask release --push registry.example/team")]
pub(crate) struct Args {
    /// Registry in which the release will live; clusterctl, the chart and the manifests refer to it
    /// [default: localhost]
    #[arg(long, value_name = "REGISTRY", value_parser = Registry::parse)]
    registry: Option<Registry>,
    /// Like --registry, and also push the image and the chart there, with the credentials of skopeo
    #[arg(long, value_name = "REGISTRY", value_parser = Registry::parse, conflicts_with = "registry")]
    push: Option<Registry>,
    /// Folder to create the release's folder in [default: target/releases]
    #[arg(long, value_name = "FOLDER")]
    out: Option<PathBuf>,
    /// Use the binaries in target/debug, to test the packaging. The result runs only on this machine
    #[arg(long)]
    debug: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let registry = args.push.as_ref().or(args.registry.as_ref());
    let registry = registry.cloned().unwrap_or_default();
    if args.push.is_some() {
        ensure!(
            !args.debug || registry.is_on_loopback(),
            "debug binaries must not be published as a release: remove --debug, or use a registry on localhost"
        );
        setup::install(&[Extra::Skopeo])?;
    }
    setup::install(&[Extra::Zstd])?;

    let mut platforms = if args.debug {
        vec![Binaries::debug()?]
    } else {
        check_working_tree()?;
        vec![
            Binaries::build_release(Architecture::Amd64, &registry)?,
            Binaries::build_release(Architecture::Arm64, &registry)?,
        ]
    };

    // A folder with the final name is always complete.
    let parent = args
        .out
        .clone()
        .unwrap_or_else(|| workspace::target_dir().join("releases"));
    let folder = std::path::absolute(parent)?.join(format!("landbridge-{VERSION}"));
    let staging = folder.with_added_extension("staging");
    workspace::remove(&staging)?;

    let release = Release {
        registry,
        folder: staging.join("files"),
        scratch: staging.join("scratch"),
    };
    release.write(&mut platforms)?;
    workspace::remove(&folder)?;
    fs::rename(&release.folder, &folder)?;
    println!("the release is in {}", folder.display());

    let release = Release { folder, ..release };
    let pushed = args.push.as_ref().map_or(Ok(()), |_| release.push());
    workspace::remove(&staging)?;
    pushed
}

/// Checks that the sources are exactly those of a commit.
fn check_working_tree() -> anyhow::Result<()> {
    let changes = workspace::git(&["status", "--short"]).context(
        "a release is built from a commit: run the command in a clone of the repository",
    )?;
    ensure!(
        changes.is_empty(),
        "a release is built from a commit: commit or stash these changes first\n{changes}"
    );
    Ok(())
}

struct Release {
    registry: Registry,
    folder: PathBuf,
    /// A folder for temporary files.
    scratch: PathBuf,
}

impl Release {
    fn image_archive(&self) -> PathBuf {
        self.folder.join(format!("landbridge_{VERSION}_image.tar"))
    }

    /// Returns the path of the packaged chart, which has the name that `helm package` would use.
    fn chart_archive(&self) -> PathBuf {
        self.folder.join(format!("landbridge-{VERSION}.tgz"))
    }

    fn write(&self, platforms: &mut [Binaries]) -> anyhow::Result<()> {
        for folder in [&self.folder, &self.scratch] {
            fs::create_dir_all(folder)
                .with_context(|| format!("cannot create {}", folder.display()))?;
        }

        let local_clusterctl = platforms
            .iter()
            .find(|binaries| binaries.architecture.is_host())
            .context("a release is built on amd64 or arm64")?
            .path("clusterctl");

        let dependencies = dependencies::attach_licenses(platforms, &self.folder)?;
        let sbom = serde_json::to_string_pretty(&dependencies::sbom(&dependencies))?;
        fs::write(
            self.folder
                .join(format!("landbridge_{VERSION}_sbom.cdx.json")),
            sbom + "\n",
        )?;

        for binaries in &*platforms {
            self.write_clusterctl_archive(binaries)?;
            package::write(binaries, &local_clusterctl, &self.folder)?;
        }
        images::write(platforms, &self.registry, &self.image_archive())?;
        chart::package(&self.registry, &self.scratch, &self.chart_archive())?;

        let manifests = manifests::template(&local_clusterctl, &self.registry)?;
        fs::write(
            self.folder
                .join(format!("landbridge_{VERSION}_manifests.yaml")),
            manifests,
        )?;

        write_checksums(&self.folder)
    }

    fn write_clusterctl_archive(&self, binaries: &Binaries) -> anyhow::Result<()> {
        let architecture = binaries.architecture.name();
        let content = self.scratch.join(format!("clusterctl-{architecture}"));
        binaries.install(&["clusterctl"], &content)?;
        binaries.install_licenses(&content)?;

        archive::pack_compressed(
            &content,
            &["clusterctl", "LICENSE", THIRD_PARTY_LICENSES],
            &self
                .folder
                .join(format!("clusterctl_{VERSION}_linux_{architecture}.tar.gz")),
            binaries.build.compression(),
        )
    }

    /// Pushes the image before the chart, so that a published chart never lacks its image.
    fn push(&self) -> anyhow::Result<()> {
        let chart = chart::to_oci_archive(&self.chart_archive(), &self.scratch)?;
        let artifacts = [
            (self.image_archive(), self.registry.image()),
            (chart, self.registry.chart()),
        ];

        for (archive, name) in &artifacts {
            self.registry.check_is_not_replaced(archive, name)?;
        }
        for (archive, name) in &artifacts {
            self.registry.push(archive, name)?;
        }
        Ok(())
    }
}

/// Writes the checksums of all files in `folder`, in the format of `sha256sum --check`.
fn write_checksums(folder: &Path) -> anyhow::Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        names.push(entry?.file_name());
    }
    names.sort();

    let mut checksums = String::new();
    for name in names {
        let digest = archive::sha256(&folder.join(&name))?;
        writeln!(checksums, "{digest}  {}", name.display())?;
    }
    Ok(fs::write(folder.join(CHECKSUMS), checksums)?)
}
