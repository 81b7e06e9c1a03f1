//! Runs a lock-free protocol under loom, which tries all interleavings of its threads and all stale
//! values that the C++ memory model allows a load to return.

use core::cell::{Cell, RefCell};
use core::panic::Location;
use std::collections::BTreeSet;
use std::string::String;
use std::thread_local;

use loom::sync::atomic::{AtomicU64, Ordering, fence};

/// The place in the source code at which a protocol executes a barrier.
type CallSite = &'static Location<'static>;

// Loom runs all threads of a model on the thread of the test, so they share these variables.
thread_local! {
    static EXECUTED_BARRIERS: RefCell<BTreeSet<CallSite>> = RefCell::default();
    static REMOVED_BARRIER: Cell<Option<CallSite>> = Cell::default();
    static VIOLATION: RefCell<Option<String>> = RefCell::default();
}

/// A 64-bit word of a map, with the guarantees that a BPF program has for it.
pub(crate) struct Word(AtomicU64);

impl Word {
    pub(crate) fn new(value: u64) -> Self {
        Self(AtomicU64::new(value))
    }

    pub(crate) fn load(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn store(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Writes the word as the loader does from user space.
    pub(crate) fn store_with_release(&self, value: u64) {
        self.0.store(value, Ordering::Release);
    }

    /// Models BPF's `cmpxchg`, which is a full barrier if it succeeds, and no barrier if it fails.
    pub(crate) fn compare_exchange(&self, old: u64, new: u64) -> bool {
        let result = self
            .0
            .compare_exchange(old, new, Ordering::AcqRel, Ordering::Relaxed);
        if result.is_ok() {
            fence(Ordering::AcqRel);
        }
        result.is_ok()
    }
}

/// Executes a barrier in the model, unless [`check`] has removed the barrier of the caller.
#[track_caller]
pub(crate) fn barrier() {
    let call_site = Location::caller();
    EXECUTED_BARRIERS.with_borrow_mut(|executed| executed.insert(call_site));

    if REMOVED_BARRIER.get() != Some(call_site) {
        fence(Ordering::AcqRel);
    }
}

/// The threads of a model. The error describes a violated invariant.
pub(crate) type Scenario = fn() -> Result<(), String>;

/// Checks that the scenarios return `Ok` in every execution, and that one of them fails in some
/// execution if any one barrier is removed. `barrier_count` is the expected number of barriers.
///
/// Keep each scenario to one lookup, because every load multiplies the number of executions.
pub(crate) fn check(barrier_count: usize, scenarios: &[Scenario]) {
    for scenario in scenarios {
        check_with_all_barriers(*scenario);
    }

    let barriers = EXECUTED_BARRIERS.take();
    assert_eq!(barriers.len(), barrier_count, "{barriers:#?}");
    for call_site in barriers {
        let fails = |scenario: &Scenario| find_violation(*scenario, Some(call_site)).is_some();
        assert!(
            scenarios.iter().any(fails),
            "the scenarios also pass without the barrier at {call_site}"
        );
    }
}

/// Checks that `scenario` returns `Ok` in every execution.
pub(crate) fn check_with_all_barriers(scenario: Scenario) {
    assert_eq!(find_violation(scenario, None), None);
}

/// Returns the error of the first execution of `scenario` that fails.
fn find_violation(scenario: Scenario, removed_barrier: Option<CallSite>) -> Option<String> {
    REMOVED_BARRIER.set(removed_barrier);

    loom::model(move || {
        if let Err(violation) = scenario() {
            VIOLATION.with_borrow_mut(|first| {
                first.get_or_insert(violation);
            });
        }
    });
    VIOLATION.take()
}
