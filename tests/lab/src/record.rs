//! The records of all labs. A record is written first and deleted last, so that a lab can be removed after a
//! crash.
//!
//! ```text
//! /run/landbridge/lab/.lock            locked while a lab is registered, taken over or deleted
//!                    /<lab>/lock       locked by the process that owns the lab
//!                          /lab.json   the `Record`
//!                          /bpf/<node> the lab's own BPF filesystem, with a folder per node
//!                          /relays/    sockets and locks of relay processes
//! <base>/<lab>/hosts/<host>            data of the programs of a host
//!             /log/                    output of programs
//!             /.lab                    marks the folder as that of a lab
//! ```
//!
//! `LANDBRIDGE_LAB_DIR` moves the base. The records cannot be moved, because they decide which names are
//! free.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::{IoContext, LabError, write_error};
use crate::file_lock::FileLock;
use crate::keeper::Keeper;
use crate::{LabName, LabSpec, namespace, removal};

const RECORDS: &str = "/run/landbridge/lab";
const DEFAULT_BASE: &str = "/var/lib/landbridge/lab";
const RECORD: &str = "lab.json";
const LOCK: &str = "lock";
/// Distinguishes the data of a lab from foreign folders, because records do not survive a reboot.
const MARK: &str = ".lab";
/// The minimum for a new lab. The check finds a full disk before anything changes.
const MIN_FREE_BYTES: u64 = 1 << 20;
/// Other processes lock the registry for milliseconds only.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The contents of `lab.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) spec: LabSpec,
    /// Whether the lab stays after the process that built it.
    pub(crate) kept: bool,
    /// A kept lab is stale once this process has ended.
    pub(crate) keeper: Option<Keeper>,
    /// The lab's data folder, once it exists.
    pub(crate) data: Option<PathBuf>,
    /// Namespaces do not survive a reboot. With another boot ID the lab is stale.
    pub(crate) boot_id: String,
}

impl Record {
    pub(crate) fn new(spec: LabSpec) -> Self {
        Self {
            spec,
            kept: false,
            keeper: None,
            data: None,
            boot_id: boot_id(),
        }
    }

    /// Whether the lab stays although no process owns it.
    pub(crate) fn is_kept_now(&self) -> bool {
        self.kept && self.boot_id == boot_id() && self.keeper.is_none_or(Keeper::is_alive)
    }
}

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// The folder of a lab in `/run/landbridge/lab`.
#[derive(Clone, Debug)]
pub(crate) struct LabFolder {
    path: PathBuf,
}

/// The lock for registering, taking over and deleting labs.
pub(crate) struct Registry {
    records: &'static Path,
    _lock: FileLock,
}

/// The lock of the process that owns a lab. The kernel releases it when the process ends, also after a crash.
#[derive(Debug)]
pub(crate) struct Ownership {
    _lock: FileLock,
}

/// Returns the names of all labs with a record, sorted.
pub(crate) fn names() -> Result<Vec<LabName>, LabError> {
    let entries = match fs::read_dir(RECORDS) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        outcome => outcome.context(|| format!("read {RECORDS}"))?,
    };
    let mut names: Vec<LabName> = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok()?.parse().ok())
        .collect();
    names.sort();
    Ok(names)
}

impl Registry {
    pub(crate) fn lock() -> Result<Self, LabError> {
        let records = Path::new(RECORDS);
        make_folder(records)?;
        Ok(Self {
            records,
            _lock: FileLock::acquire(&records.join(".lock"), REGISTRY_TIMEOUT)?,
        })
    }

    /// Creates the folder of a new lab. The caller owns it.
    ///
    /// # Errors
    /// [`LabError::NameTaken`] if the folder or a namespace with this name exists.
    pub(crate) fn create(&self, name: &LabName) -> Result<(LabFolder, Ownership), LabError> {
        let folder = LabFolder {
            path: self.records.join(name.as_str()),
        };
        // The folder is empty if a process crashed right after creating it.
        let _ = fs::remove_dir(&folder.path);
        if folder.path.exists() || !namespace::paths_of(name).is_empty() {
            return Err(LabError::NameTaken(name.clone()));
        }
        DirBuilder::new()
            .mode(0o700)
            .create(&folder.path)
            .map_err(|error| write_error(&folder.path, error))?;
        let lock = folder.path.join(LOCK);
        match FileLock::try_create(&lock) {
            Ok(Some(lock)) => Ok((folder, Ownership { _lock: lock })),
            Ok(None) => Err(LabError::InUse(name.clone())),
            Err(error) => {
                let _ = fs::remove_dir_all(&folder.path);
                Err(write_error(&lock, error))
            }
        }
    }

