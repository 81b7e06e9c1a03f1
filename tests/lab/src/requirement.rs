//! Requirements of tests. A test is skipped if the machine does not meet them.
//!
//! Rust's test harness cannot skip tests at run time. So a test checks its requirements first, and returns
//! early:
//!
//! ```no_run
//! use landbridge_lab::requirement::{Requirement, met};
//!
//! if !met(&[Requirement::Namespaces]) {
//!     return;
//! }
//! ```
//!
//! Each skip is written to the file `LANDBRIDGE_SKIP_LOG`, as a line of JSON. `cargo xtask test` counts the
//! lines. With `CI=true`, the test fails instead.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, thread};

use rustix::net::{AddressFamily, SocketType, ipproto, socket};
use serde::Serialize;

use crate::capability::MissingCapability;
use crate::kubernetes::{BUSYBOX, KubernetesPrograms};
use crate::preflight;
use crate::virtual_machine::{GuestKernel, MODPROBE, QEMU};

/// A requirement of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// Root and a kernel that can run labs.
    Namespaces,
    /// Root and a kernel that can load our BPF programs.
    Ebpf,
    /// A real etcd.
    Etcd,
    /// iptables and nftables.
    Firewall,
    /// etcd 3.5 or newer with its etcdctl. `cargo xtask setup` unpacks both from a newer release of Debian.
    NewerEtcd,
    /// Kubernetes, and what it needs of the machine. `cargo xtask setup --full` builds it if there is a Go compiler.
    Kubernetes,
    /// Hubble's command line and relay. `cargo xtask setup --full` builds them if there is a Go compiler.
    Hubble,
    /// `cargo xtask setup --full` builds it if there is a Go compiler.
    Prometheus,
    /// Kafka, its clients, gRPC and Envoy. `cargo xtask setup --full` installs them.
    Layer7,
    /// A client with go-spiffe. `cargo xtask setup --full` builds it if there is a Go compiler.
    Spiffe,
    /// h2spec, and the interop client and server of grpc-go. `cargo xtask setup --full` builds them if there is a Go compiler.
    Interop,
    /// Tailscale, and a coordination server for it. `cargo xtask setup --full` builds them if there is a Go compiler.
    Tailscale,
    /// `cargo xtask setup --full` unpacks it.
    Postgres,
    /// FRR and BIRD. `cargo xtask test` unpacks them.
    Routers,
    /// Unbound and BIND. `cargo xtask setup --full` unpacks them.
    Resolvers,
    /// Pebble, lego and curl. `cargo xtask setup --full` installs them.
    Acme,
    /// dpkg, which builds and installs our package.
    Dpkg,
    /// Helm 4, which renders the chart in `deploy/chart`.
    Helm,
    /// An OCI registry, and skopeo. `cargo xtask setup --full` installs them.
    Registry,
    /// Chromium, and Node.js with npm to control it.
    Browser,
    /// systemd-analyze, which checks units.
    Systemd,
    /// QEMU, and Debian's kernel of this series.
    Guest(&'static str),
    /// The reference CNI plugins `ptp` and `host-local`.
    CniPlugins,
    /// A kernel with SCTP sockets.
    Sctp,
    /// A kernel with the bonding and VLAN drivers.
    BondsAndVlans,
    /// A kernel with the `fq` qdisc.
    FairQueue,
}

/// Where Debian has them.
pub(crate) const REFERENCE_PLUGINS: &str = "/usr/lib/cni";

/// With the value `true`, a test fails if it cannot run.
pub(crate) const FORBID_SKIPS: &str = "CI";

#[derive(Serialize)]
struct Skip<'a> {
    group: &'static str,
    test: &'a str,
    reason: &'a str,
}

