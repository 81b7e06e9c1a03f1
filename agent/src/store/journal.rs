//! Saves the records that the agent applies, so that the next agent can work without the store.
//!
//! ```text
//! feeds ─► direct peers ─► JournalWriter ─► reconciler
//!   ▲                           │
//!   └── if the store is silent ─┴─ the journal
//! ```
//!
//! - A change is written to the journal file before the reconciler receives it. The journal is thus
//!   never older than the BPF maps, and a restart cannot bring back an earlier policy. For the same
//!   reason, a journal that cannot be written is deleted.
//! - The journal is always complete. The initial listing goes to a temporary file, which replaces
//!   the previous journal once all key prefixes are read. The BPF maps do not change before that.
//! - The journal is stored next to the agent's socket, normally on a tmpfs, because the records
//!   include the TLS keys of Gateways. Like the BPF maps, it is valid until the node reboots.

mod file;

use std::collections::BTreeSet;
use std::future::pending;
use std::io;

use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_client::FeedEvent;
use landbridge_kvstore_schema::RecordSelection;
use tokio::sync::{mpsc, watch};
use tokio::task::block_in_place;
use tracing::warn;

pub(crate) use self::file::Journal;

use self::file::OpenJournal;
use super::feeds::{EVENT_QUEUE_LEN, PREFIXES, StoreEvent};

/// The journal entry with the latest record selection. No store prefix contains this key.
const RECORD_SELECTION_KEY: &str = "agent/record-selection";

/// The task that saves each store change to the journal file before passing it to the reconciler.
pub(crate) struct JournalWriter {
    journal: Journal,
    events: mpsc::Receiver<StoreEvent>,
    reconciler: mpsc::Sender<StoreEvent>,
    problem: watch::Sender<Option<Problem>>,
}

impl JournalWriter {
    /// Creates the journal writer and routes store events through it. `queue` leads to the
    /// reconciler before the call, and to the journal writer afterwards.
    pub(crate) fn insert(queue: &mut mpsc::Sender<StoreEvent>, journal: Journal) -> Self {
        let (sender, events) = mpsc::channel(EVENT_QUEUE_LEN);

        Self {
            journal,
            events,
            reconciler: std::mem::replace(queue, sender),
            problem: watch::Sender::default(),
        }
    }

    /// Returns a receiver for the problem that is reported if the journal file cannot be written.
    pub(crate) fn problem(&self) -> watch::Receiver<Option<Problem>> {
        self.problem.subscribe()
    }

    /// Saves store events to the journal file and forwards them to the reconciler, until the future
    /// is dropped.
    pub(crate) async fn run(mut self) -> anyhow::Result<()> {
        let mut file = block_in_place(|| self.journal.create_draft());
        let mut complete_feeds = BTreeSet::new();
        let mut batch = Vec::new();

        while self.events.recv_many(&mut batch, EVENT_QUEUE_LEN).await > 0 {
            complete_feeds.extend(batch.iter().filter_map(StoreEvent::completed_feed));
            let is_complete = complete_feeds.len() == PREFIXES.len();

            // Appending only copies to the page cache. That is much cheaper than the thread handover
            // of `block_in_place`.
            file = file.and_then(|file| save(file, &batch, is_complete));

            // After a write error, delete the journal only once all store prefixes are read. Until
            // then, the previous agent's journal is still valid and may be needed as a fallback.
            if is_complete && let Err(error) = &file {
                self.give_up(error);
            }

            for event in batch.drain(..) {
                if self.reconciler.send(event).await.is_err() {
                    // The reconciler has ended. Wait forever, so that the agent reports the
                    // reconciler's error.
                    return pending().await;
                }
            }
        }
        pending().await
    }

    /// Deletes the journal file after a write error, because it would become outdated, and reports
    /// the error once.
    fn give_up(&self, error: &io::Error) {
        if self.problem.borrow().is_some() {
            return;
        }
        block_in_place(|| self.journal.remove());

        let text = format!(
            "cannot save the records in {} ({error}), so the node would not fail over after an agent restart without the \
             store: free disk space there, then restart the agent",
            self.journal.path().display()
        );
        warn!(problem = text, "problem found");
        let problem = Problem::new(&checks::NODE_OBJECTS, text);
        self.problem.send_replace(Some(problem));
    }
}

