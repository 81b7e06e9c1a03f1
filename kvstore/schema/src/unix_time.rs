//! Converts times to the Unix timestamps that records and API messages contain.
//!
//! A time before 1970 becomes 0, and a timestamp that is too large becomes [`i64::MAX`].

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the whole seconds between the Unix epoch and `time`.
pub fn unix_seconds(time: SystemTime) -> i64 {
    i64::try_from(since_epoch(time).as_secs()).unwrap_or(i64::MAX)
}

/// Returns the whole milliseconds between the Unix epoch and `time`.
pub fn unix_millis(time: SystemTime) -> i64 {
    i64::try_from(since_epoch(time).as_millis()).unwrap_or(i64::MAX)
}

/// Returns the whole microseconds between the Unix epoch and `time`.
pub fn unix_micros(time: SystemTime) -> i64 {
    i64::try_from(since_epoch(time).as_micros()).unwrap_or(i64::MAX)
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
