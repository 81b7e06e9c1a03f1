//! Supervised tasks: they start together, and when one ends, all of them end.

use std::collections::BTreeMap;
use std::future::{Future, pending};
use std::panic::resume_unwind;
use std::time::Duration;

use anyhow::{anyhow, bail};
use tokio::runtime::Handle;
use tokio::task::{Id, JoinError, JoinSet, spawn_blocking};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long a task group waits for all of its tasks to end after requesting shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A group of named tasks. Dropping it aborts them.
#[derive(Debug)]
pub struct Tasks {
    stop: CancellationToken,
    running: JoinSet<anyhow::Result<()>>,
    names: BTreeMap<Id, &'static str>,
    /// Cancels the `stop` token when the task group is dropped, so that token holders outside the
    /// group also stop.
    _stop_on_drop: DropGuard,
}

impl Tasks {
    #[expect(clippy::new_without_default, reason = "a group is started on purpose")]
    pub fn new() -> Self {
        let stop = CancellationToken::new();
        Self {
            stop: stop.clone(),
            running: JoinSet::new(),
            names: BTreeMap::new(),
            _stop_on_drop: stop.drop_guard(),
        }
    }

    /// Returns the token that is cancelled when the tasks have to end.
    pub fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Runs a task that watches [`Tasks::stop_token`] and ends by itself.
    pub fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let id = self.running.spawn(task).id();
        self.names.insert(id, name);
    }

    /// Runs a task that can be dropped at any await point. Its result is ignored once shutdown has
    /// begun, because the task may fail merely because another task stopped first.
    pub fn spawn_cancellable(
        &mut self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let stop = self.stop.clone();
        self.spawn(name, until_stopped(stop, task));
    }

    /// Like [`Tasks::spawn_cancellable`], but on a dedicated thread, for a task that may be busy
    /// for a long time.
    ///
    /// This also keeps the task's allocations in one heap, rather than in the heaps of all threads.
    pub fn spawn_on_own_thread(
        &mut self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let stop = self.stop.clone();
        let runtime = Handle::current();
        let run = move || runtime.block_on(until_stopped(stop, task));
        self.spawn(name, async move { spawn_blocking(run).await? });
    }

    /// Waits until a task ends before shutdown was requested, and returns the reason as an error.
    pub async fn failed(&mut self) -> anyhow::Error {
        let Some(ended) = self.running.join_next_with_id().await else {
            return pending().await;
        };
        let (name, outcome) = self.outcome(ended);
        outcome
            .err()
            .unwrap_or_else(|| anyhow!("task {name} ended unexpectedly"))
    }

    /// Asks all tasks to end and waits for them.
    ///
    /// # Errors
    /// The first error of a task, or the names of the tasks that did not end within 5 s.
    pub async fn shutdown(mut self) -> anyhow::Result<()> {
        self.stop.cancel();

        let mut result: anyhow::Result<()> = Ok(());
        let all_ended = async {
            while let Some(ended) = self.running.join_next_with_id().await {
                let (_, outcome) = self.outcome(ended);
                if result.is_ok() {
                    result = outcome;
                }
            }
        };

        if timeout(SHUTDOWN_TIMEOUT, all_ended).await.is_err() {
            let names: Vec<_> = self.names.into_values().collect();
            bail!(
                "tasks did not end within {SHUTDOWN_TIMEOUT:?}: {}",
                names.join(", ")
            );
        }
        result
    }

    /// Runs until `shutdown` completes or a task fails, then ends all tasks.
    ///
    /// # Errors
    /// See [`Tasks::failed`] and [`Tasks::shutdown`].
    pub async fn run_until(mut self, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
        let outcome = tokio::select! {
            () = shutdown => Ok(()),
            error = self.failed() => Err(error),
        };
        let ended = self.shutdown().await;
        outcome.and(ended)
    }

    /// Removes a finished task from the group. Returns the task's name and its result, with the
    /// name added to any error.
    fn outcome(
        &mut self,
        ended: Result<(Id, anyhow::Result<()>), JoinError>,
    ) -> (&'static str, anyhow::Result<()>) {
        let (id, outcome) = match ended {
            Ok((id, outcome)) => (id, outcome),
            Err(error) => (error.id(), Err(error.into())),
        };
        let name = self.names.remove(&id).unwrap_or("unknown");
        (
            name,
            outcome.map_err(|error| error.context(format!("task {name} failed"))),
        )
    }
}

/// Returns the output of a task that its owner never aborts, and passes the task's panic on.
///
/// Such a task is cancelled only when the runtime shuts down. This function then never returns, and
/// the runtime drops the caller too.
pub async fn task_output<T>(joined: Result<T, JoinError>) -> T {
    match joined.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => resume_unwind(panic),
        Err(Err(_cancelled)) => pending().await,
    }
}

async fn until_stopped(
    stop: CancellationToken,
    task: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    match stop.run_until_cancelled(task).await {
        Some(result) if !stop.is_cancelled() => result,
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_channel_that_closes_at_the_end_is_no_error() {
        let mut tasks = Tasks::new();
        let stop = tasks.stop_token();
        let (started, has_started) = tokio::sync::oneshot::channel();
        tasks.spawn_cancellable("reader", async move {
            started.send(()).unwrap();
            stop.cancelled().await;
            bail!("channel closed")
        });
        has_started.await.unwrap();
        tasks.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_failed_task_ends_the_others_and_is_named() {
        let mut tasks = Tasks::new();
        let stop = tasks.stop_token();
        tasks.spawn("feed", async move {
            stop.cancelled().await;
            Ok(())
        });
        tasks.spawn("probes", async { Err(anyhow!("no raw socket")) });
        let error = tasks.run_until(pending()).await.unwrap_err();
        assert_eq!(format!("{error:#}"), "task probes failed: no raw socket");
    }

    #[tokio::test]
    async fn a_task_that_ends_early_or_panics_is_named() {
        let mut tasks = Tasks::new();
        tasks.spawn("report", async { Ok(()) });
        assert_eq!(
            tasks.failed().await.to_string(),
            "task report ended unexpectedly"
        );
        tasks.spawn("monitor", async { panic!("a test") });
        assert_eq!(tasks.failed().await.to_string(), "task monitor failed");
        tasks.spawn_on_own_thread("flows", async { Err(anyhow!("no events")) });
        assert_eq!(
            format!("{:#}", tasks.failed().await),
            "task flows failed: no events"
        );
        tasks.spawn_on_own_thread("stopped", pending());
        tasks.shutdown().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_cancelled_task_does_not_panic() {
        let task = tokio::spawn(pending::<()>());
        task.abort();

        let output = timeout(SHUTDOWN_TIMEOUT, task_output(task.await)).await;

        assert!(output.is_err());
    }

    #[tokio::test]
    #[should_panic = "a test"]
    async fn the_panic_of_a_task_is_passed_on() {
        let task = tokio::spawn(async { panic!("a test") });

        task_output::<()>(task.await).await;
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_that_do_not_end_are_named() {
        let mut tasks = Tasks::new();
        tasks.spawn("stuck", pending());
        tasks.spawn_cancellable("cancellable", pending());
        let error = tasks.run_until(async {}).await.unwrap_err();
        assert_eq!(error.to_string(), "tasks did not end within 5s: stuck");
    }
}
