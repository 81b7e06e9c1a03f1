//! `cargo xtask setup`: installs the tools that builds and tests need.
//!
//! ```text
//! gather ─► Facts ─► plan ─► Plan ─► steps       after the first run, the plan is empty
//! ```
//!
//! [`gather`] inspects the machine, [`plan()`] chooses the installation steps without doing any
//! I/O, and this module runs the steps.

mod apt;
mod apt_sources;
mod disk;
mod distro;
mod etcd;
mod etcd_version;
mod extra;
mod facts;
mod gather;
mod go_module;
mod kubernetes;
mod kubernetes_tests;
mod layer7;
mod linux;
mod packages;
mod plan;
mod postgres;
mod resolvers;
mod routers;
mod test_registry;
mod tools;

use std::{path::PathBuf, process::Command, time::Instant};

use anyhow::{Context, bail};

use crate::{
    architecture::{Architecture, Compiler},
    cache::{Cache, LockedCache},
    process, test,
};
pub(crate) use extra::Extra;
use facts::Facts;
use go_module::GoModule;
pub(crate) use go_module::{
    CERT_MANAGER, CILIUM, ETCD, GATEWAY_TESTS, HELM, HUBBLE, INTEROP, MCS_TESTS,
    NETWORK_POLICY_TESTS, PROMETHEUS, SPIFFE, TAILSCALE,
};
pub(crate) use linux::{LINUX_5_10, LINUX_6_1, LINUX_6_12, LINUX_6_18, LINUX_7_3, Linux};
use plan::{Plan, Step, plan};
pub(crate) use tools::{cargo_fuzz, nextest};

/// Install the tools for builds, the demo and `cargo xtask test`
///
/// When run as root, this installs missing Debian packages. Other tools, etcd and test kernels go
/// into `~/.cache/landbridge` or `$LANDBRIDGE_CACHE`. The other commands install their own
/// prerequisites automatically.
#[derive(clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct Args {
    /// Only install what the build and the demo need
    #[arg(long, alias = "without-kubernetes", conflicts_with = "full")]
    without_tests: bool,
    /// Also install what `cargo xtask test --full` needs; building Kubernetes and other programs takes 25 minutes, once
    #[arg(long)]
    full: bool,
    /// Also build Kubernetes' own network tests, for `cargo xtask soak kubernetes`
    #[arg(long)]
    kubernetes_tests: bool,
    /// Also install QEMU and this Debian kernel
    #[arg(long, value_name = "SERIES", value_parser = Linux::parse)]
    kernel: Option<Linux>,
    /// Print the steps, but do not run them
    #[arg(long)]
    dry_run: bool,
}

/// The optional software that the upstream Kubernetes tests need.
pub(crate) const KUBERNETES_TESTS: [Extra; 2] = [Extra::Kubernetes, Extra::KubernetesTests];

/// The optional software that is needed to run a test cluster with the real Cilium.
pub(crate) const CILIUM_CLUSTER: [Extra; 3] = [
    Extra::Kubernetes,
    Extra::Programs(&HELM),
    Extra::Programs(&CILIUM),
];

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let mut extras = if args.without_tests {
        Vec::new()
    } else {
        test::extras(args.full)
    };

    let mut requested_extras = Vec::new();
    if args.kubernetes_tests {
        requested_extras.extend(KUBERNETES_TESTS);
    }
    requested_extras.extend(args.kernel.map(Extra::Guest));
    requested_extras.retain(|extra| !extras.contains(extra));
    extras.extend(requested_extras);

    if args.dry_run {
        dry_run(&inspect_and_plan(&Cache::open()?, &extras)?.1)
    } else {
        install(&extras)
    }
}

/// Installs the build tools, and the optional software listed in `extras`.
pub(crate) fn install(extras: &[Extra]) -> anyhow::Result<()> {
    let cache = Cache::open()?;
    let (_, planned) = inspect_and_plan(&cache, extras)?;
    if planned.is_empty() {
        nothing_to_do(&planned);
        return Ok(());
    }

    let locked = cache.lock()?;
    // Inspect the machine again, because another setup process may have finished in the meantime.
    let (facts, planned) = inspect_and_plan(&cache, extras)?;
    if planned.is_empty() {
        nothing_to_do(&planned);
        return Ok(());
    }

    disk::check(&planned.needs(), &facts.disks)?;
    let start = Instant::now();
    let planned = run_steps(planned, facts, extras, &locked)?;
    print_notes(&planned);
    finish(&planned)?;
    println!("setup: done ({:.0?})", start.elapsed());
    Ok(())
}

