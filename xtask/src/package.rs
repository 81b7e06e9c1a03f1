//! `cargo xtask package`: writes the Debian package with all programs and their systemd units.
//!
//! ```text
//! /usr/bin/               statically linked programs, and the `kubectl landbridge` plugin
//! /usr/share/             man pages and shell completions for clusterctl
//! /usr/lib/systemd/       systemd units, which are not enabled
//! /etc/landbridge/*.env   settings for the units, which are preserved on upgrade
//! ```

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context, ensure};

use crate::{
    architecture::Architecture,
    cargo, process,
    programs::{self, Build},
    workspace,
};

/// Build the Debian package for hosts without Kubernetes
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  cargo xtask package
  apt install ./target/packages/landbridge_0.1.0_amd64.deb")]
pub(crate) struct Args {
    /// Target architecture [default: the host architecture]
    #[arg(long, value_name = "ARCH")]
    arch: Option<Architecture>,
}

const VERSION: &str = env!("CARGO_PKG_VERSION");
const UNITS: &str = "usr/lib/systemd/system";
const SETTINGS: &str = "etc/landbridge";

/// The package's `postinst` script, which reloads the systemd units. Running services keep using
/// the old binaries until the user restarts them.
const AFTER_INSTALL: &str =
    "#!/bin/sh\nset -e\nif [ -d /run/systemd/system ]; then systemctl daemon-reload; fi\n";
const BEFORE_REMOVAL: &str = "\
#!/bin/sh
set -e
if [ \"$1\" = remove ] && [ -d /run/systemd/system ]; then
  systemctl disable --now landbridge-agent landbridge-proxy landbridge-wireguard landbridge-apiserver landbridge-kvstore
fi
";

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let package = write(
        args.arch.map_or_else(Architecture::host, Ok)?,
        Build::Release,
    )?;
    println!(
        "{} ({} MB)",
        package.display(),
        fs::metadata(&package)?.len() / 1_000_000
    );
    Ok(ExitCode::SUCCESS)
}

/// Builds a Debian package from the debug binaries, for tests.
pub(crate) fn write_debug() -> anyhow::Result<()> {
    write(Architecture::host()?, Build::Debug).map(drop)
}

/// Assembles the package's files in a temporary folder, and builds the Debian package from them.
/// Returns the path of the `.deb` file.
fn write(architecture: Architecture, build: Build) -> anyhow::Result<PathBuf> {
    let folder = workspace::target_dir().join("packages");
    let root = folder.join("staging");
    workspace::remove(&root)?;

    let programs = [&programs::OF_CLUSTERS[..], &programs::TOOLS].concat();
    programs::install(architecture, build, &programs, &root.join("usr/bin"))?;
    let settings = install_files(&root)?;
    install_help(architecture, &root)?;
    install_control_files(architecture, &settings, &root)?;

    let package = folder.join(format!("landbridge_{VERSION}_{}.deb", architecture.name()));
    // Do not compress a debug package, because tests unpack it right away.
    let compression = if build == Build::Debug {
        "-Znone"
    } else {
        "-Zgzip"
    };
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.args(["--root-owner-group", compression, "--build"])
        .arg(&root)
        .arg(&package);
    process::run_quietly(&mut dpkg).context("cannot build the package")?;

    workspace::remove(&root)?;
    Ok(package)
}

/// Writes the package metadata and maintainer scripts to `DEBIAN`. `settings` names the
/// configuration files that dpkg must preserve on upgrade.
fn install_control_files(
    architecture: Architecture,
    settings: &[String],
    root: &Path,
) -> anyhow::Result<()> {
    let control = format!(
        "Package: landbridge\nVersion: {VERSION}\nArchitecture: {}\nMaintainer: Landbridge\nSection: net\nPriority: optional\n\
         Description: connects Kubernetes clusters and Linux hosts into one network\n \
         The apiserver runs the store of a cluster, and the agent the network of a host.\n",
        architecture.name()
    );
    let conffiles = settings.iter().fold(String::new(), |list, name| {
        list + "/" + SETTINGS + "/" + name + "\n"
    });

    for (name, content, mode) in [
        ("control", control.as_str(), 0o644),
        ("conffiles", &conffiles, 0o644),
        ("postinst", AFTER_INSTALL, 0o755),
        ("prerm", BEFORE_REMOVAL, 0o755),
    ] {
        install(&root.join("DEBIAN").join(name), content, mode)?;
    }
    Ok(())
}

/// Installs the systemd units and their settings files. Returns the names of the settings files.
fn install_files(root: &Path) -> anyhow::Result<Vec<String>> {
    let source = workspace::root().join("deploy/systemd");
    let mut settings = Vec::new();
    for entry in
        fs::read_dir(&source).with_context(|| format!("cannot read {}", source.display()))?
    {
        let path = entry?.path();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let is_unit = name.ends_with(".service");
        let folder = if is_unit { UNITS } else { SETTINGS };
        install(
            &root.join(folder).join(&name),
            &fs::read_to_string(&path)?,
            0o644,
        )?;
        if !is_unit {
            settings.push(name);
        }
    }

    ensure!(!settings.is_empty(), "{} has no settings", source.display());
    settings.sort();

    // Ship the default folder for the user's manifests, although it starts out empty.
    fs::create_dir_all(root.join(SETTINGS).join("manifests"))?;
    Ok(settings)
}

/// Installs the kubectl plugin links, the shell completions and the man pages for `clusterctl`.
fn install_help(architecture: Architecture, root: &Path) -> anyhow::Result<()> {
    for plugin in ["kubectl-landbridge", "kubectl_complete-landbridge"] {
        symlink("clusterctl", root.join("usr/bin").join(plugin))
            .context("cannot link clusterctl")?;
    }

    for (path, script) in [
        (
            "bash-completion/completions/clusterctl",
            "source <(COMPLETE=bash clusterctl)\n",
        ),
        (
            "zsh/vendor-completions/_clusterctl",
            "#compdef clusterctl\nsource <(COMPLETE=zsh clusterctl)\n",
        ),
        (
            "fish/vendor_completions.d/clusterctl.fish",
            "COMPLETE=fish clusterctl | source\n",
        ),
    ] {
        install(&root.join("usr/share").join(path), script, 0o644)?;
    }

    // `clusterctl` generates its own man pages. A cross-compiled binary cannot run on this machine,
    // so build a native binary in that case.
    let program = if architecture == Architecture::host()? {
        root.join("usr/bin/clusterctl")
    } else {
        cargo::build_programs(&["clusterctl"])?;
        workspace::target_dir().join("debug/clusterctl")
    };
    let manual = root.join("usr/share/man/man1");
    process::run_quietly(Command::new(program).arg("man-pages").arg(&manual))?;
    process::run_quietly(
        Command::new("gzip")
            .args(["--recursive", "--best", "--no-name"])
            .arg(&manual),
    )?;
    Ok(())
}

fn install(path: &Path, content: &str, mode: u32) -> anyhow::Result<()> {
    let context = || format!("cannot write {}", path.display());
    fs::create_dir_all(path.parent().context("files are in a folder")?).with_context(context)?;
    fs::write(path, content).with_context(context)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).with_context(context)
}
