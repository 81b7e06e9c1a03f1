//! The Debian and Ubuntu packages that setup installs.

use std::collections::BTreeSet;

use super::Extra;

/// The Debian packages of a recent Rust toolchain and its standard library sources. They are named
/// `-web` because Debian maintains them for building web browsers.
pub(crate) const RUST: [&str; 3] = ["rustc-web", "cargo-web", "rust-web-src"];

/// The major version of LLVM that the compiler in the [`RUST`] packages uses.
pub(crate) const RUST_LLVM_MAJOR: u32 = 22;

/// Dependencies of the LLVM libraries.
pub(crate) const LLVM_LIBRARIES: [&str; 2] = ["libzstd-dev", "zlib1g-dev"];

/// The packages that the build needs: a C linker, `protoc` for the `etcd-client` crate, and Node.js
/// for the web page of `clusterctl ui`.
pub(crate) const BUILD: [&str; 6] = [
    "gcc",
    "libc6-dev",
    "protobuf-compiler",
    "libprotobuf-dev",
    NODE[0],
    NODE[1],
];

/// Node.js and npm. Third-party repositories ship both in a single package.
pub(crate) const NODE: [&str; 2] = ["nodejs", "npm"];

/// The packages with the command-line tools that tests run.
pub(crate) const TEST: [&str; 8] = [
    "containernetworking-plugins",
    "ethtool",
    "iproute2",
    "iputils-ping",
    "procps",
    "socat",
    "tcpdump",
    ETCD_CLIENT,
];

/// The package that contains etcdctl. Setup installs the distribution's version, and unpacks a
/// newer version into the cache.
pub(crate) const ETCD_CLIENT: &str = "etcd-client";

/// The etcd server package. It is only unpacked into the cache, because installing it would start a
/// service.
pub(crate) const ETCD_SERVER: &str = "etcd-server";

/// The LLVM versions that bpf-linker 0.13 supports.
pub(crate) const LLVM_MAJORS: [u32; 3] = [21, 22, 23];

/// Returns the name of the package with the LLVM headers and `llvm-config`.
pub(crate) fn llvm_dev(major: u32) -> String {
    format!("llvm-{major}-dev")
}

/// Returns all packages listed in this file, and the packages that the optional software in
/// `extras` needs.
pub(crate) fn all(extras: &[Extra]) -> Vec<String> {
    let fixed = RUST
        .iter()
        .chain(&LLVM_LIBRARIES)
        .chain(&BUILD)
        .chain(&TEST)
        .chain(&[ETCD_SERVER])
        .copied();
    let extra_packages = of_extras(extras).map(|(package, _)| package);
    fixed
        .chain(extra_packages)
        .map(str::to_owned)
        .chain(LLVM_MAJORS.map(llvm_dev))
        .collect()
}

/// Returns the packages that the optional software in `extras` needs, without duplicates, each with
/// a command that it provides.
pub(crate) fn of_extras(extras: &[Extra]) -> impl Iterator<Item = (&'static str, &'static str)> {
    extras
        .iter()
        .flat_map(|extra| extra.packages())
        .copied()
        .collect::<BTreeSet<_>>()
        .into_iter()
}

/// Returns the always required [`COMMANDS`], and the commands that the optional software in
/// `extras` needs.
pub(crate) fn commands(extras: &[Extra]) -> impl Iterator<Item = &'static str> {
    COMMANDS
        .into_iter()
        .chain(of_extras(extras).map(|(_, command)| command))
}

/// The commands that builds and tests need. On distributions without apt, setup looks for these
/// commands instead of the [`BUILD`] and [`TEST`] packages.
pub(crate) const COMMANDS: [&str; 11] = [
    "cc", "protoc", "node", "npm", "ethtool", "ip", "ping", "pgrep", "socat", "tcpdump", "etcdctl",
];

/// The subset of [`COMMANDS`] without which the build fails.
pub(crate) const BUILD_COMMANDS: [&str; 2] = ["cc", "protoc"];
