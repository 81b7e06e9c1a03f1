//! Builds programs of other projects from the Go modules in `tests`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use super::kubernetes::module_version;
use crate::{
    cache::{Cache, LockedCache, PEERS},
    process, workspace,
};

/// What the programs were built from.
const INPUTS: &str = "inputs.txt";
/// Longest time of a build, for `timeout`.
const TIMEOUT: &str = "30m";

/// A Go module without code of its own: it has the versions of the programs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GoModule {
    /// Its folder in `tests`, and that of the programs in [`PEERS`].
    folder: &'static str,
    /// For messages.
    pub(crate) name: &'static str,
    /// Build tags, separated by commas.
    tags: &'static str,
    packages: &'static [&'static str],
    /// Of a build on 2 cores.
    pub(crate) minutes: u8,
}

pub(crate) const ETCD: GoModule = GoModule {
    folder: "etcd",
    name: "etcd 3.7",
    tags: "",
    packages: &["go.etcd.io/etcd/server/v3", "go.etcd.io/etcd/etcdctl/v3", "go.etcd.io/etcd/etcdutl/v3"],
    minutes: 2,
};

pub(crate) const HUBBLE: GoModule = GoModule {
    folder: "hubble",
    name: "Hubble",
    tags: "",
    packages: &["github.com/cilium/cilium/hubble", "github.com/cilium/cilium/hubble-relay"],
    minutes: 5,
};

pub(crate) const PROMETHEUS: GoModule = GoModule {
    folder: "prometheus",
    name: "Prometheus",
    // Service discoveries have clients for the APIs of 25 clouds.
    tags: "remove_all_sd",
    packages: &["github.com/prometheus/prometheus/cmd/prometheus"],
    minutes: 3,
};

pub(crate) const HELM: GoModule =
    GoModule { folder: "helm", name: "Helm", tags: "", packages: &["helm.sh/helm/v4/cmd/helm"], minutes: 3 };

impl GoModule {
    /// Whether the cache has the programs of the module in this source tree.
    pub(crate) fn is_built(&self, cache: &Cache) -> bool {
        let built = fs::read_to_string(cache.peers().join(self.folder).join(INPUTS));
        built.is_ok_and(|built| self.inputs().is_ok_and(|inputs| inputs == built))
    }

    pub(crate) fn build(&self, go: &Path, locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
        let staging = locked.staging(self.folder)?;
        let programs = staging.path().join("bin");
        fs::create_dir(&programs).with_context(|| format!("cannot create {}", programs.display()))?;
        let inputs = self.inputs()?;
        let mut command = Command::new("timeout");
        command.arg(TIMEOUT).arg(go).args(["build", "-mod=readonly", "-tags", self.tags]);
        command.args(["-ldflags", "-s -w", "-o"]).arg(&programs).args(self.packages);
        // Go downloads it if the installed one is older.
        command.env("GOTOOLCHAIN", format!("go{}+auto", module_version(&inputs, "go")));
        process::run_quietly(command.current_dir(self.path())).map_err(|error| {
            let cause = if error.looks_unreachable() { "no network: " } else { "" };
            anyhow::Error::new(error).context(format!("{cause}cannot build {}", self.name))
        })?;
        fs::write(staging.path().join(INPUTS), inputs).context("cannot write into the cache")?;
        locked.publish(staging.path(), &Path::new(PEERS).join(self.folder))
    }

    /// The folder of the programs, once they are built.
    pub(crate) fn programs(&self, cache: &Cache) -> PathBuf {
        cache.peers().join(self.folder).join("bin")
    }

    pub(crate) fn path(&self) -> PathBuf {
        workspace::root().join("tests").join(self.folder)
    }

    fn inputs(&self) -> anyhow::Result<String> {
        let read = |file| {
            let path = self.path().join(file);
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
        };
        ["go.mod", "go.sum"].into_iter().map(read).collect()
    }
}
