//! Keeps the backup of store records in files in the data directory.
//!
//! ```text
//! <data>/backup/peers.json             {"sha256": …, "records": {<key>: <value>, …}}
//!               identities-65792.json  …
//! ```
//!
//! Files are replaced atomically. The checksum detects damage by disks, editors and incomplete copies.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use landbridge_pki::checksum::sha256;
use landbridge_pki::private_files::{FileError, create_private_dir, write_private};
use serde::{Deserialize, Serialize};

use super::documents::Document;

const EXTENSION: &str = "json";

/// The backup directory, which has one file per document (a group of store records).
#[derive(Clone, Debug)]
pub struct Folder(PathBuf);

#[derive(Serialize, Deserialize)]
struct Checked {
    /// The SHA-256 checksum of the backed-up records, in lower-case hex. It is computed over their
    /// compact JSON encoding.
    sha256: String,
    records: Document,
}

impl Folder {
    pub const fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Reads all backup documents, keyed by name. Returns no documents if the directory does not
    /// exist.
    ///
    /// # Errors
    /// `FolderError` if a file cannot be read, or is damaged.
    pub fn read(&self) -> Result<BTreeMap<String, Document>, FolderError> {
        let failed = |source| FileError::new("cannot read directory", &self.0, source);
        let entries = match std::fs::read_dir(&self.0) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(BTreeMap::new());
            }
            entries => entries.map_err(failed)?,
        };

        let mut documents = BTreeMap::new();
        for entry in entries {
            let path = entry.map_err(failed)?.path();
            let name = path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            // Skip hidden files, which are left over from interrupted writes.
            if path
                .extension()
                .is_some_and(|extension| extension == EXTENSION)
                && !name.starts_with('.')
            {
                let content = std::fs::read(&path);
                let content =
                    content.map_err(|source| FileError::new("cannot read", &path, source))?;
                documents.insert(name, decode(&path, &content)?);
            }
        }
        Ok(documents)
    }

    /// Writes the file of a backup document, or deletes the file if `document` is `None`.
    ///
    /// # Errors
    /// Returns a `FileError` if the file cannot be written or deleted. The file is then unchanged.
    pub fn write(&self, name: &str, document: Option<&Document>) -> Result<(), FileError> {
        let path = self.0.join(format!("{name}.{EXTENSION}"));
        let Some(document) = document else {
            return match std::fs::remove_file(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(FileError::new("cannot remove", &path, error))
                }
                _ => Ok(()),
            };
        };

        create_private_dir(&self.0)?;
        write_private(&path, encode(document).as_bytes())
    }
}

fn encode(document: &Document) -> String {
    let checked = Checked {
        sha256: checksum(document),
        records: document.clone(),
    };
    serde_json::to_string_pretty(&checked).expect("texts can always be encoded")
}

fn decode(path: &Path, content: &[u8]) -> Result<Document, FolderError> {
    let damaged = |reason: String| FolderError::Damaged {
        path: path.to_owned(),
        reason,
    };
    let Checked { sha256, records } =
        serde_json::from_slice(content).map_err(|error| damaged(error.to_string()))?;
    if checksum(&records) != sha256 {
        return Err(damaged("its records do not match its checksum".to_owned()));
    }
    Ok(records)
}

fn checksum(document: &Document) -> String {
    let text = serde_json::to_vec(document).expect("texts can always be encoded");
    sha256(text)
}

/// Why the backup files cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(
        "{path:?} is damaged ({reason}); restore the file from a backup of this host, or move it away to \
         start without its records"
    )]
    Damaged { path: PathBuf, reason: String },
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn document(values: &[(&str, &str)]) -> Document {
        values
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn documents_are_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(dir.path().join("backup"));
        assert_eq!(folder.read().unwrap(), BTreeMap::new());
        folder.write("peers", None).unwrap();
        let peers = document(&[("landbridge/config/peers/lyon", "{\"id\": 2}\n"), ("é", "")]);
        folder.write("peers", Some(&peers)).unwrap();
        folder
            .write("node-ports", Some(&document(&[("a", "1")])))
            .unwrap();
        folder.write("node-ports", None).unwrap();
        // An interrupted write.
        fs::write(dir.path().join("backup/.peers.json.1.1.tmp"), "{").unwrap();
        assert_eq!(
            folder.read().unwrap(),
            BTreeMap::from([("peers".to_owned(), peers)])
        );
    }

    #[test]
    fn every_damaged_byte_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(dir.path().to_owned());
        let peers = document(&[("landbridge/config/peers/lyon", "{\"id\":2}")]);
        folder.write("peers", Some(&peers)).unwrap();
        let path = dir.path().join("peers.json");
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let replaced =
                [b'#', 0xff].map(|byte| [&intact[..at], &[byte], &intact[at + 1..]].concat());
            for damaged in replaced.into_iter().chain([intact[..at].to_vec()]) {
                fs::write(&path, damaged).unwrap();
                let error = folder.read().unwrap_err().to_string();
                assert!(
                    error.contains("peers.json") && error.contains("restore the file"),
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn a_failed_write_names_the_file_and_keeps_the_old_one() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("backup"), "a file").unwrap();
        let folder = Folder::new(dir.path().join("backup"));
        let error = folder.write("peers", Some(&Document::new())).unwrap_err();
        assert!(error.to_string().contains("backup"), "{error}");
        assert_eq!(
            fs::read_to_string(dir.path().join("backup")).unwrap(),
            "a file"
        );
    }
}
