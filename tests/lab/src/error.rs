//! Errors of labs. Each message has the next step.

use std::io;
use std::path::PathBuf;

use crate::{LabName, MissingCapability};

#[derive(Debug, thiserror::Error)]
pub enum LabError {
    #[error(transparent)]
    Missing(#[from] MissingCapability),
    #[error("invalid lab: {0}")]
    InvalidSpec(String),
    #[error(
        "a lab named {0} exists already: choose another name, or remove it with `clusterctl demo down --lab {0}`"
    )]
    NameTaken(LabName),
    #[error("no lab is named {0}: run `clusterctl demo list` to see all labs")]
    NoSuchLab(LabName),
    #[error(
        "lab {0} is in use: end its process, and the lab is removed (`fuser /run/landbridge/lab/{0}/lock` shows the process)"
    )]
    InUse(LabName),
    /// The caller runs in the lab that it should remove.
    #[error("cannot remove lab {0} from one of its own hosts: leave the host first")]
    Inside(LabName),
    #[error("no process has the ID {0}: use the ID of a running process")]
    NoSuchProcess(u32),
    /// The data folder of the lab exists already.
    #[error(
        "{0} exists and belongs to no lab: move it away, or name another folder in LANDBRIDGE_LAB_DIR"
    )]
    DataInTheWay(PathBuf),
    /// A signal arrived while the lab was being built.
    #[error("interrupted")]
    Interrupted,
    #[error("lab {lab} has no host {host:?}: its hosts are {known}")]
    NoSuchHost {
        lab: LabName,
        host: String,
        known: String,
    },
    #[error("lab {lab} has no link {link:?}: use the name of a node or cluster, which are {known}")]
    NoSuchLink {
        lab: LabName,
        link: String,
        known: String,
    },
    #[error("invalid link settings: {0}")]
    InvalidImpairment(String),
    #[error(
        "no space left on the disk of {path}: free some, or set LANDBRIDGE_LAB_DIR to a folder on another disk"
    )]
    DiskFull { path: PathBuf },
    #[error("interface {interface} is up but has no carrier after {} s: see `ip -d link`", .timeout.as_secs())]
    NoCarrier {
        interface: String,
        timeout: std::time::Duration,
    },
    #[error("cannot {action}")]
    Io {
        /// A verb and its object, such as "open /dev/net/tun".
        action: String,
        source: io::Error,
    },
    #[error("cannot {action}")]
    Netlink {
        /// A verb and its object.
        action: String,
        source: rtnetlink::Error,
    },
    #[error("cannot read {path}, maybe another version wrote it: move it away to forget the lab")]
    BadRecord {
        path: PathBuf,
        source: serde_json::Error,
    },
    #[error("ping on {host} sent nothing: {output}")]
    Ping { host: String, output: String },
    #[error(
        "link {link} is broken, because its relay was killed: repair it with `clusterctl demo link --lab {lab} {link} --clear`"
    )]
    RelayDied { lab: LabName, link: String },
    #[error("the relay of link {link} failed: {reason}")]
    Relay { link: String, reason: String },
    #[error("there is no etcd: run `cargo xtask setup`, or set LANDBRIDGE_ETCD")]
    NoEtcd,
    #[error("there is no Linux {0} for virtual machines: run `cargo xtask setup --kernel {0}`")]
    NoKernel(String),
    #[error(
        "the virtual machine with Linux {release} ended before its command (QEMU: {qemu}): see its output above"
    )]
    GuestEnded { release: String, qemu: String },
    #[error("{program} ended before it was ready; the end of its log:\n{log}")]
    ProgramEnded { program: String, log: String },
    #[error("timed out after {seconds} s waiting for: {what}")]
    TimedOut { what: String, seconds: u64 },
}

/// Adds the failed action to an I/O error.
pub(crate) trait IoContext<T> {
    fn context(self, action: impl FnOnce() -> String) -> Result<T, LabError>;
}

impl<T, E: Into<io::Error>> IoContext<T> for Result<T, E> {
    fn context(self, action: impl FnOnce() -> String) -> Result<T, LabError> {
        self.map_err(|error| LabError::Io {
            action: action(),
            source: error.into(),
        })
    }
}

/// Returns [`LabError::DiskFull`] if that is why `path` cannot be written.
pub(crate) fn write_error(path: &std::path::Path, error: io::Error) -> LabError {
    if error.kind() == io::ErrorKind::StorageFull {
        return LabError::DiskFull {
            path: path.to_owned(),
        };
    }
    LabError::Io {
        action: format!("write {}", path.display()),
        source: error,
    }
}

/// Lines of a program's log that errors show.
const LAST_LINES: usize = 12;

pub(crate) fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(LAST_LINES)..].join("\n")
}
