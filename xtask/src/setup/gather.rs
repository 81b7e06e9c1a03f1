//! Inspects this machine to find out which software is installed. Every run of setup does this, so
//! the inspection starts as few processes as possible.

use std::{
    collections::BTreeSet,
    env, fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use super::{
    Extra,
    apt_sources::{self, Mirror},
    disk::{Disk, Place},
    distro::Distro,
    etcd_version::EtcdVersion,
    facts::{Facts, KernelRustc, Offered},
    kubernetes, packages, tools,
};
use crate::{cache::Cache, process, workspace};

/// Collects the properties of this machine, except for the packages that apt can install, which are
/// slow to look up.
pub(crate) fn gather(cache: &Cache, extras: &[Extra]) -> anyhow::Result<Facts> {
    let distro = Distro::parse(&fs::read_to_string("/etc/os-release").unwrap_or_default());
    let mirror = match &distro {
        Distro::Debian { codename } => find_mirror(Path::new("/etc/apt"), codename),
        Distro::DebianLike { .. } | Distro::Other { .. } => None,
    };

    let present: Vec<Extra> = extras
        .iter()
        .copied()
        .filter(|extra| extra.is_present(cache))
        .collect();
    let has_missing_extras = present != extras;

    // With apt, setup checks for installed packages. Without apt, it looks for commands in `PATH`.
    let has_apt = !matches!(distro, Distro::Other { .. });
    Ok(Facts {
        is_root: rustix::process::geteuid().is_root(),
        installed: if has_apt {
            installed_packages(extras)
        } else {
            BTreeSet::new()
        },
        offered: Offered::Unknown,
        commands: if has_apt {
            BTreeSet::new()
        } else {
            commands(extras)
        },
        rustc: kernel_rustc(),
        has_rustup: on_path("rustup").next().is_some(),
        has_bpf_linker: has_bpf_linker(cache),
        etcds: etcds(cache, "etcd"),
        etcdctls: etcds(cache, "etcdctl"),
        // Go is only needed to build optional software that is still missing.
        go: if has_missing_extras { go() } else { None },
        present,
        mirror,
        disks: disks(cache)?,
        distro,
    })
}

/// Finds a Go toolchain that is new enough to build the Go modules in `tests`.
pub(crate) fn go() -> Option<PathBuf> {
    kubernetes::find_go(on_path("go"))
}

/// Asks apt which of the required packages it can install, without updating its package lists.
pub(crate) fn offered_packages(installed: &BTreeSet<String>, extras: &[Extra]) -> Offered {
    let output = process::query(
        Command::new("apt-cache")
            .env("LC_ALL", "C")
            .arg("policy")
            .args(packages::all(extras)),
    )
    .unwrap_or_default();
    let offered = parse_policy(&output);
    // `apt-cache policy` reports installed packages even if `apt-get update` has never run. If it
    // reports only those, assume that the package lists are missing, so it is unknown what can be
    // installed.
    if offered.is_subset(installed) {
        Offered::Unknown
    } else {
        Offered::Known(offered)
    }
}

fn installed_packages(extras: &[Extra]) -> BTreeSet<String> {
    // Ignore the exit code of `dpkg-query`: it is 1 if any package is unknown, but the output still
    // lists all other packages.
    let mut query = Command::new("dpkg-query");
    query
        .args(["--show", "--showformat", "${Package} ${db:Status-Status}\n"])
        .args(packages::all(extras));
    let output = query.output().map_or_default(|output| output.stdout);

    let mut installed = parse_installed(&String::from_utf8_lossy(&output));
    if ["node", "npm"]
        .into_iter()
        .all(|program| on_path(program).next().is_some())
    {
        installed.extend(packages::NODE.map(str::to_owned));
    }
    installed
}

fn parse_installed(output: &str) -> BTreeSet<String> {
    output
        .lines()
        .filter_map(|line| line.strip_suffix(" installed"))
        .map(str::to_owned)
        .collect()
}

/// Returns the packages that have an installable version in the output of `apt-cache policy`.
fn parse_policy(output: &str) -> BTreeSet<String> {
    let mut offered = BTreeSet::new();
    let mut package = "";
    for line in output.lines() {
        if let Some(name) = line.strip_suffix(':')
            && !line.starts_with(' ')
        {
            package = name;
        } else if line
            .trim()
            .strip_prefix("Candidate:")
            .is_some_and(|version| version.trim() != "(none)")
        {
            offered.insert(package.to_owned());
        }
    }
    offered
}

fn commands(extras: &[Extra]) -> BTreeSet<String> {
    packages::commands(extras)
        .filter(|name| on_path(name).next().is_some())
        .map(str::to_owned)
        .collect()
}

pub(super) fn on_path(name: &str) -> impl Iterator<Item = PathBuf> {
    let folders: Vec<PathBuf> =
        env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
    let name = name.to_owned();
    folders
        .into_iter()
        .map(move |folder| folder.join(&name))
        .filter(|path| path.is_file())
}

fn has_bpf_linker(cache: &Cache) -> bool {
    let in_cache = cache.tools_bin().join("bpf-linker");
    std::iter::once(in_cache)
        .chain(on_path("bpf-linker"))
        .any(|program| tools::is_bpf_linker(&program))
}

/// Finds the versions of etcd or etcdctl in the cache.
fn etcds(cache: &Cache, program: &str) -> BTreeSet<EtcdVersion> {
    let folders = fs::read_dir(cache.peers()).into_iter().flatten().flatten();
    let complete = folders.filter(|folder| folder.path().join("usr/bin").join(program).is_file());
    complete
        .filter_map(|folder| EtcdVersion::from_folder(folder.file_name().to_str()?))
        .collect()
}

/// Finds a rustc that has the sources of the standard library, and is as new as the workspace
/// requires. `bpf/loader/build.rs` searches in the same order.
fn kernel_rustc() -> Option<KernelRustc> {
    let system_sysroots = on_path("rustc")
        .chain([PathBuf::from("/usr/bin/rustc")])
        .filter(|rustc| !is_rustup_proxy(rustc))
        .filter_map(|rustc| sysroot_of(&rustc));
    let toolchains = rustup_home().and_then(|home| fs::read_dir(home.join("toolchains")).ok());
    let rustup_sysroots: BTreeSet<PathBuf> = toolchains
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect();

    let version = system_sysroots
        .chain(rustup_sysroots)
        .filter(|sysroot| has_library_sources(sysroot))
        .filter_map(|sysroot| process::query(Command::new(sysroot.join("bin/rustc")).arg("-vV")))
        .find(|version| is_recent(version))?;
    Some(KernelRustc {
        llvm_major: parse_llvm_major(&version),
    })
}

/// Whether the output of `rustc -vV` shows at least the Rust version that the BPF programs require.
fn is_recent(version: &str) -> bool {
    let minor_version = |text: &str| text.split('.').nth(1)?.parse::<u32>().ok();
    minor_version(version) >= minor_version(bpf_rust_version())
}

/// Returns the Rust version that the BPF programs require, such as `1.96`.
fn bpf_rust_version() -> &'static str {
    include_str!("../../../bpf/programs/Cargo.toml")
        .lines()
        .find_map(|line| line.strip_prefix("rust-version = "))
        .expect("the manifest of the BPF programs names a Rust version")
        .trim_matches('"')
}

