//! Builds Kubernetes' own network tests from `tests/kubernetes/e2e`, and the programs in their container images.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use super::kubernetes::{in_module, linker_flags, module, run};
use crate::cache::{Cache, LockedCache, PEERS};

/// The cache folder for the Kubernetes test binaries, relative to [`PEERS`].
const FOLDER: &str = "kubernetes-tests";
/// The name of the file that records which sources the cached test binaries were built from.
const INPUTS: &str = "inputs.txt";

/// The Go packages of Ginkgo, the parallel test runner, and of the programs in the test images.
const PROGRAMS: [&str; 3] = [
    "github.com/onsi/ginkgo/v2/ginkgo",
    "k8s.io/kubernetes/test/images/agnhost",
    "k8s.io/kubernetes/test/images/regression-issue-74839",
];
/// The TLS certificate and key that the `agnhost` test image contains next to its binary.
const CERTIFICATE: [&str; 2] = ["localhost.crt", "localhost.key"];

/// Whether the cache contains the Kubernetes tests as built from the current Go module.
pub(crate) fn is_built(cache: &Cache) -> bool {
    let built = fs::read_to_string(cache.peers().join(FOLDER).join(INPUTS));
    built.is_ok_and(|built| inputs().is_ok_and(|inputs| inputs == built))
}

/// Builds the Kubernetes network tests and their helper programs with the toolchain `go`, and moves
/// them into the cache. Returns their cache folder.
pub(crate) fn build(go: &Path, locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
    let staging = locked.staging(FOLDER)?;
    let programs = staging.path().join("bin");
    fs::create_dir(&programs).with_context(|| format!("cannot create {}", programs.display()))?;

    let module = module();
    let inputs = inputs()?;
    let flags = ["-mod=readonly", "-ldflags", &linker_flags(&inputs), "-o"];
    run(in_module(go, &module, &inputs)
        .arg("build")
        .args(flags)
        .arg(&programs)
        .args(PROGRAMS))?;

    let tests = programs.join("e2e.test");
    run(in_module(go, &module, &inputs)
        .args(["test", "-c"])
        .args(flags)
        .arg(tests)
        .arg("./e2e"))?;
    copy_certificate(in_module(go, &module, &inputs), &programs)?;

    // Record the Go module's files, so that `is_built` can detect an outdated build.
    fs::write(staging.path().join(INPUTS), inputs).context("cannot write into the cache")?;
    locked.publish(staging.path(), &Path::new(PEERS).join(FOLDER))
}

/// Copies the TLS certificate and key of `agnhost` from the Kubernetes sources to `programs`. `go`
/// must be a `go` command that runs in the Go module.
fn copy_certificate(mut go: Command, programs: &Path) -> anyhow::Result<()> {
    let list = [
        "list",
        "-mod=readonly",
        "-m",
        "-f",
        "{{.Dir}}",
        "k8s.io/kubernetes",
    ];
    let output = run(go.args(list))?;
    let source = output
        .lines()
        .last()
        .context("`go list` does not know Kubernetes")?;
    let source = Path::new(source).join("test/images/agnhost/porter");

    for name in CERTIFICATE {
        let content = fs::read(source.join(name));
        let content =
            content.with_context(|| format!("cannot read {name} in {}", source.display()))?;
        fs::write(programs.join(name), content).context("cannot write into the cache")?;
    }
    Ok(())
}

fn inputs() -> anyhow::Result<String> {
    let read = |file| {
        let path = module().join(file);
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    ["go.mod", "go.sum", "e2e/e2e_test.go"]
        .into_iter()
        .map(read)
        .collect()
}