/// Installs the build tools for an architecture, and returns its compiler.
pub(crate) fn install_compiler(architecture: Architecture) -> anyhow::Result<Compiler> {
    let cross_compiler = (!architecture.is_host()).then_some(Extra::CrossCompiler(architecture));
    install(cross_compiler.as_slice())?;

    Compiler::find(architecture).with_context(|| {
        format!(
            "rustc has no standard library for {0}: run `rustup target add {0}`",
            architecture.rust_target()
        )
    })
}

/// Describes the software that `cargo xtask setup` cannot install on this machine.
pub(crate) struct Limits {
    /// Whether a build tool is unavailable, so that only the pure crates, which do no I/O, can be
    /// built.
    pub(crate) lacks_build_tools: bool,
    /// Messages that tell the user which software is missing and how to get it.
    pub(crate) advice: Vec<String>,
}

/// Finds out what [`install`] cannot do on this machine. This takes a second or two and changes
/// nothing.
pub(crate) fn limits(extras: &[Extra]) -> anyhow::Result<Limits> {
    let (_, planned) = inspect_and_plan(&Cache::open()?, extras)?;
    Ok(Limits {
        lacks_build_tools: planned.lacks_build_tools,
        advice: [planned.by_hand, planned.notes].concat(),
    })
}

/// Builds the third-party programs of a Go module unless they are cached. Returns the path of `go`.
pub(crate) fn build_on_demand(module: &'static GoModule, cache: &Cache) -> anyhow::Result<PathBuf> {
    let go = gather::go().with_context(|| {
        format!(
            "{} needs Go 1.21 or newer: see https://go.dev/dl",
            module.name
        )
    })?;
    if !module.is_built(cache) {
        run_step(
            &Step::BuildPrograms {
                of: module,
                go: go.clone(),
            },
            &cache.lock()?,
        )?;
    }
    Ok(go)
}

/// Runs setup, and only prints a warning if it fails. This suits commands that partly work without
/// the tools.
pub(crate) fn install_or_warn(extras: &[Extra]) {
    if let Err(error) = install(extras) {
        eprintln!("warning: setup is incomplete: {error:#}");
    }
}

fn nothing_to_do(planned: &Plan) {
    print_notes(planned);
    println!("setup: nothing to do");
}

fn inspect_and_plan(cache: &Cache, extras: &[Extra]) -> anyhow::Result<(Facts, Plan)> {
    let mut facts = gather::gather(cache, extras)?;
    let mut planned = plan(&facts, extras);
    if !planned.is_empty() && !facts.is_root {
        // Only root can run `apt-get update`, so redo the setup plan with the packages that apt
        // already knows about.
        facts.offered = gather::offered_packages(&facts.installed, extras);
        planned = plan(&facts, extras);
    }
    Ok((facts, planned))
}

fn dry_run(planned: &Plan) -> anyhow::Result<()> {
    if planned.is_empty() {
        nothing_to_do(planned);
        return Ok(());
    }
    for step in &planned.steps {
        println!("setup: would {step}");
    }
    print_notes(planned);
    finish(planned)
}

/// Runs the planned setup steps. Returns the final plan, which is recomputed if apt's package lists
/// had to be updated first.
fn run_steps(
    mut planned: Plan,
    mut facts: Facts,
    extras: &[Extra],
    locked: &LockedCache<'_>,
) -> anyhow::Result<Plan> {
    if planned.steps.first() == Some(&Step::RefreshPackageLists) {
        let output = apt::update()?;
        facts.offered = gather::offered_packages(&facts.installed, extras);
        apt::check_lists(&facts.offered, &output)?;
        planned = plan(&facts, extras);
    }
    for step in &planned.steps {
        run_step(step, locked)?;
    }
    Ok(planned)
}

