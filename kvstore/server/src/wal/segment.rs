//! Creates, recovers and appends to segments, which are the files of the write-ahead log.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::WalError;
use super::disk::{Access, Disk, DiskFile, read_all};
use super::frame::{self, Rest};
use super::location::{FrameLocation, SegmentFile};
use super::spares::{Ready, fill_with_zeros};
use crate::planted::{PlantedBug, planted};

const MAGIC: [u8; 8] = *b"LBRGWAL\0";
const FORMAT: u32 = 1;
/// Length of a segment header. The header holds the magic, the format version, four zero bytes, the
/// salt, the sequence number, the first frame number, a checksum of these fields, and zero padding.
const HEADER_LEN: usize = 64;
/// The frame number of the prologue, the first record of each segment, in which the user of the log
/// saves its own state. Appended frames are numbered from 1.
const PROLOGUE_NUMBER: u64 = 0;

#[derive(Debug)]
pub(super) struct Segment {
    source: Arc<SegmentFile>,
    sequence: u64,
    first_number: u64,
    /// The file offset at which the next frame will be written.
    end: u64,
    len: u64,
    /// The buffer for encoding frames. It is reused so that an append does not have to allocate
    /// one.
    buffer: Vec<u8>,
    /// How long the disk sync of the last append to this log segment took.
    pub(super) sync_duration: Duration,
}

/// A summary of the data that was recovered from a write-ahead log segment.
pub(super) struct SegmentContents {
    pub(super) prologue: Vec<u8>,
    /// The number of frames that were recovered from the log segment.
    pub(super) frames: u64,
    pub(super) torn_bytes: u64,
}

/// The segment files and spare files in a write-ahead log directory.
#[derive(Default)]
pub(super) struct LogFiles {
    /// Sequence numbers of all segments, in order.
    pub(super) sequences: Vec<u64>,
    /// Preallocated `ready-` files, which are filled with zeros but may lack the full segment
    /// length.
    pub(super) ready: Vec<PathBuf>,
    /// Spare files with arbitrary content, which must be overwritten with zeros before they become
    /// log segments.
    pub(super) raw: Vec<PathBuf>,
}

pub(super) fn path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:016x}.wal"))
}

/// Returns the length in bytes of a log segment that fits its initial state record (the prologue)
/// and one frame of `frame_len` bytes.
pub(super) fn len_for(prologue_len: usize, frame_len: u64) -> u64 {
    HEADER_LEN as u64 + frame::encoded_len(prologue_len) + frame_len
}

/// Lists the segment files and spare files in a write-ahead log directory.
pub(super) fn list(disk: &dyn Disk, dir: &Path) -> Result<LogFiles, WalError> {
    let mut files = LogFiles::default();
    for path in disk.list(dir).map_err(WalError::io("read", dir))? {
        let Some(name) = path
            .file_name()
            .and_then(|name| name.to_str()?.strip_suffix(".wal"))
        else {
            continue;
        };
        if name.starts_with("ready-") {
            files.ready.push(path);
        } else if name.starts_with("spare-") {
            files.raw.push(path);
        } else if name.len() == 16
            && let Ok(sequence) = u64::from_str_radix(name, 16)
        {
            files.sequences.push(sequence);
        }
    }

    files.sequences.sort_unstable();
    Ok(files)
}

/// Renames an obsolete log segment so that its file can be reused, and returns the new path.
pub(super) fn discard(disk: &dyn Disk, dir: &Path, sequence: u64) -> Result<PathBuf, WalError> {
    let segment_path = path(dir, sequence);
    let spare = dir.join(format!("spare-{sequence:016x}.wal"));
    disk.rename(&segment_path, &spare)
        .map_err(WalError::io("rename", &segment_path))?;
    Ok(spare)
}

