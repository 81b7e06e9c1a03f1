//! Spawns the background tasks of a store member, and waits for them at shutdown.

use std::future::Future;
use std::mem;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_util::task::TaskTracker;

use super::ShutdownError;

/// Returns a timer that first ticks one `period` after `start` and does not drift, so that tasks
/// with the same `start` and `period` share a wake-up.
pub(super) fn ticks(start: Instant, period: Duration) -> Interval {
    let mut ticks = interval_at(start + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Background tasks with their names. They end when the engine's `stop` token is cancelled.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    tracker: TaskTracker,
    handles: Mutex<Vec<(&'static str, JoinHandle<()>)>>,
}

impl Tasks {
    pub(super) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.add(name, self.tracker.spawn(task));
    }

    /// Runs a task in a thread of its own.
    pub(super) fn spawn_blocking(&self, name: &'static str, task: impl FnOnce() + Send + 'static) {
        self.add(name, self.tracker.spawn_blocking(task));
    }

    /// Spawns a short-lived task. Shutdown waits for the task, but does not report if it has
    /// panicked.
    pub(super) fn spawn_short(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(task);
    }

    fn add(&self, name: &'static str, handle: JoinHandle<()>) {
        self.handles
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((name, handle));
    }

    /// Waits until all tasks have ended.
    ///
    /// # Errors
    /// [`ShutdownError::Panicked`] for the first task that panicked.
    pub(super) async fn join(&self) -> Result<(), ShutdownError> {
        self.tracker.close();
        let handles = mem::take(&mut *self.handles.lock().unwrap_or_else(PoisonError::into_inner));
        let mut outcome = Ok(());
        for (task, handle) in handles {
            if let Err(error) = handle.await {
                outcome = outcome.and(Err(ShutdownError::Panicked {
                    task,
                    reason: error.to_string(),
                }));
            }
        }

        // Also wait for the tasks whose join handles a concurrent shutdown has taken.
        self.tracker.wait().await;
        outcome
    }
}