impl Journal {
    /// Returns which optional records of other clusters the journal includes, if the journal says so.
    pub(super) fn record_selection(&self) -> Option<RecordSelection> {
        let records = self.read(RECORD_SELECTION_KEY).ok()??;
        RecordSelection::decode(records.get(RECORD_SELECTION_KEY)?).ok()
    }
}

fn save(
    mut file: OpenJournal,
    events: &[StoreEvent],
    is_complete: bool,
) -> io::Result<OpenJournal> {
    for event in events {
        if let Some(change) = event.change() {
            file.append(change.key, change.value)?;
        } else if let StoreEvent::Feed(_, FeedEvent::Selected { selection, .. }) = event {
            file.append(RECORD_SELECTION_KEY, Some(&selection.encode()))?;
        }
    }

    if is_complete {
        file.commit()?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio_util::task::AbortOnDropHandle;

    use super::*;

    /// The two ends of a running [`JournalWriter`].
    struct Pipeline {
        feeds: mpsc::Sender<StoreEvent>,
        reconciler: mpsc::Receiver<StoreEvent>,
        problem: watch::Receiver<Option<Problem>>,
        _task: AbortOnDropHandle<anyhow::Result<()>>,
    }

    impl Pipeline {
        fn start(journal: &Journal) -> Self {
            let (mut feeds, reconciler) = mpsc::channel(1);
            let writer = JournalWriter::insert(&mut feeds, journal.clone());

            Self {
                feeds,
                reconciler,
                problem: writer.problem(),
                _task: AbortOnDropHandle::new(tokio::spawn(writer.run())),
            }
        }

        async fn pass(&mut self, event: StoreEvent) {
            self.feeds.send(event).await.unwrap();
            self.reconciler.recv().await.unwrap();
        }

        async fn put(&mut self, key: &str) {
            let key = key.to_owned();
            let value = Vec::new();
            self.pass(StoreEvent::Saved { key, value }).await;
        }

        async fn complete(&mut self) {
            for feed in 0..PREFIXES.len() {
                self.pass(StoreEvent::Restored(feed)).await;
            }
        }
    }

    fn keys(journal: &Journal) -> Option<Vec<String>> {
        Some(journal.read("").unwrap()?.into_keys().collect())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_record_selection_belongs_to_the_records_that_are_saved() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::new(folder.path(), "a/a1");
        let selected = FeedEvent::Selected {
            selection: RecordSelection::default().into(),
            is_applied: true,
        };

        let mut first_agent = Pipeline::start(&journal);
        first_agent.pass(StoreEvent::Feed(0, selected)).await;
        first_agent.complete().await;
        assert_eq!(journal.record_selection(), Some(RecordSelection::default()));

        // This agent reads all records, as an older version does.
        let mut second_agent = Pipeline::start(&journal);
        second_agent.complete().await;
        assert_eq!(journal.record_selection(), None);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_journal_is_complete_and_current_or_does_not_exist() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::new(folder.path(), "a/a1");

        let mut first_agent = Pipeline::start(&journal);
        first_agent.put("listed").await;
        assert_eq!(keys(&journal), None);
        first_agent.complete().await;
        first_agent.put("watched").await;
        assert_eq!(keys(&journal).unwrap(), ["listed", "watched"]);

        let mut second_agent = Pipeline::start(&journal);
        second_agent.put("new").await;
        assert_eq!(keys(&journal).unwrap(), ["listed", "watched"]);
        second_agent.complete().await;
        assert_eq!(keys(&journal).unwrap(), ["new"]);

        // The third agent cannot create its draft.
        fs::create_dir(journal.draft_path()).unwrap();
        let mut third_agent = Pipeline::start(&journal);
        third_agent.put("unsaved").await;
        assert_eq!(keys(&journal).unwrap(), ["new"]);
        third_agent.complete().await;
        assert_eq!(keys(&journal), None);
        assert!(third_agent.problem.borrow().is_some());
    }
}
