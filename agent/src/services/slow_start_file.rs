//! Persists slow start, the gradual ramp-up of traffic to new backends, across agent restarts.
//!
//! The file `slow-start.json` in the state directory records when each backend became healthy, by
//! service and address. A separate task writes it, so that a slow disk cannot delay the datapath.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use landbridge_agent_mesh::SlowStarts;
use landbridge_daemon::files::replace;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::warn;

const NAME: &str = "slow-start.json";

/// When each backend became healthy, in Unix milliseconds, by service and backend address.
type Content = BTreeMap<String, BTreeMap<IpAddr, i64>>;

pub(crate) struct SlowStartFile {
    path: PathBuf,
    starts: watch::Receiver<SlowStarts>,
}

impl SlowStartFile {
    /// Loads into `channel` when each backend became healthy, so that its traffic keeps ramping up
    /// after an agent restart. [`Self::run`] saves later changes.
    ///
    /// If the file cannot be read, all backends get their full share of traffic.
    pub(crate) fn open(state_dir: &Path, channel: &watch::Sender<SlowStarts>) -> Self {
        let path = state_dir.join(NAME);
        let saved = read(&path).unwrap_or_else(|error| {
            warn!(path = %path.display(), %error, "cannot read the slow start state; healthy backends get their full weight");
            SlowStarts::new()
        });
        channel.send_replace(saved);

        Self {
            path,
            starts: channel.subscribe(),
        }
    }

    /// Saves the backends' slow start times whenever they change, until the channel is closed.
    pub(crate) async fn run(mut self) -> anyhow::Result<()> {
        while self.starts.changed().await.is_ok() {
            let starts = self.starts.borrow_and_update().clone();
            let path = self.path.clone();
            if let Err(error) = spawn_blocking(move || write(&path, starts)).await? {
                warn!(path = %self.path.display(), %error, "cannot save the slow start state; an agent restart would lose it");
            }
        }
        Ok(())
    }
}

fn read(path: &Path) -> io::Result<SlowStarts> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SlowStarts::new()),
        result => result?,
    };
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    let content: Content = serde_json::from_slice(&bytes)?;
    content
        .into_iter()
        .map(|(name, starts)| Ok((name.parse().map_err(invalid)?, starts)))
        .collect()
}

fn write(path: &Path, starts: SlowStarts) -> io::Result<()> {
    let content: Content = starts
        .into_iter()
        .map(|(name, starts)| (name.to_string(), starts))
        .collect();
    replace(path, &serde_json::to_vec_pretty(&content)?, 0o644)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restored_starts(state_dir: &Path) -> SlowStarts {
        let channel = watch::Sender::new(SlowStarts::new());
        let _file = SlowStartFile::open(state_dir, &channel);
        channel.borrow().clone()
    }

    #[tokio::test]
    async fn slow_starts_are_saved() {
        let folder = tempfile::tempdir().unwrap();
        let sender = watch::Sender::new(SlowStarts::new());
        let file = SlowStartFile::open(folder.path(), &sender);
        assert_eq!(*sender.borrow(), SlowStarts::new());
        let starts = |since| -> SlowStarts {
            let service = "shop/cart".parse().unwrap();
            [(
                service,
                [
                    ([10, 1, 1, 9].into(), since),
                    ("fd10::9".parse().unwrap(), since),
                ]
                .into(),
            )]
            .into()
        };
        let task = tokio::spawn(file.run());
        sender.send_replace(starts(1000));
        sender.send_replace(starts(2000));
        drop(sender);
        task.await.unwrap().unwrap();
        assert_eq!(restored_starts(folder.path()), starts(2000));
    }

    #[test]
    fn an_unreadable_file_is_ignored() {
        let folder = tempfile::tempdir().unwrap();
        for text in [
            "",
            "{",
            r#"{"cart": {}}"#,
            r#"{"shop/cart": {"10.1.1": 1}}"#,
        ] {
            fs::write(folder.path().join(NAME), text).unwrap();
            assert_eq!(restored_starts(folder.path()), SlowStarts::new(), "{text}");
        }
    }
}
