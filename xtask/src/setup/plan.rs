//! Decides which installation steps setup runs. This module does no I/O, so that tests can simulate
//! any machine.

use std::{fmt, path::PathBuf};

use super::{
    Extra,
    apt_sources::Mirror,
    disk::{Need, Place},
    distro::Distro,
    etcd_version::{EtcdVersion, OLDEST_WANTED},
    facts::{Facts, Offered},
    go_module::GoModule,
    linux::Linux,
    packages,
    tools::{BPF_LINKER_VERSION, CARGO_FUZZ_VERSION, NEXTEST_VERSION},
};
use crate::architecture::Architecture;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The installation steps that setup runs, in order.
    pub(crate) steps: Vec<Step>,
    /// Instructions for what the user must install manually. If there are any, setup runs its own
    /// steps and then fails with these instructions.
    pub(crate) by_hand: Vec<String>,
    /// Notes about missing software that does not make setup fail.
    pub(crate) notes: Vec<String>,
    /// Whether a build tool is still missing after all setup steps, so that only the pure crates,
    /// which do no I/O, can be built.
    pub(crate) lacks_build_tools: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Updates the package lists. Then setup plans again, because other packages may be available.
    RefreshPackageLists,
    InstallPackages(Vec<String>),
    /// Installs nightly Rust with the standard library sources, if the distribution has no such
    /// package.
    InstallRustNightly,
    InstallBpfLinker {
        llvm_major: u32,
    },
    InstallNextest,
    InstallCargoFuzz,
    /// Installs Rust's standard library for another architecture.
    InstallStandardLibrary(Architecture),
    UnpackLinux(Linux, Mirror),
    /// Builds Kubernetes, containerd and CoreDNS from source.
    BuildKubernetes {
        go: PathBuf,
    },
    /// Builds the Kubernetes network tests, and the programs in their images, from source.
    BuildKubernetesTests {
        go: PathBuf,
    },
    /// Builds the programs of a Go module from source.
    BuildPrograms {
        of: &'static GoModule,
        go: PathBuf,
    },
    /// Installs the software for L7 tests: Kafka, its clients, gRPC and Envoy.
    InstallLayer7,
    UnpackTestRegistry,
    UnpackPostgres,
    /// Unpacks FRR and BIRD.
    UnpackRouters,
    /// Unpacks Unbound and BIND.
    UnpackResolvers,
    /// Unpacks the distribution's etcd package into the cache.
    UnpackEtcd,
    /// Unpacks etcd and etcdctl from a newer Debian release into the cache. Falls back to the
    /// distribution's etcd.
    UnpackNewerEtcd(Mirror),
}

impl Plan {
    pub(crate) fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.by_hand.is_empty()
    }

    /// Estimates the disk space needed by the setup steps, including downloads, and by the build
    /// that follows. The sizes were measured on Debian 12 and rounded up.
    pub(crate) fn needs(&self) -> Vec<Need> {
        let mut needs: Vec<Need> = self.steps.iter().map(Step::needs).collect();
        if !self.steps.is_empty() {
            needs.push(Need {
                place: Place::Target,
                megabytes: 2000,
            });
        }
        needs
    }
}

impl Step {
    fn needs(&self) -> Need {
        let (place, megabytes) = match self {
            Self::RefreshPackageLists => (Place::System, 100),
            Self::InstallPackages(names) => {
                let toolchain = names
                    .iter()
                    .any(|name| name.starts_with("llvm-") || name == packages::RUST[0]);
                (Place::System, if toolchain { 2000 } else { 100 })
            }
            Self::InstallRustNightly => (Place::Rustup, 1000),
            Self::InstallBpfLinker { .. } | Self::InstallCargoFuzz => (Place::Cache, 500),
            Self::InstallNextest => (Place::Cache, 1500),
            Self::UnpackLinux(..) => (Place::Cache, 700),
            // The disk space estimate for building Kubernetes from source includes the Go build
            // cache.
            Self::BuildKubernetes { .. } => (Place::Cache, 6000),
            Self::BuildKubernetesTests { .. } => (Place::Cache, 1000),
            Self::BuildPrograms { .. } => (Place::Cache, 3000),
            Self::InstallStandardLibrary(_) => (Place::Rustup, 400),
            Self::InstallLayer7 => (Place::Cache, 400),
            Self::UnpackTestRegistry
            | Self::UnpackPostgres
            | Self::UnpackRouters
            | Self::UnpackResolvers
            | Self::UnpackEtcd => (Place::Cache, 100),
            Self::UnpackNewerEtcd(_) => (Place::Cache, 200),
        };
        Need { place, megabytes }
    }
}

