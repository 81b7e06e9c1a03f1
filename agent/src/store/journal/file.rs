//! Reads and writes the journal file, an append-only log of the store records that the agent uses.
//!
//! ```text
//! file:   header line, entry, entry, …
//! entry:  key length, value length, key, value      lengths are 32-bit big-endian numbers
//! ```
//!
//! The last entry for a key wins. The file is never synced, because it only has to outlive the
//! process. If the process is killed during a write, the incomplete last entry is ignored.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The special value length that marks a journal entry as the deletion of its key.
const DELETED: u32 = u32::MAX;
/// The maximum length of a key or value in the journal file. The store limits records to 1.5 MiB,
/// so a longer field means that the file is corrupt.
const MAX_FIELD_BYTES: u32 = 16 << 20;
/// The journal file is compacted when it has grown by half, and by at least this many bytes.
const MIN_GROWTH_BYTES: u64 = 1 << 20;
/// The journal leaves this much of its file system free, because the container runtime also needs `/run`.
const RESERVED_BYTES: u64 = 32 << 20;
/// Free disk space is checked each time the journal file has grown by this many bytes.
const SPACE_CHECK_BYTES: u64 = 1 << 20;

/// The file in which the agent saves store records for its next start. All methods do blocking I/O.
#[derive(Clone, Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    /// The expected first line of the journal file. A file with another header is ignored.
    header: String,
}

/// A journal file that is open for writing. It replaces the previous journal only at its first
/// commit.
pub(super) struct OpenJournal {
    journal: Journal,
    file: BufWriter<File>,
    len_bytes: u64,
    next_space_check_bytes: u64,
    /// The size in bytes at which the journal file is compacted, or `None` before the file's first
    /// commit.
    next_compaction_bytes: Option<u64>,
}

struct Entry {
    key: String,
    /// The value of the record, or `None` if this journal entry deletes the key.
    value: Option<Vec<u8>>,
}

/// An iterator over the writes and deletions in a journal file, oldest first.
struct Entries(BufReader<File>);

impl Journal {
    /// Creates a handle for the journal file in `folder`. `owner` identifies the cluster and the
    /// node. A file from another owner or from an earlier boot is never read.
    pub(crate) fn new(folder: &Path, owner: &str) -> Self {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();

        Self {
            path: folder.join("records.journal"),
            header: format!("landbridge journal v1 {owner} {}\n", boot_id.trim()),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the saved records whose keys start with `prefix`, or `None` if there is no journal.
    ///
    /// # Errors
    /// If the file cannot be read or is damaged.
    pub(crate) fn read(&self, prefix: &str) -> io::Result<Option<BTreeMap<String, Vec<u8>>>> {
        let entries = match self.entries() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };

        let mut records = BTreeMap::new();
        for entry in entries {
            let Entry { key, value } = entry?;
            match value {
                Some(value) if key.starts_with(prefix) => records.insert(key, value),
                _ => records.remove(&key),
            };
        }
        Ok(Some(records))
    }

    pub(super) fn create_draft(&self) -> io::Result<OpenJournal> {
        let mut file = File::options()
            .create(true)
            .write(true)
            .truncate(true)
            .mode(0o600)
            .open(self.draft_path())?;
        file.write_all(self.header.as_bytes())?;

        Ok(OpenJournal {
            journal: self.clone(),
            file: BufWriter::new(file),
            len_bytes: 0,
            next_space_check_bytes: SPACE_CHECK_BYTES,
            next_compaction_bytes: None,
        })
    }

    /// Deletes the journal file and its uncommitted replacement, if they exist.
    pub(super) fn remove(&self) {
        let _ = fs::remove_file(&self.path);
        let _ = fs::remove_file(self.draft_path());
    }

    pub(super) fn draft_path(&self) -> PathBuf {
        self.path.with_extension("draft")
    }

    /// Opens the journal for reading. Fails with `NotFound` if the header does not match, for
    /// example because the file is from an earlier boot.
    fn entries(&self) -> io::Result<Entries> {
        let mut file = BufReader::new(File::open(&self.path)?);

        let mut header = Vec::new();
        file.by_ref()
            .take(self.header.len() as u64)
            .read_to_end(&mut header)?;
        if header != self.header.as_bytes() {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Entries(file))
    }

    /// Writes a new, uncommitted journal file with only the current records. The old journal is
    /// read twice, so that no values are kept in memory.
    fn compacted_draft(&self) -> io::Result<OpenJournal> {
        let mut last_positions = BTreeMap::new();
        for (position, entry) in self.entries()?.enumerate() {
            last_positions.insert(entry?.key, position);
        }

        let mut draft = self.create_draft()?;
        for (position, entry) in self.entries()?.enumerate() {
            let Entry { key, value } = entry?;
            if value.is_some() && last_positions.get(&key) == Some(&position) {
                draft.append(&key, value.as_deref())?;
            }
        }
        Ok(draft)
    }
}

impl OpenJournal {
    /// Appends a store record to the journal file, or the record's deletion if `value` is `None`.
    pub(super) fn append(&mut self, key: &str, value: Option<&[u8]>) -> io::Result<()> {
        if self.len_bytes >= self.next_space_check_bytes {
            self.check_free_space()?;
        }

        let len_of = |field: &[u8]| u32::try_from(field.len()).map_err(io::Error::other);
        let key_len = len_of(key.as_bytes())?.to_be_bytes();
        let value_len = value.map_or(Ok(DELETED), len_of)?.to_be_bytes();

        for field in [
            &key_len,
            &value_len,
            key.as_bytes(),
            value.unwrap_or_default(),
        ] {
            self.file.write_all(field)?;
            self.len_bytes += field.len() as u64;
        }
        Ok(())
    }