impl Segment {
    /// Turns a zero-filled file into a log segment that starts with `prologue`, the caller's state.
    ///
    /// The file is renamed to the segment's name only after the header and the prologue are
    /// durable, so a crash never leaves a segment without them.
    pub(super) fn create(
        disk: &dyn Disk,
        dir: &Path,
        sequence: u64,
        first_number: u64,
        prologue: &[u8],
        ready: Ready,
    ) -> Result<Self, WalError> {
        let path = path(dir, sequence);
        let Ready {
            path: temporary_path,
            file,
            len,
        } = ready;

        // Frame checksums include a random salt, so that a client cannot store a value that crash
        // recovery would mistake for a valid frame of the log.
        let salt = fastrand::u64(..);
        let mut segment = Self {
            source: Arc::new(SegmentFile { path, file, salt }),
            sequence,
            first_number,
            end: HEADER_LEN as u64,
            len,
            buffer: Vec::new(),
            sync_duration: Duration::ZERO,
        };

        segment
            .source
            .file
            .write_all_at(&segment.header(), 0)
            .map_err(WalError::io("write", &temporary_path))?;
        segment
            .write(PROLOGUE_NUMBER, prologue)
            .map_err(WalError::io("write", &temporary_path))?;
        segment
            .source
            .file
            .sync_all()
            .map_err(WalError::io("sync", &temporary_path))?;

        disk.rename(&temporary_path, &segment.source.path)
            .map_err(WalError::io("rename", &temporary_path))?;
        super::sync_dir(disk, dir)?;
        Ok(segment)
    }

    /// Opens an existing log segment, and calls `visit` with each of its records (frames).
    ///
    /// Only the last segment of the log may end in a frame that a crash left incomplete. That frame
    /// is overwritten with zeros. Any other broken frame is reported as [`WalError::Damaged`].
    pub(super) fn recover(
        disk: &dyn Disk,
        dir: &Path,
        sequence: u64,
        is_last: bool,
        visit: &mut dyn FnMut(&FrameLocation, &[u8]),
    ) -> Result<(Self, SegmentContents), WalError> {
        let path = path(dir, sequence);
        let damaged = |offset| WalError::Damaged {
            path: path.clone(),
            offset,
        };
        let file = disk
            .open(&path, Access::Change)
            .map_err(WalError::io("open", &path))?;
        let bytes = read_all(&*file).map_err(WalError::io("read", &path))?;

        // A segment file holds a header, then a prologue in which the user of the log saves its own
        // state, and then one frame per log record.
        let Some((header, body)) = bytes.split_first_chunk::<HEADER_LEN>() else {
            return Err(damaged(0));
        };
        let Header {
            salt, first_number, ..
        } = Header::decode_and_check(header, &path, sequence)?;
        let prologue = frame::first(salt, PROLOGUE_NUMBER, body)
            .ok_or_else(|| damaged(HEADER_LEN as u64))?
            .to_vec();

        // A segment has its full length before it is used, so no crash leaves a file that ends within
        // the padding of the prologue.
        let frames_start = HEADER_LEN as u64 + frame::encoded_len(prologue.len());
        let frame_bytes = usize::try_from(frames_start)
            .ok()
            .and_then(|frames_start| bytes.get(frames_start..))
            .ok_or_else(|| damaged(bytes.len() as u64))?;
        let scan = frame::scan(
            salt,
            first_number,
            bytes.len() - frame_bytes.len(),
            frame_bytes,
        );
        let end = frames_start + scan.end as u64;

        // Measure the partial frame that a crash may have left after the last intact frame.
        let torn_bytes = match scan.rest {
            Rest::Empty => 0,
            // Tests can inject a bug here that makes recovery keep a partly written frame instead
            // of erasing it.
            Rest::Torn(_) if is_last && planted(PlantedBug::TornTailKept) => 0,
            Rest::Torn(written_end) if is_last => (written_end - scan.end) as u64,
            Rest::Torn(_) | Rest::Damaged => return Err(damaged(end)),
        };

        let len = bytes.len() as u64;
        if torn_bytes > 0 {
            fill_with_zeros(&*file, end, end + torn_bytes).map_err(WalError::io("write", &path))?;
        }
        if is_last {
            persist_last_frame(&*file, &path, &bytes, &scan.payloads, end)?;
        }

        let frames = scan.payloads.len() as u64;
        let source = Arc::new(SegmentFile {
            path: path.clone(),
            file,
            salt,
        });
        visit_frames(&source, first_number, frames_start, &scan.payloads, visit);

        let segment = Self {
            source,
            sequence,
            first_number,
            end,
            len,
            buffer: Vec::new(),
            sync_duration: Duration::ZERO,
        };
        let contents = SegmentContents {
            prologue,
            frames,
            torn_bytes,
        };
        Ok((segment, contents))
    }

    pub(super) fn path(&self) -> &Path {
        &self.source.path
    }

    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the sequence number of the segment's first frame, even if that frame has not been
    /// written yet.
    pub(super) fn first_number(&self) -> u64 {
        self.first_number
    }

    /// Returns the size of the segment file in bytes, including unused space.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the number of bytes that are still free in this log segment.
    pub(super) fn left(&self) -> u64 {
        self.len - self.end
    }