impl fmt::Display for Step {
    /// Describes the setup step for `--dry-run`, as a phrase that completes "setup: would …".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RefreshPackageLists => f.write_str("update the package lists (apt-get update)"),
            Self::InstallPackages(names) => write!(f, "install {} (apt-get)", names.join(" ")),
            Self::InstallRustNightly => {
                f.write_str("install nightly Rust with library sources (rustup)")
            }
            Self::InstallBpfLinker { llvm_major } => {
                write!(
                    f,
                    "build bpf-linker {BPF_LINKER_VERSION} with LLVM {llvm_major} (cargo install)"
                )
            }
            Self::InstallNextest => {
                write!(
                    f,
                    "install cargo-nextest {NEXTEST_VERSION} (conda-forge, or cargo install)"
                )
            }
            Self::InstallCargoFuzz => {
                write!(f, "build cargo-fuzz {CARGO_FUZZ_VERSION} (cargo install)")
            }
            Self::InstallStandardLibrary(architecture) => {
                write!(
                    f,
                    "install the Rust standard library for {}",
                    architecture.name()
                )
            }
            Self::UnpackLinux(linux, _) => {
                write!(f, "unpack Debian's Linux {} into the cache", linux.name())
            }
            Self::BuildKubernetes { .. } => {
                f.write_str("build Kubernetes, containerd and CoreDNS (go build)")
            }
            Self::BuildKubernetesTests { .. } => {
                f.write_str("build the network tests of Kubernetes (go test -c)")
            }
            Self::BuildPrograms { of, .. } => write!(f, "build {} (go build)", of.name),
            Self::InstallLayer7 => {
                f.write_str("install Kafka, its clients, gRPC and Envoy into the cache (mvn, pip)")
            }
            Self::UnpackTestRegistry => f.write_str("unpack docker-registry into the cache"),
            Self::UnpackPostgres => f.write_str("unpack PostgreSQL into the cache"),
            Self::UnpackResolvers => f.write_str("unpack Unbound and BIND into the cache"),
            Self::UnpackRouters => f.write_str("unpack FRR and BIRD into the cache"),
            Self::UnpackEtcd => f.write_str("unpack the etcd of the distribution into the cache"),
            Self::UnpackNewerEtcd(_) => {
                write!(
                    f,
                    "unpack etcd {OLDEST_WANTED} or newer, with etcdctl, from a newer Debian release into the cache"
                )
            }
        }
    }
}

/// Plans how to install the build tools and the optional software in `extras` on the machine that
/// `facts` describes.
pub(crate) fn plan(facts: &Facts, extras: &[Extra]) -> Plan {
    let mut plan = match &facts.distro {
        Distro::Other { name } => plan_without_apt(facts, name, extras),
        Distro::Debian { .. } | Distro::DebianLike { .. } => plan_with_apt(facts, extras),
    };
    for extra in extras.iter().filter(|extra| !facts.present.contains(extra)) {
        match step_for(*extra, facts) {
            Ok(step) => plan.steps.extend(step),
            Err(note) if plan.notes.iter().any(|known| known == note) => {}
            Err(note) => plan.notes.push(note.to_owned()),
        }
    }
    plan
}

