//! Damaged or missing files and invalid settings are reported.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landbridge_kvstore_server::engine::{
    Command, Engine, EngineOptions, OpenError, ProposeError, ReadError,
};
use landbridge_kvstore_server::wal::WalError;
use landbridge_kvstore_store::Store;
use landbridge_lab::wait_until_async;

use super::{block_on, files, lease, open, options, put, snapshot_upto, try_open};

/// Creates a member with a snapshot and a log that needs it, and shuts it down. Returns the snapshot.
async fn member_with_snapshot(dir: &Path) -> PathBuf {
    let engine = open(dir).await;
    let first = files(&dir.join("wal")).into_iter().find(|path| {
        let name = path.file_name().unwrap().to_str().unwrap();
        name.strip_suffix(".wal")
            .is_some_and(|number| !number.starts_with("spare"))
    });
    for count in 0..60 {
        engine
            .propose(put(format!("key/{count}"), vec![b'x'; 200]))
            .await
            .unwrap();
    }
    let snapshot = snapshot_upto(dir, 40).await;
    // The log needs the snapshot once its first segment is gone. On a busy machine, that takes another snapshot, and
    // more requests for it. These change no revision.
    wait_until_async("the first segment to be deleted", async || {
        let _ = engine
            .propose(Command::LeaseGrant {
                id: lease(9),
                ttl_seconds: 60,
            })
            .await;
        !first.as_ref().unwrap().exists()
    })
    .await;
    engine.shutdown().await.unwrap();
    // There may be a newer snapshot by now.
    files(&dir.join("snap")).pop().unwrap_or(snapshot)
}

#[test]
fn a_damaged_snapshot_is_reported() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let snapshot = member_with_snapshot(dir.path()).await;
        let whole = fs::read(&snapshot).unwrap();
        for at in (0..whole.len()).step_by(whole.len() / 40) {
            let mut flipped = whole.clone();
            flipped[at] ^= 0x10;
            fs::write(&snapshot, flipped).unwrap();
            let error = try_open(options(dir.path())).await.unwrap_err();
            assert!(matches!(&error, OpenError::Snapshot(_)), "{error}");
            let text = error.to_string();
            assert!(
                text.contains(snapshot.to_str().unwrap()) && text.contains("restore"),
                "{text}"
            );
        }
        for len in [0, 10, 16, 100, whole.len() - 1] {
            fs::write(&snapshot, &whole[..len]).unwrap();
            let error = try_open(options(dir.path())).await.unwrap_err();
            assert!(
                error.to_string().contains(snapshot.to_str().unwrap()),
                "{error}"
            );
        }
        fs::write(&snapshot, [&whole[..], b"more"].concat()).unwrap();
        assert!(matches!(
            try_open(options(dir.path())).await.unwrap_err(),
            OpenError::Snapshot(_)
        ));
        fs::write(&snapshot, &whole).unwrap();
        // An incomplete file that a crash has left.
        fs::write(snapshot.with_file_name("00000000000000ff.tmp"), b"half").unwrap();
        let engine = open(dir.path()).await;
        assert_eq!(engine.read(Store::revision), 61);
        engine.shutdown().await.unwrap();
    });
}

#[test]
fn a_missing_snapshot_and_a_missing_log_are_reported() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let snapshot = member_with_snapshot(dir.path()).await;
        let (snapshots, aside) = (dir.path().join("snap"), dir.path().join("aside"));
        fs::rename(&snapshots, &aside).unwrap();
        let error = try_open(options(dir.path())).await.unwrap_err();
        assert!(
            matches!(&error, OpenError::SnapshotLost { path, .. } if *path == snapshots),
            "{error}"
        );
        fs::rename(&aside, &snapshots).unwrap();

        let wal = dir.path().join("wal");
        fs::rename(&wal, &aside).unwrap();
        // The second attempt finds the empty log that the first one has created.
        for _ in 0..2 {
            let error = try_open(options(dir.path())).await.unwrap_err();
            assert!(
                matches!(&error, OpenError::LogLost { path } if *path == wal),
                "{error}"
            );
        }
        let other = tempfile::tempdir().unwrap();
        open(other.path()).await.shutdown().await.unwrap();
        fs::remove_dir_all(&wal).unwrap();
        fs::rename(other.path().join("wal"), &wal).unwrap();
        let error = try_open(options(dir.path())).await.unwrap_err();
        assert!(
            matches!(&error, OpenError::ForeignSnapshot { path, .. } if *path == snapshot),
            "{error}"
        );
        fs::remove_dir_all(&wal).unwrap();
        fs::rename(&aside, &wal).unwrap();
        let engine = open(dir.path()).await;
        assert_eq!(engine.read(Store::revision), 61);
        engine.shutdown().await.unwrap();
    });
}

