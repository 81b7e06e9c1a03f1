//! Reads and writes snapshots. A snapshot is a file with the whole store, and makes the log entries
//! before it unnecessary.
//!
//! ```text
//! <dir>/000000000000270f.snap   header │ head │ parts │ … │ parts │ end
//!       ….tmp                   incomplete: being written, or left by a crash
//!
//! header: magic, format, checksum       block: length, checksum of its number and bytes, bytes
//! ```
//!
//! Invariants:
//! - A file gets its final name only when it is complete and durable. The name is the index of the
//!   last applied entry.
//! - The last block has the number of blocks, so that a truncated file is reported as damaged.

use std::ffi::OsStr;
use std::io::{self, BufReader, Read, Write};
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::BytesMut;
use landbridge_kvstore_store::{BuildError, Store, StoreBuilder};
use prost::Message;

use super::codec::{
    Block, DecodeError, Head, decode_block, encode_end, encode_head, encode_parts, part_to_proto,
};
use super::state_machine::State;
use super::types::{LogId, SnapshotMeta};
use crate::planted::{PlantedBug, planted};
use crate::wal::disk::{Access, Disk, DiskFile, Reader, is_full, read_exact_at};

const MAGIC: [u8; 8] = *b"LBRGSNP\0";
const FORMAT: u32 = 2;
pub(super) const HEADER_LEN: usize = 16;
/// The size in bytes of the length and checksum that precede each block of a snapshot file.
const BLOCK_HEADER_BYTES: u64 = 8;
/// The size in bytes at which no more store data is added to a block of the snapshot file.
const BLOCK_BYTES: usize = 256 << 10;

/// Why a snapshot cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(
        "{path} is damaged at byte {offset}: remove this member and add it again, so that it copies the data of the other members, or restore its data directory from a backup"
    )]
    Damaged {
        path: PathBuf,
        offset: u64,
        source: Damage,
    },
    /// The snapshot was written by a Landbridge version that uses a different file format.
    #[error(
        "{path} has format {format}, but this version reads {known}: use the version that wrote it"
    )]
    UnknownFormat {
        path: PathBuf,
        format: u32,
        known: u32,
    },
    /// A call to the operating system failed.
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

/// How a snapshot is damaged.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    #[error("not a snapshot of the store")]
    Header,
    #[error("the file length does not match the snapshot length")]
    Length,
    #[error("a checksum does not match")]
    Checksum,
    #[error("blocks are missing or out of order")]
    Order,
    #[error("a block cannot be decoded")]
    Block(#[from] DecodeError),
    #[error("the blocks do not form a valid store")]
    Parts(#[from] BuildError),
}

impl SnapshotError {
    /// Returns whether the snapshot operation failed because the disk is full.
    pub(super) fn is_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_full(source))
    }

    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }
}

/// An open snapshot file. It can be read even after a newer snapshot has replaced it.
#[derive(Debug)]
pub(super) struct SnapshotFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    /// The decoded state, if the snapshot was received from another member and has already been
    /// validated.
    pub(super) state: Option<Box<State>>,
}

#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) cluster_id: u64,
    pub(super) state: State,
}

/// Paths of all snapshots in `dir`, newest first.
pub(super) fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, SnapshotError> {
    let mut paths = files(disk, dir)?;
    paths.retain(|path| path.extension() == Some(OsStr::new("snap")));
    paths.sort_unstable_by(|left, right| right.cmp(left));
    Ok(paths)
}

/// Removes incomplete snapshot files that were left behind by a crash.
pub(super) fn remove_unfinished(disk: &dyn Disk, dir: &Path) -> Result<(), SnapshotError> {
    for path in files(disk, dir)? {
        if path.extension() == Some(OsStr::new("tmp")) {
            disk.remove(&path)
                .map_err(SnapshotError::io("remove", &path))?;
        }
    }
    Ok(())
}

