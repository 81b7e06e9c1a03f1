//! Builds Kubernetes, containerd and CoreDNS from the Go modules in `tests/kubernetes`, for tests with a real cluster.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use crate::{
    cache::{Cache, LockedCache, PEERS},
    process, workspace,
};

/// The cache folder for the Kubernetes binaries, relative to [`PEERS`].
const FOLDER: &str = "kubernetes";
/// The name of the file that records which inputs the cached programs were built from. It is
/// compared with the Go module to avoid a slow rebuild.
const INPUTS: &str = "inputs.txt";

/// The first Go version that automatically downloads the toolchain that a module requires.
const OLDEST_GO: (u32, u32) = (1, 21);
/// The path of the `go` binary according to the official installation instructions.
const DEFAULT_GO: &str = "/usr/local/go/bin/go";

const MODULE_FILES: [&str; 6] = [
    "go.mod",
    "go.sum",
    "kube/main.go",
    "coredns/main.go",
    "containerd/go.mod",
    "containerd/go.sum",
];
/// The Kubernetes programs. Each is a link to the single binary `kube`, which contains all of these
/// programs.
const KUBERNETES_PROGRAMS: [&str; 6] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubectl",
    "kubelet",
];
/// The Go packages that are built from the module in the `containerd` folder.
const CONTAINERD_PACKAGES: [&str; 6] = [
    "github.com/containerd/containerd/v2/cmd/containerd",
    "github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2",
    "github.com/containerd/containerd/v2/cmd/ctr",
    "github.com/containernetworking/plugins/plugins/ipam/host-local",
    "github.com/containernetworking/plugins/plugins/main/bridge",
    "github.com/containernetworking/plugins/plugins/meta/portmap",
];

/// Whether the cache contains the Kubernetes programs as built from the current version of the Go
/// module.
pub(crate) fn is_built(cache: &Cache) -> bool {
    let built = fs::read_to_string(cache.peers().join(FOLDER).join(INPUTS));
    built.is_ok_and(|built| inputs().is_ok_and(|inputs| inputs == built))
}

/// Finds a Go toolchain that is new enough, among `in_path` and at Go's default location.
pub(crate) fn find_go(in_path: impl Iterator<Item = PathBuf>) -> Option<PathBuf> {
    let candidates = in_path.chain([PathBuf::from(DEFAULT_GO)]);
    let version = |go: &PathBuf| parse_version(&process::query(Command::new(go).arg("version"))?);
    candidates
        .filter(|go| go.is_file())
        .find(|go| version(go) >= Some(OLDEST_GO))
}

/// Builds Kubernetes, CoreDNS and containerd with the toolchain `go`, and moves the binaries into
/// the cache. Returns their cache folder.
pub(crate) fn build(go: &Path, locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
    let staging = locked.staging(FOLDER)?;
    let programs = staging.path().join("bin");
    fs::create_dir(&programs).with_context(|| format!("cannot create {}", programs.display()))?;

    let inputs = inputs()?;
    let linker_flags = linker_flags(&inputs);
    // Link CoreDNS statically, because it runs in a container without a C library.
    let static_flags = format!("{linker_flags} -linkmode=external -extldflags=-static");
    let compile = |folder: &Path, flags: &str, packages: &[&str]| {
        let mut command = in_module(go, folder, &inputs);
        command
            .args(["build", "-mod=readonly", "-ldflags", flags, "-o"])
            .arg(&programs)
            .args(packages);
        run(&mut command)
    };
    compile(&module(), &linker_flags, &["./kube"])?;
    compile(&module(), &static_flags, &["./coredns"])?;
    compile(
        &module().join("containerd"),
        &linker_flags,
        &CONTAINERD_PACKAGES,
    )?;

    // The single binary `kube` contains all Kubernetes programs, so link each program name to it.
    for name in KUBERNETES_PROGRAMS {
        symlink("kube", programs.join(name))
            .with_context(|| format!("cannot create a link for {name}"))?;
    }

    // Record the Go module's files, so that `is_built` can detect an outdated build.
    fs::write(staging.path().join(INPUTS), inputs).context("cannot write into the cache")?;
    locked.publish(staging.path(), &Path::new(PEERS).join(FOLDER))
}

