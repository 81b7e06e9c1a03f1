//! Size-based rotation of log files, configured by etcd's `--log-rotation-config-json`.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use logroller::{Compression, LogRoller, LogRollerBuilder, Rotation, RotationSize};
use serde::Deserialize;

/// The default size at which a log file is rotated, as in etcd.
const DEFAULT_MEGABYTES: u64 = 100;

#[derive(Debug, Deserialize)]
#[serde(default)]
struct Settings {
    /// Size at which a file is rotated, in megabytes.
    maxsize: u64,
    /// Number of rotated files to keep. 0 keeps all files.
    maxbackups: u64,
    /// The number of days after which rotated log files are deleted.
    maxage: u64,
    /// Whether rotated log files are compressed with gzip.
    compress: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            maxsize: DEFAULT_MEGABYTES,
            maxbackups: 0,
            maxage: 0,
            compress: false,
        }
    }
}

/// A log file that is rotated when it reaches its size limit.
pub(super) struct RotatedFile {
    path: PathBuf,
    roller: LogRoller,
}

impl Write for RotatedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.roller.write(bytes).or_else(|_| {
            // `LogRoller` fails if the log file is missing, because it was moved or could not be
            // created. Recreate the file and retry.
            OpenOptions::new()
                .create(true)
                .append(true)
                .open(&self.path)?;
            self.roller.write(bytes)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.roller.flush()
    }
}

/// Opens a rotating log file. Rotated files stay in the same directory, with the suffixes `.1`
/// (the newest), `.2` and so on.
///
/// # Errors
/// If the settings are invalid, or if the file cannot be written.
pub(super) fn open(path: &Path, settings: &str) -> Result<RotatedFile> {
    let Settings { maxsize, maxbackups, maxage, compress } =
        serde_json::from_str(settings).with_context(|| {
            format!(
                "--log-rotation-config-json is {settings:?}, set it to, for example, {{\"maxsize\": 100}}"
            )
        })?;
    ensure!(
        maxage == 0,
        "--log-rotation-config-json: maxage is not supported, limit the number of files with maxbackups"
    );

    let name = path
        .file_name()
        .with_context(|| format!("--log-outputs: {} is not a file", path.display()))?;
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."));

    let size = RotationSize::MB(if maxsize == 0 {
        DEFAULT_MEGABYTES
    } else {
        maxsize
    });
    let mut builder = LogRollerBuilder::new(folder, Path::new(name))
        .rotation(Rotation::SizeBased(size))
        .graceful_shutdown(true);
    if maxbackups > 0 {
        builder = builder.max_keep_files(maxbackups);
    }
    if compress {
        builder = builder.compression(Compression::Gzip);
    }

    let roller = builder
        .build()
        .with_context(|| format!("--log-outputs: cannot write to {}", path.display()))?;
    Ok(RotatedFile {
        path: path.to_owned(),
        roller,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn full_files_are_replaced_and_the_oldest_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store.log");
        let mut log = open(
            &path,
            r#"{"maxsize": 1, "maxbackups": 2, "localtime": true}"#,
        )
        .unwrap();
        for number in 0..5 {
            log.write_all(&vec![b'0' + number; 700_000]).unwrap();
        }
        // It waits for the thread that moves the files.
        drop(log);
        let first_byte = |name: &str| fs::read(dir.path().join(name)).map(|bytes| bytes[0]).ok();
        let found = ["store.log", "store.log.1", "store.log.2", "store.log.3"].map(first_byte);
        assert_eq!(found, [Some(b'4'), Some(b'3'), Some(b'2'), None]);
    }

    #[test]
    fn the_log_goes_on_after_somebody_deleted_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store.log");
        let mut log = open(&path, r#"{"maxsize": 1}"#).unwrap();
        log.write_all(&vec![b'0'; 700_000]).unwrap();
        fs::remove_file(&path).unwrap();
        for number in 1..4 {
            log.write_all(&vec![b'0' + number; 700_000]).unwrap();
        }
        drop(log);
        assert_eq!(fs::read(&path).unwrap()[0], b'3');
    }

    #[test]
    fn invalid_settings_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (settings, reason) in [
            ("{", "set it to"),
            ("{\"maxsize\": \"1\"}", "set it to"),
            ("{\"maxage\": 7}", "maxbackups"),
        ] {
            let error = open(&dir.path().join("store.log"), settings).err().unwrap();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }
}