fn files(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, SnapshotError> {
    disk.list(dir).map_err(SnapshotError::io("read", dir))
}

/// Returns the path of the snapshot whose last entry is `last_applied`.
pub(super) fn path(dir: &Path, last_applied: Option<LogId>) -> PathBuf {
    let index = last_applied.map_or(0, |last| last.index);
    dir.join(format!("{index:016x}.snap"))
}

/// Writes a snapshot file atomically, and removes older snapshots. Performs blocking I/O.
pub(super) fn write(
    disk: &dyn Disk,
    dir: &Path,
    cluster_id: u64,
    meta: &SnapshotMeta,
    state: &State,
) -> Result<PathBuf, SnapshotError> {
    let last_applied = meta.last_log_id;
    let path = path(dir, last_applied);
    let temporary_path = path.with_extension("tmp");
    let written = disk.open(&temporary_path, Access::Create).and_then(|file| {
        let mut out = Buffered {
            file: &*file,
            buffer: Vec::new(),
            offset: 0,
        };
        write_to(&mut out, cluster_id, meta, state)?;
        out.flush()?;
        file.sync_all()
    });
    // If the write failed, remove the incomplete file to free its disk space.
    let written = written.inspect_err(|_| drop(disk.remove(&temporary_path)));
    written.map_err(SnapshotError::io("write", &temporary_path))?;

    finish(disk, dir, &temporary_path, &path)?;
    Ok(path)
}

/// Serializes `state` to `out` in the snapshot file format.
pub(super) fn write_to(
    out: &mut dyn Write,
    cluster_id: u64,
    meta: &SnapshotMeta,
    state: &State,
) -> io::Result<()> {
    let head = Head {
        cluster_id,
        last_applied: meta.last_log_id,
        membership: meta.last_membership.clone(),
        auth: Arc::clone(&state.auth),
        alarms: state.alarms.clone(),
        members: state.members.clone(),
    };
    BlockWriter { out, count: 0 }.write_all(&head, state)
}

/// Renames a complete and durable snapshot to its final name, and removes older ones.
pub(super) fn finish(
    disk: &dyn Disk,
    dir: &Path,
    temporary_path: &Path,
    path: &Path,
) -> Result<(), SnapshotError> {
    disk.rename(temporary_path, path)
        .map_err(SnapshotError::io("rename", temporary_path))?;
    if !planted(PlantedBug::RenameNotSynced) {
        disk.sync_dir(dir).map_err(SnapshotError::io("sync", dir))?;
    }

    for older in list(disk, dir)?.into_iter().filter(|older| **older < *path) {
        disk.remove(&older)
            .map_err(SnapshotError::io("remove", &older))?;
    }
    Ok(())
}

struct BlockWriter<'a> {
    out: &'a mut dyn Write,
    count: u64,
}

/// A buffered writer that fills a file sequentially, starting at offset 0.
struct Buffered<'a> {
    file: &'a dyn DiskFile,
    buffer: Vec<u8>,
    /// The file offset at which the buffered bytes will be written.
    offset: u64,
}

impl Write for Buffered<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BLOCK_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.buffer, self.offset)?;
        self.offset += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

impl BlockWriter<'_> {
    fn write_all(&mut self, head: &Head, state: &State) -> io::Result<()> {
        self.out.write_all(&header())?;
        self.write(&encode_head(head))?;

        let mut parts = Vec::new();
        let mut bytes = 0;
        for part in state.store.parts() {
            let part = part_to_proto(part);
            bytes += part.encoded_len();
            parts.push(part);
            if bytes >= BLOCK_BYTES {
                self.write(&encode_parts(mem::take(&mut parts)))?;
                bytes = 0;
            }
        }
        self.write(&encode_parts(parts))?;
        self.write(&encode_end(self.count))
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len = u32::try_from(bytes.len())
            .map_err(|_| io::Error::other("a part of the store is too large"))?;
        self.out.write_all(&len.to_le_bytes())?;
        self.out
            .write_all(&checksum(self.count, bytes).to_le_bytes())?;
        self.out.write_all(bytes)?;
        self.count += 1;
        Ok(())
    }
}

pub(super) fn header() -> [u8; HEADER_LEN] {
    let mut bytes = [0; HEADER_LEN];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&FORMAT.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[..12]);
    bytes[12..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Returns the checksum of a block in a snapshot file. The checksum covers the block number, so
/// that swapped blocks are detected.
pub(super) fn checksum(number: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), bytes)
}

/// Returns whether a file starts with the magic bytes of a snapshot. Performs blocking I/O.
pub(super) fn is_snapshot(file: &dyn DiskFile) -> bool {
    let mut magic = [0; MAGIC.len()];
    read_exact_at(file, &mut magic, 0).is_ok() && magic == MAGIC
}

/// Reads and validates a snapshot file. Performs blocking I/O.
pub(super) fn read(path: &Path, file: &dyn DiskFile) -> Result<Loaded, SnapshotError> {
    let len = file.len().map_err(SnapshotError::io("look at", path))?;
    read_padded(path, file, len, 1)
}

