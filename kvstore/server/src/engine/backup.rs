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
use crate::wal::disk::{Access, Disk, RealDisk, create_dirs};
use crate::wal::{Preallocation, Wal, WalError, WalOptions};

/// etcdctl requires that the length without the checksum is a multiple of this.
const MULTIPLE: u64 = 512;
/// Length of the checksum at the end.
pub const HASH_BYTES: u64 = 32;
/// Term and index of the entry before the first one of a restored log.
const FIRST: (u64, u64) = (1, 1);

/// Why a backup cannot be read or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The length or the checksum is wrong.
    #[error("{path} is no backup, or is incomplete: use another backup")]
    Checksum { path: PathBuf },
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("cannot read {path}")]
    Etcd { path: PathBuf, source: EtcdError },
    #[error("{path} is used by a running etcd: stop it first")]
    InUse { path: PathBuf },
    /// The database lacks the last entries of the log.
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
    #[error("invalid options of the restore: {reason}")]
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
    /// Copies the current state of the store. Cheap, whatever its size.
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

    /// Length of the file that [`Self::write`] writes. Blocks.
    pub fn size_bytes(&self) -> u64 {
        Layout::new(&etcd::buckets(&self.state, self.cluster_id)).len() + HASH_BYTES
    }

    /// A checksum of the whole store. It is the same on all members that have applied the same entries.
    /// Blocks.
    ///
    /// # Errors
    /// A part of the store is too large for the format of snapshots.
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

    /// Writes the backup. Blocks.
    ///
    /// # Errors
    /// The errors of `out`.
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
    /// 0: the history was never compacted.
    pub compacted_revision: i64,
    /// Number of keys at the revision.
    pub keys: u64,
    /// The cluster that the backup was taken from. 0: a cluster of etcd.
    pub cluster_id: u64,
    pub size_bytes: u64,
    /// SHA-256 at the end of the file.
    pub hash: [u8; 32],
    state: State,
}

