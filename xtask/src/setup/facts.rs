//! The properties of a machine from which [`super::plan()`] decides what to install.

use std::{collections::BTreeSet, path::PathBuf};

use super::{Extra, apt_sources::Mirror, disk::Disk, distro::Distro, etcd_version::EtcdVersion};

#[derive(Debug, Clone)]
pub(crate) struct Facts {
    pub(crate) distro: Distro,
    pub(crate) is_root: bool,
    /// The packages from [`super::packages`] that are already installed.
    pub(crate) installed: BTreeSet<String>,
    pub(crate) offered: Offered,
    /// The required commands that were found in `PATH`. Only used on distributions without apt.
    pub(crate) commands: BTreeSet<String>,
    /// A rustc that can build the BPF programs.
    pub(crate) rustc: Option<KernelRustc>,
    pub(crate) has_rustup: bool,
    /// Whether a bpf-linker of the pinned minor version is installed and starts.
    pub(crate) has_bpf_linker: bool,
    /// The etcd versions whose binaries are already cached on this machine.
    pub(crate) etcds: BTreeSet<EtcdVersion>,
    /// The etcdctl versions whose binaries are already cached on this machine.
    pub(crate) etcdctls: BTreeSet<EtcdVersion>,
    /// The optional software that the user requested and that is already installed. The Debian
    /// packages that it needs are checked separately.
    pub(crate) present: Vec<Extra>,
    /// The path of a Go toolchain that is new enough to build the Go modules in `tests`.
    pub(crate) go: Option<PathBuf>,
    pub(crate) mirror: Option<Mirror>,
    pub(crate) disks: Vec<Disk>,
}

/// A rustc with the sources of the standard library in its sysroot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KernelRustc {
    /// The LLVM version of this rustc. The LLVM of bpf-linker must be able to read its bitcode.
    pub(crate) llvm_major: Option<u32>,
}

/// The packages that apt can install.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Offered {
    /// The available packages are unknown, because apt's package lists are empty or not read yet.
    Unknown,
    /// The packages from [`super::packages`] that apt can install.
    Known(BTreeSet<String>),
}