impl Requirement {
    /// The name of this requirement in the skip log.
    pub fn group(self) -> &'static str {
        match self {
            Self::Namespaces => "namespaces",
            Self::Ebpf => "ebpf",
            Self::Etcd => "etcd",
            Self::Firewall => "firewall",
            Self::NewerEtcd => "newer etcd",
            Self::Kubernetes => "kubernetes",
            Self::Hubble => "hubble",
            Self::Prometheus => "prometheus",
            Self::Layer7 => "layer7",
            Self::Spiffe => "go-spiffe",
            Self::Interop => "interop",
            Self::Tailscale => "tailscale",
            Self::Postgres => "postgresql",
            Self::Routers => "routers",
            Self::Resolvers => "resolvers",
            Self::Acme => "acme",
            Self::Dpkg => "dpkg",
            Self::Helm => "helm",
            Self::Registry => "registry",
            Self::Browser => "browser",
            Self::Systemd => "systemd",
            Self::Guest(_) => "virtual machine",
            Self::CniPlugins => "cni plugins",
            Self::Sctp => "sctp",
            Self::BondsAndVlans => "bonds and vlans",
            Self::FairQueue => "fq",
        }
    }

    /// Returns what is missing on this machine and how to get it, or `None` if nothing is missing.
    pub fn missing(self) -> Option<String> {
        match self {
            Self::Namespaces => preflight::require_all()
                .err()
                .map(|missing| missing.to_string()),
            Self::Ebpf => missing_for_ebpf(),
            Self::Etcd => etcd().is_none().then(|| {
                "there is no etcd: run `cargo xtask setup`, or set LANDBRIDGE_ETCD".to_owned()
            }),
            Self::Firewall => FIREWALL_TOOLS
                .into_iter()
                .find(|tool| !is_installed(tool))
                .map(|tool| format!("there is no {tool}: run `cargo xtask setup`")),
            Self::NewerEtcd => newer_etcdctl().is_none().then(|| {
                "the newest etcd has no etcdctl in its folder: run `cargo xtask setup`".to_owned()
            }),
            Self::CniPlugins => (!Path::new(REFERENCE_PLUGINS).join("ptp").exists()).then(|| {
                format!("there are no CNI plugins in {REFERENCE_PLUGINS}: run `cargo xtask setup`")
            }),
            Self::Kubernetes => missing_for_kubernetes(),
            Self::Hubble => hubble("hubble").is_none().then(|| not_built("Hubble")),
            Self::Spiffe => spiffe()
                .is_none()
                .then(|| not_built("the client with go-spiffe")),
            Self::Interop => interop("h2spec").is_none().then(|| not_built("h2spec")),
            Self::Tailscale => programs_of("tailscale")
                .is_none()
                .then(|| not_built("Tailscale")),
            Self::Prometheus => prometheus().is_none().then(|| not_built("Prometheus")),
            Self::Layer7 => layer7_peers().is_none().then(|| {
                "Kafka and Envoy are not installed: run `cargo xtask setup --full`".to_owned()
            }),
            Self::Postgres => programs_of("postgresql")
                .is_none()
                .then(|| "there is no PostgreSQL: run `cargo xtask setup --full`".to_owned()),
            Self::Routers => programs_of("routers")
                .is_none()
                .then(|| "there is no FRR and no BIRD: run `cargo xtask setup --full`".to_owned()),
            Self::Resolvers => programs_of("resolvers").is_none().then(|| {
                "there is no Unbound and no BIND: run `cargo xtask setup --full`".to_owned()
            }),
            Self::Acme => (!["pebble", "lego", "curl"].into_iter().all(is_installed)).then(|| {
                "there is no Pebble, lego or curl: run `cargo xtask setup --full`".to_owned()
            }),
            Self::Dpkg => (!is_installed("dpkg-deb")).then(|| {
                "there is no dpkg: packages are built and tested on Debian and Ubuntu".to_owned()
            }),
            Self::Helm => helm().is_none().then(|| not_built("Helm")),
            Self::Registry => (programs_of("docker-registry").is_none() || !is_installed("skopeo"))
                .then(|| {
                    "there is no registry or no skopeo: run `cargo xtask setup --full`".to_owned()
                }),
            Self::Browser => ["node", "npm", "chromium"]
                .into_iter()
                .find(|program| !is_installed(program))
                .map(|program| format!("there is no {program}: run `cargo xtask setup --full`")),
            Self::Systemd => (!is_installed("systemd-analyze"))
                .then(|| "there is no systemd-analyze: install systemd".to_owned()),
            Self::Guest(series) => missing_for_guest(series),
            Self::BondsAndVlans => missing_for_bonds_and_vlans(),
            Self::FairQueue => missing_in_kernel("an fq qdisc", "tc qdisc add dev lo root fq"),
            Self::Sctp => socket(AddressFamily::INET, SocketType::STREAM, Some(ipproto::SCTP))
                .err()
                .map(|error| {
                    format!(
                        "this kernel has no SCTP ({error}): use `cargo xtask test --kernel 6.1`"
                    )
                }),
        }
    }
}

