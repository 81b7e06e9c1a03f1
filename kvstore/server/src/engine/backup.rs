//! Backups of the store in a file, and new clusters that are restored from one.
//!
//! ```text
//! Engine::backup ─► database of etcd │ SHA-256 ─► etcdctl snapshot save ─┬─► etcdutl snapshot restore ─► etcd
//!                                                                        │
//! snapshot of etcd ──────────────────────────────────────────────────────┴─► read_backup ─► restore ─┐
//! data directory of etcd ─► import_etcd ────────────────────────────────► data directory of a member ◄┘
//! ```
//!
//! Backups of earlier versions have the format of `snapshot`, and can still be read.
//!
//! Invariants:
//! - A backup has the state of one revision. Writes continue meanwhile.
//! - A restored cluster gets a new ID, because clients may know later revisions of the old one. It keeps the
//!   ID only if its revisions are bumped and the history is compacted. Then no client can continue from a
//!   revision of the old cluster.
//! - All members that are restored from one backup with the same options start with the same state.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use landbridge_kvstore_store::{BuildError, KeyRange, RangeRequest, Store};
use sha2::{Digest, Sha256};

mod bolt;
mod etcd;
mod etcd_log;

pub use bolt::BoltError;
pub use etcd::EtcdError;

use self::bolt::{Bolt, Layout};
use super::alarms::Alarms;
use super::codec::{Durable, encode_prologue};
use super::identity::{Identity, member_id};
use super::members::Members;
use super::snapshot::{self, SnapshotError};
use super::state_machine::State;
use super::types::{LogId, Member, Membership, SnapshotMeta, StoredMembership, Vote};
use super::{ClusterOptions, Engine, EngineOptions, InitialMember, log_location};
use crate::wal::disk::{Access, Disk, DiskFile, RealDisk, create_dirs};
use crate::wal::{Preallocation, Wal, WalError, WalOptions};

/// etcdctl requires the length of a backup, excluding the checksum, to be a multiple of this size.
const ALIGNMENT_BYTES: u64 = 512;
/// Length of the SHA-256 checksum at the end of a backup.
pub const HASH_BYTES: u64 = 32;
/// Size of the buffer through which a backup is read to verify its checksum.
const READ_BUFFER_BYTES: usize = 1 << 18;
/// The term of the snapshot that a restored member starts from.
const RESTORED_TERM: u64 = 1;
/// The log index of the snapshot that a restored member starts from.
const RESTORED_INDEX: u64 = 1;

/// Why a backup cannot be read or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The backup file has an invalid length or checksum.
    #[error("{path} is not a backup, or is incomplete: use another backup")]
    Checksum { path: PathBuf },
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("cannot read {path}")]
    Etcd { path: PathBuf, source: EtcdError },
    #[error("{path} is used by a running etcd: stop it first")]
    InUse { path: PathBuf },
    /// etcd's data cannot be imported, because its latest writes are only in its write-ahead log
    /// and not in its database file.
    #[error(
        "{path} lacks the last writes of etcd, which was not stopped cleanly: start it again and stop it with SIGTERM, or \
         restore a snapshot with `landbridge-kvstore snapshot restore`"
    )]
    Unapplied { path: PathBuf },
    #[error(
        "{path} belongs to a cluster of {members} members: save a snapshot with etcdctl, and restore it for each member \
         with `landbridge-kvstore snapshot restore`"
    )]
    OneOfSeveral { path: PathBuf, members: usize },
    #[error("{path} already has files: restore to a new or empty directory")]
    Exists { path: PathBuf },
    #[error("invalid restore options: {reason}")]
    Options { reason: String },
    #[error("the revisions of the backup cannot be bumped")]
    Bump(#[from] BuildError),
    #[error(transparent)]
    Wal(#[from] WalError),
    /// A call to the operating system failed.
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl BackupError {
    fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }
}

/// A copy of the store at one revision, which can be written to a file.
#[derive(Clone, Debug)]
pub struct Backup {
    state: Arc<State>,
    cluster_id: u64,
}

impl Engine {
    /// Copies the current state of the store. The copy is cheap regardless of the store's size.
    pub fn backup(&self) -> Backup {
        let state = Arc::new(self.0.shared.state().clone());
        Backup {
            state,
            cluster_id: self.0.identity.cluster_id,
        }
    }
}

impl Backup {
    pub fn revision(&self) -> i64 {
        self.state.store.revision()
    }

    /// Computes the size of the backup file in bytes. This call blocks.
    pub fn size_bytes(&self) -> u64 {
        Layout::new(&etcd::buckets(&self.state, self.cluster_id)).len() + HASH_BYTES
    }

    /// Computes a checksum of the whole store, which is equal on all members that have applied the
    /// same Raft log entries. This call blocks.
    ///
    /// # Errors
    /// Fails if a part of the store is too large for the snapshot format.
    pub fn checksum(&self) -> io::Result<u32> {
        let mut checksum = Crc32c(0);
        snapshot::write_to(
            &mut checksum,
            self.cluster_id,
            &self.state.meta(),
            &self.state,
        )?;
        Ok(checksum.0)
    }

    /// Writes the backup in etcd's database format, followed by its SHA-256. This call blocks.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut hashed = Hashed {
            out,
            hasher: Sha256::new(),
        };
        Layout::new(&etcd::buckets(&self.state, self.cluster_id)).write(&mut hashed)?;
        let hash: [u8; 32] = hashed.hasher.finalize().into();
        out.write_all(&hash)
    }
}

