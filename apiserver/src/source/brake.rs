//! Delays the removal of many objects at once: a directory may be half copied, and a list of the API incomplete.
//! `clusterctl prune` ends the delay.

use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, FeedEvent, KvClient};
use landbridge_kvstore_schema::{Area, LandbridgeKey, rfc3339};
use tokio::sync::watch;
use tracing::info;

/// How long missing objects are kept.
pub(crate) const HOLD_TIME: Duration = Duration::from_secs(30);
const MIN_OBJECTS: usize = 10;
/// A cluster has few nodes, and without their records none of their pods can be reached. To keep the record of a dead node for a
/// moment costs nothing: no traffic goes there. A single node is removed at once, as administrators do.
const MIN_NODES: usize = 2;
/// A replica that does not see the request within this time ignores it.
const REQUEST_TTL: Duration = Duration::from_secs(10);

/// Objects of one kind that are gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Removal {
    pub(crate) missing: usize,
    /// Number of objects before.
    pub(crate) known: usize,
    pub(crate) are_nodes: bool,
}

impl Removal {
    /// Whether it is suspicious: many objects, and more than a fifth of them.
    const fn is_of_many(&self) -> bool {
        let min = if self.are_nodes {
            MIN_NODES
        } else {
            MIN_OBJECTS
        };
        self.missing >= min && self.missing * 5 > self.known
    }
}

/// Holds missing objects back. Pure.
#[derive(Debug, Default)]
pub(crate) struct Brake {
    /// When many objects were first missing.
    since: Option<Instant>,
    /// Whether an administrator wants to remove them now.
    is_released: bool,
}

impl Brake {
    /// Returns whether to keep the missing objects for now.
    pub(crate) fn holds(
        &mut self,
        removals: impl IntoIterator<Item = Removal>,
        now: Instant,
    ) -> bool {
        if removals.into_iter().any(|removal| removal.is_of_many()) {
            let since = *self.since.get_or_insert(now);
            if !self.is_released && now.saturating_duration_since(since) < HOLD_TIME {
                return true;
            }
        }
        *self = Self::default();
        false
    }

    /// The result of the last call of [`Brake::holds`].
    pub(crate) const fn is_holding(&self) -> bool {
        self.since.is_some()
    }

    /// Ends the delay. Without missing objects, it does nothing.
    pub(crate) fn release(&mut self) {
        self.is_released = self.since.is_some();
    }
}

/// Increases with each request to remove missing objects at once.
pub(crate) type PruneRequests = watch::Sender<u64>;

fn prune_key() -> String {
    LandbridgeKey::new(Area::Lock, &["prune"])
        .expect("the segment is valid")
        .to_string()
}

/// Requests that all replicas remove missing objects at once.
pub(crate) async fn request_prune(store: &KvClient) -> Result<(), ClientError> {
    let lease = store.keep_lease(REQUEST_TTL).await?;
    store
        .put(
            &prune_key(),
            rfc3339(std::time::SystemTime::now()),
            Some(lease.id()),
        )
        .await?;
    Ok(())
}

/// Passes the requests of all replicas on, until the future is dropped.
pub(crate) async fn follow_prune_requests(
    store: KvClient,
    requests: PruneRequests,
) -> anyhow::Result<()> {
    let mut feed = store.feed(&prune_key());
    while let Some(event) = feed.next().await {
        match event {
            // The lease does not expire while the store is stopped.
            FeedEvent::Upsert(request) if is_recent(&request.value) => {
                info!("an administrator has confirmed that missing objects are deleted");
                requests.send_modify(|count| *count += 1);
            }
            FeedEvent::Interrupted { error } => {
                tracing::debug!(error = chain(&error), "cannot read requests to prune");
            }
            _ => {}
        }
    }
    std::future::pending().await
}

fn is_recent(time: &[u8]) -> bool {
    let time = str::from_utf8(time)
        .ok()
        .and_then(|time| time.parse::<Timestamp>().ok());
    time.is_some_and(|time| Timestamp::now().duration_since(time).unsigned_abs() < 2 * REQUEST_TTL)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers of missing and of known objects.
    fn objects(removals: &[(usize, usize)]) -> Vec<Removal> {
        let removal = |(missing, known): &(usize, usize)| Removal {
            missing: *missing,
            known: *known,
            are_nodes: false,
        };
        removals.iter().map(removal).collect()
    }

    #[test]
    fn only_a_mass_removal_is_held_and_only_for_a_while() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut brake = Brake::default();
        assert!(
            !brake.holds(objects(&[(9, 9), (20, 100)]), start),
            "few objects, or a small part of them"
        );
        assert!(brake.holds(objects(&[(0, 50), (21, 100)]), start));
        assert!(brake.holds(objects(&[(0, 50), (21, 100)]), after(29)));
        assert!(!brake.holds(objects(&[(0, 50), (21, 100)]), after(30)));
        // The next one is held as long.
        assert!(brake.holds(objects(&[(10, 10)]), after(31)));
        assert!(
            !brake.holds(objects(&[(0, 10)]), after(32)),
            "the objects are back"
        );
        assert!(brake.holds(objects(&[(10, 10)]), after(60)));
        assert!(brake.holds(objects(&[(10, 10)]), after(89)));
        brake.release();
        assert!(
            !brake.holds(objects(&[(10, 10)]), after(89)),
            "an administrator has confirmed it"
        );
        brake.release();
        assert!(
            brake.holds(objects(&[(10, 10)]), after(90)),
            "only removals that were held can be confirmed"
        );
    }

    #[test]
    fn two_missing_nodes_are_suspicious() {
        let holds = |missing, known| {
            let removal = Removal {
                missing,
                known,
                are_nodes: true,
            };
            Brake::default().holds([removal], Instant::now())
        };
        assert!(holds(4, 5) && holds(2, 2) && holds(21, 100));
        assert!(!holds(1, 1) && !holds(1, 5) && !holds(2, 10));
    }
}
