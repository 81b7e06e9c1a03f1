//! Installs and downloads packages with `apt-get`, including packages from other Debian releases.

use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail, ensure};

use super::{apt_sources::Mirror, facts::Offered};
use crate::{
    architecture::Architecture,
    process::{self, CommandError},
};

/// How many seconds apt-get waits for another package manager to release the dpkg lock.
const DPKG_LOCK_TIMEOUT: &str = "DPkg::Lock::Timeout=120";

/// Updates the package lists of the system, and returns the output.
///
/// `apt-get update` can succeed although package sources are unreachable, so callers should verify
/// the result with [`check_lists`].
pub(crate) fn update() -> anyhow::Result<String> {
    process::run_quietly(apt_get().args(["-o", DPKG_LOCK_TIMEOUT, "update"]))
        .map_err(|error| explain(error, "apt-get update"))
}

/// Checks that apt has package lists after an update. `update_output` is the output of
/// `apt-get update`.
///
/// # Errors
/// Fails if the package lists are still empty.
pub(crate) fn check_lists(offered: &Offered, update_output: &str) -> anyhow::Result<()> {
    let unreachable = process::looks_unreachable(update_output);
    match offered {
        Offered::Known(_) => {
            if unreachable {
                println!(
                    "setup: note: apt-get update could not reach all package sources in /etc/apt"
                );
            }
            Ok(())
        }
        Offered::Unknown => bail!(
            "{}there are no package lists after apt-get update: fix the network or the package sources in /etc/apt, \
             then run `cargo xtask setup` again; the end of its output:\n{}",
            if unreachable { "no network: " } else { "" },
            process::tail(update_output)
        ),
    }
}

/// Installs Debian packages non-interactively, without their recommended packages.
pub(crate) fn install(names: &[String]) -> anyhow::Result<()> {
    let mut command = apt_get();
    command
        .args([
            "-o",
            DPKG_LOCK_TIMEOUT,
            "install",
            "--yes",
            "--no-install-recommends",
        ])
        .args(names);
    process::run_quietly(&mut command).map_err(|error| explain(error, "apt-get install"))?;
    Ok(())
}

/// Downloads a package of the system's release into a folder, without installing it.
pub(crate) fn download(name: &str, folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut command = apt_get();
    // Download as root, because apt's default sandbox user cannot access the destination folder.
    command
        .args(["-o", "APT::Sandbox::User=root", "download", name])
        .current_dir(folder);
    process::run_quietly(&mut command).map_err(|error| explain(error, "apt-get download"))?;
    downloaded(folder)
}

/// A Debian release to download packages from. It uses private package lists, so that the system's
/// lists do not change. Signatures are checked as usual.
pub(crate) struct Release {
    folder: PathBuf,
    /// The apt options that select the package sources and the architecture.
    source_options: Vec<String>,
}

impl Release {
    /// Downloads the package lists of `suite` into `folder`.
    pub(crate) fn open(
        mirror: &Mirror,
        suite: &str,
        architecture: Architecture,
        folder: &Path,
    ) -> anyhow::Result<Self> {
        let options = mirror
            .signed_by
            .as_ref()
            .map_or_default(|keyring| format!("[signed-by={keyring}] "));
        let source = format!("deb {options}{} {suite} main\n", mirror.uri);

        let list = folder.join("sources.list");
        fs::write(&list, source).with_context(|| format!("cannot write {}", list.display()))?;

        let source_options = vec![
            format!("Dir::Etc::sourcelist={}", list.display()),
            "Dir::Etc::sourceparts=/dev/null".to_owned(),
            // Make `apt-get update` fail if the Debian mirror is unreachable, instead of keeping
            // outdated package lists.
            "APT::Update::Error-Mode=any".to_owned(),
        ];
        Self::download_lists(source_options, architecture, folder)
    }

    fn download_lists(
        mut source_options: Vec<String>,
        architecture: Architecture,
        folder: &Path,
    ) -> anyhow::Result<Self> {
        for subfolder in ["lists/partial", "archives/partial", "package"] {
            fs::create_dir_all(folder.join(subfolder))
                .with_context(|| format!("cannot prepare {}", folder.display()))?;
        }

        source_options.push(format!("APT::Architecture={}", architecture.name()));
        source_options.push(format!("APT::Architectures={}", architecture.name()));
        let release = Self {
            folder: folder.to_owned(),
            source_options,
        };
        process::run_quietly(apt_get().args(release.options()).arg("update"))?;
        Ok(release)
    }

