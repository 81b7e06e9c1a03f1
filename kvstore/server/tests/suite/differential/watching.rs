//! All watches of a sequence, at both stores.
//!
//! ```text
//! slot 0..n ─► WatchStream of ours and of etcd ─► messages by watch ─► Expected::check ◄─ journal
//! ```
//!
//! Invariants:
//! - All watches are up to date before an operation whose result depends on that: a compaction, a
//!   cancellation, a progress request.
//! - The journal has all events since the first revision. It comes from a watch of all keys on its own
//!   stream, and both stores have to send the same events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use landbridge_kvstore_server::grpc::proto::{etcdserverpb as pb, mvccpb};
use pb::watch_request::RequestUnion;
use tonic::transport::Channel;

use crate::differential::allowed::{Allowed, Differences};
use crate::differential::expected::{Expected, Tally, revision};
use crate::differential::operation::Revisions;
use crate::differential::stores::{Both, TIMEOUT};
use crate::differential::watch_stream::{Message, WatchStream};

/// Time after which a progress request is repeated.
///
/// etcd ignores the request while a watch of the stream is not synced yet. It syncs watches every 100 ms.
const RETRY_PROGRESS: Duration = Duration::from_millis(20);

/// A stream at both stores, with its watches.
struct Slot {
    streams: Both<WatchStream>,
    watches: BTreeMap<i64, Expected>,
    /// IDs of watches that a compaction ended. etcd does not release them completely.
    compacted: BTreeSet<i64>,
}

/// All streams, with their watches.
pub(crate) struct Watching {
    channels: Both<Channel>,
    slots: BTreeMap<usize, Slot>,
    journal_streams: Both<WatchStream>,
    journal: Vec<mvccpb::Event>,
    pub tally: Tally,
    pub differences: Differences,
}

fn only_revision(mut response: pb::WatchResponse) -> pb::WatchResponse {
    if let Some(header) = &mut response.header {
        *header = pb::ResponseHeader {
            revision: header.revision,
            ..Default::default()
        };
    }
    response
}

/// Compares two responses about a watch, except for the IDs and the term in the header.
fn same(
    of: &str,
    ours: pb::WatchResponse,
    etcd: pb::WatchResponse,
) -> Result<pb::WatchResponse, String> {
    let (ours, etcd) = (only_revision(ours), only_revision(etcd));
    if ours == etcd {
        Ok(etcd)
    } else {
        Err(format!("{of}:\n  ours {ours:?}\n  etcd {etcd:?}"))
    }
}

impl Watching {
    pub(crate) async fn open(channels: &Both<Channel>) -> Result<Self, String> {
        let mut journal_streams = Both {
            ours: WatchStream::open(&channels.ours),
            etcd: WatchStream::open(&channels.etcd),
        };
        for (_, watch_stream) in journal_streams.each() {
            let all = Bytes::from_static(b"\0");
            watch_stream
                .create(pb::WatchCreateRequest {
                    key: all.clone(),
                    range_end: all,
                    prev_kv: true,
                    ..Default::default()
                })
                .await?;
        }
        Ok(Self {
            channels: channels.clone(),
            slots: BTreeMap::new(),
            journal_streams,
            journal: Vec::new(),
            tally: Tally::default(),
            differences: Differences::new(),
        })
    }

    /// Reads the journal of both stores up to the current revision, and compares them.
    async fn read_journal(&mut self, now: i64) -> Result<(), String> {
        let mut read = Both {
            ours: Vec::new(),
            etcd: Vec::new(),
        };
        for ((name, watch_stream), (_, read)) in
            self.journal_streams.each().into_iter().zip(read.each())
        {
            let mut last = self.journal.last().map_or(1, revision);
            while last < now {
                let messages = watch_stream.take(0, 1, false).await;
                for message in messages.map_err(|error| format!("{name}, journal: {error}"))? {
                    let Message::Events { events, .. } = message else {
                        return Err(format!("{name}, journal: {message:?}"));
                    };
                    read.extend(events);
                }
                last = read.last().map_or(last, revision);
            }
        }
        if read.ours != read.etcd {
            let at = read
                .ours
                .iter()
                .zip(&read.etcd)
                .position(|(ours, etcd)| ours != etcd);
            let at = at.unwrap_or(read.ours.len().min(read.etcd.len()));
            return Err(format!(
                "journal:\n  ours {:?}\n  etcd {:?}",
                read.ours.get(at),
                read.etcd.get(at)
            ));
        }
        self.journal.append(&mut read.etcd);
        Ok(())
    }

