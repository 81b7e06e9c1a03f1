//! Builds programs of other projects from the Go modules in `tests`.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;

use super::kubernetes::module_version;
use crate::{
    cache::{Cache, LockedCache, PEERS},
    process, workspace,
};

/// The name of the file that records which inputs the cached programs were built from.
const INPUTS: &str = "inputs.txt";
/// The time limit for one Go build, in the format of the `timeout` command.
const TIMEOUT: &str = "30m";

/// A Go module that contains no code, and only pins the versions of third-party programs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GoModule {
    /// The directory name, both of the module in `tests` and of its binaries in [`PEERS`].
    folder: &'static str,
    /// The name under which the module's programs appear in progress and error messages.
    pub(crate) name: &'static str,
    /// The Go build tags, separated by commas.
    tags: &'static str,
    packages: &'static [&'static str],
    /// The approximate build time on 2 cores.
    pub(crate) minutes: u8,
    /// A Go module whose source files the tests read. A link named `source` beside the built
    /// programs points to that module.
    source: Option<&'static str>,
    /// The Debian packages that tests of these programs need, each with a command that the package
    /// provides.
    pub(super) tools: &'static [(&'static str, &'static str)],
}

const PLAIN: GoModule = GoModule {
    folder: "",
    name: "",
    tags: "",
    packages: &[],
    minutes: 0,
    source: None,
    tools: &[],
};

pub(crate) const CILIUM: GoModule = GoModule {
    folder: "cilium",
    name: "Cilium",
    tags: "ipam_provider_operator",
    packages: &["tool"],
    minutes: 15,
    source: Some("github.com/cilium/cilium"),
    tools: &[
        ("clang-19", "clang-19"),
        ("ipset", "ipset"),
        ("iptables", "iptables"),
    ],
};

pub(crate) const MCS_TESTS: GoModule = GoModule {
    folder: "mcs",
    name: "the conformance suite of the MCS API",
    packages: &["."],
    minutes: 3,
    tools: &[("bind9-dnsutils", "nslookup"), ("netcat-openbsd", "nc")],
    ..PLAIN
};

pub(crate) const GATEWAY_TESTS: GoModule = GoModule {
    folder: "gateway",
    name: "the conformance suite of the Gateway API",
    packages: &[".", "./client", "tool"],
    minutes: 4,
    source: Some("sigs.k8s.io/gateway-api"),
    ..PLAIN
};

pub(crate) const NETWORK_POLICY_TESTS: GoModule = GoModule {
    folder: "network-policy",
    name: "the conformance suite of the Network Policy API",
    packages: &[".", "./agnhost"],
    minutes: 4,
    source: Some("sigs.k8s.io/network-policy-api"),
    ..PLAIN
};

pub(crate) const CERT_MANAGER: GoModule = GoModule {
    folder: "cert-manager",
    name: "cert-manager",
    packages: &[".", "./solver"],
    minutes: 6,
    source: Some("github.com/cert-manager/cert-manager"),
    ..PLAIN
};

pub(crate) const ETCD: GoModule = GoModule {
    folder: "etcd",
    name: "etcd 3.7",
    packages: &[
        "go.etcd.io/etcd/server/v3",
        "go.etcd.io/etcd/etcdctl/v3",
        "go.etcd.io/etcd/etcdutl/v3",
    ],
    minutes: 2,
    ..PLAIN
};

pub(crate) const HUBBLE: GoModule = GoModule {
    folder: "hubble",
    name: "Hubble",
    packages: &[
        "github.com/cilium/cilium/hubble",
        "github.com/cilium/cilium/hubble-relay",
    ],
    minutes: 5,
    source: Some("github.com/cilium/cilium"),
    ..PLAIN
};

pub(crate) const PROMETHEUS: GoModule = GoModule {
    folder: "prometheus",
    name: "Prometheus",
    // Leave out the service discovery plugins, because they contain API clients for 25 clouds.
    tags: "remove_all_sd",
    packages: &["github.com/prometheus/prometheus/cmd/prometheus"],
    minutes: 3,
    ..PLAIN
};

