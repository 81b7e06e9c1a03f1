//! Rebuilds the Raft log at startup by replaying the frames of the write-ahead log. A frame is the
//! data of one write.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::memory::Slot;
use super::writer::{Frame, NextFrame};
use super::{LogContext, MemoryLog, SharedLog, Writer};
use crate::engine::codec::{DecodeError, Durable, Record, decode_frame, decode_prologue};
use crate::engine::identity::Identity;
use crate::engine::types::Payload;
use crate::wal::{FrameLocation, Wal};

/// Why the intact frames of the write-ahead log do not form a valid Raft log.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::engine) enum ReplayError {
    #[error("the beginning of its oldest segment cannot be read")]
    Prologue(#[source] DecodeError),
    #[error("frame {number} cannot be read")]
    Frame { number: u64, source: DecodeError },
    #[error("entry {index} is missing")]
    Gap { index: u64 },
}

#[derive(Debug)]
pub(in crate::engine) struct Replayed {
    pub(in crate::engine) identity: Identity,
    pub(in crate::engine) log: MemoryLog,
    durable: Durable,
    frames: VecDeque<Frame>,
}

/// Replays the frames of the write-ahead log one by one, so that they are never all in memory. An
/// entry's payload is dropped if its location on disk is known.
#[derive(Debug, Default)]
pub(in crate::engine) struct Replay {
    /// The latest Raft vote, last purged log entry and commit index found in the write-ahead log.
    durable: Durable,
    entries: BTreeMap<u64, (Slot, Option<Payload>)>,
    frames: VecDeque<Frame>,
    /// The first error in decoding the write-ahead log. Once it is set, the rest of the log is ignored.
    error: Option<ReplayError>,
}

impl Replay {
    /// Decodes the next frame of the write-ahead log, and applies its records to the Raft log that
    /// is being rebuilt. [`Self::finish`] reports decoding errors.
    ///
    /// The caller must pass a disk location either for all frames or for none.
    pub(in crate::engine) fn frame(
        &mut self,
        number: u64,
        payload: &[u8],
        location: Option<&FrameLocation>,
    ) {
        if self.error.is_some() {
            return;
        }
        let records = match decode_frame(payload) {
            Ok(records) => records,
            Err(source) => {
                self.error = Some(ReplayError::Frame { number, source });
                return;
            }
        };

        let mut last_index = None;
        for record in records {
            match record {
                Record::Vote(vote) => self.durable.vote = Some(vote),
                Record::Entry(entry) => {
                    last_index = last_index.max(Some(entry.log_id.index));
                    let slot = Slot::new(&entry, location.cloned());
                    // Keep the payload in memory only if it cannot be read back from disk.
                    let payload = location.is_none().then_some(entry.payload);
                    self.entries.insert(entry.log_id.index, (slot, payload));
                }
                Record::TruncateAfter(last) => {
                    let first_removed_index = last.map_or(0, |last| last.index.saturating_add(1));
                    self.entries.split_off(&first_removed_index);
                }
                Record::Purged(purged) => {
                    self.durable.purged = Some(purged);
                    self.entries = self.entries.split_off(&purged.index.saturating_add(1));
                }
                Record::Committed(committed) => self.durable.committed = Some(committed),
            }
        }

        // Remember the highest Raft log index in this frame, which tells the log writer when the
        // frame can be deleted.
        self.frames.push_back(Frame {
            number,
            last_index,
            bytes: payload.len() as u64,
        });
    }

    /// Finishes the replay and returns the Raft log. `prologue` is the state that is stored at the
    /// start of the oldest segment file.
    pub(in crate::engine) fn finish(self, prologue: &[u8]) -> Result<Replayed, ReplayError> {
        let (identity, prologue_state) =
            decode_prologue(prologue).map_err(ReplayError::Prologue)?;
        let Self {
            durable: frame_state,
            mut entries,
            frames,
            error,
        } = self;
        if let Some(error) = error {
            return Err(error);
        }

        // Prefer the Raft state from the replayed records, which is newer than the state at the
        // start of the oldest segment file.
        let durable = Durable {
            vote: frame_state.vote.or(prologue_state.vote),
            purged: frame_state.purged.or(prologue_state.purged),
            committed: frame_state.committed.or(prologue_state.committed),
        };

        // The remaining entries must continue without a gap after the last purged entry.
        let first_index = durable
            .purged
            .map_or(0, |purged| purged.index.saturating_add(1));
        let entries = entries.split_off(&first_index);
        if let Some((index, _)) = (first_index..)
            .zip(entries.keys())
            .find(|(expected_index, actual_index)| expected_index != *actual_index)
        {
            return Err(ReplayError::Gap { index });
        }

        let mut log = MemoryLog::new(durable.purged, entries.into_values());
        log.vote = durable.vote;
        log.committed = durable.committed;
        Ok(Replayed {
            identity,
            log,
            durable,
            frames,
        })
    }
}