    /// Waits until all watches are up to date, and checks their messages.
    pub(crate) async fn sync(&mut self, revisions: Revisions) -> Result<(), String> {
        self.read_journal(revisions.now).await?;
        for (number, slot) in &mut self.slots {
            for (id, mut watch) in std::mem::take(&mut slot.watches) {
                let of = |request: &pb::WatchCreateRequest| {
                    format!("stream {number}, watch {id} ({request:?})")
                };
                let expected = watch.events(&self.journal, revisions.compacted);
                let mut ends = Both {
                    ours: None,
                    etcd: None,
                };
                for ((name, watch_stream), (_, end)) in
                    slot.streams.each().into_iter().zip(ends.each())
                {
                    let messages = watch_stream
                        .take(id, expected.len(), watch.is_compacted)
                        .await;
                    *end = messages
                        .and_then(|messages| watch.check(&expected, messages, &mut self.tally))
                        .map_err(|error| format!("{}, {name}: {error}", of(&watch.request)))?;
                }
                match (ends.ours, ends.etcd) {
                    (None, None) => {
                        watch.seen = self.journal.len();
                        slot.watches.insert(id, watch);
                    }
                    (Some(ours), Some(etcd)) if watch.is_compacted => {
                        drop(same(&of(&watch.request), ours, etcd)?);
                    }
                    ends => return Err(format!("{} ended: {ends:?}", of(&watch.request))),
                }
            }
        }
        Ok(())
    }

    /// Waits until all watches are synced, also those without events. A compaction would end the others.
    ///
    /// etcd syncs all unsynced watches together. So when a new watch from a past revision is synced, all
    /// others are, too. On a slow machine, watches that started later can also become unsynced, if etcd could
    /// not send their events at once.
    pub(crate) async fn settle(&mut self, revisions: Revisions) -> Result<(), String> {
        self.sync(revisions).await?;
        if revisions.now == 1 {
            return Ok(());
        }
        let all = Bytes::from_static(b"\0");
        let request = pb::WatchCreateRequest {
            key: all.clone(),
            range_end: all,
            start_revision: revisions.now,
            ..Default::default()
        };
        for (_, watch_stream) in self.journal_streams.each() {
            let watch_id = watch_stream.create(request.clone()).await?.watch_id;
            watch_stream.take(watch_id, 1, false).await?;
            watch_stream
                .send(RequestUnion::CancelRequest(pb::WatchCancelRequest {
                    watch_id,
                }))
                .await;
            watch_stream.take(watch_id, 0, true).await?;
        }
        Ok(())
    }

    pub(crate) async fn create(
        &mut self,
        stream: usize,
        mut request: pb::WatchCreateRequest,
        revisions: Revisions,
    ) -> Result<pb::WatchResponse, String> {
        if request.start_revision < 0 {
            return self.create_before_the_beginning(request).await;
        }
        // So that `partition_point` below skips all events before the start.
        self.read_journal(revisions.now).await?;
        let channels = &self.channels;
        let slot = self.slots.entry(stream).or_insert_with(|| Slot {
            streams: Both {
                ours: WatchStream::open(&channels.ours),
                etcd: WatchStream::open(&channels.etcd),
            },
            watches: BTreeMap::new(),
            compacted: BTreeSet::new(),
        });
        let past = request.start_revision != 0;
        let is_compacted = past && request.start_revision < revisions.compacted;
        // Do not request the ID of a watch that a compaction ends: etcd does not reuse it.
        if request.watch_id != 0 && (is_compacted || slot.compacted.contains(&request.watch_id)) {
            *self
                .differences
                .entry(Allowed::EndedByCompaction)
                .or_default() += 1;
            request.watch_id = 0;
        }
        let Both { ours, etcd } = &mut slot.streams;
        let (ours, etcd) = tokio::join!(ours.create(request.clone()), etcd.create(request.clone()));
        let ours = ours.map_err(|error| format!("ours: {error}"))?;
        let created = same(
            "created",
            ours,
            etcd.map_err(|error| format!("etcd: {error}"))?,
        )?;
        if !created.canceled {
            let start = if past {
                request.start_revision
            } else {
                revisions.now + 1
            };
            if is_compacted {
                slot.compacted.insert(created.watch_id);
            }
            let seen = self
                .journal
                .partition_point(|event| revision(event) < start);
            slot.watches.insert(
                created.watch_id,
                Expected {
                    request,
                    start,
                    is_compacted,
                    seen,
                },
            );
        }
        Ok(created)
    }

