//! The agent's state on disk, which lets it start without the store.
//!
//! ```text
//! <state dir>/lock                  locked by the agent that uses the directory
//!            /node.json             the node's PodCIDR
//!            /endpoints/<id>.json   one file per endpoint
//!            /addresses.json        the pods that have had each address
//!            /slow-start.json       see `slow_start_file`
//!            /wireguard-*.json      see `encryption`
//! ```
//!
//! Files are replaced atomically.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use landbridge_daemon::files::{replace, sync_directory};
use landbridge_kvstore_schema::{InvalidPrefix, IpPrefix};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::datapath::endpoints::address_history::AddressHistory;
use crate::datapath::endpoints::record::EndpointRecord;
use crate::host::pod_cidr::{PodCidr, TooSmall};

const NODE: &str = "node.json";
const ADDRESSES: &str = "addresses.json";
const ENDPOINTS: &str = "endpoints";
const SUFFIX: &str = ".json";

/// Why the state directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(
        "{path} is locked by another agent: stop it, or use another --state-dir and --socket for this one"
    )]
    Locked { path: PathBuf },
    #[error(
        "{path} has invalid content: drain the node, remove the file and start the agent again"
    )]
    Malformed {
        path: PathBuf,
        source: serde_json::Error,
    },
    #[error(
        "{path} has an invalid PodCIDR: remove the file, then the agent reads it from the store again"
    )]
    Prefix {
        path: PathBuf,
        source: InvalidPrefix,
    },
    #[error("{path} has a PodCIDR that is too small")]
    PodCidr { path: PathBuf, source: TooSmall },
}

/// The state directory, locked until this is dropped.
#[derive(Debug)]
pub(crate) struct StateDir {
    folder: PathBuf,
    _lock: File,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct NodeState {
    /// The node's IPv4 pod CIDR, or its IPv6 pod CIDR on a node without IPv4.
    pod_cidr: String,
    /// The IPv6 pod CIDR of a dual-stack node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pod_cidr6: Option<String>,
}

impl StateDir {
    /// Creates the directory if necessary and locks it.
    ///
    /// # Errors
    /// [`StateError::Locked`] if another agent uses it, [`StateError::Io`].
    pub(crate) fn open(folder: &Path) -> Result<Self, StateError> {
        let endpoints = folder.join(ENDPOINTS);
        fs::create_dir_all(&endpoints).map_err(failed("create", &endpoints))?;
        Ok(Self {
            _lock: lock(&folder.join("lock"))?,
            folder: folder.to_owned(),
        })
    }

    /// Reads the node's `PodCIDR`, if it was saved.
    ///
    /// # Errors
    /// Any [`StateError`] except [`StateError::Locked`].
    pub(crate) fn pod_cidr(&self) -> Result<Option<PodCidr>, StateError> {
        let path = self.folder.join(NODE);
        let Some(state) = read::<NodeState>(&path)? else {
            return Ok(None);
        };
        let no_prefix = |source| StateError::Prefix {
            path: path.clone(),
            source,
        };
        let second = state
            .pod_cidr6
            .map(|text| text.parse())
            .transpose()
            .map_err(no_prefix)?;
        let (v4, v6) = match state.pod_cidr.parse().map_err(no_prefix)? {
            IpPrefix::V4(first) => (Some(first), second),
            IpPrefix::V6(first) => (None, Some(first)),
        };
        PodCidr::new(v4, v6).map_err(|source| StateError::PodCidr { path, source })
    }

    /// Saves the node's `PodCIDR`.
    ///
    /// # Errors
    /// [`StateError::Io`] if the file cannot be written.
    pub(crate) fn save_pod_cidr(&self, cidr: PodCidr) -> Result<(), StateError> {
        let pod_cidr6 = cidr.prefixes().nth(1).map(|second| second.to_string());
        write(
            &self.folder,
            NODE,
            &NodeState {
                pod_cidr: cidr.first().to_string(),
                pod_cidr6,
            },
        )
    }

    /// Deletes the saved `PodCIDR`, so that the next agent reads it from the store.
    ///
    /// # Errors
    /// [`StateError::Io`] if the file cannot be deleted.
    pub(crate) fn forget_pod_cidr(&self) -> Result<(), StateError> {
        self.save_address_history(&AddressHistory::default())?;

        let path = self.folder.join(NODE);
        fs::remove_file(&path).map_err(failed("remove", &path))
    }

    /// Reads the history of the pod addresses. It is empty on a new node.
    ///
    /// # Errors
    /// [`StateError::Io`] or [`StateError::Malformed`] if the file cannot be read or parsed.
    pub(crate) fn address_history(&self) -> Result<AddressHistory, StateError> {
        Ok(read(&self.folder.join(ADDRESSES))?.unwrap_or_default())
    }

