//! Keys with a lease that a background task keeps in the store.
//!
//! ```text
//! desired ──┐
//!           ├─► plan: missing writes ─► store, with the lease ──┐
//! feed ─────┘   (pure)                                          │
//!   ▲───────────── actual keys, from all clients ──────────────┘
//! ```
//!
//! Invariants:
//! - Missing keys are found by watching the store, not inferred from earlier writes. Keys are thus
//!   restored after another client deletes them, the lease expires, or the store is replaced.
//! - Changes that other clients make to these keys are overwritten at most once a second.

mod plan;

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, debug_span, info, warn};

use self::plan::Actual;
use crate::backoff::delay;
use crate::client::KvClient;
use crate::error::ClientError;
use crate::feed::Feed;
use crate::lease::LeaseKeeper;

/// Minimum time between writes that restore leased keys after another client has changed them.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// A set of keys under a prefix, see [`KvClient::leased_keys`]. Dropping it stops its task, and the keys
/// expire with their lease.
#[derive(Debug)]
pub struct LeasedKeys {
    prefix: String,
    desired: watch::Sender<Desired>,
    synced: watch::Receiver<Option<u64>>,
    stop: CancellationToken,
    task: AbortOnDropHandle<Result<(), ClientError>>,
}

/// The leased keys and values that the caller wants the store to contain.
#[derive(Clone, Debug, Default)]
struct Desired {
    /// A counter that increases each time the caller sets or removes a key.
    version: u64,
    keys: BTreeMap<String, Vec<u8>>,
}

impl LeasedKeys {
    /// Spawns the task that maintains leased keys under `prefix`, starting with no keys.
    pub(crate) fn start(client: KvClient, prefix: &str, ttl: Duration) -> Self {
        // One channel sends the desired keys to the task, and the other reports back which version
        // of those keys the store matches.
        let (desired, changes) = watch::channel(Desired::default());
        let (synced_out, synced) = watch::channel(None);
        let stop = CancellationToken::new();

        let feed = client.feed(prefix);
        let rng = client.requests().connections.fork_rng();
        let actual = Actual::default();
        let keeper = Keeper {
            client,
            feed,
            rng,
            ttl,
            changes,
            synced_out,
            actual,
            lease: None,
            failures: 0,
        };

        let task = keeper
            .run(stop.clone())
            .instrument(debug_span!("leased keys", prefix));
        let task = AbortOnDropHandle::new(tokio::spawn(task));
        Self {
            prefix: prefix.to_owned(),
            desired,
            synced,
            stop,
            task,
        }
    }

    /// Sets the key `<prefix><name>`.
    pub fn set(&self, name: &str, value: impl Into<Vec<u8>>) {
        let key = format!("{}{name}", self.prefix);
        self.change(|keys| drop(keys.insert(key, value.into())));
    }

    /// Deletes the key `<prefix><name>` if this instance has set it.
    pub fn remove(&self, name: &str) {
        let key = format!("{}{name}", self.prefix);
        self.change(|keys| drop(keys.remove(&key)));
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Vec<u8>>)) {
        self.desired.send_modify(|desired| {
            desired.version += 1;
            change(&mut desired.keys);
        });
    }

    /// Waits until the store has all keys that were set before this call, and none that were removed. Cancel
    /// safe.
    pub async fn synced(&mut self) {
        let version = self.desired.borrow().version;
        // Ignore a closed channel: the background task only drops its end at runtime shutdown.
        let _ = self
            .synced
            .wait_for(|synced| synced.is_some_and(|synced| synced >= version))
            .await;
    }

    /// Deletes all keys at one revision, by revoking their lease.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not confirm it. Then the keys expire with their lease.
    pub async fn withdraw(self) -> Result<(), ClientError> {
        self.stop.cancel();
        // A join error means that the task has already ended or the runtime is shutting down.
        self.task.await.unwrap_or(Ok(()))
    }
}

