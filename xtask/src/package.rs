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
    slice,
};

use anyhow::{Context, ensure};

use crate::{
    architecture::Architecture,
    cargo, dependencies, process,
    programs::{self, Binaries, Build},
    registry::Registry,
    workspace::{self, VERSION},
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
    let architecture = args.arch.map_or_else(Architecture::host, Ok)?;
    let mut binaries = Binaries::build_release(architecture, &Registry::default())?;
    dependencies::attach_licenses(slice::from_mut(&mut binaries), &workspace::target_dir())?;

    // A cross-compiled `clusterctl` cannot write its man pages on this machine.
    let local_clusterctl = if architecture.is_host() {
        binaries.path("clusterctl")
    } else {
        cargo::build_programs(&["clusterctl"])?;
        Binaries::debug()?.path("clusterctl")
    };

    let package = write(&binaries, &local_clusterctl, &default_folder())?;
    println!(
        "{} ({} MB)",
        package.display(),
        fs::metadata(&package)?.len() / 1_000_000
    );
    Ok(ExitCode::SUCCESS)
}

/// Builds a Debian package from the debug binaries, for tests.
pub(crate) fn write_debug() -> anyhow::Result<()> {
    let binaries = Binaries::debug()?;
    write(&binaries, &binaries.path("clusterctl"), &default_folder()).map(drop)
}

fn default_folder() -> PathBuf {
    workspace::target_dir().join("packages")
}

/// Builds the Debian package in `folder`, and returns its path. `local_clusterctl` must run on this
/// machine.
pub(crate) fn write(
    binaries: &Binaries,
    local_clusterctl: &Path,
    folder: &Path,
) -> anyhow::Result<PathBuf> {
    let architecture = binaries.architecture;
    let root = folder.join("staging");
    workspace::remove(&root)?;

    binaries.install(&programs::IN_IMAGE, &root.join("usr/bin"))?;
    binaries.install(&[programs::STANDALONE_STORE], &root.join("usr/bin"))?;
    binaries.install_licenses(&root.join(programs::LICENSES_FOLDER))?;
    let settings = install_files(&root)?;
    install_help(local_clusterctl, &root)?;
    install_control_files(architecture, &settings, &root)?;

    // The permissions must not depend on the user's umask.
    process::run_quietly(
        Command::new("chmod")
            .args(["--recursive", "u+rw,go=rX,a-s"])
            .arg(&root),
    )?;

    let package = folder.join(format!("landbridge_{VERSION}_{}.deb", architecture.name()));
    // Do not compress a debug package, because tests unpack it right away.
    let compression = if binaries.build == Build::Debug {
        "-Znone"
    } else {
        "-Zgzip"
    };
    let mut dpkg = Command::new("dpkg-deb");
    if let Some(commit_time) = workspace::git(&["log", "-1", "--format=%ct"]) {
        // dpkg-deb uses this time for all files, which makes the package reproducible.
        dpkg.env("SOURCE_DATE_EPOCH", commit_time);
    }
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
    // For dpkg, only a tilde makes a pre-release such as 0.2.0-rc.1 older than 0.2.0.
    let version = VERSION.replace('-', "~");
    let control = format!(
        "Package: landbridge\nVersion: {version}\nArchitecture: {}\nMaintainer: Landbridge\nSection: net\nPriority: optional\n\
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
fn install_help(local_clusterctl: &Path, root: &Path) -> anyhow::Result<()> {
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

    let manual = root.join("usr/share/man/man1");
    process::run_quietly(Command::new(local_clusterctl).arg("man-pages").arg(&manual))?;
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
