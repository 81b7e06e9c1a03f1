//! Detects a store that continues after a long pause, or from an old copy of its files.
//!
//! Agents and peers may have seen later changes than an old copy contains. They resume their
//! watches at the last revision that they saw, and would miss new writes with a lower revision. So
//! the store skips more revisions than it can have lost.

use std::time::{Duration, SystemTime};

use anyhow::Context;
use k8s_openapi::jiff::Timestamp;
use landbridge_kvstore_schema::HEARTBEAT;
use landbridge_kvstore_server::engine::{Command, Engine};
use landbridge_kvstore_store::{KeyRange, RangeRequest};
use tracing::info;

/// The longest store downtime after which clients may resume their watches without listing all keys
/// again. Downtime is measured from the last heartbeat, which is written every 30 seconds.
const LONGEST_PAUSE: Duration = Duration::from_mins(1);
/// An upper bound on the store's write rate, used to estimate how many revisions an old copy of the
/// store may be missing.
const REVISIONS_PER_SECOND: i64 = 100_000;

/// Returns whether the store's last heartbeat is so old that the store may have been restored from
/// an outdated copy. In that case, the Raft leader jumps to a revision that no client can have
/// seen, which forces clients to relist.
pub(super) async fn skip_lost_revisions(engine: &Engine, now: SystemTime) -> anyhow::Result<bool> {
    let key = KeyRange::Single(HEARTBEAT.as_bytes().into());
    let heartbeat = engine
        .read(|store| store.range(&RangeRequest::new(key)))
        .context("cannot read the store")?;
    let heartbeat = heartbeat
        .kvs
        .first()
        .and_then(|heartbeat| str::from_utf8(heartbeat.value()).ok()?.parse().ok());

    let revision = engine.read(landbridge_kvstore_store::Store::revision);
    let Some(to) = heartbeat.and_then(|heartbeat| first_unused_revision(revision, heartbeat, now))
    else {
        return Ok(false);
    };
    if !engine.status().is_leader {
        return Ok(true);
    }

    engine
        .propose(Command::SkipRevisions { to })
        .await?
        .outcome?;
    info!(
        revision,
        to,
        "the store was down for a long time or restored from an old copy; its clients will relist all records"
    );
    Ok(true)
}

/// Returns a revision higher than any that the store can have reached since its last `heartbeat`.
/// Returns `None` if the heartbeat is so recent that no revisions need to be skipped.
fn first_unused_revision(revision: i64, heartbeat: Timestamp, now: SystemTime) -> Option<i64> {
    // Estimate the store's downtime as the absolute difference between now and its last heartbeat.
    // A heartbeat in the future means that the clock was or is wrong, so downtime cannot be ruled
    // out.
    let pause = Timestamp::try_from(now)
        .ok()?
        .duration_since(heartbeat)
        .unsigned_abs();
    let seconds = i64::try_from(pause.as_secs()).ok()?;
    (pause > LONGEST_PAUSE)
        .then(|| revision.saturating_add(seconds.saturating_mul(REVISIONS_PER_SECOND)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_skips_revisions_only_after_a_long_pause() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_790_000_000);
        let to = |heartbeat: i64| {
            first_unused_revision(
                7,
                Timestamp::from_second(1_790_000_000 + heartbeat).unwrap(),
                now,
            )
        };
        assert_eq!([to(0), to(-60), to(60)], [None; 3]);
        assert_eq!(to(-3_600), Some(360_000_007));
        assert_eq!(to(3_600), Some(360_000_007), "the clock was set back");
    }
}