/// Computes the CRC-32C of the written bytes.
struct Crc32c(u32);

impl Write for Crc32c {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = crc32c::crc32c_append(self.0, bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A writer that computes the SHA-256 of everything that it passes on to `out`.
struct Hashed<'a> {
    out: &'a mut dyn Write,
    hasher: Sha256,
}

impl Write for Hashed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// A backup that was read from a file and checked.
#[derive(Clone, Debug)]
pub struct BackupFile {
    pub revision: i64,
    /// The revision of the last compaction, or 0 if the history was never compacted.
    pub compacted_revision: i64,
    /// The number of keys that exist at the backup's revision.
    pub keys: u64,
    /// The ID of the cluster that the backup was taken from, or 0 if etcd wrote the backup.
    pub cluster_id: u64,
    pub size_bytes: u64,
    /// The SHA-256 checksum that is stored at the end of the backup file.
    pub hash: [u8; 32],
    state: State,
}

impl BackupFile {
    fn new(state: State, cluster_id: u64, size_bytes: u64, hash: [u8; 32]) -> Self {
        let store = &state.store;
        let count_all_keys = RangeRequest {
            count_only: true,
            ..RangeRequest::new(KeyRange::From(Bytes::from_static(b"\0")))
        };
        // Counting the keys at the current revision cannot fail, so the fallback to 0 is never used.
        let keys = store
            .range(&count_all_keys)
            .map_or(0, |response| u64::try_from(response.count).unwrap_or(0));

        Self {
            revision: store.revision(),
            compacted_revision: store.compacted_revision(),
            keys,
            cluster_id,
            size_bytes,
            hash,
            state,
        }
    }

