//! Copies single records of a peer: what it takes out of service, and the labels that its policies need.
//!
//! ```text
//! peer's store: landbridge/shared/drains        ──► admission ──► landbridge/local/peer-drains/<peer>
//!               landbridge/shared/wanted-labels ──► admission ──► landbridge/local/peer-wanted-labels/<peer>
//! ```
//!
//! While the peer's store does not respond, the copy stays as it is.

use std::time::Duration;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, FeedEvent, KvClient};
use landbridge_kvstore_schema::{ClusterName, Drains, WantedLabels};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::warn;

use super::admission::{admit_drains, admit_wanted_labels};
use super::pace::Pace;
use super::state::PeerState;

/// Pause after a failed write, and before a new attempt to read a peer with too many keys.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Wanted labels are not urgent, so their watch is seldom asked for its progress.
const LABELS_PROGRESS_INTERVAL: Duration = Duration::from_mins(2);
/// The feed reads one key, and others that begin with its name.
const MAX_KEYS: usize = 100;

#[derive(Clone, Copy, Debug)]
enum Record {
    Drains,
    WantedLabels,
}

/// Copies the records of one peer.
pub(super) struct RecordCopier {
    pub peer: ClusterName,
    pub local_store: KvClient,
    pub peer_store: KvClient,
    /// Whether this replica writes the copies, because it holds the publisher lock.
    pub may_write: watch::Receiver<bool>,
    pub state: watch::Sender<PeerState>,
    pub pace: Pace,
}

impl RecordCopier {
    /// Runs until the future is dropped.
    pub(super) async fn run(self) {
        tokio::join!(self.keep_following(Record::Drains), self.keep_following(Record::WantedLabels));
    }

    async fn keep_following(&self, record: Record) {
        loop {
            self.follow(record).await;
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Copies changes until the feed ends.
    async fn follow(&self, kind: Record) {
        let key = match kind {
            Record::Drains => Drains::key().to_string(),
            Record::WantedLabels => WantedLabels::key().to_string(),
        };
        let silence = match kind {
            Record::Drains => self.pace.progress_interval(),
            Record::WantedLabels => LABELS_PROGRESS_INTERVAL,
        };
        let mut feed = self.peer_store.quiet_feed(&key, MAX_KEYS, silence);
        let mut may_write = self.may_write.clone();
        let mut retries = interval(RETRY_INTERVAL);
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut published, mut is_known, mut is_copied) = (None, false, false);
        loop {
            tokio::select! {
                event = feed.next() => match event {
                    Some(FeedEvent::Upsert(record)) if record.key == key => {
                        (published, is_copied) = (Some(record.value), false);
                    }
                    Some(FeedEvent::Delete { key: deleted, .. }) if deleted == key => {
                        (published, is_copied) = (None, false);
                    }
                    Some(FeedEvent::Synced { .. }) => is_known = true,
                    Some(_) => continue,
                    None => return,
                },
                changed = may_write.changed() => {
                    if changed.is_err() { return }
                    is_copied = false;
                }
                _ = retries.tick(), if !is_copied => {}
            }
            if is_known && !is_copied && *may_write.borrow_and_update() {
                match self.copy(kind, published.as_deref()).await {
                    Ok(()) => is_copied = true,
                    Err(error) => {
                        warn!(cluster = %self.peer, key, error = chain(&error), "cannot copy a record of a peer");
                        retries.reset();
                    }
                }
            }
        }
    }

    async fn copy(&self, kind: Record, published: Option<&[u8]>) -> Result<(), ClientError> {
        let (key, admitted) = match kind {
            Record::Drains => {
                let admitted = published.map(admit_drains).transpose();
                let refusal = admitted.as_ref().err().map(ToString::to_string);
                self.state.send_if_modified(|state| {
                    let is_changed = state.refused_drains != refusal;
                    state.refused_drains.clone_from(&refusal);
                    is_changed
                });
                (Drains::copy_key(&self.peer), admitted)
            }
            // The agents of the peer report labels that they do not get.
            Record::WantedLabels => {
                (WantedLabels::copy_key(&self.peer), published.map(admit_wanted_labels).transpose())
            }
        };
        let key = key.to_string();
        let copied = self.local_store.get(&key).await?;
        match admitted {
            Ok(Some(value)) if copied.as_ref().is_none_or(|copied| *copied.value != *value) => {
                self.local_store.put(&key, value, None).await.map(drop)
            }
            Ok(None) if copied.is_some() => self.local_store.delete(&key).await.map(drop),
            // The last valid record stays.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
