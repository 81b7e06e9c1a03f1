//! Collects the tasks of a daemon while its parts are being set up, and starts them together.

use std::future::Future;

use tokio_util::sync::CancellationToken;

use crate::Tasks;

/// A deferred call that spawns one prepared task in the daemon's task group.
type Spawn = Box<dyn FnOnce(&mut Tasks) + Send>;

/// Tasks that have not started yet.
///
/// No task can see a daemon that is only half set up. If the setup fails, dropping this value closes
/// the sockets and files of all tasks at once, so that the setup can be retried.
pub struct PreparedTasks {
    group: Tasks,
    waiting: Vec<Spawn>,
}

impl Default for PreparedTasks {
    fn default() -> Self {
        Self {
            group: Tasks::new(),
            waiting: Vec::new(),
        }
    }
}

impl PreparedTasks {
    /// Adds a task that can be dropped at any await point. See [`Tasks::spawn_cancellable`].
    pub fn add(
        &mut self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let task = Box::pin(task);
        self.waiting
            .push(Box::new(move |group| group.spawn_cancellable(name, task)));
    }

    /// Adds a task that has work to do at shutdown. The task must return after its token is cancelled.
    pub fn add_graceful<F>(&mut self, name: &'static str, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let task = Box::pin(task(self.group.stop_token()));
        self.waiting
            .push(Box::new(move |group| group.spawn(name, task)));
    }

    /// Adds a task that may be busy for a long time. See [`Tasks::spawn_on_own_thread`].
    pub fn add_on_own_thread(
        &mut self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let task = Box::pin(task);
        self.waiting
            .push(Box::new(move |group| group.spawn_on_own_thread(name, task)));
    }

    /// Starts all tasks, in the order in which they were added.
    pub fn start(mut self) -> Tasks {
        for spawn in self.waiting {
            spawn(&mut self.group);
        }
        self.group
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot::{self, error::TryRecvError};

    use super::*;

    fn one_task() -> (PreparedTasks, oneshot::Receiver<()>) {
        let (sender, has_run) = oneshot::channel();
        let mut tasks = PreparedTasks::default();

        tasks.add("test", async move {
            sender.send(()).unwrap();
            pending().await
        });
        (tasks, has_run)
    }

    #[tokio::test]
    async fn a_task_runs_only_after_the_start() {
        let (tasks, mut has_run) = one_task();
        tokio::task::yield_now().await;
        assert_eq!(has_run.try_recv(), Err(TryRecvError::Empty));

        let shutdown = async { has_run.await.unwrap() };
        tasks.start().run_until(shutdown).await.unwrap();
    }

    #[tokio::test]
    async fn a_failed_setup_releases_the_resources_of_its_tasks_at_once() {
        let (tasks, mut has_run) = one_task();

        drop(tasks);
        assert_eq!(has_run.try_recv(), Err(TryRecvError::Closed));
    }
}
