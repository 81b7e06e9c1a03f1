//! Builds Kubernetes' own network tests from `tests/kubernetes/e2e`, and the programs in their container images.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context;

use super::kubernetes::{in_module, linker_flags, module, run};
use crate::cache::{Cache, LockedCache, PEERS};

/// The folder of the programs in [`PEERS`].
const FOLDER: &str = "kubernetes-tests";
/// What the programs were built from.
const INPUTS: &str = "inputs.txt";

/// The program that runs tests in parallel, and those in the images.
const PROGRAMS: [&str; 3] = [
    "github.com/onsi/ginkgo/v2/ginkgo",
    "k8s.io/kubernetes/test/images/agnhost",
    "k8s.io/kubernetes/test/images/regression-issue-74839",
];
/// The files beside the program `agnhost` in its image.
const CERTIFICATE: [&str; 2] = ["localhost.crt", "localhost.key"];

/// Whether the cache has the tests of the module in this source tree.
pub(crate) fn is_built(cache: &Cache) -> bool {
    let built = fs::read_to_string(cache.peers().join(FOLDER).join(INPUTS));
    built.is_ok_and(|built| inputs().is_ok_and(|inputs| inputs == built))
}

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

    let list = [
        "list",
        "-mod=readonly",
        "-m",
        "-f",
        "{{.Dir}}",
        "k8s.io/kubernetes",
    ];
    let output = run(in_module(go, &module, &inputs).args(list))?;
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

    fs::write(staging.path().join(INPUTS), inputs).context("cannot write into the cache")?;
    locked.publish(staging.path(), &Path::new(PEERS).join(FOLDER))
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