fn not_built(name: &str) -> String {
    format!(
        "{name} is not built: install Go (https://go.dev/dl), then run `cargo xtask setup --full`"
    )
}

/// From Debian's packages `iptables` and `nftables`.
const FIREWALL_TOOLS: [&str; 3] = ["iptables-legacy", "iptables-nft", "nft"];

fn is_installed(program: &str) -> bool {
    in_path(program).is_some()
}

pub(crate) fn in_path(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .map(|folder| folder.join(program))
        .find(|path| path.is_file())
}

/// Returns the path of helm: the one in the cache, or else an installed one.
pub fn helm() -> Option<PathBuf> {
    let cached = cache()
        .map(|cache| cache.join("peers/helm/bin/helm"))
        .filter(|path| path.is_file());
    cached.or_else(|| in_path("helm"))
}

/// Returns the path of a program of Cilium's Hubble: `hubble` or `hubble-relay`.
pub fn hubble(program: &str) -> Option<PathBuf> {
    cache()
        .map(|cache| cache.join("peers/hubble/bin").join(program))
        .filter(|path| path.is_file())
}

/// Returns the path of the program in `tests/spiffe`.
pub fn spiffe() -> Option<PathBuf> {
    cache()
        .map(|cache| cache.join("peers/spiffe/bin/spiffe"))
        .filter(|path| path.is_file())
}

/// Returns the path of a program of `tests/interop`: `h2spec`, or the `client` or `server` of gRPC's interop tests.
pub fn interop(program: &str) -> Option<PathBuf> {
    cache()
        .map(|cache| cache.join("peers/interop/bin").join(program))
        .filter(|path| path.is_file())
}

/// Returns the folder with Kafka's libraries in `kafka`, and the packages of Python in `python`.
pub fn layer7_peers() -> Option<PathBuf> {
    cache()
        .map(|cache| cache.join("peers/layer7"))
        .filter(|path| path.is_dir())
}

pub fn prometheus() -> Option<PathBuf> {
    cache()
        .map(|cache| cache.join("peers/prometheus/bin/prometheus"))
        .filter(|path| path.is_file())
}

/// Returns the folder with the programs of third-party software in the cache, such as those that are
/// built from the Go module in `tests/<module>`.
pub fn programs_of(module: &str) -> Option<PathBuf> {
    cache()
        .map(|cache| cache.join("peers").join(module).join("bin"))
        .filter(|path| path.is_dir())
}

/// Returns the path of a file that belongs to Kubernetes' own tests, such as `e2e.test`.
pub fn kubernetes_tests(name: &str) -> Option<PathBuf> {
    cache()
        .map(|cache| cache.join("peers/kubernetes-tests/bin").join(name))
        .filter(|path| path.is_file())
}

/// Returns whether this machine meets all requirements. If not, logs that the calling test is skipped.
///
/// # Panics
/// Instead of a skip, with `CI=true`.
pub fn met(requirements: &[Requirement]) -> bool {
    let unmet = requirements
        .iter()
        .find_map(|requirement| Some((requirement.group(), requirement.missing()?)));
    let Some((group, reason)) = unmet else {
        return true;
    };
    // The test harness gives each thread the name of its test.
    let thread = thread::current();
    let test = thread.name().unwrap_or("unknown");
    assert!(
        env::var_os(FORBID_SKIPS).is_none_or(|value| value != "true"),
        "CI skips no test, but {reason}"
    );
    eprintln!("skipped: {test} ({group}): {reason}");
    if let Some(log) = env::var_os("LANDBRIDGE_SKIP_LOG") {
        record(
            Path::new(&log),
            &Skip {
                group,
                test,
                reason: &reason,
            },
        );
    }
    false
}