impl BackupFile {
    fn new(state: State, cluster_id: u64, size_bytes: u64, hash: [u8; 32]) -> Self {
        let store = &state.store;
        let all = RangeRequest {
            count_only: true,
            ..RangeRequest::new(KeyRange::From(Bytes::from_static(b"\0")))
        };
        // Reading the current revision cannot fail.
        let keys = store
            .range(&all)
            .map_or(0, |found| u64::try_from(found.count).unwrap_or(0));
        let (revision, compacted_revision) = (store.revision(), store.compacted_revision());
        Self {
            revision,
            compacted_revision,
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

/// [`read_backup`] on any disk.
pub(super) fn read_backup_on(disk: &dyn Disk, path: &Path) -> Result<BackupFile, BackupError> {
    let file = disk
        .open(path, Access::Read)
        .map_err(BackupError::io("open", path))?;
    let size_bytes = file.len().map_err(BackupError::io("look at", path))?;
    let damaged = || BackupError::Checksum {
        path: path.to_owned(),
    };
    if size_bytes % MULTIPLE != HASH_BYTES {
        return Err(damaged());
    }
    let data = size_bytes - HASH_BYTES;
    let (mut hasher, mut at, mut buffer) = (Sha256::new(), 0, vec![0; 1 << 18]);
    while at < data {
        let room = usize::try_from(data - at)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        let read = file
            .read_at(&mut buffer[..room], at)
            .map_err(BackupError::io("read", path))?;
        if read == 0 {
            return Err(damaged());
        }
        hasher.update(&buffer[..read]);
        at += read as u64;
    }
    let mut hash = [0; 32];
    let read = file
        .read_at(&mut hash, data)
        .map_err(BackupError::io("read", path))?;
    if read != hash.len() || <[u8; 32]>::from(hasher.finalize()) != hash {
        return Err(damaged());
    }
    let (cluster_id, state) = if snapshot::is_snapshot(&*file) {
        let loaded = snapshot::read_padded(path, &*file, data, MULTIPLE)?;
        (loaded.cluster_id, loaded.state)
    } else {
        let read = Bolt::open(file)
            .map_err(EtcdError::from)
            .and_then(|bolt| etcd::read(&bolt));
        let database = read.map_err(|source| BackupError::Etcd {
            path: path.to_owned(),
            source,
        })?;
        (database.cluster_id, database.into())
    };
    Ok(BackupFile::new(state, cluster_id, size_bytes, hash))
}

/// The member that a backup is restored to.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// Must not exist, or be empty.
    pub data_dir: PathBuf,
    /// Must not exist, or be empty. `None`: a directory in `data_dir`.
    pub wal_dir: Option<PathBuf>,
    pub name: String,
    /// The new cluster. Without initial members it is a cluster of one.
    pub cluster: ClusterOptions,
    /// Peer URLs of the member.
    pub advertise: Vec<String>,
    /// Is added to all revisions, so that clients never see a revision again that they know; etcd's
    /// `--bump-revision`.
    pub bump_revision: u64,
    /// Compact the history, so that watchers have to list again; etcd's `--mark-compacted`.
    ///
    /// Requires `bump_revision`. The cluster keeps its ID then.
    pub mark_compacted: bool,
    pub wal: WalOptions,
}

impl RestoreOptions {
    /// The identity of this member, and all members of the new cluster.
    ///
    /// All restored members compute the same cluster ID without asking each other. It depends on the backup,
    /// so that it differs from the old cluster's ID even with the same token and members.
    fn new_cluster(
        &self,
        hash: [u8; 32],
    ) -> Result<(Identity, BTreeMap<u64, Member>), BackupError> {
        let ClusterOptions { initial, token, .. } = &self.cluster;
        let mut members = BTreeMap::new();
        for InitialMember { name, peer_urls } in initial {
            let (id, name, peer_urls) = (
                member_id(token, peer_urls, 0),
                name.clone(),
                peer_urls.clone(),
            );
            members.insert(
                id,
                Member {
                    name,
                    peer_urls,
                    is_learner: false,
                },
            );
        }
        if members.len() != initial.len() {
            return Err(invalid(
                "two members of the new cluster have the same URLs".to_owned(),
            ));
        }
        if initial.is_empty() {
            let identity = Identity::alone(token, &self.advertise, fastrand::u64(..));
            let (name, peer_urls) = (self.name.clone(), self.advertise.clone());
            members.insert(
                identity.member_id,
                Member {
                    name,
                    peer_urls,
                    is_learner: false,
                },
            );
            return Ok((identity, members));
        }
        let mut identity = Identity::of_cluster(token, initial, &self.advertise);
        let own = members
            .get(&identity.member_id)
            .filter(|own| own.name == self.name);
        own.ok_or_else(|| {
            invalid(format!(
                "the new cluster has no member {} that advertises {:?}",
                self.name, self.advertise
            ))
        })?;
        let [first, ..] = hash.as_chunks::<8>().0 else {
            return Ok((identity, members));
        };
        identity.cluster_id = (identity.cluster_id ^ u64::from_be_bytes(*first)).max(1);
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

/// [`restore`] on any disk.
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

/// Creates or replaces the files of a member that has no log.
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
    if *mark_compacted && backup.cluster_id != 0 {
        identity.cluster_id = backup.cluster_id;
    }
    let last = LogId::new_term_index(FIRST.0, FIRST.1);
    let voters = nodes.keys().copied().collect();
    let membership =
        Membership::new(vec![voters], nodes).map_err(|error| invalid(error.to_string()))?;
    let membership = StoredMembership::new(Some(last), membership);
    // Alarms belong to members of the old cluster.
    let auth = Arc::clone(&backup.state.auth);
    let (alarms, members) = (Alarms::default(), Members::default());
    let state = State {
        store,
        auth,
        alarms,
        members,
        last_applied: Some(last),
        membership,
    };

    let snapshots = data_dir.join("snap");
    create_dirs(&*disk, &snapshots).map_err(BackupError::io("create", &snapshots))?;
    let meta: SnapshotMeta = state.meta();
    snapshot::write(&*disk, &snapshots, identity.cluster_id, &meta, &state)?;
    // A member votes in a term before it applies an entry of it.
    let vote = Some(Vote::new(FIRST.0, identity.member_id));
    let durable = Durable {
        vote,
        purged: Some(last),
        committed: Some(last),
    };
    let prologue = encode_prologue(identity, &durable);
    // Last, because a data directory without a log is refused. So an interrupted restore is detected.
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

/// Copies the data of an etcd member to the data directory of a member without a log, if there are any. Blocks.
///
/// etcd's own files are in `<data_dir>/member` and stay as they are. The keys keep their revisions.
///
/// A member that has a snapshot, or a log in another directory, is not new: it has imported these data before.
///
/// # Errors
/// [`BackupError`]. Then a later start tries again.
pub fn import_etcd(options: &EngineOptions) -> Result<Option<BackupFile>, BackupError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let member = options.data_dir.join("member");
    let path = member.join("snap/db");
    let snapshots = options.data_dir.join("snap");
    let is_used = disk.list(&snapshots).is_ok_and(|files| !files.is_empty());
    let is_new = !options.has_log() && !is_used && log_location::check(&*disk, options).is_ok();
    if !is_new || !disk.is_dir(&member) {
        return Ok(None);
    }
    let size_bytes = disk
        .file_len(&path)
        .map_err(BackupError::io("read", &path))?;
    // A running etcd has the same lock.
    let _lock = match disk.lock(&path) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(BackupError::InUse { path });
        }
        lock => lock.map_err(BackupError::io("lock", &path))?,
    };
    let file = disk
        .open(&path, Access::Read)
        .map_err(BackupError::io("open", &path))?;
    let database = Bolt::open(file)
        .map_err(EtcdError::from)
        .and_then(|bolt| etcd::read(&bolt));
    let database = database.map_err(|source| BackupError::Etcd {
        path: path.clone(),
        source,
    })?;
    if database.members > 1 {
        return Err(BackupError::OneOfSeveral {
            path,
            members: database.members,
        });
    }
    let mut last = None;
    for dir in [Some(member.join("wal")), options.wal_dir.clone()]
        .into_iter()
        .flatten()
    {
        let found = etcd_log::last_index(&*disk, &dir).map_err(BackupError::io("read", &dir))?;
        last = last.max(found);
    }
    if last.is_none_or(|last| last > database.index) {
        return Err(BackupError::Unapplied { path });
    }
    let backup = BackupFile::new(database.into(), 0, size_bytes, [0; 32]);
    let restore = RestoreOptions {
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
    };
    create_member(disk, &backup, &restore).inspect_err(|_| {
        // Otherwise the next start would take this for the snapshot of a member that lost its log.
        let _ = std::fs::remove_dir_all(&snapshots);
    })?;
    Ok(Some(backup))
}

/// Adds `by` to the revision of a store, and discards its history.
fn bumped(store: &Store, by: u64) -> Result<Store, BackupError> {
    let too_large = || BackupError::Options {
        reason: format!("revisions cannot be bumped by {by}"),
    };
    let by = i64::try_from(by).map_err(|_| too_large())?;
    let revision = store.revision().checked_add(by).ok_or_else(too_large)?;
    Ok(store.skip_to(revision)?)
}