    /// Creates a watch with a negative start revision, on a new stream.
    ///
    /// etcd creates such a watch for a moment. On a shared stream, it would use up an ID.
    async fn create_before_the_beginning(
        &mut self,
        request: pb::WatchCreateRequest,
    ) -> Result<pb::WatchResponse, String> {
        let (mut ours, mut etcd) = (
            WatchStream::open(&self.channels.ours),
            WatchStream::open(&self.channels.etcd),
        );
        let etcd = etcd.create(request.clone()).await?;
        let ours = ours.create(request.clone()).await?;
        let is_refused = ours.canceled
            && ours.watch_id == -1
            && ours.cancel_reason.contains("has been compacted");
        // Both refuse an empty range, or an ID that is in use.
        if !etcd.canceled && !is_refused {
            return Err(format!("{request:?}:\n  ours {ours:?}\n  etcd {etcd:?}"));
        }
        *self
            .differences
            .entry(Allowed::BeforeTheBeginning)
            .or_default() += 1;
        Ok(ours)
    }

    /// Cancels a watch. Returns whether it existed.
    pub(crate) async fn cancel(
        &mut self,
        stream: usize,
        id: i64,
        revisions: Revisions,
    ) -> Result<bool, String> {
        self.sync(revisions).await?;
        let Some(slot) = self.slots.get_mut(&stream) else {
            return Ok(false);
        };
        if slot.compacted.contains(&id) {
            *self
                .differences
                .entry(Allowed::EndedByCompaction)
                .or_default() += 1;
            return Ok(false);
        }
        let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id });
        for (_, watch_stream) in slot.streams.each() {
            watch_stream.send(cancel.clone()).await;
        }
        let Some(watch) = slot.watches.remove(&id) else {
            return Ok(false);
        };
        let mut ends = Both {
            ours: None,
            etcd: None,
        };
        for ((name, watch_stream), (_, end)) in slot.streams.each().into_iter().zip(ends.each()) {
            let messages = watch_stream.take(id, 0, true).await;
            *end = messages
                .and_then(|messages| watch.check(&[], messages, &mut self.tally))
                .map_err(|error| format!("stream {stream}, watch {id}, {name}: {error}"))?;
        }
        if let (Some(ours), Some(etcd)) = (ends.ours, ends.etcd) {
            same("cancelled", ours, etcd)?;
        }
        Ok(true)
    }

    /// Sends a progress request. Returns whether both stores had to answer it.
    pub(crate) async fn request_progress(
        &mut self,
        stream: usize,
        revisions: Revisions,
    ) -> Result<bool, String> {
        self.sync(revisions).await?;
        let Some(slot) = self.slots.get_mut(&stream) else {
            return Ok(false);
        };
        let answers = slot.compacted.is_empty()
            && !slot.watches.is_empty()
            && slot
                .watches
                .values()
                .all(|watch| watch.start <= revisions.now);
        for (name, watch_stream) in slot.streams.each() {
            let failed = |what: &str| format!("stream {stream}, progress, {name}: {what}");
            watch_stream.progress.clear();
            let sent = Instant::now();
            // Responses to earlier requests may still arrive.
            while !watch_stream.progress.contains(&revisions.now) {
                watch_stream
                    .send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
                    .await;
                if !answers {
                    *self.differences.entry(Allowed::SilentProgress).or_default() += 1;
                    break;
                }
                watch_stream
                    .wait_for_progress(RETRY_PROGRESS)
                    .await
                    .map_err(|error| failed(&error))?;
                if sent.elapsed() > TIMEOUT {
                    return Err(failed(&format!(
                        "got only responses with revisions {:?}",
                        watch_stream.progress
                    )));
                }
            }
            if watch_stream
                .progress
                .iter()
                .any(|revision| *revision > revisions.now)
            {
                return Err(failed(&format!(
                    "got a response from the future, revisions {:?}",
                    watch_stream.progress
                )));
            }
        }
        Ok(answers)
    }

    /// Closes a stream. Returns whether it existed.
    pub(crate) async fn close(
        &mut self,
        stream: usize,
        revisions: Revisions,
    ) -> Result<bool, String> {
        self.sync(revisions).await?;
        Ok(self.slots.remove(&stream).is_some())
    }
}