    pub fn store(&self) -> &Store {
        &self.state.store
    }
}

/// Reads and checks a backup. Blocks.
///
/// # Errors
/// [`BackupError`] if the file cannot be read, is damaged, or has an unknown format.
pub fn read_backup(path: &Path) -> Result<BackupFile, BackupError> {
    read_backup_on(&RealDisk, path)
}

/// Like [`read_backup`], but reads from the given disk.
pub(super) fn read_backup_on(disk: &dyn Disk, path: &Path) -> Result<BackupFile, BackupError> {
    let file = disk
        .open(path, Access::Read)
        .map_err(BackupError::io("open", path))?;
    let size_bytes = file.len().map_err(BackupError::io("look at", path))?;
    let hash = verify_checksum(&*file, path, size_bytes)?;

    let (cluster_id, state) = if snapshot::is_snapshot(&*file) {
        let loaded = snapshot::read_padded(path, &*file, size_bytes - HASH_BYTES, ALIGNMENT_BYTES)?;
        (loaded.cluster_id, loaded.state)
    } else {
        let database = read_etcd_database(file, path)?;
        (database.cluster_id, database.into())
    };
    Ok(BackupFile::new(state, cluster_id, size_bytes, hash))
}

/// Verifies the length of a backup and the SHA-256 checksum at its end, and returns the checksum.
fn verify_checksum(
    file: &dyn DiskFile,
    path: &Path,
    size_bytes: u64,
) -> Result<[u8; 32], BackupError> {
    let damaged = || BackupError::Checksum {
        path: path.to_owned(),
    };
    // The data before the checksum is always a multiple of `ALIGNMENT_BYTES` long, so any other
    // file size means that the backup is damaged.
    if size_bytes % ALIGNMENT_BYTES != HASH_BYTES {
        return Err(damaged());
    }

    let data_bytes = size_bytes - HASH_BYTES;
    let mut hasher = Sha256::new();
    let mut offset = 0;
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    while offset < data_bytes {
        let chunk_bytes = usize::try_from(data_bytes - offset)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        let read_bytes = file
            .read_at(&mut buffer[..chunk_bytes], offset)
            .map_err(BackupError::io("read", path))?;
        if read_bytes == 0 {
            return Err(damaged());
        }
        hasher.update(&buffer[..read_bytes]);
        offset += read_bytes as u64;
    }

    let mut hash = [0; 32];
    let read_bytes = file
        .read_at(&mut hash, data_bytes)
        .map_err(BackupError::io("read", path))?;
    if read_bytes != hash.len() || <[u8; 32]>::from(hasher.finalize()) != hash {
        return Err(damaged());
    }

    Ok(hash)
}

/// Reads an etcd database from `file`. The `path` is used only in errors.
fn read_etcd_database(file: Arc<dyn DiskFile>, path: &Path) -> Result<etcd::Database, BackupError> {
    Bolt::open(file)
        .map_err(EtcdError::from)
        .and_then(|bolt| etcd::read(&bolt))
        .map_err(|source| BackupError::Etcd {
            path: path.to_owned(),
            source,
        })
}

/// The settings of the cluster member that is created from a backup.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The data directory to create. It must be empty or not exist yet.
    pub data_dir: PathBuf,
    /// The log directory, which must be empty or not exist yet. Defaults to `wal` in `data_dir`.
    pub wal_dir: Option<PathBuf>,
    pub name: String,
    /// The options of the new cluster. Without initial members, the cluster has a single member.
    pub cluster: ClusterOptions,
    /// The peer URLs that the restored member advertises to the other members.
    pub advertise: Vec<String>,
    /// The amount by which the store's revision is increased, so that clients never see a revision
    /// number reused. Corresponds to etcd's `--bump-revision`.
    pub bump_revision: u64,
    /// Whether to compact the restored history, which forces watch clients to list all keys again.
    /// Corresponds to etcd's `--mark-compacted`.
    ///
    /// Requires `bump_revision`. With this option, the restored cluster keeps its cluster ID.
    pub mark_compacted: bool,
    pub wal: WalOptions,
}

impl RestoreOptions {
    /// Returns the IDs of the restored member and its cluster, and all members of that cluster.
    ///
    /// All restored members compute the same cluster ID independently. The backup's `hash` is mixed
    /// into the ID, so that it differs from the old cluster's even with the same token and members.
    fn new_cluster(
        &self,
        hash: [u8; 32],
    ) -> Result<(Identity, BTreeMap<u64, Member>), BackupError> {
        let ClusterOptions { initial, token, .. } = &self.cluster;
        let mut members = BTreeMap::new();
        for InitialMember { name, peer_urls } in initial {
            let member = Member {
                name: name.clone(),
                peer_urls: peer_urls.clone(),
                is_learner: false,
            };
            members.insert(member_id(token, peer_urls, 0), member);
        }
        // Member IDs are derived from the peer URLs, so members with the same URLs have overwritten
        // each other in the map.
        if members.len() != initial.len() {
            return Err(invalid(
                "two members of the new cluster have the same URLs".to_owned(),
            ));
        }

        // Without a list of initial members, the restored member forms a single-member cluster.
        if initial.is_empty() {
            let identity = Identity::alone(token, &self.advertise, fastrand::u64(..));
            let member = Member {
                name: self.name.clone(),
                peer_urls: self.advertise.clone(),
                is_learner: false,
            };
            members.insert(identity.member_id, member);
            return Ok((identity, members));
        }

        let mut identity = Identity::of_cluster(token, initial, &self.advertise);
        let local_member = members.get(&identity.member_id);
        if local_member.is_none_or(|member| member.name != self.name) {
            return Err(invalid(format!(
                "the new cluster has no member {} that advertises {:?}",
                self.name, self.advertise
            )));
        }

        if let Some(hash_prefix) = hash.first_chunk::<8>() {
            identity.cluster_id = (identity.cluster_id ^ u64::from_be_bytes(*hash_prefix)).max(1);
        }
        Ok((identity, members))
    }
}