/// The background task that writes the leased keys and restores them when they go missing.
struct Keeper {
    client: KvClient,
    feed: Feed,
    rng: Rng,
    ttl: Duration,
    changes: watch::Receiver<Desired>,
    /// Publishes the version of the desired key set that the store matches, or `None` while the
    /// store does not match it.
    synced_out: watch::Sender<Option<u64>>,
    actual: Actual,
    lease: Option<LeaseKeeper>,
    failures: u32,
}

impl Keeper {
    /// Keeps the store in sync with the desired keys until `stop` is canceled, then revokes the
    /// lease.
    ///
    /// # Errors
    /// [`ClientError`] if the lease cannot be revoked at the end.
    async fn run(mut self, stop: CancellationToken) -> Result<(), ClientError> {
        // After each write, further writes are delayed by the repair rate limit or by the backoff.
        let mut next_write_time = Instant::now();
        // A change to the desired keys or a lost lease is urgent: the write bypasses the repair
        // rate limit, but not the backoff after a failure.
        let mut is_urgent = true;

        loop {
            let desired = self.changes.borrow_and_update().clone();
            let needs_write = self.update_sync_status(&desired);
            let skips_delay = is_urgent && self.failures == 0;
            if needs_write && (skips_delay || Instant::now() >= next_write_time) {
                let pause = match self.write(&desired).await {
                    Ok(()) => REPAIR_INTERVAL,
                    Err(error) => self.record_failure(&error),
                };
                next_write_time = Instant::now() + pause;
            }
            is_urgent = false;

            // Wait until the desired or stored keys change, or until a delayed write is due.
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                changed = self.changes.changed() => match changed {
                    Ok(()) => is_urgent = true,
                    Err(_) => break,
                },
                () = lost(&mut self.lease) => {
                    self.lease = None;
                    is_urgent = true;
                }
                event = self.feed.next() => match event {
                    Some(event) => self.actual.apply(event),
                    None => return Ok(()),
                },
                () = sleep_until(next_write_time), if needs_write => {}
            }
        }

        match self.lease.take() {
            Some(lease) => lease.revoke().await,
            None => Ok(()),
        }
    }

    /// Publishes whether the store matches `desired`, and returns whether a write is needed. Does
    /// nothing until the initial list is complete.
    fn update_sync_status(&self, desired: &Desired) -> bool {
        if !self.actual.is_complete {
            return false;
        }

        let lease = self.lease.as_ref().map(LeaseKeeper::id);
        let is_synced = self.actual.plan(&desired.keys, lease).is_empty();
        self.synced_out
            .send_replace(is_synced.then_some(desired.version));
        !is_synced
    }

    /// Counts a failed write and returns the backoff. Only the first failure in a row is logged.
    fn record_failure(&mut self, error: &ClientError) -> Duration {
        if self.failures == 0 {
            warn!(
                error = error as &dyn std::error::Error,
                "writing leased keys failed, will retry"
            );
        }
        self.failures = self.failures.saturating_add(1);
        delay(self.failures, self.rng.f64())
    }

    /// Writes the missing keys, with a new lease if necessary.
    async fn write(&mut self, desired: &Desired) -> Result<(), ClientError> {
        let lease = match &self.lease {
            Some(lease) => lease.id(),
            None => self
                .lease
                .insert(self.client.keep_lease(self.ttl).await?)
                .id(),
        };

        let writes = self.actual.plan(&desired.keys, Some(lease));
        let count = writes.len();
        let result = self.client.apply_with_lease(writes, lease).await;
        if matches!(result, Err(ClientError::LeaseNotFound { .. })) {
            self.lease = None;
        }
        result?;

        self.actual.note_written(desired.keys.keys());
        if std::mem::take(&mut self.failures) > 0 {
            info!(writes = count, "leased keys are written again");
        }
        Ok(())
    }
}

/// Waits until the lease is lost. Without a lease, waits forever.
async fn lost(lease: &mut Option<LeaseKeeper>) {
    match lease {
        Some(lease) => lease.lost().await,
        None => std::future::pending().await,
    }
}
