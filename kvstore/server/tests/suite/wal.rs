//! The log on real files: acknowledged frames survive crashes, and damage is reported.

use std::env;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use landbridge_kvstore_server::wal::{FrameLocation, Recovery, Wal, WalError, WalOptions};
use proptest::prelude::*;
use tempfile::TempDir;

/// Small, so that a few appends fill several segments.
const OPTIONS: WalOptions = WalOptions {
    segment_bytes: 512,
    spares: 1,
};
/// Environment variable with the log directory for a child process that appends until it is killed.
const VICTIM: &str = "LANDBRIDGE_TEST_VICTIM_WAL";

/// Opens a log that no other test uses.
///
/// It retries, because a process that another test starts holds a copy of the lock between its fork and its
/// exec.
fn open(dir: &Path) -> (Wal, Recovery) {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match Wal::open(dir, OPTIONS, b"first") {
            Err(WalError::InUse { .. }) if Instant::now() < deadline => {}
            outcome => return outcome.unwrap(),
        }
    }
}

/// Returns the error of opening a log.
fn refusal(dir: &Path) -> WalError {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match Wal::open(dir, OPTIONS, b"") {
            Err(WalError::InUse { .. }) if Instant::now() < deadline => {}
            outcome => return outcome.unwrap_err(),
        }
    }
}

fn append(wal: &mut Wal, payload: &[u8]) -> u64 {
    wal.append(payload, || b"later".to_vec()).unwrap().number()
}

/// Creates a log of ten frames in several segments. Returns the paths of the segments, in order.
fn log_of_ten() -> (TempDir, Vec<PathBuf>) {
    let dir = tempfile::tempdir().unwrap();
    let (mut wal, _) = open(dir.path());
    for number in 0..10u8 {
        append(&mut wal, &[number; 100]);
    }
    drop(wal);
    let files = fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut segments: Vec<PathBuf> = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .collect();
    segments.sort();
    assert!(segments.len() >= 3, "{segments:?}");
    (dir, segments)
}

fn payloads(recovery: &Recovery) -> Vec<u8> {
    recovery
        .frames
        .iter()
        .map(|frame| frame.payload[0])
        .collect()
}

/// Flips a bit in a file, `back` bytes before the last byte that is not zero.
fn flip_from_end(path: &Path, back: usize) {
    let mut bytes = fs::read(path).unwrap();
    let last = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[last - back] ^= 0x40;
    fs::write(path, bytes).unwrap();
}

#[derive(Clone, Debug)]
enum Step {
    Append(Vec<u8>),
    Reopen,
    /// Percentage of the frames to release.
    Release(u64),
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => prop::collection::vec(any::<u8>(), 0..700).prop_map(Step::Append),
        1 => Just(Step::Reopen),
        1 => (0u64..=100).prop_map(Step::Release),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn frames_are_kept_until_they_are_released(steps in prop::collection::vec(any_step(), 1..60)) {
        let dir = tempfile::tempdir().unwrap();
        let (mut wal, recovery) = open(dir.path());
        prop_assert_eq!(recovery, Recovery::default());
        let mut appended: Vec<Vec<u8>> = Vec::new();
        let mut locations: Vec<FrameLocation> = Vec::new();
        let (mut released, mut ever_released) = (1, false);
        for step in steps.into_iter().chain([Step::Reopen]) {
            match step {
                Step::Append(payload) => {
                    appended.push(payload);
                    locations.push(wal.append(appended.last().unwrap(), || b"later".to_vec()).unwrap());
                    prop_assert_eq!(locations.last().unwrap().number(), appended.len() as u64);
                }
                Step::Release(percent) => {
                    released = released.max(wal.next_number() * percent / 100);
                    ever_released = true;
                    wal.release_before(released).unwrap();
                }
                Step::Reopen => {
                    drop(wal);
                    let (reopened, recovery) = open(dir.path());
                    wal = reopened;
                    prop_assert_eq!(recovery.torn_bytes, 0);
                    let first = recovery.frames.first().map_or(wal.next_number(), |frame| frame.number);
                    prop_assert!(first <= released.max(1), "the first frame is {first}, but {released} was not released");
                    let kept = &appended[usize::try_from(first).unwrap() - 1..];
                    prop_assert!(recovery.frames.iter().map(|frame| &frame.payload).eq(kept));
                    // The first segment stays until a frame is released.
                    let prologue: &[u8] = if ever_released { b"later" } else { b"first" };
                    prop_assert!(recovery.prologue.as_deref() == Some(prologue) || recovery.prologue.as_deref() == Some(b"first"));
                }
            }
        }
        // A released frame may be gone. Its location never returns other data.
        for (location, payload) in locations.iter().zip(&appended) {
            match location.read() {
                Ok(read) => prop_assert_eq!(&read, payload),
                Err(error) => prop_assert!(location.number() < released, "{error}"),
            }
        }
        prop_assert_eq!(wal.next_number(), appended.len() as u64 + 1);
    }
}

