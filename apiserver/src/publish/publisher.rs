//! Elects the apiserver replica that writes the cluster's objects to the store. Each replica waits
//! for the publisher lock, and then publishes until it loses the lock.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use landbridge_daemon::chain;
use landbridge_daemon::metrics::metrics::histogram::{Histogram, exponential_buckets};
use landbridge_kvstore_client::{ClientError, Fence, KvClient};
use landbridge_objects::LatestObjects;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::{JoinHandle, block_in_place};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::lock::{Lock, is_better_elsewhere};
use super::records::ClusterFacts;
use super::session::Session;
use super::state::PublisherState;

/// Intervals and timeouts of the publisher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The TTL of the store lease that holds the publisher lock, in whole seconds.
    pub lock_ttl: Duration,
    /// How often all desired records are compared with the store, to repair changes made by others.
    pub resync_interval: Duration,
    /// How often the cluster's heartbeat is written. Readers treat the cluster as lost after 120 s
    /// without a heartbeat.
    pub heartbeat_interval: Duration,
    /// How long to wait before retrying after a store request has failed.
    pub retry_interval: Duration,
    /// How long a replica waits for the cluster's objects to load before it competes for the
    /// publisher lock anyway. The wait favours replicas that are ready to publish.
    pub objects_timeout: Duration,
    /// How long the object source, such as the Kubernetes API, may be unresponsive before the
    /// publisher hands its lock to a replica that can reach the source.
    pub source_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            lock_ttl: Duration::from_secs(3),
            resync_interval: Duration::from_mins(1),
            heartbeat_interval: Duration::from_secs(30),
            retry_interval: Duration::from_millis(500),
            objects_timeout: Duration::from_secs(10),
            source_timeout: Duration::from_secs(10),
        }
    }
}

/// Writes the cluster's objects to the store while this apiserver replica holds the publisher lock.
#[derive(Debug)]
pub struct Publisher {
    client: KvClient,
    fence: watch::Sender<Option<Fence>>,
    objects: LatestObjects,
    /// Whether the source of the cluster's objects, such as the Kubernetes API, is responding.
    is_source_available: watch::Receiver<bool>,
    facts: ClusterFacts,
    timing: Timing,
    state: watch::Sender<PublisherState>,
    prune: watch::Receiver<u64>,
    pass_seconds: Histogram,
}

/// A handle for observing the task that publishes the cluster's objects to the store.
#[derive(Debug)]
pub struct PublisherHandle {
    fence: watch::Receiver<Option<Fence>>,
    state: watch::Receiver<PublisherState>,
    pass_seconds: Histogram,
    task: JoinHandle<()>,
}

impl PublisherHandle {
    /// Returns the fencing token for [`KvClient::fenced`], which is set while this replica holds
    /// the publisher lock.
    pub fn fence(&self) -> watch::Receiver<Option<Fence>> {
        self.fence.clone()
    }

    pub fn state(&self) -> watch::Receiver<PublisherState> {
        self.state.clone()
    }

    /// Returns the histogram of how long each reconciliation of the store takes, in seconds.
    pub fn pass_seconds(&self) -> Histogram {
        self.pass_seconds.clone()
    }

    /// Waits for the publishing task to exit. The task keeps running until it is told to stop.
    pub async fn ended(self) {
        if let Err(error) = self.task.await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }

    /// Aborts the publisher without releasing the lock, as a crash does.
    pub fn kill(&self) {
        self.task.abort();
    }
}

/// What happens to the publisher lock when this replica stops publishing.
enum LockOutcome {
    /// This replica must release the publisher lock, because it is stopping or cannot read the
    /// cluster's objects.
    Release,
    /// The lock's lease has expired, or its key was deleted.
    Lost,
}

impl Publisher {
    /// Spawns the task that publishes the latest `objects` to the store.
    ///
    /// As a safeguard against mass deletion, publishing is held back if many previously published
    /// objects are missing. Each change of `prune` is an operator's request to publish anyway.
    pub fn spawn(
        client: KvClient,
        objects: LatestObjects,
        is_source_available: watch::Receiver<bool>,
        facts: ClusterFacts,
        prune: watch::Receiver<u64>,
        timing: Timing,
        stop: CancellationToken,
    ) -> PublisherHandle {
        let (state, state_receiver) = watch::channel(PublisherState::default());
        // The histogram buckets for the reconciliation time range from 1 ms to 16 s.
        let pass_seconds = Histogram::new(exponential_buckets(0.001, 4.0, 8));
        let (fence, fence_receiver) = watch::channel(None);

        let publisher = Self {
            client,
            fence,
            objects,
            is_source_available,
            facts,
            timing,
            state,
            prune,
            pass_seconds: pass_seconds.clone(),
        };
        PublisherHandle {
            fence: fence_receiver,
            state: state_receiver,
            pass_seconds,
            task: tokio::spawn(publisher.run(stop)),
        }
    }