    pub(super) fn has_room_for(&self, frame_len: u64) -> bool {
        self.end + frame_len <= self.len
    }

    /// Appends one record to the log segment and syncs it to disk.
    pub(super) fn append(
        &mut self,
        number: u64,
        payload: &[u8],
    ) -> Result<FrameLocation, WalError> {
        let source = Arc::clone(&self.source);
        let location = FrameLocation::new(&source, number, self.end, payload.len());
        self.write(number, payload)
            .map_err(WalError::io("write", &source.path))?;

        let sync_start = Instant::now();
        if !planted(PlantedBug::ReplyBeforeFsync) {
            source
                .file
                .sync_data()
                .map_err(WalError::io("sync", &source.path))?;
        }
        self.sync_duration = sync_start.elapsed();
        Ok(location)
    }

    fn write(&mut self, number: u64, payload: &[u8]) -> std::io::Result<()> {
        self.buffer.clear();
        frame::encode(self.source.salt, number, payload, &mut self.buffer);
        self.source.file.write_all_at(&self.buffer, self.end)?;
        self.end += self.buffer.len() as u64;
        Ok(())
    }

    fn header(&self) -> [u8; HEADER_LEN] {
        let Self {
            sequence,
            first_number,
            ..
        } = *self;
        Header {
            format: FORMAT,
            salt: self.source.salt,
            sequence,
            first_number,
        }
        .encode()
    }
}

/// Rewrites and syncs the last recovered log record, which ends at offset `end` of `file_bytes`.
///
/// The process may have died between the record's write and its sync, or after a failed sync. The
/// record is then in the page cache but possibly not on disk, and recovered data must be durable.
fn persist_last_frame(
    file: &dyn DiskFile,
    path: &Path,
    file_bytes: &[u8],
    payloads: &[&[u8]],
    end: u64,
) -> Result<(), WalError> {
    let frame_len = payloads
        .last()
        .map_or(0, |payload| frame::encoded_len(payload.len()));
    let start = end - frame_len;
    let frame_range = usize::try_from(start).ok().zip(usize::try_from(end).ok());
    let frame = frame_range
        .and_then(|(from, to)| file_bytes.get(from..to))
        .unwrap_or_default();

    file.write_all_at(frame, start)
        .map_err(WalError::io("write", path))?;
    file.sync_all().map_err(WalError::io("sync", path))
}

/// Calls `visit` with the location and payload of each recovered log record. The first record has
/// the sequence number `first_number`, and begins at `offset` in the segment file.
fn visit_frames(
    source: &Arc<SegmentFile>,
    first_number: u64,
    mut offset: u64,
    payloads: &[&[u8]],
    visit: &mut dyn FnMut(&FrameLocation, &[u8]),
) {
    for (number, &payload) in (first_number..).zip(payloads) {
        visit(
            &FrameLocation::new(source, number, offset, payload.len()),
            payload,
        );
        offset += frame::encoded_len(payload.len());
    }
}

/// The header at the start of a write-ahead log segment file.
struct Header {
    format: u32,
    salt: u64,
    sequence: u64,
    first_number: u64,
}

impl Header {
    fn encode(&self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        bytes[0..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&self.format.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.salt.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.first_number.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..40]);
        bytes[40..44].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes the header of the log segment at `path`, and checks that it has a supported format
    /// version and the expected sequence number.
    fn decode_and_check(
        bytes: &[u8; HEADER_LEN],
        path: &Path,
        sequence: u64,
    ) -> Result<Self, WalError> {
        match Self::decode(bytes) {
            Some(Self { format, .. }) if format != FORMAT => Err(WalError::UnknownFormat {
                path: path.to_owned(),
                format,
                known: FORMAT,
            }),
            Some(header) if header.sequence == sequence => Ok(header),
            _ => Err(WalError::Damaged {
                path: path.to_owned(),
                offset: 0,
            }),
        }
    }

    fn decode(bytes: &[u8; HEADER_LEN]) -> Option<Self> {
        let u64_at = |offset: usize| Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?));
        let u32_at = |offset: usize| Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?));
        let is_valid = bytes.starts_with(&MAGIC) && u32_at(40)? == crc32c::crc32c(&bytes[..40]);
        let header = Self {
            format: u32_at(8)?,
            salt: u64_at(16)?,
            sequence: u64_at(24)?,
            first_number: u64_at(32)?,
        };
        is_valid.then_some(header)
    }
}
