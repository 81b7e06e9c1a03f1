//! `cargo xtask setup`: installs the tools that builds and tests need.
//!
//! ```text
//! gather ─► Facts ─► plan ─► Plan ─► steps       after the first run, the plan is empty
//! ```
//!
//! [`plan()`] decides. Only [`gather`], [`apt`], [`etcd`] and this file read or change the machine.

mod apt;
mod apt_sources;
mod disk;
mod distro;
mod etcd;
mod etcd_version;
mod facts;
mod gather;
mod go_module;
mod kubernetes;
mod kubernetes_tests;
mod packages;
mod plan;
mod tools;

use std::{path::PathBuf, process::Command, time::Instant};

use anyhow::{Context, bail};

use crate::{
    cache::{Cache, LockedCache},
    process,
};
use facts::Facts;
pub(crate) use go_module::ETCD;
use go_module::GoModule;
use plan::{Extras, Plan, Step, plan};

/// Install the tools for builds, tests and the demo
///
/// As root, installs missing Debian packages. Puts other tools and an etcd for tests into
/// `~/.cache/landbridge`, or into `$LANDBRIDGE_CACHE`. Building Kubernetes and other
/// programs for tests takes about 20 minutes, once.
#[derive(clap::Args, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct Args {
    /// Also install software for benchmarks: iptables and nftables
    #[arg(long)]
    peers: bool,
    /// Also build Kubernetes' own network tests, for `cargo xtask soak kubernetes`
    #[arg(long, conflicts_with = "without_kubernetes")]
    kubernetes_tests: bool,
    /// Do not build Kubernetes, Hubble and Prometheus; their tests are then skipped
    #[arg(long)]
    without_kubernetes: bool,
    /// Print the steps, but do not run them
    #[arg(long)]
    dry_run: bool,
}

impl Args {
    /// Everything that the build and the demo need.
    pub(crate) fn without_kubernetes() -> Self {
        Self { without_kubernetes: true, ..Self::default() }
    }

    /// Everything that Kubernetes' own tests need.
    pub(crate) fn with_kubernetes_tests() -> Self {
        Self { kubernetes_tests: true, ..Self::default() }
    }

    fn extras(&self) -> Extras {
        Extras {
            peers: self.peers,
            kubernetes: !self.without_kubernetes,
            kubernetes_tests: self.kubernetes_tests,
        }
    }
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let cache = Cache::open()?;
    let (_, planned) = look(&cache, args.extras())?;
    if planned.is_empty() {
        nothing_to_do(&planned);
        return Ok(());
    }
    if args.dry_run {
        return dry_run(&planned);
    }
    let locked = cache.lock()?;
    // Another setup may have finished meanwhile.
    let (facts, planned) = look(&cache, args.extras())?;
    if planned.is_empty() {
        nothing_to_do(&planned);
        return Ok(());
    }
    disk::check(&planned.needs(), &facts.disks)?;
    let start = Instant::now();
    let planned = run_steps(planned, facts, args.extras(), &locked)?;
    print_notes(&planned);
    finish(&planned)?;
    println!("setup: done ({:.0?})", start.elapsed());
    Ok(())
}

/// Builds programs that only some commands need, unless the cache has them. Returns the Go compiler.
pub(crate) fn build_on_demand(module: &'static GoModule, cache: &Cache) -> anyhow::Result<PathBuf> {
    let go = gather::go()
        .with_context(|| format!("{} needs Go 1.21 or newer: see https://go.dev/dl", module.name))?;
    if !module.is_built(cache) {
        run_step(&Step::BuildPrograms { of: module, go: go.clone() }, &cache.lock()?)?;
    }
    Ok(go)
}

/// Prints a warning if setup fails. For commands that work partly without it.
pub(crate) fn run_or_warn(args: &Args) {
    if let Err(error) = run(args) {
        eprintln!("warning: setup is incomplete: {error:#}");
    }
}

fn nothing_to_do(planned: &Plan) {
    print_notes(planned);
    println!("setup: nothing to do");
}