    /// Competes for the publisher lock and publishes while holding it, until `stop` is cancelled.
    async fn run(mut self, stop: CancellationToken) {
        let holder = self.facts.replica.clone();

        // Load the cluster's objects before competing for the publisher lock, so that the lock goes
        // to a replica that is ready to publish.
        let has_objects = async { self.objects.wait_for(Option::is_some).await.is_ok() };
        if stop
            .run_until_cancelled(timeout(self.timing.objects_timeout, has_objects))
            .await
            .is_none()
        {
            return;
        }

        loop {
            let Some(mut lock) = self.acquire_lock(&holder, &stop).await else {
                return;
            };

            match Box::pin(self.publish_with_lock(&mut lock, &holder, &stop)).await {
                LockOutcome::Lost => warn!("lost the publisher lock"),
                LockOutcome::Release => {
                    release(lock, self.timing.lock_ttl).await;

                    // Wait before competing for the publisher lock again, so that it goes to a
                    // replica that can read the cluster's objects.
                    let source_recovery = async {
                        self.is_source_available
                            .wait_for(|is_available| *is_available)
                            .await
                            .is_ok()
                    };
                    let pause = timeout(self.timing.objects_timeout, source_recovery);
                    if stop.run_until_cancelled(pause).await.is_none() {
                        return;
                    }
                }
            }
        }
    }

    /// Waits for the publisher lock, and retries after store errors. Returns `None` if `stop` is
    /// cancelled first.
    async fn acquire_lock(&self, holder: &str, stop: &CancellationToken) -> Option<Lock> {
        loop {
            let state = self.state.clone();
            // Clear this replica's reported publishing problems while it is on standby. It does not
            // publish then, so it would never notice that they are solved.
            let forget_problems = move || state.send_modify(|state| state.problems.clear());
            let attempt = Box::pin(Lock::acquire(
                &self.client,
                holder,
                self.timing.lock_ttl,
                &self.is_source_available,
                &forget_problems,
            ));
            match stop.run_until_cancelled(attempt).await? {
                Ok(lock) => return Some(lock),
                Err(error) => self.report_failure(&error),
            }

            stop.run_until_cancelled(sleep(self.timing.retry_interval))
                .await?;
        }
    }

    /// Publishes until the publisher lock is lost or should be released. During that time, other
    /// components see this replica as the publisher and may write to the store.
    async fn publish_with_lock(
        &mut self,
        lock: &mut Lock,
        holder: &str,
        stop: &CancellationToken,
    ) -> LockOutcome {
        info!(holder, "got the publisher lock");
        self.fence.send_replace(Some(lock.fence()));
        self.state.send_modify(|state| state.publishing = true);

        let client = self.client.clone();
        let source = self.is_source_available.clone();
        let handover = is_better_elsewhere(&client, holder, source, self.timing.source_timeout);
        // Losing the publisher lock cancels publishing, including all writes in progress.
        let outcome = tokio::select! {
            biased;
            () = stop.cancelled() => LockOutcome::Release,
            () = handover => {
                warn!("the object source is not responding, handing over to another replica");
                LockOutcome::Release
            }
            () = lock.lost() => LockOutcome::Lost,
            () = off_the_runtime(self.publish()) => LockOutcome::Lost,
        };

        self.fence.send_replace(None);
        self.state.send_modify(|state| {
            state.publishing = false;
            state.synced = false;
        });
        outcome
    }

    /// Publishes until the store refuses a write because this replica has lost the publisher lock.
    /// Starts over after other store errors.
    async fn publish(&mut self) {
        let client = self.client.fenced(self.fence.subscribe());
        loop {
            let session = Session::new(
                &client,
                &mut self.objects,
                &self.facts,
                self.timing,
                &self.state,
            );
            let error = match Box::pin(session.run(&mut self.prune, &self.pass_seconds)).await {
                Ok(never) => match never {},
                Err(ClientError::LockLost { .. }) => return,
                Err(error) => error,
            };
            self.report_failure(&error);
            sleep(self.timing.retry_interval).await;
        }
    }

    fn report_failure(&self, error: &ClientError) {
        let error = chain(error);
        warn!(error, retry_in = ?self.timing.retry_interval, "cannot publish");
        let problem = format!("{STORE_PROBLEM}: {error}");
        self.state.send_modify(|state| {
            state.synced = false;
            state
                .problems
                .retain(|problem| !problem.starts_with(STORE_PROBLEM));
            state.problems.push(problem);
        });
    }
}

/// Runs a future that may compute for seconds between two awaits, as the publisher does in a large
/// cluster. The runtime's other work moves to another thread first. It could otherwise stall, so
/// that Raft would miss heartbeats, and the publisher would lose its own lock.
async fn off_the_runtime<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
        return future.await;
    }

    poll_fn(|context| block_in_place(|| future.as_mut().poll(context))).await
}

/// Releases the publisher lock. Gives up after `ttl`, when the lock's lease expires anyway.
async fn release(lock: Lock, ttl: Duration) {
    match timeout(ttl, lock.release()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => warn!(error = chain(&error), "cannot release the publisher lock"),
        Err(_) => warn!("timeout while releasing the publisher lock"),
    }
}

const STORE_PROBLEM: &str = "the publisher cannot use the store and will retry";

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_the_publisher_computes() {
        let computation = async {
            let (sender, receiver) = mpsc::channel();
            tokio::spawn(async move { sender.send(()) });

            // This blocks the thread until the other task has run.
            receiver.recv_timeout(Duration::from_secs(30))
        };

        let outcome = tokio::spawn(off_the_runtime(computation)).await.unwrap();
        assert_eq!(outcome, Ok(()));
    }
}