/// Whether `rustc` is rustup's proxy binary. The proxy starts slowly, so setup inspects rustup's
/// toolchain folders instead of running it.
fn is_rustup_proxy(rustc: &Path) -> bool {
    let same_file = |other: &Path| match (fs::metadata(rustc), fs::metadata(other)) {
        (Ok(a), Ok(b)) => (a.dev(), a.ino()) == (b.dev(), b.ino()),
        _ => false,
    };
    same_file(&rustc.with_file_name("rustup"))
}

fn rustup_home() -> Option<PathBuf> {
    let home = || env::home_dir().map(|home| home.join(".rustup"));
    env::var_os("RUSTUP_HOME").map(PathBuf::from).or_else(home)
}

fn sysroot_of(rustc: &Path) -> Option<PathBuf> {
    let output = process::query(Command::new(rustc).args(["--print", "sysroot"]))?;
    Some(PathBuf::from(output.trim()))
}

fn has_library_sources(sysroot: &Path) -> bool {
    sysroot
        .join("lib/rustlib/src/rust/library/core/Cargo.toml")
        .is_file()
        && sysroot.join("bin/cargo").is_file()
}

/// Reads the LLVM version from the output of `rustc -vV`.
fn parse_llvm_major(version: &str) -> Option<u32> {
    let llvm = version
        .lines()
        .find_map(|line| line.strip_prefix("LLVM version:"))?;
    llvm.trim().split('.').next()?.parse().ok()
}

