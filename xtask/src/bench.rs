//! `cargo xtask bench`: runs a benchmark.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context, ensure};

use crate::{
    cache::Cache,
    cargo, images, process,
    programs::{Architecture, Build},
    setup, workspace,
};

/// The baseline for benchmarks of incremental updates: the last commit in which the apiserver and
/// the agents recompute all state after each change.
const EARLIER_BUILD: &str = "d205b9f1f4089dbfa52ee83573423876e9047581";
/// The baseline for the failover benchmark: a commit without connection retries and outlier
/// detection.
const BEFORE_CONNECTION_RETRIES: &str = "ff54ab1a530d0e07edcd8cf230530702d3401c91";

/// Run a benchmark: apply, cilium, kvstore, datapath, datapath-programs, dns, edge, encryption, failover, flows, kubernetes, proxy, source, mesh or lab
///
/// Compares Landbridge with other software in the same run. `cargo xtask setup --full` installs that
/// software.
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  cargo xtask bench kvstore --quick")]
pub(crate) struct Args {
    /// Name of the benchmark; add --help to see its options
    name: OsString,
    /// Options to pass to the benchmark, such as -o json
    #[arg(
        value_name = "OPTIONS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    rest: Vec<OsString>,
}

/// Builds the programs that a benchmark needs, and replaces this process with the benchmark.
pub(crate) fn run(mut args: Args) -> anyhow::Result<ExitCode> {
    // A benchmark compares Landbridge with a baseline: other software or an earlier commit. Provide
    // the baseline unless the user names one with `--peer`, or the run does not need one.
    let needs_baseline = !args.rest.iter().any(|option| {
        ["--alone", "--help", "--peer", "-h"]
            .iter()
            .any(|name| option == name)
    });

    if args.name == "kvstore" {
        if needs_baseline {
            let cache = Cache::open()?;
            setup::build_on_demand(&setup::ETCD, &cache)?;
            args.rest.extend([
                "--peer".into(),
                setup::ETCD.programs(&cache).join("server").into(),
            ]);
        }
        build("landbridge-kvstore", &workspace::root())?;
    }

    // Build earlier commits first, because their binaries overwrite the current binaries.
    if args.name == "mesh" && has_case(&args.rest, "apiserver-change") && needs_baseline {
        earlier_build(EARLIER_BUILD, "landbridge-apiserver")?;
    }
    if args.name == "failover" && needs_baseline {
        earlier_build(BEFORE_CONNECTION_RETRIES, "landbridge-cni")?;
        args.rest.extend([
            "--peer".into(),
            earlier_build(BEFORE_CONNECTION_RETRIES, "landbridge-agent")?.into(),
        ]);
    }

    build_mesh_programs(&args)?;

    if args.name == "proxy" && needs_baseline {
        setup::install(&[setup::Extra::Layer7])?;
    }
    if args.name == "cilium" && needs_baseline {
        return run_against_cilium(args);
    }

    if args.name == "kubernetes" || args.name == "mesh" {
        build("landbridge-kvstore", &workspace::root())?;
    }

    // These benchmarks compare one program with its build from an earlier commit. In the datapath
    // benchmark, only the `policies` case does so.
    let needs_programs = args.name != "datapath" || has_case(&args.rest, "policies");
    let programs = [
        ("source", "landbridge-apiserver"),
        ("mesh", "landbridge-agent"),
        ("datapath", "landbridge-agent"),
    ];
    for (name, program) in programs {
        if args.name == name && needs_programs {
            if needs_baseline {
                args.rest.extend([
                    "--peer".into(),
                    earlier_build(EARLIER_BUILD, program)?.into(),
                ]);
            }
            build(program, &workspace::root())?;
        }
    }

    let mut command = cargo::cargo();
    command
        .args(["run", "--release", "--package", "landbridge-bench", "--"])
        .arg(args.name)
        .args(args.rest);
    process::become_command(command)
}