/// Reads and validates a snapshot that was padded with zeros to a multiple of `alignment` bytes.
/// `len` is the length including the padding. Performs blocking I/O.
pub(super) fn read_padded(
    path: &Path,
    file: &dyn DiskFile,
    len: u64,
    alignment: u64,
) -> Result<Loaded, SnapshotError> {
    let file = Reader::new(file);
    let mut reader = BlockReader {
        path,
        file: BufReader::new(file),
        len,
        offset: 0,
        count: 0,
        buffer: BytesMut::new(),
    };

    // After the file header, the first block holds the metadata, and the others hold the store.
    reader.header()?;
    let Block::Head(head) = reader.next()? else {
        return Err(reader.damaged(Damage::Order));
    };
    let store = reader.read_store(alignment)?;

    let Head {
        cluster_id,
        last_applied,
        membership,
        alarms,
        auth,
        members,
    } = head;
    let state = State {
        store,
        auth,
        members,
        alarms,
        last_applied,
        membership,
    };
    Ok(Loaded { cluster_id, state })
}

struct BlockReader<'a> {
    path: &'a Path,
    file: BufReader<Reader<'a>>,
    len: u64,
    /// The offset in the snapshot file of the next block to read.
    offset: u64,
    count: u64,
    /// A buffer that is reused for all blocks, because allocating one per block would double the
    /// read time. Decoding copies the data out of the buffer.
    buffer: BytesMut,
}

impl BlockReader<'_> {
    /// Rebuilds the store from the remaining blocks of the snapshot. Checks that no block is
    /// missing, and that only padding to `alignment` bytes follows the end marker.
    fn read_store(&mut self, alignment: u64) -> Result<Store, SnapshotError> {
        let mut store = StoreBuilder::new();
        loop {
            let blocks_read = self.count;
            match self.next()? {
                Block::Head(_) => return Err(self.damaged(Damage::Order)),
                Block::Parts(parts) => {
                    for part in parts {
                        store
                            .add(part)
                            .map_err(|error| self.damaged(error.into()))?;
                    }
                }
                Block::End(blocks_written) if blocks_written != blocks_read => {
                    return Err(self.damaged(Damage::Order));
                }
                Block::End(_) if self.offset.next_multiple_of(alignment) != self.len => {
                    return Err(self.damaged(Damage::Length));
                }
                Block::End(_) => break,
            }
        }
        store.finish().map_err(|error| self.damaged(error.into()))
    }

    fn damaged(&self, source: Damage) -> SnapshotError {
        SnapshotError::Damaged {
            path: self.path.to_owned(),
            offset: self.offset,
            source,
        }
    }

    fn header(&mut self) -> Result<(), SnapshotError> {
        let bytes: [u8; HEADER_LEN] = self.array()?;
        let u32_at = |offset: usize| {
            bytes
                .get(offset..)
                .and_then(|bytes| bytes.first_chunk())
                .map_or(0, |bytes| u32::from_le_bytes(*bytes))
        };

        if !bytes.starts_with(&MAGIC) || u32_at(12) != crc32c::crc32c(&bytes[..12]) {
            return Err(self.damaged(Damage::Header));
        }
        if u32_at(8) != FORMAT {
            return Err(SnapshotError::UnknownFormat {
                path: self.path.to_owned(),
                format: u32_at(8),
                known: FORMAT,
            });
        }
        self.offset += HEADER_LEN as u64;
        Ok(())
    }

    fn next(&mut self) -> Result<Block, SnapshotError> {
        let len = u32::from_le_bytes(self.array()?);
        let expected_checksum = u32::from_le_bytes(self.array()?);
        // Check that the block fits in the file, so that a corrupt length cannot exhaust memory.
        if self.offset + BLOCK_HEADER_BYTES + u64::from(len) > self.len {
            return Err(self.damaged(Damage::Length));
        }

        let mut bytes = mem::take(&mut self.buffer);
        bytes.resize(len as usize, 0);
        self.fill(&mut bytes)?;
        if checksum(self.count, &bytes) != expected_checksum {
            return Err(self.damaged(Damage::Checksum));
        }

        let bytes = bytes.freeze();
        let block = decode_block(bytes.clone()).map_err(|error| self.damaged(error.into()))?;
        self.buffer = bytes.try_into_mut().unwrap_or_default();
        self.offset += BLOCK_HEADER_BYTES + u64::from(len);
        self.count += 1;
        Ok(block)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], SnapshotError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), SnapshotError> {
        match self.file.read_exact(bytes) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(self.damaged(Damage::Length))
            }
            outcome => outcome.map_err(SnapshotError::io("read", self.path)),
        }
    }
}
