//! Notices that a connection has been quiet for some time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::sleep;

use super::Tap;

/// The number of checks within one timeout.
const CHECKS: u32 = 4;

/// Whether a [tapped](super::tapped) connection has carried data.
#[derive(Clone, Default)]
pub(crate) struct Activity(Arc<AtomicBool>);

impl Activity {
    /// Returns whether data has moved since the last call.
    pub(crate) fn take(&self) -> bool {
        self.0.swap(false, Relaxed)
    }
}

impl Tap for Activity {
    fn on_read(&mut self) {
        self.0.store(true, Relaxed);
    }

    fn on_write(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Completes when `is_active` has been false for 1 to 1.5 times `timeout`. Polling at intervals is cheaper
/// than resetting a timer for each request.
pub(crate) async fn quiet_for(timeout: Duration, mut is_active: impl FnMut() -> bool) {
    let mut quiet_checks = 0;

    while quiet_checks <= CHECKS {
        sleep(timeout / CHECKS).await;
        quiet_checks = if is_active() { 0 } else { quiet_checks + 1 };
    }
}
