//! Deliberate bugs that tests switch on, to prove that the store's correctness checks detect them.
//!
//! The bugs exist only in test builds and with the `planted-bugs` feature, never in production.

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum PlantedBug {
    /// A deliberate bug in which log entries are acknowledged before they are synced to disk.
    ReplyBeforeFsync = 1,
    /// A deliberate bug in which a Raft leader answers reads without confirming its leadership.
    StaleReadOnDeposedLeader,
    /// A deliberate bug in which a watch misses an event.
    EventDropped,
    /// A deliberate bug in which a watch receives an event twice.
    EventRepeated,
    /// A deliberate bug in which the events of one revision are split across watch responses.
    RevisionSplit,
    LeaseExpiredEarly,
    /// A deliberate bug in which an incomplete write stays in the write-ahead log, and later writes
    /// are appended after it.
    TornTailKept,
    /// A deliberate bug in which a directory is not synced after a file in it is renamed.
    RenameNotSynced,
    /// A deliberate bug in which the first member that applies a put stores a wrong value. It
    /// triggers only once.
    OtherValueAtOneMember,
    /// A deliberate bug in which a member that has lost its data is allowed to rejoin the cluster
    /// under its old ID.
    RejoinsWithoutData,
}

#[cfg(any(test, feature = "planted-bugs"))]
pub use switch::{plant, planted, planted_once};

/// Returns whether a test has switched on this deliberate bug. Always false in production builds.
#[cfg(not(any(test, feature = "planted-bugs")))]
#[inline]
pub const fn planted(_: PlantedBug) -> bool {
    false
}

/// Returns whether a test has switched on this deliberate bug, and switches the bug off. Always
/// false in production builds.
#[cfg(not(any(test, feature = "planted-bugs")))]
#[inline]
pub const fn planted_once(_: PlantedBug) -> bool {
    false
}

#[cfg(all(feature = "planted-bugs", not(test)))]
mod switch {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::PlantedBug;

    /// The deliberate bug that a test has switched on. It applies to the whole process, because a
    /// store has many threads.
    static PLANTED: AtomicU8 = AtomicU8::new(0);

    /// Returns whether a test has switched on this deliberate bug.
    pub fn planted(bug: PlantedBug) -> bool {
        PLANTED.load(Ordering::Relaxed) == bug as u8
    }

    /// Returns whether a test has switched on this deliberate bug, and switches the bug off.
    pub fn planted_once(bug: PlantedBug) -> bool {
        PLANTED
            .compare_exchange(bug as u8, 0, Ordering::Relaxed, Ordering::Relaxed)
            .is_ok()
    }

    /// Switches on one deliberate bug for the whole process. `None` switches all bugs off.
    pub fn plant(bug: Option<PlantedBug>) {
        PLANTED.store(bug.map_or(0, |bug| bug as u8), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod switch {
    use std::cell::Cell;

    use super::PlantedBug;

    thread_local! {
        /// Applies to one thread, so that concurrent tests are not affected.
        static PLANTED: Cell<Option<PlantedBug>> = const { Cell::new(None) };
    }

    /// Whether a bug is switched on.
    pub fn planted(bug: PlantedBug) -> bool {
        PLANTED.get() == Some(bug)
    }

    /// Whether a bug is switched on, and switches it off.
    pub fn planted_once(bug: PlantedBug) -> bool {
        let is_planted = planted(bug);
        if is_planted {
            PLANTED.set(None);
        }
        is_planted
    }

    /// Switches one bug on, or all off, for this thread.
    pub fn plant(bug: Option<PlantedBug>) {
        PLANTED.set(bug);
    }
}