/// Returns a `go` command that runs in the folder `module`, with the Go version from `go_mod`.
pub(super) fn in_module(go: &Path, module: &Path, go_mod: &str) -> Command {
    let mut command = Command::new(go);
    // Kubernetes needs the exact Go version in `go.mod`, even if a newer version is installed.
    command
        .current_dir(module)
        .env("GOTOOLCHAIN", format!("go{}", module_version(go_mod, "go")));
    command
}

/// Runs a Go command that builds a part of Kubernetes. Returns its output.
pub(super) fn run(command: &mut Command) -> anyhow::Result<String> {
    process::run_quietly(command).map_err(|error| {
        let cause = if error.looks_unreachable() {
            "no network: "
        } else {
            ""
        };
        anyhow::Error::new(error).context(format!("{cause}cannot build Kubernetes"))
    })
}

pub(super) fn module() -> PathBuf {
    workspace::root().join("tests/kubernetes")
}

/// Returns the concatenated files of the Go module, which are used to detect an outdated build.
fn inputs() -> anyhow::Result<String> {
    let read = |file| {
        let path = module().join(file);
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    MODULE_FILES.into_iter().map(read).collect()
}

/// Returns the Go linker flags that embed the Kubernetes version. Without these flags, the programs
/// report version 0.0.0, which clients reject.
pub(super) fn linker_flags(go_mod: &str) -> String {
    let version = module_version(go_mod, "k8s.io/kubernetes");
    let (major, rest) = version
        .trim_start_matches('v')
        .split_once('.')
        .unwrap_or_default();
    let minor = rest.split('.').next().unwrap_or_default();

    let values = [
        ("gitVersion", version),
        ("gitMajor", major),
        ("gitMinor", minor),
    ];
    let packages = [
        "k8s.io/component-base/version",
        "k8s.io/client-go/pkg/version",
    ];
    let settings = packages.iter().flat_map(|package| {
        values.map(|(variable, value)| format!("-X {package}.{variable}={value}"))
    });

    ["-s".to_owned(), "-w".to_owned()]
        .into_iter()
        .chain(settings)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns the version that a `go.mod` specifies for `name`, or an empty string if there is none.
pub(crate) fn module_version<'a>(go_mod: &'a str, name: &str) -> &'a str {
    let words = |line: &'a str| line.trim().split_once(' ');
    go_mod
        .lines()
        .filter_map(words)
        .find(|(first, _)| *first == name)
        .map_or("", |(_, version)| version)
}

/// Reads major and minor version from the output of `go version`.
fn parse_version(output: &str) -> Option<(u32, u32)> {
    let version = output
        .split_whitespace()
        .find_map(|word| word.strip_prefix("go1."))?;
    let minor = version.split(|c: char| !c.is_ascii_digit()).next()?;
    Some((1, minor.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_go_is_read() {
        assert_eq!(
            parse_version("go version go1.26.8 linux/amd64\n"),
            Some((1, 26))
        );
        assert_eq!(
            parse_version("go version go1.27rc1 linux/arm64\n"),
            Some((1, 27))
        );
        assert_eq!(parse_version("gccgo (GCC) 12\n"), None);
    }

    #[test]
    fn kubernetes_reports_the_version_of_the_module() {
        let flags = linker_flags(&inputs().unwrap());
        let version = flags
            .split("client-go/pkg/version.gitVersion=v1.")
            .nth(1)
            .unwrap_or_default();
        let minor = version.split('.').next().unwrap_or_default();
        assert!(
            flags.ends_with(&format!(
                " -X k8s.io/client-go/pkg/version.gitMinor={minor}"
            )),
            "{flags}"
        );
    }
}