/// Returns the setup step that puts optional software into the cache, or a note that explains why
/// there is no such step.
fn step_for(extra: Extra, facts: &Facts) -> Result<Option<Step>, &'static str> {
    let go = facts.go.clone().ok_or(
        "there is no Go 1.21 or newer to build Kubernetes, Hubble, Prometheus and Helm: tests that need them will be skipped; \
         install Go (https://go.dev/dl), then run the command again",
    );
    Ok(Some(match extra {
        Extra::Skopeo | Extra::Zstd | Extra::Browser | Extra::Acme => return Ok(None),
        Extra::Tests => Step::InstallNextest,
        Extra::Fuzzer => Step::InstallCargoFuzz,
        Extra::Layer7 => Step::InstallLayer7,
        Extra::TestRegistry => Step::UnpackTestRegistry,
        Extra::Postgres => Step::UnpackPostgres,
        Extra::Routers => Step::UnpackRouters,
        Extra::Resolvers => Step::UnpackResolvers,
        Extra::CrossCompiler(architecture) => Step::InstallStandardLibrary(architecture),
        Extra::Guest(linux) => {
            let mirror = facts.mirror.clone().ok_or(
                "the package sources have no Debian mirror to get other kernels from: tests in virtual machines will be skipped",
            )?;
            if !facts.is_root && !facts.installed.contains("kmod") {
                return Err("other kernels are unpacked once the package kmod is installed");
            }
            Step::UnpackLinux(linux, mirror)
        }
        Extra::Kubernetes => Step::BuildKubernetes { go: go? },
        Extra::KubernetesTests => Step::BuildKubernetesTests { go: go? },
        Extra::Programs(of) => Step::BuildPrograms { of, go: go? },
    }))
}

/// Returns the packages that the build, the tests and the optional software in `extras` need, but
/// that are not installed.
fn missing_packages(facts: &Facts, bpf_toolchain: &BpfToolchain, extras: &[Extra]) -> Vec<String> {
    let mut names = bpf_toolchain.packages.clone();
    names.extend(packages::BUILD.map(str::to_owned));
    names.extend(packages::TEST.map(str::to_owned));
    names.extend(packages::of_extras(extras).map(|(package, _)| package.to_owned()));
    names.retain(|name| !facts.installed.contains(name));
    names
}

/// Whether the build fails without a package. Node.js is optional: without it, the build only omits
/// the web page of `clusterctl ui`.
fn is_required_for_build(package: &str) -> bool {
    packages::BUILD.contains(&package) && !packages::NODE.contains(&package)
}

/// Plans the installation of packages, the BPF toolchain and etcd on a distribution with apt.
///
/// Only root can install packages. For other users, the plan contains the command to run manually,
/// and omits the BPF toolchain steps until the toolchain's packages are installed.
fn plan_with_apt(facts: &Facts, extras: &[Extra]) -> Plan {
    let mut plan = Plan::default();
    let bpf_toolchain = plan_bpf_toolchain(facts);
    let manual_packages = plan_packages(
        facts,
        missing_packages(facts, &bpf_toolchain, extras),
        &mut plan,
    );

    let lacks_bpf_packages = manual_packages
        .iter()
        .any(|name| bpf_toolchain.packages.contains(name));
    let lacks_build_packages = manual_packages
        .iter()
        .any(|name| is_required_for_build(name));
    plan.lacks_build_tools =
        lacks_bpf_packages || lacks_build_packages || bpf_toolchain.by_hand.is_some();

    if !lacks_bpf_packages {
        plan.steps.extend(bpf_toolchain.steps);
    }
    plan.by_hand.extend(bpf_toolchain.by_hand);
    plan_etcd(facts, &mut plan);

    // apt needs current package lists before it can download anything, so update them first.
    let uses_apt = plan
        .steps
        .iter()
        .any(|step| matches!(step, Step::InstallPackages(_) | Step::UnpackEtcd));
    if uses_apt && facts.is_root && facts.offered == Offered::Unknown {
        plan.steps.insert(0, Step::RefreshPackageLists);
    }
    plan
}

