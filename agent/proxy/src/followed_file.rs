//! Notices when the agent replaces one of the proxy's files.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use serde::de::DeserializeOwned;

/// Holds the last version of a file open. Its link count drops to zero when the agent replaces it.
#[derive(Default)]
pub(crate) struct FollowedFile(Option<File>);

impl FollowedFile {
    /// Parses the file at `path` as JSON if it is new or was replaced since the last call.
    pub(crate) fn changed<T: DeserializeOwned>(
        &mut self,
        path: impl FnOnce() -> PathBuf,
    ) -> Option<serde_json::Result<T>> {
        if self
            .0
            .as_ref()
            .is_some_and(|file| file.metadata().is_ok_and(|file| file.nlink() > 0))
        {
            return None;
        }

        let file = self.0.insert(File::open(path()).ok()?);
        let mut text = Vec::new();
        Some(
            file.read_to_end(&mut text)
                .map_err(serde_json::Error::io)
                .and_then(|_| serde_json::from_slice(&text)),
        )
    }
}
