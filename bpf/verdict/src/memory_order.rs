//! The memory barrier of the lock-free data structures.
//!
//! Several CPUs access the array maps at the same time, without locks. Each entry has a state word,
//! which tells whether the other words are complete and whom they belong to:
//!
//! ```text
//!  writer:  invalidate the state ─► write the data ─► barrier ─► publish the state
//!  reader:  read the state ─► barrier ─► read the data ─► barrier ─► check the state again
//! ```
//!
//! x86-64 keeps these accesses in program order even without the barriers, but arm64 does not. An
//! emulator on x86-64 does not reorder them either, so the tests of each data structure use the loom
//! model checker. They also remove each barrier in turn, and expect the checker to find the fault.

/// Memory that other CPUs access at the same time.
pub trait Barrier {
    /// Orders earlier loads before later loads and stores, and earlier stores before later stores.
    /// This is at least an acquire-release fence of the C++ memory model.
    fn barrier(&self);
}

#[cfg(test)]
pub(crate) mod model;