/// Adds the installation of the `missing` packages to `plan`, with a note about packages that apt
/// does not offer. Returns the packages that the user must install because setup is not root.
fn plan_packages(facts: &Facts, missing: Vec<String>, plan: &mut Plan) -> Vec<String> {
    let (installable, not_offered): (Vec<String>, Vec<String>) =
        missing.into_iter().partition(|name| facts.offers(name));
    if !not_offered.is_empty() {
        let names = not_offered.join(" ");
        plan.notes.push(format!(
            "apt has no package {names}: tests that need it will be skipped"
        ));
    }

    if installable.is_empty() {
        Vec::new()
    } else if facts.is_root {
        plan.steps.push(Step::InstallPackages(installable));
        Vec::new()
    } else {
        plan.by_hand.push(apt_by_hand(facts, &installable));
        installable
    }
}

fn apt_by_hand(facts: &Facts, missing: &[String]) -> String {
    let update = if facts.offered == Offered::Unknown {
        "sudo apt-get update && "
    } else {
        ""
    };
    let names = missing.join(" ");
    format!(
        "only root can install the missing packages: run \
         `{update}sudo apt-get install -y --no-install-recommends {names}`, then `cargo xtask setup` again"
    )
}

/// The requirements for building the BPF programs.
#[derive(Default)]
struct BpfToolchain {
    /// All Debian packages that the BPF toolchain needs, whether or not they are installed.
    packages: Vec<String>,
    steps: Vec<Step>,
    by_hand: Option<String>,
}

/// Plans the installation of the two tools that build the BPF programs: a rustc with the standard
/// library sources, and bpf-linker.
fn plan_bpf_toolchain(facts: &Facts) -> BpfToolchain {
    let mut build = BpfToolchain::default();

    // bpf-linker cannot be built for a rustc whose LLVM is newer than every LLVM that apt offers.
    // Install the distribution's rustc then, which the build prefers to the toolchains of rustup.
    let offers_rust = packages::RUST.iter().all(|name| facts.offers(name));
    let installed_rustc = facts.rustc.as_ref().filter(|rustc| {
        let can_link = facts.has_bpf_linker || choose_llvm(facts, rustc.llvm_major).is_some();
        can_link || !offers_rust
    });

    // Prefer an installed rustc, then the distribution's packages, then rustup's nightly toolchain,
    // whose LLVM version is not known in advance.
    let llvm_of_rustc = match installed_rustc {
        Some(rustc) => rustc.llvm_major,
        None if offers_rust => {
            build.packages.extend(packages::RUST.map(str::to_owned));
            Some(packages::RUST_LLVM_MAJOR)
        }
        None if facts.has_rustup => {
            build.steps.push(Step::InstallRustNightly);
            None
        }
        None => {
            build.by_hand = Some(
                "the BPF programs need a rustc with library sources, and apt has none: install rustup (https://rustup.rs), \
                 then run `cargo xtask setup` again"
                    .to_owned(),
            );
            return build;
        }
    };

    if facts.has_bpf_linker {
        return build;
    }

    // bpf-linker reads rustc's bitcode, so build it with an LLVM that is at least as new as rustc's.
    if let Some(llvm_major) = choose_llvm(facts, llvm_of_rustc) {
        build.packages.push(packages::llvm_dev(llvm_major));
        build
            .packages
            .extend(packages::LLVM_LIBRARIES.map(str::to_owned));
        build.steps.push(Step::InstallBpfLinker { llvm_major });
    } else {
        let oldest = llvm_of_rustc.unwrap_or(packages::LLVM_MAJORS[0]);
        build.by_hand = Some(format!(
            "cannot build bpf-linker {BPF_LINKER_VERSION}, because apt has no suitable LLVM ({}, not older than rustc's {oldest}): \
             put bpf-linker {BPF_LINKER_VERSION} into the PATH, then run `cargo xtask setup` again",
            packages::LLVM_MAJORS
                .map(|major| major.to_string())
                .join(", ")
        ));
    }
    build
}

/// Chooses the LLVM version for bpf-linker: the oldest version that is at least as new as the LLVM
/// in rustc.
///
/// LLVM can read the bitcode of older versions, but not of newer ones. For an unknown rustc, the newest LLVM
/// is used.
fn choose_llvm(facts: &Facts, llvm_of_rustc: Option<u32>) -> Option<u32> {
    let available = |major: &u32| {
        let name = packages::llvm_dev(*major);
        facts.installed.contains(&name) || facts.offers(&name)
    };
    let mut majors = packages::LLVM_MAJORS.into_iter().filter(available);
    match llvm_of_rustc {
        Some(oldest) => majors.find(|major| *major >= oldest),
        None => majors.next_back(),
    }
}

