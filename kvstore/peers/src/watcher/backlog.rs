//! Measures how late the changes of a peer arrive. This module does no I/O.
//!
//! The difference between two revisions says nothing about that, because most writes to the peer's
//! store concern keys that are not watched. But if a probe has seen a revision, and a change up to
//! that revision arrives later, then the change has waited for at least that long.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A peer whose changes arrive later than this does not count as synced.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(10);
/// At one probe per second, this many probes reach further back than the history of a store.
const MAX_PROBES: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The probes whose revisions the watch has not passed yet, oldest first.
    probes: VecDeque<Probe>,
    is_late: bool,
}

#[derive(Debug)]
struct Probe {
    revision: i64,
    seen_at: Instant,
}

impl Backlog {
    /// Records that the peer's store has reached `revision`.
    pub(super) fn note_probe(&mut self, revision: i64, now: Instant) {
        // The revision decreases if the store has been replaced.
        self.probes.retain(|probe| probe.revision <= revision);

        let is_new = self
            .probes
            .back()
            .is_none_or(|last| last.revision < revision);
        if is_new && self.probes.len() < MAX_PROBES {
            self.probes.push_back(Probe {
                revision,
                seen_at: now,
            });
        }
    }

    /// Records that the watch has delivered a change.
    pub(super) fn note_change(&mut self, revision: i64, now: Instant) {
        let passed_count = self
            .probes
            .partition_point(|probe| probe.revision < revision);
        self.probes.drain(..passed_count);

        self.is_late = self
            .probes
            .front()
            .is_some_and(|probe| now.saturating_duration_since(probe.seen_at) > MAX_DELAY);
    }

    /// Records that the watch has delivered all changes up to `revision`. That notification may
    /// itself have waited behind the changes.
    pub(super) fn note_progress(&mut self, revision: i64, now: Instant) {
        self.note_change(revision.saturating_add(1), now);
    }

    /// Whether the latest change or progress notification was late.
    pub(super) fn is_late(&self) -> bool {
        self.is_late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    enum Step {
        Probe(i64),
        Change(i64),
        Progress(i64),
        WaitSeconds(u64),
    }
    use Step::{Change, Probe, Progress, WaitSeconds};

    #[test]
    fn only_a_change_that_a_probe_has_long_overtaken_is_late() {
        let cases: [(&[Step], bool); 10] = [
            (&[Probe(9), WaitSeconds(11), Change(5)], true),
            (&[Probe(9), WaitSeconds(11), Probe(9), Change(9)], true),
            (&[Probe(9), Probe(20), WaitSeconds(11), Change(15)], true),
            (&[Probe(9), WaitSeconds(11), Change(5), Progress(6)], true),
            (&[Probe(9), WaitSeconds(9), Change(5)], false),
            // Writes to other keys raise the revision.
            (&[Change(5), Probe(9), WaitSeconds(60), Probe(20)], false),
            (&[Probe(9), WaitSeconds(60), Probe(20), Change(15)], false),
            // The watch catches up.
            (&[Probe(9), WaitSeconds(11), Change(5), Change(10)], false),
            (&[Probe(9), WaitSeconds(11), Change(5), Progress(9)], false),
            // The store is replaced.
            (&[Probe(9), WaitSeconds(11), Probe(2), Change(3)], false),
        ];

        for (steps, is_late) in cases {
            let mut backlog = Backlog::default();
            let mut now = Instant::now();
            for step in steps {
                match *step {
                    Probe(revision) => backlog.note_probe(revision, now),
                    Change(revision) => backlog.note_change(revision, now),
                    Progress(revision) => backlog.note_progress(revision, now),
                    WaitSeconds(seconds) => now += Duration::from_secs(seconds),
                }
            }

            assert_eq!(backlog.is_late(), is_late, "{steps:?}");
        }
    }
}