#[test]
fn a_log_in_another_directory_is_found() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let [data, one, other] = ["data", "one", "other"].map(|name| dir.path().join(name));
        let with_log_in = |wal_dir: Option<&PathBuf>| EngineOptions {
            wal_dir: wal_dir.cloned(),
            ..options(&data)
        };
        let engine = try_open(with_log_in(Some(&one))).await.unwrap();
        engine.propose(put("key", b"value".to_vec())).await.unwrap();
        engine.shutdown().await.unwrap();
        for wrong in [Some(&other), None] {
            let error = try_open(with_log_in(wrong)).await.unwrap_err();
            assert!(
                matches!(&error, OpenError::LogElsewhere { path, .. } if *path == one),
                "{error}"
            );
        }
        fs::rename(&one, &other).unwrap();
        let engine = try_open(with_log_in(Some(&other))).await.unwrap();
        assert_eq!(engine.read(Store::revision), 2);
        engine.shutdown().await.unwrap();
        // The default directory is known without a file.
        fs::rename(&other, data.join("wal")).unwrap();
        let error = try_open(with_log_in(Some(&one))).await.unwrap_err();
        assert!(
            matches!(&error, OpenError::LogElsewhere { path, .. } if *path == data.join("wal")),
            "{error}"
        );
    });
}

#[test]
fn a_damaged_log_is_reported() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        member_with_snapshot(dir.path()).await;
        let segments = files(&dir.path().join("wal"));
        let segment = segments
            .iter()
            .find(|path| !path.to_str().unwrap().contains("spare"))
            .unwrap();
        let segment = if segment.extension().is_some() {
            segment.clone()
        } else {
            segments[1].clone()
        };
        let mut bytes = fs::read(&segment).unwrap();
        bytes[200] ^= 1;
        fs::write(&segment, bytes).unwrap();
        let error = try_open(options(dir.path())).await.unwrap_err();
        assert!(
            error.to_string().contains(segment.to_str().unwrap()),
            "{error}"
        );
    });
}

#[test]
fn a_data_directory_is_locked_against_a_second_engine() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).await;
        let error = Engine::open(options(dir.path())).await.unwrap_err();
        assert!(
            matches!(error, OpenError::Wal(WalError::InUse { .. })),
            "{error}"
        );
        engine.propose(put("still", "there")).await.unwrap();
        engine.shutdown().await.unwrap();
    });
}

#[test]
fn invalid_settings_are_refused() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let invalid = [
            EngineOptions {
                snapshot_entries: 0,
                ..options(dir.path())
            },
            EngineOptions {
                heartbeat: Duration::ZERO,
                ..options(dir.path())
            },
            EngineOptions {
                heartbeat: Duration::from_secs(1),
                ..options(dir.path())
            },
        ];
        for options in invalid {
            let error = Engine::open(options).await.unwrap_err();
            assert!(matches!(error, OpenError::Options { .. }), "{error}");
        }
        assert_eq!(files(dir.path()), [] as [PathBuf; 0]);
    });
}

#[test]
fn requests_to_a_stopped_engine_fail() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).await;
        engine
            .propose(Command::LeaseGrant {
                id: lease(1),
                ttl_seconds: 60,
            })
            .await
            .unwrap();
        let other = engine.clone();
        engine.shutdown().await.unwrap();
        assert_eq!(
            other.propose(put("key", "")).await,
            Err(ProposeError::Stopped)
        );
        assert_eq!(other.read_barrier().await, Err(ReadError::Stopped));
        assert_eq!(other.renew_lease(lease(1)).await, Err(ReadError::Stopped));
        assert_eq!(other.ended().await, None);
        assert_eq!(other.read(Store::revision), 1);
        other.shutdown().await.unwrap();
    });
}

#[test]
fn a_failed_disk_stops_the_engine_and_is_reported() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).await;
        // Now the next segment cannot be created.
        let wal = dir.path().join("wal");
        fs::remove_dir_all(&wal).unwrap();
        let error = loop {
            if let Err(error) = engine.propose(put("key", vec![b'x'; 1000])).await {
                break error;
            }
        };
        assert!(error.may_be_carried_out());
        let ProposeError::Io { reason } = &error else {
            panic!("{error}")
        };
        assert!(reason.contains(wal.to_str().unwrap()), "{reason}");
        assert_eq!(engine.propose(put("key", "")).await, Err(error.clone()));
        assert!(matches!(
            engine.read_barrier().await,
            Err(ReadError::Io { .. })
        ));
        assert_eq!(engine.ended().await.as_ref(), Some(reason));
        assert!(!engine.has_leader());
        engine.shutdown().await.unwrap();
    });
}