    /// Takes over a lab without owner.
    ///
    /// # Errors
    /// [`LabError::InUse`] if a running process owns it, or [`LabError::NoSuchLab`].
    pub(crate) fn own(&self, name: &LabName) -> Result<Ownership, LabError> {
        let path = self.records.join(name.as_str()).join(LOCK);
        match FileLock::try_existing(&path) {
            Ok(Some(lock)) => Ok(Ownership { _lock: lock }),
            Ok(None) => Err(LabError::InUse(name.clone())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(LabError::NoSuchLab(name.clone()))
            }
            Err(error) => Err(error).context(|| format!("lock {}", path.display())),
        }
    }

    /// Deletes the folder of a lab that the caller owns.
    pub(crate) fn delete(&self, name: &LabName) -> Result<(), LabError> {
        remove_folder(&self.records.join(name.as_str()))
    }
}

impl LabFolder {
    pub(crate) fn of(name: &LabName) -> Self {
        Self {
            path: Path::new(RECORDS).join(name.as_str()),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Creates the lab's data folder, and adds it to the record.
    ///
    /// # Errors
    /// [`LabError::DiskFull`], or [`LabError::DataInTheWay`] if the folder exists.
    pub(crate) fn create_data(&self, record: &mut Record) -> Result<PathBuf, LabError> {
        let base = base()?;
        make_folder(&base)?;
        let disk = rustix::fs::statvfs(&base)
            .context(|| format!("get the free space of {}", base.display()))?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES {
            return Err(LabError::DiskFull { path: base });
        }
        let path = base.join(record.spec.name.as_str());
        // The folder is empty if a process crashed right after creating it.
        let _ = fs::remove_dir(&path);
        if let Some(lost) = lost_data(&record.spec.name)? {
            removal::remove_data(&lost)?;
        }
        DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .map_err(|error| match error.kind() {
                io::ErrorKind::AlreadyExists => LabError::DataInTheWay(path.clone()),
                _ => write_error(&path, error),
            })?;
        record.data = Some(path.clone());
        let mark = path.join(MARK);
        let written = fs::write(&mark, "").map_err(|error| write_error(&mark, error));
        written.and_then(|()| self.write(record)).inspect_err(|_| {
            let _ = fs::remove_dir_all(&path);
        })?;
        Ok(path)
    }

    /// Writes the record atomically.
    pub(crate) fn write(&self, record: &Record) -> Result<(), LabError> {
        let path = self.path.join(RECORD);
        let draft = self.path.join("lab.json.new");
        let text = serde_json::to_vec_pretty(record).expect("a record has only names and numbers");
        fs::write(&draft, text)
            .and_then(|()| fs::rename(&draft, &path))
            .map_err(|error| write_error(&path, error))
    }

    /// Reads the record. `None` if there is no lab, or its record is not written yet.
    pub(crate) fn read(&self) -> Result<Option<Record>, LabError> {
        let path = self.path.join(RECORD);
        match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text)
                .map(Some)
                .map_err(|source| LabError::BadRecord { path, source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).context(|| format!("read {}", path.display())),
        }
    }

    /// The mount point of the lab's BPF filesystem.
    pub(crate) fn bpf(&self) -> PathBuf {
        self.path.join("bpf")
    }

    /// Returns the path of a file for the relay process of a link.
    pub(crate) fn relay_file(&self, link: &str, extension: &str) -> Result<PathBuf, LabError> {
        let folder = self.path.join("relays");
        make_folder(&folder)?;
        Ok(folder.join(format!("{link}.{extension}")))
    }
}

/// The folder with the data of all new labs.
fn base() -> Result<PathBuf, LabError> {
    let base =
        std::env::var_os("LANDBRIDGE_LAB_DIR").map_or_else(|| DEFAULT_BASE.into(), PathBuf::from);
    std::path::absolute(&base).context(|| format!("find the folder {}", base.display()))
}

/// Returns the data folder of a lab whose record is gone, for example after a reboot.
pub(crate) fn lost_data(name: &LabName) -> Result<Option<PathBuf>, LabError> {
    let path = base()?.join(name.as_str());
    Ok(path.join(MARK).exists().then_some(path))
}

/// Deletes a folder and its contents, if it exists.
pub(crate) fn remove_folder(path: &Path) -> Result<(), LabError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome.context(|| format!("remove {}", path.display())),
    }
}

/// Creates a folder and its parents. Only the owner has access to them.
pub(crate) fn make_folder(path: &Path) -> Result<(), LabError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|error| write_error(path, error))
}
