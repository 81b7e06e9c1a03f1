//! Reads the manifest files of a directory.

use std::collections::BTreeMap;
use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path, PathBuf};

use super::problem::Problem;

const MAX_BYTES: u64 = 8 << 20;
/// The maximum depth of subdirectories that are searched for manifests.
const MAX_DEPTH: usize = 16;

/// Content of each file, or the error of reading it, by relative path.
pub(super) type Files = BTreeMap<PathBuf, Result<String, String>>;

#[derive(Debug, thiserror::Error)]
#[error("cannot read directory {}, check --manifests", dir.display())]
pub struct DirectoryError {
    pub dir: PathBuf,
    pub source: io::Error,
}

impl From<DirectoryError> for Problem {
    fn from(error: DirectoryError) -> Self {
        Self::of_source(
            format!("{error}: {}", error.source),
            "all earlier objects stay in use",
        )
    }
}

/// Reads all manifests in `dir` and its subdirectories. Follows symbolic links to files, but not to
/// directories.
///
/// # Errors
/// [`DirectoryError`] if a directory cannot be listed: its files are unknown then.
pub(super) fn scan(dir: &Path) -> Result<Files, DirectoryError> {
    let mut files = Files::new();
    let mut pending = vec![(dir.to_path_buf(), 0)];

    while let Some((parent, depth)) = pending.pop() {
        let directory_error = |source| DirectoryError {
            dir: parent.clone(),
            source,
        };
        for entry in fs::read_dir(&parent).map_err(directory_error)? {
            let entry = entry.map_err(directory_error)?;
            if entry.file_name().to_string_lossy().starts_with('.') {
                continue;
            }

            if entry.file_type().map_err(directory_error)?.is_dir() {
                if depth < MAX_DEPTH {
                    pending.push((entry.path(), depth + 1));
                }
            } else if is_manifest(&entry) {
                let path = entry.path();
                let name = path.strip_prefix(dir).unwrap_or(&path).to_path_buf();
                let content = read(&path);

                // Skip a file that was deleted after the directory was listed. Report a dangling
                // symlink as an error instead, because its target may reappear in a moment.
                let is_not_found = content
                    .as_ref()
                    .is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
                let was_deleted = is_not_found && !path.is_symlink();
                if !was_deleted {
                    files.insert(name, content.map_err(|error| error.to_string()));
                }
            }
        }
    }
    Ok(files)
}

fn is_manifest(entry: &DirEntry) -> bool {
    let path = entry.path();
    let extension = path.extension().and_then(|extension| extension.to_str());
    extension.is_some_and(|extension| matches!(extension, "yaml" | "yml" | "json"))
}

fn read(path: &Path) -> io::Result<String> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    if metadata.len() > MAX_BYTES {
        return Err(io::Error::other(format!(
            "larger than {MAX_BYTES} bytes, split it into several files"
        )));
    }
    fs::read_to_string(path)
}