/// Builds the Landbridge programs for the benchmarks that start a mesh.
fn build_mesh_programs(args: &Args) -> anyhow::Result<()> {
    if ["apply", "dns", "encryption", "failover", "proxy"]
        .iter()
        .any(|name| args.name == *name)
    {
        for package in [
            "landbridge-demo",
            "landbridge-proxy",
            "landbridge-wireguard",
        ] {
            build(package, &workspace::root())?;
        }
    }
    if [
        "apply",
        "dns",
        "encryption",
        "kubernetes",
        "failover",
        "flows",
        "mesh",
        "proxy",
    ]
    .iter()
    .any(|name| args.name == *name)
    {
        for package in ["landbridge-agent", "landbridge-apiserver", "clusterctl"] {
            build(package, &workspace::root())?;
        }
    }

    Ok(())
}

/// Builds the container images, and runs the benchmark that compares Landbridge with Cilium.
fn run_against_cilium(args: Args) -> anyhow::Result<ExitCode> {
    setup::install(&setup::CILIUM_CLUSTER)?;
    // A single cargo invocation builds shared dependencies only once.
    let programs = cargo::PROGRAMS
        .iter()
        .chain(&["landbridge-bench"])
        .flat_map(|program| ["--bin", program]);
    ensure!(
        cargo::cargo()
            .args(["build", "--release", "--workspace"])
            .args(programs)
            .status()?
            .success(),
        "cannot build the programs"
    );
    images::write(&[Architecture::host()?], Build::Optimized)?;
    let mut command = Command::new(workspace::target_dir().join("release/landbridge-bench"));
    command.arg(args.name).args(args.rest);
    process::become_command(command)
}

/// Whether the command-line options select the given benchmark case. Without `--case`, all cases
/// are selected.
fn has_case(options: &[OsString], case: &str) -> bool {
    let is_case = |option: &OsString| option.to_string_lossy().starts_with("--case");
    let is_wanted = |option: &OsString| option.to_string_lossy().ends_with(case);
    !options.iter().any(is_case) || options.iter().any(is_wanted)
}

/// Builds a package in release mode.
pub(crate) fn build(package: &str, source: &Path) -> anyhow::Result<()> {
    let mut build = cargo::cargo();
    build
        .current_dir(source)
        .env("CARGO_TARGET_DIR", workspace::target_dir());
    build.args(["build", "--release", "--package", package]);
    ensure!(
        build.status()?.success(),
        "cannot build {package} in {}",
        source.display()
    );
    Ok(())
}

/// Returns the path of `program` as built from `commit`. The first call takes minutes to build the
/// program; later calls find it in the cache.
fn earlier_build(commit: &str, program: &str) -> anyhow::Result<PathBuf> {
    let folder = Cache::open()?
        .peers()
        .join(format!("landbridge-{}", &commit[..7]));
    let cached_program = folder.join(program);
    let source = folder.join("source");
    if cached_program.is_file() {
        return Ok(cached_program);
    }

    let git = || {
        let mut git = Command::new("git");
        git.current_dir(workspace::root());
        git
    };
    if !source.is_dir() {
        process::run_quietly(
            git()
                .args(["worktree", "add", "--detach"])
                .arg(&source)
                .arg(commit),
        )
        .context(
            "the benchmark needs the history of the repository: run `git fetch --unshallow`",
        )?;
    }

    build(
        if program == "landbridge-cni" {
            "landbridge-agent"
        } else {
            program
        },
        &source,
    )?;

    // Copy the binary under a temporary name, so that an interrupted copy is not mistaken for a
    // cached build.
    let copy = folder.join(format!(".{program}"));
    fs::copy(workspace::target_dir().join("release").join(program), &copy)
        .and_then(|_| fs::rename(&copy, &cached_program))
        .with_context(|| format!("cannot copy {program} to {}", folder.display()))?;

    process::run_quietly(git().args(["worktree", "remove", "--force"]).arg(&source))?;
    Ok(cached_program)
}
