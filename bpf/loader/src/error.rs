//! Errors of the datapath and of its maps.

use std::io;
use std::path::PathBuf;

use aya::EbpfError;
use aya::pin::PinError;
use aya::programs::ProgramError;
use aya::programs::links::LinkError;

use crate::kernel_features::Feature;
use crate::map_specs::MapSpec;
use crate::verifier::Rejection;

/// Why the datapath could not be loaded, attached or removed.
#[derive(Debug, thiserror::Error)]
pub enum DatapathError {
    #[error("cannot create the maps of the datapath")]
    Object(#[source] EbpfError),
    /// The object file lacks a program or map, because it was built from different sources than the
    /// loader.
    #[error("the embedded object has no {0}: build it again from bpf/programs of this source tree")]
    Missing(&'static str),
    #[error(
        "the pinned map {path} is a {found}, but this version needs a {wanted}: configure the map's existing size, or delete the pins, which interrupts pod traffic until the agent has filled new maps"
    )]
    MapMismatch {
        path: PathBuf,
        found: MapSpec,
        wanted: MapSpec,
    },
    /// The `SERVICES` map is corrupt: the backend ranges of two services overlap, or a range lies
    /// outside of the `BACKENDS` array.
    #[error(
        "the pinned map SERVICES is damaged: delete the pins in {0}, and the agent will fill new maps"
    )]
    DamagedServices(PathBuf),
    #[error(transparent)]
    Rejected(Rejection),
    #[error("cannot load program {program}")]
    Load {
        program: &'static str,
        source: ProgramError,
    },
    #[error("cannot find interface {interface:?} in this network namespace")]
    NoInterface {
        interface: String,
        source: io::Error,
    },
    #[error("cannot read the cookie of this network namespace")]
    Namespace(#[source] io::Error),
    #[error("cannot open cgroup {path}: it must be a directory of cgroup v2")]
    Cgroup { path: PathBuf, source: io::Error },
    #[error("cannot attach program {program} to {target:?}")]
    Attach {
        program: &'static str,
        /// The interface name or cgroup directory to which the program was to be attached.
        target: String,
        source: ProgramError,
    },
    #[error("cannot detach program {program} from {interface:?}")]
    Detach {
        program: &'static str,
        interface: String,
        source: Box<ProgramError>,
    },
    #[error(
        "this process may not use BPF: run it in the user namespace of the host, with the capability BPF, and with a seccomp \
         profile that allows the bpf system call"
    )]
    NotPermitted,
    #[error(
        "cannot attach program {program} to {interface:?}: the kernel lacks the module sch_ingress or cls_bpf; install them, or use \
         Linux 6.6 or newer"
    )]
    NoClsact {
        program: &'static str,
        interface: String,
    },
    #[error("the kernel {release} does not support {feature}: use a kernel that is built with it")]
    MissingFeature { release: String, feature: Feature },
    #[error("cannot replace program {program} of the pinned link {path}")]
    Replace {
        program: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("cannot keep the link of program {program}")]
    Link {
        program: &'static str,
        source: LinkError,
    },
    #[error("cannot pin {path}: it must be on a bpf filesystem")]
    Pin { path: PathBuf, source: PinError },
    #[error("cannot {action} {path}")]
    Directory {
        /// The operation that failed, as a verb such as "create" or "delete".
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("this kernel cannot inject faults: {reason}")]
    RejectedFaults { reason: String },
    #[error(transparent)]
    Map(#[from] MapError),
}

/// Why a map could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum MapError {
    #[error("the map {map} is full with {size} entries: increase its size with --map-size")]
    Full { map: &'static str, size: u32 },
    #[error("the map {map} has entries 1 to {last}, but no entry {index}")]
    NoSuchEntry {
        map: &'static str,
        index: u32,
        last: u32,
    },
    #[error("cannot mmap the array {map}")]
    Mmap {
        map: &'static str,
        source: io::Error,
    },
    #[error("cannot wait for events of the map {map}")]
    Wait {
        map: &'static str,
        source: io::Error,
    },
    #[error("cannot access the map {map}")]
    Kernel {
        map: &'static str,
        source: aya::maps::MapError,
    },
}

impl MapError {
    /// Converts the error of a failed map write. A full map becomes [`MapError::Full`].
    pub(crate) fn writing(map: &'static str, size: u32, source: aya::maps::MapError) -> Self {
        match errno(&source) {
            // A full hash map returns `E2BIG`, and a full trie returns `ENOSPC`.
            Some(libc::E2BIG | libc::ENOSPC) => Self::Full { map, size },
            _ => Self::Kernel { map, source },
        }
    }

    /// Returns a function that adds the map name to the error of a failed map read.
    pub(crate) fn reading(map: &'static str) -> impl Fn(aya::maps::MapError) -> Self {
        move |source| Self::Kernel { map, source }
    }
}

/// Returns the `errno` of a failed map operation, if the error came from the kernel.
pub(crate) fn errno(error: &aya::maps::MapError) -> Option<i32> {
    match error {
        aya::maps::MapError::SyscallError(error) => error.io_error.raw_os_error(),
        aya::maps::MapError::IoError(error) => error.raw_os_error(),
        _ => None,
    }
}