    /// Makes all appended journal entries visible to the next agent process.
    pub(super) fn commit(&mut self) -> io::Result<()> {
        self.file.flush()?;

        match self.next_compaction_bytes {
            Some(limit) if self.len_bytes < limit => return Ok(()),
            Some(_) => {
                *self = tokio::task::block_in_place(|| self.journal.compacted_draft())?;
                self.file.flush()?;
            }
            None => {}
        }

        fs::rename(self.journal.draft_path(), &self.journal.path)?;
        let growth_bytes = MIN_GROWTH_BYTES.max(self.len_bytes / 2);
        self.next_compaction_bytes = Some(self.len_bytes + growth_bytes);
        Ok(())
    }

    fn check_free_space(&mut self) -> io::Result<()> {
        let usage = rustix::fs::fstatvfs(self.file.get_ref())?;
        if usage.f_bavail.saturating_mul(usage.f_frsize) < RESERVED_BYTES {
            return Err(io::Error::other("the file system is nearly full"));
        }

        self.next_space_check_bytes = self.len_bytes + SPACE_CHECK_BYTES;
        Ok(())
    }
}

impl Entries {
    fn read_entry(&mut self) -> io::Result<Entry> {
        let key_len = self.read_len()?;
        let value_len = self.read_len()?;

        let key = String::from_utf8(self.read_field(key_len)?).map_err(io::Error::other)?;
        let value = match value_len {
            DELETED => None,
            len => Some(self.read_field(len)?),
        };
        Ok(Entry { key, value })
    }

    fn read_len(&mut self) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.0.read_exact(&mut bytes)?;
        Ok(u32::from_be_bytes(bytes))
    }

    fn read_field(&mut self, len: u32) -> io::Result<Vec<u8>> {
        if len > MAX_FIELD_BYTES {
            return Err(io::Error::other("the file is damaged"));
        }

        let mut bytes = vec![0; len as usize];
        self.0.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

impl Iterator for Entries {
    type Item = io::Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        match self.read_entry() {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            entry => Some(entry),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_change_of_each_key_counts_and_the_file_stays_small() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::new(folder.path(), "a/a1");
        let mut file = journal.create_draft().unwrap();
        let mut expected = BTreeMap::new();

        for round in 0..=u8::MAX {
            let key = format!("pods/{}", round % 7);
            if round % 3 == 0 {
                file.append(&key, None).unwrap();
                expected.remove(&key);
            } else {
                let value = vec![round; 50_000];
                file.append(&key, Some(&value)).unwrap();
                expected.insert(key, value);
            }
            file.append("nodes/a1", Some(b"another prefix")).unwrap();
            file.commit().unwrap();

            assert!(
                journal.read("pods/").unwrap().unwrap() == expected,
                "round {round}"
            );
            assert!(fs::metadata(journal.path()).unwrap().len() < 2 * MIN_GROWTH_BYTES);
        }
    }

    #[test]
    fn an_incomplete_last_entry_and_the_journal_of_another_node_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::new(folder.path(), "a/a1");
        let mut file = journal.create_draft().unwrap();

        let mut content_after = |value: &[u8]| {
            file.append("key", Some(value)).unwrap();
            file.commit().unwrap();
            fs::read(journal.path()).unwrap()
        };
        let old_len = content_after(b"old").len();
        let content = content_after(b"new");

        for len in old_len..content.len() {
            fs::write(journal.path(), &content[..len]).unwrap();
            assert_eq!(journal.read("").unwrap().unwrap()["key"], b"old");
        }
        assert_eq!(Journal::new(folder.path(), "a/a2").read("").unwrap(), None);
    }
}
