//! Tracks where the frames of the write-ahead log are on disk, so that they can be read again.

use std::path::PathBuf;
use std::sync::Arc;

use super::WalError;
use super::disk::{DiskFile, read_exact_at};
use super::frame;

/// The file of a log segment. It stays open as long as any `FrameLocation` refers to it.
#[derive(Debug)]
pub(super) struct SegmentFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    /// A random checksum salt that identifies one use of the segment file. The file gets a new salt
    /// when it is reused for another segment.
    pub(super) salt: u64,
}

/// The location of a write-ahead log record on disk. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct FrameLocation(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    source: Arc<SegmentFile>,
    number: u64,
    offset: u64,
    payload_len: usize,
}

impl FrameLocation {
    pub(super) fn new(
        source: &Arc<SegmentFile>,
        number: u64,
        offset: u64,
        payload_len: usize,
    ) -> Self {
        Self(Arc::new(Inner {
            source: Arc::clone(source),
            number,
            offset,
            payload_len,
        }))
    }

    pub fn number(&self) -> u64 {
        self.0.number
    }

    /// Reads the frame's payload from disk. Blocks the thread.
    ///
    /// # Errors
    /// [`WalError::Damaged`] if the file is damaged, or if the segment was released and its file
    /// reused. [`WalError::Io`] if the read fails.
    pub fn read(&self) -> Result<Vec<u8>, WalError> {
        let Inner {
            source,
            number,
            offset,
            payload_len,
        } = &*self.0;
        let mut bytes = vec![0; frame::HEADER_LEN + payload_len];
        read_exact_at(&*source.file, &mut bytes, *offset)
            .map_err(WalError::io("read", &source.path))?;

        if frame::first(source.salt, *number, &bytes).is_none() {
            return Err(WalError::Damaged {
                path: source.path.clone(),
                offset: *offset,
            });
        }

        bytes.drain(..frame::HEADER_LEN);
        Ok(bytes)
    }
}
