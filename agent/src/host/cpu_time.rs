//! Measures the cost of periodic work, so that its frequency can be limited.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the CPU time of this thread. Wall-clock time would overstate the cost of work: a busy
/// node may stall a thread for a second, which would postpone the next round by minutes.
pub(crate) fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}