fn look(cache: &Cache, extras: Extras) -> anyhow::Result<(Facts, Plan)> {
    let mut facts = gather::gather(cache)?;
    let mut planned = plan(&facts, extras);
    if !planned.is_empty() && !facts.is_root {
        // Only root can update the package lists, so the plan depends on their present content.
        facts.offered = gather::offered_packages(&facts.installed);
        planned = plan(&facts, extras);
    }
    Ok((facts, planned))
}

fn dry_run(planned: &Plan) -> anyhow::Result<()> {
    for step in &planned.steps {
        println!("setup: would {step}");
    }
    print_notes(planned);
    finish(planned)
}

/// Runs all steps. Returns the plan, which changes after an update of the package lists.
fn run_steps(
    mut planned: Plan,
    mut facts: Facts,
    extras: Extras,
    locked: &LockedCache<'_>,
) -> anyhow::Result<Plan> {
    if planned.steps.first() == Some(&Step::RefreshPackageLists) {
        let output = apt::update()?;
        facts.offered = gather::offered_packages(&facts.installed);
        apt::check_lists(&facts.offered, &output)?;
        planned = plan(&facts, extras);
    }
    for step in &planned.steps {
        run_step(step, locked)?;
    }
    Ok(planned)
}

fn run_step(step: &Step, locked: &LockedCache<'_>) -> anyhow::Result<()> {
    let start = Instant::now();
    match step {
        // Already done before the second plan.
        Step::RefreshPackageLists => {}
        Step::InstallPackages(names) => {
            println!("setup: installing {}", names.join(" "));
            apt::install(names)?;
            println!("setup: installed the packages ({:.0?})", start.elapsed());
        }
        Step::InstallRustNightly => {
            println!("setup: installing nightly Rust with library sources");
            install_rust_nightly()?;
            println!("setup: installed nightly Rust ({:.0?})", start.elapsed());
        }
        Step::InstallBpfLinker { llvm_major } => {
            tools::bpf_linker(*llvm_major).install(locked)?;
        }
        Step::BuildKubernetes { go } => {
            println!("setup: building Kubernetes, which takes about 15 minutes on 2 cores");
            let place = kubernetes::build(go, locked)?;
            println!("setup: built Kubernetes in {} ({:.0?})", place.display(), start.elapsed());
        }
        Step::BuildKubernetesTests { go } => {
            println!("setup: building the network tests of Kubernetes");
            let place = kubernetes_tests::build(go, locked)?;
            println!("setup: built the tests in {} ({:.0?})", place.display(), start.elapsed());
        }
        Step::BuildPrograms { of, go } => {
            println!("setup: building {}, which takes about {} minutes on 2 cores", of.name, of.minutes);
            let place = of.build(go, locked)?;
            println!("setup: built {} in {} ({:.0?})", of.name, place.display(), start.elapsed());
        }
        Step::UnpackEtcd => {
            let place = etcd::unpack_own(locked).context("cannot unpack the distribution's etcd")?;
            println!("setup: unpacked etcd to {}", place.display());
        }
        Step::UnpackNewerEtcd(mirror) => match etcd::unpack_newer(mirror, locked) {
            Ok(place) => println!("setup: unpacked a newer etcd to {}", place.display()),
            Err(error) => {
                println!("setup: cannot get a newer etcd, using that of the distribution ({error:#})");
                let place = etcd::unpack_own(locked).context("cannot unpack the distribution's etcd")?;
                println!("setup: unpacked etcd to {}", place.display());
            }
        },
    }
    Ok(())
}

fn install_rust_nightly() -> anyhow::Result<()> {
    let mut command = Command::new("rustup");
    command.args(["toolchain", "install", "nightly", "--profile", "minimal", "--component", "rust-src"]);
    process::run_quietly(&mut command).map_err(|error| {
        let cause = if error.looks_unreachable() { "no network: " } else { "" };
        let next = "run the command below by hand, then `cargo xtask setup` again";
        anyhow::Error::new(error).context(format!("{cause}rustup cannot install nightly Rust; {next}"))
    })?;
    Ok(())
}

fn print_notes(planned: &Plan) {
    for note in &planned.notes {
        println!("setup: note: {note}");
    }
}

/// Fails if there are steps that only the user can do.
fn finish(planned: &Plan) -> anyhow::Result<()> {
    if planned.by_hand.is_empty() {
        return Ok(());
    }
    bail!("{}", planned.by_hand.join("\nerror: "))
}