    /// Saves the history of the pod addresses.
    ///
    /// # Errors
    /// [`StateError::Io`] if the file cannot be written.
    pub(crate) fn save_address_history(&self, history: &AddressHistory) -> Result<(), StateError> {
        write(&self.folder, ADDRESSES, history)
    }

    /// Reads all endpoints, in no order.
    ///
    /// # Errors
    /// [`StateError::Io`] or [`StateError::Malformed`] if a file cannot be read or parsed.
    pub(crate) fn endpoints(&self) -> Result<Vec<EndpointRecord>, StateError> {
        let folder = self.folder.join(ENDPOINTS);
        let mut records = Vec::new();
        for entry in fs::read_dir(&folder).map_err(failed("list", &folder))? {
            let path = entry.map_err(failed("list", &folder))?.path();
            // Skip files without the `.json` suffix, which are temporary files left behind by a
            // crash.
            if path.to_string_lossy().ends_with(SUFFIX) {
                records.extend(read(&path)?);
            }
        }
        Ok(records)
    }

    /// Saves an endpoint and replaces one with the same id.
    ///
    /// # Errors
    /// [`StateError::Io`] if the file cannot be written.
    pub(crate) fn save_endpoint(&self, record: &EndpointRecord) -> Result<(), StateError> {
        write(
            &self.folder.join(ENDPOINTS),
            &format!("{}{SUFFIX}", record.id),
            record,
        )
    }

    /// Deletes an endpoint, if it exists.
    ///
    /// # Errors
    /// [`StateError::Io`] if the file cannot be deleted.
    pub(crate) fn delete_endpoint(&self, id: u16) -> Result<(), StateError> {
        let folder = self.folder.join(ENDPOINTS);
        let path = folder.join(format!("{id}{SUFFIX}"));
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            outcome => outcome
                .and_then(|()| sync_directory(&folder))
                .map_err(failed("remove", &path)),
        }
    }
}

/// Returns the path of the lock file that guards the agent's Unix socket. The file outlives the
/// agent, and disappears when the node restarts.
pub(crate) fn socket_lock(socket: &Path) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(".lock");
    path.into()
}

/// Locks the file at `path`. The kernel releases the lock when the process ends.
///
/// # Errors
/// [`StateError::Locked`] if another process holds the lock, [`StateError::Io`].
pub(crate) fn lock(path: &Path) -> Result<File, StateError> {
    let file = File::options()
        .create(true)
        .append(true)
        .open(path)
        .map_err(failed("open", path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StateError::Locked {
            path: path.to_owned(),
        }),
        Err(TryLockError::Error(source)) => Err(failed("lock", path)(source)),
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateError> {
    match fs::read(path) {
        Ok(bytes) => {
            serde_json::from_slice(&bytes)
                .map(Some)
                .map_err(|source| StateError::Malformed {
                    path: path.to_owned(),
                    source,
                })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", path)(error)),
    }
}

fn write(folder: &Path, name: &str, value: &impl Serialize) -> Result<(), StateError> {
    let bytes = serde_json::to_vec_pretty(value)
        .expect("these types have string keys and serializers that cannot fail");
    let path = folder.join(name);
    replace(&path, &bytes, 0o644).map_err(failed("write", &path))
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StateError {
    let path = path.to_owned();
    move |source| StateError::Io {
        action,
        path,
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_agent_can_use_the_directory() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateDir::open(folder.path()).unwrap();
        let error = StateDir::open(folder.path()).unwrap_err();
        assert!(matches!(error, StateError::Locked { .. }), "{error}");
        drop(state);
        StateDir::open(folder.path()).unwrap();
    }

    #[test]
    fn the_pod_cidr_is_saved() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateDir::open(folder.path()).unwrap();
        assert_eq!(state.pod_cidr().unwrap(), None);
        for text in ["10.1.2.0/24", "fd10:1:2::/64", "10.1.2.0/24,fd10:1:2::/64"] {
            let cidr = crate::host::pod_cidr::tests::cidr(text);
            state.save_pod_cidr(cidr).unwrap();
            assert_eq!(state.pod_cidr().unwrap(), Some(cidr));
        }
        fs::write(folder.path().join(NODE), "{").unwrap();
        assert!(
            state
                .pod_cidr()
                .unwrap_err()
                .to_string()
                .contains("node.json")
        );
    }

    #[test]
    fn half_written_endpoints_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateDir::open(folder.path()).unwrap();
        fs::write(folder.path().join("endpoints/.7.json.new"), "{").unwrap();
        assert_eq!(state.endpoints().unwrap(), []);
        state.delete_endpoint(7).unwrap();
    }
}