impl Replayed {
    /// Splits the replayed log into the in-memory log and the initial state of the log writer.
    pub(in crate::engine) fn into_parts(self) -> (MemoryLog, WriterState) {
        let last_index = self.log.last_log_id().map(|last| last.index);
        let Self {
            identity,
            log,
            durable,
            frames,
        } = self;
        (
            log,
            WriterState {
                identity,
                durable,
                frames,
                last_index,
            },
        )
    }
}

/// The state recovered at startup that the log writer needs to append to the existing Raft log.
#[derive(Debug)]
pub(in crate::engine) struct WriterState {
    identity: Identity,
    durable: Durable,
    frames: VecDeque<Frame>,
    last_index: Option<u64>,
}

impl WriterState {
    pub(in crate::engine) fn writer(self, wal: Wal, log: SharedLog, context: LogContext) -> Writer {
        let needed_bytes = self.frames.iter().map(|frame| frame.bytes).sum();
        Writer {
            wal,
            identity: self.identity,
            written: self.durable,
            last_index: self.last_index,
            frames: self.frames,
            next: NextFrame::default(),
            log,
            context,
            needed_bytes: Arc::new(AtomicU64::new(needed_bytes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::codec::{encode_prologue, encode_record};
    use crate::engine::types::{Entry, LogId, Vote};

    const IDENTITY: Identity = Identity {
        cluster_id: 7,
        member_id: 8,
        alone: true,
    };

    fn id(term: u64, index: u64) -> LogId {
        LogId::new_term_index(term, index)
    }

    fn entry(term: u64, index: u64) -> Record {
        Record::Entry(Entry {
            log_id: id(term, index),
            payload: Payload::Blank,
        })
    }

    fn replayed(durable: &Durable, frames: &[&[Record]]) -> Result<Replayed, ReplayError> {
        let mut replay = Replay::default();
        for (number, records) in (5..).zip(frames) {
            let mut payload = Vec::new();
            for record in *records {
                encode_record(record, &mut payload);
            }
            replay.frame(number, &payload, None);
        }
        replay.finish(&encode_prologue(IDENTITY, durable))
    }

    #[test]
    fn later_records_override_earlier_ones() {
        let before = Durable {
            vote: Some(Vote::new_committed(1, 8)),
            ..Durable::default()
        };
        let recovered = replayed(
            &before,
            &[
                &[entry(1, 0), entry(1, 1), entry(1, 2)],
                &[
                    Record::Vote(Vote::new(2, 9)),
                    Record::TruncateAfter(Some(id(1, 0))),
                ],
                &[entry(2, 1), Record::Committed(id(1, 0))],
            ],
        );
        let recovered = recovered.unwrap();
        let log_ids: Vec<LogId> = recovered.log.sizes(..).map(|(log_id, _)| log_id).collect();
        assert_eq!(
            (recovered.identity, log_ids),
            (IDENTITY, vec![id(1, 0), id(2, 1)])
        );
        assert_eq!(recovered.log.vote, Some(Vote::new(2, 9)));
        assert_eq!(recovered.log.committed, Some(id(1, 0)));
    }

    #[test]
    fn segments_may_be_released_before_their_purge_is_replayed() {
        // Entries 0 to 4 were in released segments. 5 and 6 share a frame, and only 5 is purged.
        let recovered = replayed(
            &Durable::default(),
            &[
                &[entry(1, 5), entry(1, 6)],
                &[entry(1, 7)],
                &[Record::Purged(id(1, 5))],
            ],
        );
        let recovered = recovered.unwrap();
        let indices: Vec<u64> = recovered
            .log
            .sizes(..)
            .map(|(log_id, _)| log_id.index)
            .collect();
        assert_eq!(indices, [6, 7]);
        let indices: Vec<u64> = recovered
            .log
            .sizes(7..=9)
            .map(|(log_id, _)| log_id.index)
            .collect();
        assert_eq!(indices, [7]);
        assert_eq!(recovered.log.last_log_id(), Some(id(1, 7)));
    }

    #[test]
    fn a_log_with_a_gap_is_refused() {
        for (entries, index) in [
            ([entry(1, 0), entry(1, 2)], 1),
            ([entry(1, 3), entry(1, 4)], 0),
        ] {
            let refused = replayed(&Durable::default(), &[&entries]).unwrap_err();
            assert_eq!(refused, ReplayError::Gap { index });
        }
    }
}