fn invalid(reason: String) -> BackupError {
    BackupError::Options { reason }
}

/// Creates the data directory of a member from a backup. Blocks.
///
/// Keys keep their revisions. The cluster and its members are new. Restore every member of the cluster, from
/// the same backup and with the same options.
///
/// # Errors
/// [`BackupError`] if the backup is unusable, or the data directory cannot be created.
pub fn restore(backup: &BackupFile, options: &RestoreOptions) -> Result<(), BackupError> {
    restore_on(Arc::new(RealDisk), backup, options)
}

/// Like [`restore`], but writes to the given disk.
pub(super) fn restore_on(
    disk: Arc<dyn Disk>,
    backup: &BackupFile,
    options: &RestoreOptions,
) -> Result<(), BackupError> {
    let RestoreOptions {
        data_dir,
        wal_dir,
        bump_revision,
        mark_compacted,
        ..
    } = options;
    if *mark_compacted != (*bump_revision > 0) {
        let reason = "bump_revision and mark_compacted require each other".to_owned();
        return Err(BackupError::Options { reason });
    }

    for dir in [Some(data_dir), wal_dir.as_ref()].into_iter().flatten() {
        if disk.is_dir(dir)
            && !disk
                .list(dir)
                .map_err(BackupError::io("read", dir))?
                .is_empty()
        {
            return Err(BackupError::Exists { path: dir.clone() });
        }
    }
    create_member(disk, backup, options)
}

/// Writes the initial snapshot and write-ahead log of a member that is restored from `backup`.
/// The member must not have a write-ahead log yet. Other existing files may be replaced.
fn create_member(
    disk: Arc<dyn Disk>,
    backup: &BackupFile,
    options: &RestoreOptions,
) -> Result<(), BackupError> {
    let RestoreOptions {
        data_dir,
        wal_dir,
        bump_revision,
        mark_compacted,
        ..
    } = options;
    let wal_dir = wal_dir.clone().unwrap_or_else(|| data_dir.join("wal"));
    let store = if *mark_compacted {
        bumped(&backup.state.store, *bump_revision)?
    } else {
        backup.state.store.clone()
    };

    let (mut identity, nodes) = options.new_cluster(backup.hash)?;
    // Keep the backup's cluster ID if the restored history is compacted. This is safe because no
    // client can resume from an old revision. Backups written by etcd contain no cluster ID.
    if *mark_compacted && backup.cluster_id != 0 {
        identity.cluster_id = backup.cluster_id;
    }

    let last_log_id = LogId::new_term_index(RESTORED_TERM, RESTORED_INDEX);
    let state = restored_state(backup, store, nodes, last_log_id)?;

    let snapshot_dir = data_dir.join("snap");
    create_dirs(&*disk, &snapshot_dir).map_err(BackupError::io("create", &snapshot_dir))?;
    let meta: SnapshotMeta = state.meta();
    snapshot::write(&*disk, &snapshot_dir, identity.cluster_id, &meta, &state)?;

    // Record that the restored member voted for itself in the snapshot's Raft term, because a
    // member must have voted in a term to apply that term's entries.
    let vote = Some(Vote::new(RESTORED_TERM, identity.member_id));
    let durable = Durable {
        vote,
        purged: Some(last_log_id),
        committed: Some(last_log_id),
    };
    let prologue = encode_prologue(identity, &durable);

    // The log is created last. A data directory without a log is refused at startup, so an
    // interrupted restore is detected.
    Wal::open_on(
        disk,
        &wal_dir,
        options.wal,
        Preallocation::OnDemand,
        &prologue,
        &mut |_, _| {},
    )?;
    Ok(())
}

/// Builds the initial state of a restored cluster, in which all of `nodes` are voters.
fn restored_state(
    backup: &BackupFile,
    store: Store,
    nodes: BTreeMap<u64, Member>,
    last_log_id: LogId,
) -> Result<State, BackupError> {
    let voters = nodes.keys().copied().collect();
    let membership =
        Membership::new(vec![voters], nodes).map_err(|error| invalid(error.to_string()))?;

    Ok(State {
        store,
        auth: Arc::clone(&backup.state.auth),
        // Alarms are not restored, because they belong to members of the old cluster.
        alarms: Alarms::default(),
        members: Members::default(),
        last_applied: Some(last_log_id),
        membership: StoredMembership::new(Some(last_log_id), membership),
    })
}

