//! Runs the requests of an HTTP/2 connection in the connection's own task.
//!
//! ```text
//! hyper ─ a future for each request ─► Requests ─ taken by ─► drive() ─► FuturesUnordered
//!   ▲                                                            │
//!   └──────────── polled again when a wake flag is set ──────────┘
//! ```
//!
//! A request takes a few microseconds of work and one wait. A task of its own would cost more: it is
//! allocated, scheduled, maybe stolen by another core, and has to wake the connection's task to send the
//! response.
//!
//! Invariants:
//! - Requests that are left when the connection ends are dropped: no client waits for their responses.
//! - The requests and the connection are polled only after they are woken. While the task runs,
//!   they wake each other without the scheduler. The task yields after [`MAX_ROUNDS`] rounds.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;

type RequestFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The maximum number of times that a connection and its requests are polled in turn before the
/// task yields.
const MAX_ROUNDS: usize = 8;

/// A hyper executor that collects the request futures of one connection. Clones share the same
/// queue.
#[derive(Clone, Default)]
pub(super) struct Requests(Arc<Mutex<Vec<RequestFuture>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Requests {
    fn execute(&self, request: F) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(Box::pin(request));
    }
}

impl Requests {
    /// Runs an HTTP/2 connection and all its requests in the current task until the connection
    /// ends.
    ///
    /// The connection and the set of requests each have a waker that sets a flag. The task polls
    /// whichever side is flagged, so the two sides can wake each other without the Tokio scheduler.
    pub(super) async fn drive<C: Future>(&self, connection: C) -> C::Output {
        let mut connection = std::pin::pin!(connection);
        let mut in_progress = FuturesUnordered::new();

        let task = Arc::<Task>::default();
        let requests_woken = WakeFlag::new(&task);
        let connection_woken = WakeFlag::new(&task);
        let requests_waker = Waker::from(Arc::clone(&requests_woken));
        let connection_waker = Waker::from(Arc::clone(&connection_woken));

        poll_fn(|context| {
            task.begin_poll(context.waker());
            for _ in 0..MAX_ROUNDS {
                if requests_woken.take() {
                    let mut context = Context::from_waker(&requests_waker);
                    while let Poll::Ready(Some(())) = in_progress.poll_next_unpin(&mut context) {}
                }

                if connection_woken.take() {
                    let mut context = Context::from_waker(&connection_waker);
                    if let Poll::Ready(end) = connection.as_mut().poll(&mut context) {
                        return Poll::Ready(end);
                    }

                    // hyper queues a future for each new request while the connection is polled.
                    // Start those futures in the next round.
                    let new_requests =
                        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
                    if !new_requests.is_empty() {
                        in_progress.extend(new_requests);
                        requests_woken.set();
                    }
                }

                if !requests_woken.is_set() && !connection_woken.is_set() {
                    break;
                }
            }

            // A wake-up during this poll has only set a flag. If a flag is still set, ask the
            // scheduler to poll this task again.
            task.end_poll();
            if requests_woken.is_set() || connection_woken.is_set() {
                context.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await
    }
}

/// The wake-up state of the Tokio task that runs an HTTP/2 connection and its requests.
#[derive(Debug, Default)]
struct Task {
    /// Whether the task is being polled, in which case it checks the wake flags without being
    /// woken.
    is_polling: AtomicBool,
    waker: AtomicWaker,
}

impl Task {
    fn begin_poll(&self, waker: &Waker) {
        self.waker.register(waker);
        self.is_polling.store(true, Ordering::SeqCst);
    }

    /// Records that the connection's task is no longer being polled. Wake-ups during the poll have
    /// only set flags, so the caller must check those flags afterwards, or a wake-up may be lost.
    fn end_poll(&self) {
        self.is_polling.store(false, Ordering::SeqCst);
    }
}

/// A waker that sets a flag, and wakes the task only if it is not running.
#[derive(Debug)]
struct WakeFlag {
    is_set: AtomicBool,
    task: Arc<Task>,
}

impl WakeFlag {
    /// Creates a flag that starts out set, so that its future gets polled for the first time.
    fn new(task: &Arc<Task>) -> Arc<Self> {
        Arc::new(Self {
            is_set: AtomicBool::new(true),
            task: Arc::clone(task),
        })
    }

    fn set(&self) {
        self.is_set.store(true, Ordering::SeqCst);
    }

    fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Clears the wake flag, and returns whether the future was woken since the last call.
    fn take(&self) -> bool {
        self.is_set.swap(false, Ordering::SeqCst)
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.set();
        if !self.task.is_polling.load(Ordering::SeqCst) {
            self.task.waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hyper::rt::Executor as _;
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::*;

    /// Requests are woken by other tasks on other threads.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_is_lost() {
        const REQUESTS: usize = 20_000;
        let (done, mut finished) = mpsc::unbounded_channel();
        let (ask, mut asked) = mpsc::unbounded_channel();
        let requests = Requests::default();
        let taken = requests.clone();
        // Starts requests, each of which another task completes, and ends when all are complete.
        let connection = async move {
            let mut answered = 0;
            while answered < REQUESTS {
                tokio::select! {
                    Some(answer) = asked.recv() => {
                        let done = done.clone();
                        let answer: tokio::sync::oneshot::Receiver<()> = answer;
                        taken.execute(async move {
                            answer.await.unwrap();
                            done.send(()).unwrap();
                        });
                    }
                    Some(()) = finished.recv() => answered += 1,
                }
            }
        };
        tokio::spawn(async move {
            for _ in 0..REQUESTS {
                let (answer, answered) = tokio::sync::oneshot::channel();
                ask.send(answered).unwrap();
                answer.send(()).unwrap();
            }
        });
        let driven = tokio::spawn(async move { requests.drive(connection).await });
        timeout(Duration::from_mins(1), driven)
            .await
            .expect("a wake-up was lost")
            .unwrap();
    }
}