#[test]
fn an_incomplete_last_frame_is_cut_off() {
    const LARGE: WalOptions = WalOptions {
        segment_bytes: 16 << 10,
        spares: 1,
    };
    let dir = tempfile::tempdir().unwrap();
    let (mut wal, _) = Wal::open(dir.path(), LARGE, b"").unwrap();
    for number in 1..=3u8 {
        append(&mut wal, &[number; 3_000]);
    }
    drop(wal);
    let segment = dir.path().join("0000000000000001.wal");
    let whole = fs::read(&segment).unwrap();

    // A sector in the middle of the last frame did not reach the disk.
    let mut torn = whole.clone();
    torn[8_192..8_704].fill(0);
    fs::write(&segment, torn).unwrap();
    let (mut wal, recovery) = open(dir.path());
    assert_eq!(payloads(&recovery), [1, 2]);
    assert!(recovery.torn_bytes > 0);
    assert_eq!(append(&mut wal, &[77]), 3);
    drop(wal);
    let (wal, recovery) = open(dir.path());
    assert_eq!(
        (payloads(&recovery), recovery.torn_bytes),
        (vec![1, 2, 77], 0)
    );
    drop(wal);

    // All sectors of the frame are on disk, and one bit of them is wrong.
    let mut damaged = whole;
    damaged[8_200] ^= 1;
    fs::write(&segment, damaged).unwrap();
    let error = refusal(dir.path());
    assert!(
        matches!(&error, WalError::Damaged { path, .. } if *path == segment),
        "{error}"
    );
}

#[test]
fn damage_before_the_last_frame_is_reported() {
    // The last frame of a segment that has a successor, and the first frame of a segment with two frames.
    for (segment, back) in [(0, 30), (1, 200), (1, 30)] {
        let (dir, segments) = log_of_ten();
        flip_from_end(&segments[segment], back);
        let error = refusal(dir.path());
        assert!(
            matches!(&error, WalError::Damaged { path, .. } if *path == segments[segment]),
            "{error}"
        );
        assert!(error.to_string().contains("restore"), "{error}");
    }
}

#[test]
fn a_damaged_header_and_a_missing_segment_are_reported() {
    let (dir, segments) = log_of_ten();
    let mut bytes = fs::read(&segments[1]).unwrap();
    bytes[20] ^= 1;
    fs::write(&segments[1], &bytes).unwrap();
    let error = refusal(dir.path());
    assert!(
        matches!(&error, WalError::Damaged { path, offset: 0 } if *path == segments[1]),
        "{error}"
    );
    fs::remove_file(&segments[1]).unwrap();
    let error = refusal(dir.path());
    assert!(
        matches!(&error, WalError::Missing { path } if *path == segments[1]),
        "{error}"
    );
}

#[test]
fn a_log_is_locked_against_a_second_process() {
    let dir = tempfile::tempdir().unwrap();
    let (_wal, _) = open(dir.path());
    let error = Wal::open(dir.path(), OPTIONS, b"second").unwrap_err();
    assert!(matches!(error, WalError::InUse { .. }), "{error}");
}

#[test]
fn acknowledged_frames_survive_a_kill() {
    if let Ok(dir) = env::var(VICTIM) {
        let (mut wal, _) = open(Path::new(&dir));
        loop {
            let number = wal.next_number();
            append(&mut wal, &number.to_le_bytes());
            println!("acknowledged {number}");
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let mut expected = 0;
    for _ in 0..5 {
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args([
                "--exact",
                "wal::acknowledged_frames_survive_a_kill",
                "--nocapture",
            ])
            .env(VICTIM, dir.path());
        let mut victim = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(victim.stdout.take().unwrap()).lines();
        // The test harness prints the test's name before the first line.
        let acknowledged = lines.filter_map(|line| {
            line.unwrap()
                .rsplit_once("acknowledged ")?
                .1
                .parse::<u64>()
                .ok()
        });
        expected = acknowledged.take(100).last().unwrap();
        victim.kill().unwrap();
        victim.wait().unwrap();
        let (_, recovery) = open(dir.path());
        assert!(recovery.frames.last().unwrap().number >= expected);
        for frame in &recovery.frames {
            assert_eq!(frame.payload, frame.number.to_le_bytes());
        }
    }
    assert!(expected >= 500);
}