fn record(log: &Path, skip: &Skip<'_>) {
    let mut line = serde_json::to_vec(skip).expect("a skip consists of strings");
    line.push(b'\n');
    let file = OpenOptions::new().create(true).append(true).open(log);
    // One write per line, because other test processes append to the same file. A skip that is not counted
    // would go unnoticed, so an error here fails the test.
    file.and_then(|mut file| file.write_all(&line))
        .expect("the skip log can be written");
}

fn missing_for_ebpf() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some(MissingCapability::Root.to_string());
    }
    let has_types = fs::exists("/sys/kernel/btf/vmlinux").unwrap_or(false);
    (!has_types).then(|| {
        "the kernel has no type information in /sys/kernel/btf/vmlinux: boot one with CONFIG_DEBUG_INFO_BTF".to_owned()
    })
}

/// Creates both kinds of interface in a temporary network namespace, which also loads their kernel modules.
fn missing_for_bonds_and_vlans() -> Option<String> {
    const SCRIPT: &str = "ip link add name bond1 type bond
        ip link add name eth0 type veth peer name eth1
        ip link add link eth0 name eth0.7 type vlan id 7";

    missing_in_kernel("a bond and a VLAN", SCRIPT)
}

/// Runs a script that creates `what` in an empty network namespace, and returns the reason if it fails.
fn missing_in_kernel(what: &str, script: &str) -> Option<String> {
    let script = format!("PATH=$PATH:/usr/sbin\n{script}");
    let result = Command::new("unshare")
        .args(["--net", "sh", "-ec", &script])
        .output();
    let error = match result {
        Ok(output) if output.status.success() => return None,
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Some(format!(
        "cannot create {what} ({error}): use a test kernel, see docs/kernels.md"
    ))
}

fn missing_for_kubernetes() -> Option<String> {
    if KubernetesPrograms::find().is_none() {
        return Some(not_built("Kubernetes"));
    }
    let missing = [
        ("runc", is_installed("runc")),
        ("busybox", Path::new(BUSYBOX).is_file()),
    ];
    let missing = missing.into_iter().find(|(_, is_installed)| !is_installed);
    missing.map(|(program, _)| format!("there is no {program}: run `cargo xtask setup --full`"))
}

fn missing_for_guest(series: &str) -> Option<String> {
    if env::consts::ARCH != "x86_64" {
        return Some(
            "virtual machines run the programs of this machine, and are only made for x86-64"
                .to_owned(),
        );
    }
    let missing = [QEMU, BUSYBOX, MODPROBE]
        .into_iter()
        .find(|program| !is_installed(program));
    let missing = missing.map(|program| format!("there is no {program}: run `cargo xtask setup`"));
    missing.or_else(|| {
        GuestKernel::find(series)
            .err()
            .map(|error| error.to_string())
    })
}

/// Returns the path of etcd: `LANDBRIDGE_ETCD`, or else the newest one that `cargo xtask setup` has unpacked.
pub fn etcd() -> Option<PathBuf> {
    if let Some(path) = env::var_os("LANDBRIDGE_ETCD") {
        return Some(path.into());
    }
    let trees = fs::read_dir(cache()?.join("peers")).ok()?.flatten();
    let versions = trees.filter_map(|tree| {
        let name = tree.file_name().into_string().ok()?;
        let version: Vec<u32> = name
            .strip_prefix("etcd-")?
            .split('.')
            .map(|n| n.parse().ok())
            .collect::<Option<_>>()?;
        Some((version, tree.path().join("usr/bin/etcd")))
    });
    versions
        .filter(|(_, path)| path.is_file())
        .max()
        .map(|(_, path)| path)
}

/// The folder into which `cargo xtask setup` puts programs.
pub(crate) fn cache() -> Option<PathBuf> {
    env::var_os("LANDBRIDGE_CACHE")
        .map(PathBuf::from)
        .or_else(|| {
            let home = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
            let cache =
                home.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cache")))?;
            Some(cache.join("landbridge"))
        })
}

/// Returns the etcdctl in the folder of [`etcd`]. The distribution's own etcdctl is in another folder.
pub fn newer_etcdctl() -> Option<PathBuf> {
    etcd()
        .map(|etcd| etcd.with_file_name("etcdctl"))
        .filter(|path| path.is_file())
}