/// Imports the data of a stopped single-member etcd from `<data_dir>/member`. Keys keep their
/// revisions, and etcd's files are not modified. This call blocks.
///
/// Returns `None` if there is no etcd data, or if this member has run before, which means that it
/// has a snapshot or a write-ahead log, possibly in another directory.
///
/// # Errors
/// [`BackupError`] if the import fails. The next start retries the import.
pub fn import_etcd(options: &EngineOptions) -> Result<Option<BackupFile>, BackupError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let etcd_dir = options.data_dir.join("member");
    let snapshot_dir = options.data_dir.join("snap");
    let has_snapshot = disk
        .list(&snapshot_dir)
        .is_ok_and(|files| !files.is_empty());
    let is_new_member =
        !options.has_log() && !has_snapshot && log_location::check(&*disk, options).is_ok();
    if !is_new_member || !disk.is_dir(&etcd_dir) {
        return Ok(None);
    }

    let path = etcd_dir.join("snap/db");
    let size_bytes = disk
        .file_len(&path)
        .map_err(BackupError::io("read", &path))?;
    // Lock the database file to detect a running etcd, which would be holding the lock.
    let _lock = match disk.lock(&path) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(BackupError::InUse { path });
        }
        lock => lock.map_err(BackupError::io("lock", &path))?,
    };

    let file = disk
        .open(&path, Access::Read)
        .map_err(BackupError::io("open", &path))?;
    let database = read_etcd_database(file, &path)?;
    if database.members > 1 {
        return Err(BackupError::OneOfSeveral {
            path,
            members: database.members,
        });
    }

    // etcd's write-ahead log is not replayed, so the database must already contain all its entries.
    let last_index = last_etcd_log_index(&*disk, &etcd_dir, options)?;
    if last_index.is_none_or(|last_index| last_index > database.index) {
        return Err(BackupError::Unapplied { path });
    }

    // Import etcd's database by restoring it like a backup. It has no cluster ID or checksum, so
    // use zero for both.
    let backup = BackupFile::new(database.into(), 0, size_bytes, [0; 32]);
    create_member(disk, &backup, &single_member_options(options)).inspect_err(|_| {
        // Remove the snapshot of the failed import. The next start would otherwise find a snapshot
        // without a write-ahead log, and conclude that the log was lost.
        let _ = std::fs::remove_dir_all(&snapshot_dir);
    })?;
    Ok(Some(backup))
}

/// Returns the index of the last entry in etcd's write-ahead log, or `None` if there is no log in
/// either the default or the configured log directory.
fn last_etcd_log_index(
    disk: &dyn Disk,
    etcd_dir: &Path,
    options: &EngineOptions,
) -> Result<Option<u64>, BackupError> {
    let default_dir = etcd_dir.join("wal");
    let mut last_index = None;
    for dir in std::iter::once(&default_dir).chain(&options.wal_dir) {
        let last_index_in_dir =
            etcd_log::last_index(disk, dir).map_err(BackupError::io("read", dir))?;
        last_index = last_index.max(last_index_in_dir);
    }
    Ok(last_index)
}

/// Returns the options for restoring a backup as a single-member cluster with unchanged revisions.
fn single_member_options(options: &EngineOptions) -> RestoreOptions {
    RestoreOptions {
        data_dir: options.data_dir.clone(),
        wal_dir: options.wal_dir.clone(),
        name: options.name.clone(),
        cluster: ClusterOptions {
            initial: Vec::new(),
            ..options.cluster.clone()
        },
        advertise: options.peers.advertise.clone(),
        bump_revision: 0,
        mark_compacted: false,
        wal: options.wal,
    }
}

/// Adds `increment` to the revision of a store, and discards its history.
fn bumped(store: &Store, increment: u64) -> Result<Store, BackupError> {
    let too_large = || BackupError::Options {
        reason: format!("revisions cannot be bumped by {increment}"),
    };
    let increment = i64::try_from(increment).map_err(|_| too_large())?;
    let revision = store
        .revision()
        .checked_add(increment)
        .ok_or_else(too_large)?;
    Ok(store.skip_to(revision)?)
}