/// Runs one installation or build step of the setup plan, and prints its progress.
fn run_step(step: &Step, locked: &LockedCache<'_>) -> anyhow::Result<()> {
    let start = Instant::now();
    match step {
        // Refreshing apt's package lists is a no-op here, because `run_steps` does it before all
        // other steps.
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
        Step::InstallCargoFuzz => tools::install_cargo_fuzz(locked)?,
        Step::InstallNextest => tools::install_nextest(locked)?,
        Step::InstallStandardLibrary(architecture) => {
            let name = architecture.name();
            let mut rustup = Command::new("rustup");
            rustup.args(["target", "add", &architecture.rust_target()]);
            process::run_quietly(&mut rustup)
                .with_context(|| format!("cannot install the Rust standard library for {name}"))?;
            println!(
                "setup: installed the Rust standard library for {name} ({:.0?})",
                start.elapsed()
            );
        }
        Step::UnpackLinux(linux, mirror) => {
            let release = linux
                .unpack(mirror, locked)
                .with_context(|| format!("cannot get Linux {}", linux.name()))?;
            println!("setup: unpacked Linux {release} ({:.0?})", start.elapsed());
        }
        Step::BuildKubernetes { go } => {
            println!("setup: building Kubernetes, which takes about 15 minutes on 2 cores");
            let folder = kubernetes::build(go, locked)?;
            println!(
                "setup: built Kubernetes in {} ({:.0?})",
                folder.display(),
                start.elapsed()
            );
        }
        Step::BuildKubernetesTests { go } => {
            println!("setup: building the network tests of Kubernetes");
            let folder = kubernetes_tests::build(go, locked)?;
            println!(
                "setup: built the tests in {} ({:.0?})",
                folder.display(),
                start.elapsed()
            );
        }
        Step::BuildPrograms { of: module, go } => {
            println!(
                "setup: building {}, which takes about {} minutes on 2 cores",
                module.name, module.minutes
            );
            let folder = module.build(go, locked)?;
            println!(
                "setup: built {} in {} ({:.0?})",
                module.name,
                folder.display(),
                start.elapsed()
            );
        }
        Step::InstallLayer7 => {
            let folder = layer7::install(locked)
                .context("cannot install Kafka, its clients, gRPC and Envoy")?;
            println!(
                "setup: installed Kafka, its clients, gRPC and Envoy in {} ({:.0?})",
                folder.display(),
                start.elapsed()
            );
        }
        Step::UnpackTestRegistry => {
            let folder = test_registry::unpack(locked).context("cannot unpack docker-registry")?;
            println!("setup: unpacked docker-registry to {}", folder.display());
        }
        Step::UnpackPostgres => {
            let folder = postgres::unpack(locked).context("cannot unpack PostgreSQL")?;
            println!("setup: unpacked PostgreSQL to {}", folder.display());
        }
        Step::UnpackRouters => {
            let folder = routers::unpack(locked).context("cannot unpack FRR and BIRD")?;
            println!("setup: unpacked FRR and BIRD to {}", folder.display());
        }
        Step::UnpackResolvers => {
            let folder = resolvers::unpack(locked).context("cannot unpack Unbound and BIND")?;
            println!("setup: unpacked Unbound and BIND to {}", folder.display());
        }
        Step::UnpackEtcd => unpack_distribution_etcd(locked)?,
        Step::UnpackNewerEtcd(mirror) => match etcd::unpack_newer(mirror, locked) {
            Ok(folder) => println!("setup: unpacked a newer etcd to {}", folder.display()),
            Err(error) => {
                println!(
                    "setup: cannot get a newer etcd, using the distribution's etcd ({error:#})"
                );
                unpack_distribution_etcd(locked)?;
            }
        },
    }
    Ok(())
}

fn unpack_distribution_etcd(locked: &LockedCache<'_>) -> anyhow::Result<()> {
    let folder = etcd::unpack_own(locked).context("cannot unpack the distribution's etcd")?;
    println!("setup: unpacked etcd to {}", folder.display());
    Ok(())
}

fn install_rust_nightly() -> anyhow::Result<()> {
    let mut command = Command::new("rustup");
    command.args([
        "toolchain",
        "install",
        "nightly",
        "--profile",
        "minimal",
        "--component",
        "rust-src",
    ]);
    process::run_quietly(&mut command).map_err(|error| {
        let cause = if error.looks_unreachable() {
            "no network: "
        } else {
            ""
        };
        let next = "run the command below by hand, then `cargo xtask setup` again";
        anyhow::Error::new(error)
            .context(format!("{cause}rustup cannot install nightly Rust; {next}"))
    })?;
    Ok(())
}

fn print_notes(planned: &Plan) {
    for note in &planned.notes {
        println!("setup: note: {note}");
    }
}

/// Fails with instructions if the setup plan contains tasks that the user must do manually.
fn finish(planned: &Plan) -> anyhow::Result<()> {
    if planned.by_hand.is_empty() {
        return Ok(());
    }
    bail!("{}", planned.by_hand.join("\nerror: "))
}