fn find_mirror(apt: &Path, codename: &str) -> Option<Mirror> {
    let parts = fs::read_dir(apt.join("sources.list.d"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut files: Vec<PathBuf> = parts.chain([apt.join("sources.list")]).collect();
    files.sort();
    let contents = |extension: &str| -> Vec<String> {
        let matching_files = files
            .iter()
            .filter(|file| file.extension().is_some_and(|found| found == extension));
        matching_files
            .filter_map(|file| fs::read_to_string(file).ok())
            .collect()
    };
    apt_sources::find_mirror(&contents("list"), &contents("sources"), codename)
}

fn disks(cache: &Cache) -> anyhow::Result<Vec<Disk>> {
    let mut places = vec![
        (Place::System, PathBuf::from("/usr")),
        (Place::Cache, cache.dir().to_path_buf()),
        (Place::Target, workspace::target_dir()),
    ];
    places.extend(rustup_home().map(|folder| (Place::Rustup, folder)));
    places
        .into_iter()
        .map(|(place, folder)| disk(place, folder))
        .collect()
}

fn disk(place: Place, folder: PathBuf) -> anyhow::Result<Disk> {
    // If the folder does not exist yet, measure the file system of its nearest existing ancestor.
    let existing = folder
        .ancestors()
        .find(|ancestor| ancestor.exists())
        .unwrap_or(Path::new("/"));
    let context = || format!("cannot read the free space of {}", existing.display());
    let device = fs::metadata(existing).with_context(context)?.dev();
    let space = rustix::fs::statvfs(existing).with_context(context)?;
    let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
    Ok(Disk {
        place,
        folder,
        device,
        free_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_package_does_not_count_as_installed() {
        let output = "gcc installed\netcd-server config-files\nrustc not-installed\n";
        assert_eq!(parse_installed(output), BTreeSet::from(["gcc".to_owned()]));
    }

    #[test]
    fn packages_without_a_candidate_are_not_offered() {
        let output = "gcc:\n  Installed: (none)\n  Candidate: 4:12.2.0-3\n  Version table:\n\
            \x20    4:12.2.0-3 500\n\
            rustc-web:\n  Installed: (none)\n  Candidate: (none)\n  Version table:\n";
        assert_eq!(parse_policy(output), BTreeSet::from(["gcc".to_owned()]));
    }

    #[test]
    fn an_old_compiler_is_not_used_for_the_bpf_programs() {
        assert!(!is_recent("rustc 1.63.0\nbinary: rustc\n"));
        assert!(is_recent("rustc 1.200.0-nightly (0 2040-01-01)\n"));
        assert!(is_recent(&format!("rustc {}.0", bpf_rust_version())));
    }

    #[test]
    fn the_llvm_version_is_read_from_rustc() {
        let version = "rustc 1.96.0 (built from a source tarball)\nhost: x86_64-unknown-linux-gnu\nLLVM version: 22.1.8\n";
        assert_eq!(parse_llvm_major(version), Some(22));
        assert_eq!(parse_llvm_major("rustc 1.96.0\n"), None);
    }
}