pub(crate) const HELM: GoModule = GoModule {
    folder: "helm",
    name: "Helm",
    packages: &["helm.sh/helm/v4/cmd/helm"],
    minutes: 3,
    ..PLAIN
};

pub(crate) const SPIFFE: GoModule = GoModule {
    folder: "spiffe",
    name: "a client with go-spiffe",
    packages: &["."],
    minutes: 1,
    ..PLAIN
};

pub(crate) const INTEROP: GoModule = GoModule {
    folder: "interop",
    name: "h2spec and gRPC's interop tests",
    packages: &["tool"],
    minutes: 2,
    ..PLAIN
};

pub(crate) const TAILSCALE: GoModule = GoModule {
    folder: "tailscale",
    name: "Tailscale",
    packages: &["./coordinator", "tool"],
    minutes: 4,
    tools: &[("iptables", "iptables")],
    ..PLAIN
};

impl GoModule {
    /// Whether the cache contains the programs as built from the current version of the Go module.
    pub(crate) fn is_built(&self, cache: &Cache) -> bool {
        let built = fs::read_to_string(cache.peers().join(self.folder).join(INPUTS));
        let has_source = self.source.is_none() || self.programs(cache).join("source").exists();
        has_source && built.is_ok_and(|built| self.inputs().is_ok_and(|inputs| inputs == built))
    }

    /// Builds the module's programs with the toolchain `go`, and moves them into the cache. Returns
    /// their cache folder.
    pub(crate) fn build(&self, go: &Path, locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
        let staging = locked.staging(self.folder)?;
        let programs = staging.path().join("bin");
        fs::create_dir(&programs)
            .with_context(|| format!("cannot create {}", programs.display()))?;

        let inputs = self.inputs()?;
        self.compile(go, &inputs, &programs)?;
        self.link_source(go, &programs)?;

        // Record `go.mod` and `go.sum`, so that `is_built` can detect an outdated build.
        fs::write(staging.path().join(INPUTS), inputs).context("cannot write into the cache")?;
        locked.publish(staging.path(), &Path::new(PEERS).join(self.folder))
    }

    /// Runs `go build`, and writes the binaries to the folder `programs`. `go_mod` contains the
    /// text of the module's `go.mod`.
    fn compile(&self, go: &Path, go_mod: &str, programs: &Path) -> anyhow::Result<()> {
        let mut command = Command::new("timeout");
        command
            .arg(TIMEOUT)
            .arg(go)
            .args(["build", "-mod=readonly", "-tags", self.tags]);
        command
            .args(["-ldflags", "-s -w", "-o"])
            .arg(programs)
            .args(self.packages);
        // Request the Go version from `go.mod`, which Go downloads if necessary.
        command.env(
            "GOTOOLCHAIN",
            format!("go{}+auto", module_version(go_mod, "go")),
        );

        process::run_quietly(command.current_dir(self.path())).map_err(|error| {
            let cause = if error.looks_unreachable() {
                "no network: "
            } else {
                ""
            };
            anyhow::Error::new(error).context(format!("{cause}cannot build {}", self.name))
        })?;
        Ok(())
    }

    /// If tests read the source files of a Go dependency, creates the link `programs/source` to it.
    fn link_source(&self, go: &Path, programs: &Path) -> anyhow::Result<()> {
        if let Some(module) = self.source {
            let mut list = Command::new(go);
            let output = process::run_quietly(
                list.args(["list", "-m", "-f", "{{.Dir}}", module])
                    .current_dir(self.path()),
            )?;
            symlink(
                output.lines().last().unwrap_or_default(),
                programs.join("source"),
            )
            .context("cannot write into the cache")?;
        }
        Ok(())
    }

    /// Returns the cache folder that holds the module's binaries once they are built.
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