    /// Returns the names of all packages that start with `prefix`.
    pub(crate) fn package_names(&self, prefix: &str) -> anyhow::Result<Vec<String>> {
        let names = process::run_quietly(
            Command::new("apt-cache")
                .env("LC_ALL", "C")
                .args(self.options())
                .args(["pkgnames", prefix]),
        )?;
        Ok(names.lines().map(str::to_owned).collect())
    }

    /// Downloads packages without installing them, and returns their files.
    pub(crate) fn download(&self, names: &[impl AsRef<OsStr>]) -> anyhow::Result<Vec<PathBuf>> {
        let package = self.folder.join("package");
        process::run_quietly(
            apt_get()
                .args(self.options())
                .arg("download")
                .args(names)
                .current_dir(&package),
        )?;
        downloaded(&package)
    }

    /// Downloads packages and everything that they depend on, and returns their files.
    pub(crate) fn download_with_dependencies(
        &self,
        names: &[&str],
    ) -> anyhow::Result<Vec<PathBuf>> {
        process::run_quietly(
            apt_get()
                .args(self.options())
                // Nothing is installed, so the lock of dpkg, which needs root, is not required.
                .args(["-o", "Debug::NoLocking=true"])
                .args([
                    "install",
                    "--yes",
                    "--download-only",
                    "--no-install-recommends",
                ])
                .args(names),
        )?;
        downloaded(&self.folder.join("archives"))
    }

    fn options(&self) -> impl Iterator<Item = String> {
        let in_folder =
            |option: &str, file: &str| format!("{option}={}", self.folder.join(file).display());
        let options = [
            in_folder("Dir::State::lists", "lists"),
            in_folder("Dir::Cache", ""),
            // Hide the installed packages from apt, because they belong to another Debian release.
            "Dir::State::status=/dev/null".to_owned(),
            // Ignore the system's apt pinning, which could hide packages from other releases.
            "Dir::Etc::preferences=/dev/null".to_owned(),
            "Dir::Etc::preferencesparts=/dev/null".to_owned(),
            // Download only the package index, without translations or other metadata.
            "Acquire::Languages=none".to_owned(),
            "Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false".to_owned(),
            "Acquire::IndexTargets::deb::Contents-deb::DefaultEnabled=false".to_owned(),
            "APT::Sandbox::User=root".to_owned(),
        ];
        options
            .into_iter()
            .chain(self.source_options.clone())
            .flat_map(|option| ["-o".to_owned(), option])
    }
}

pub(crate) fn unpack(package: &Path, folder: &Path) -> anyhow::Result<()> {
    process::run_quietly(
        Command::new("dpkg-deb")
            .arg("--extract")
            .arg(package)
            .arg(folder),
    )?;
    Ok(())
}

/// Reads the version of a package file.
pub(crate) fn version_of(package: &Path) -> anyhow::Result<String> {
    Ok(process::run_quietly(
        Command::new("dpkg-deb")
            .arg("--field")
            .arg(package)
            .arg("Version"),
    )?)
}

fn apt_get() -> Command {
    let mut command = Command::new("apt-get");
    // The output has to be in English, because `looks_unreachable` reads it.
    command
        .env("DEBIAN_FRONTEND", "noninteractive")
        .env("LC_ALL", "C.UTF-8");
    command.args(["--quiet", "-o", "Dpkg::Use-Pty=0"]);
    command
}

fn downloaded(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let context = || format!("cannot read {}", folder.display());
    let files = fs::read_dir(folder)
        .with_context(context)?
        .flatten()
        .map(|entry| entry.path());
    let packages: Vec<PathBuf> = files
        .filter(|file| file.extension().is_some_and(|extension| extension == "deb"))
        .collect();
    ensure!(
        !packages.is_empty(),
        "apt-get download has created no package in {}",
        folder.display()
    );
    Ok(packages)
}

fn explain(error: CommandError, what: &str) -> anyhow::Error {
    let next = if error.looks_unreachable() {
        format!(
            "no network: {what} cannot reach the package sources in /etc/apt; connect to the internet, then run `cargo xtask \
             setup` again"
        )
    } else {
        format!("{what} failed: fix the error below, then run `cargo xtask setup` again")
    };
    anyhow::Error::new(error).context(next)
}