/// Adds the step that unpacks etcd into the cache, unless a recent etcd and etcdctl are cached.
/// They come from a newer Debian release if possible. Otherwise, the distribution's etcd is used.
fn plan_etcd(facts: &Facts, plan: &mut Plan) {
    let is_recent = |version: &EtcdVersion| *version >= OLDEST_WANTED;
    let has_recent_server = facts.etcds.last().is_some_and(is_recent);
    let has_recent_client = facts.etcdctls.last().is_some_and(is_recent);
    if has_recent_server && has_recent_client {
        return;
    }

    match (&facts.distro, &facts.mirror) {
        (Distro::Debian { .. }, Some(mirror)) => {
            plan.steps.push(Step::UnpackNewerEtcd(mirror.clone()));
            return;
        }
        (Distro::DebianLike { name } | Distro::Other { name }, _) => plan.notes.push(format!(
            "setup only gets etcd {OLDEST_WANTED} or newer on Debian, not on {name}: tests that need it will be skipped, \
             and benchmarks use the etcd of the distribution"
        )),
        (Distro::Debian { .. }, None) => {
            plan.notes.push("cannot get a newer etcd, because the package sources have no Debian mirror".to_owned());
        }
    }

    // Fall back to the distribution's etcd. Skip this if `apt-get update` has yet to run and setup
    // cannot run it because it is not root.
    let waits_for_lists = !facts.is_root && facts.offered == Offered::Unknown;
    if facts.etcds.is_empty() && !waits_for_lists {
        if facts.offers(packages::ETCD_SERVER) {
            plan.steps.push(Step::UnpackEtcd);
        } else {
            let name = packages::ETCD_SERVER;
            plan.notes.push(format!(
                "apt has no package {name}: tests that need a real etcd will be skipped"
            ));
        }
    }
}

/// Returns the setup plan for a distribution without apt. The plan lists the missing software, but
/// contains no steps.
fn plan_without_apt(facts: &Facts, name: &str, extras: &[Extra]) -> Plan {
    let mut missing: Vec<String> = packages::commands(extras)
        .filter(|command| !facts.commands.contains(*command))
        .map(|command| format!("`{command}`"))
        .collect();
    if facts.rustc.is_none() {
        missing.push(
            "a rustc with library sources (`rustup toolchain install nightly --component rust-src`)".into(),
        );
    }
    if !facts.has_bpf_linker {
        let llvm = facts
            .rustc
            .as_ref()
            .and_then(|rustc| rustc.llvm_major)
            .unwrap_or(packages::RUST_LLVM_MAJOR);
        missing.push(format!(
            "bpf-linker (LLVM {llvm} with headers, then `LLVM_PREFIX=<its folder> cargo install --locked \
             bpf-linker@{BPF_LINKER_VERSION} --no-default-features --features llvm-{llvm}`)"
        ));
    }

    let has_commands = packages::BUILD_COMMANDS
        .iter()
        .all(|command| facts.commands.contains(*command));
    let lacks_build_tools = !has_commands || facts.rustc.is_none() || !facts.has_bpf_linker;
    let mut plan = Plan {
        lacks_build_tools,
        ..Plan::default()
    };
    if !missing.is_empty() {
        plan.by_hand.push(format!(
            "setup cannot install packages on {name}: install {}, then run `cargo xtask setup` again",
            missing.join(", ")
        ));
    }
    plan
}

impl Facts {
    /// Whether apt can install a package. Before `apt-get update` has run, this is a guess: the
    /// Rust packages are assumed to exist only on Debian, and all other packages everywhere.
    fn offers(&self, name: &str) -> bool {
        match &self.offered {
            Offered::Known(names) => names.contains(name),
            Offered::Unknown => {
                matches!(self.distro, Distro::Debian { .. }) || !packages::RUST.contains(&name)
            }
        }
    }
}

#[cfg(test)]
mod tests;
