//! Decides how long a batch of writes waits for more requests before it is proposed to Raft.
//!
//! Every batch costs a few wake-ups and a disk sync, regardless of its size. Clients that send
//! their next request as soon as they get an answer all do so right after a batch completes.
//! Submitting the next batch on the first of these requests would produce many small batches, so a
//! batch waits until most of the expected requests have arrived.
//!
//! ```text
//! batch of n requests answered, w others queued ─► n + w expected ─► the next batch leaves with 7/8 of them,
//!                                                                    or after MAX_LINGER
//! ```
//!
//! Invariants:
//! - With few clients, a batch is submitted immediately.
//! - No request waits longer than [`MAX_LINGER`] for other requests. If fewer requests arrive than
//!   expected, the expectation is lowered for the next batch.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

const MAX_LINGER: Duration = Duration::from_millis(1);
/// A batch is submitted immediately if at most this many requests are expected.
const FEW: usize = 8;

/// The number of requests that are expected to arrive in time for the next batch.
#[derive(Debug, Default)]
pub(super) struct ExpectedRequests(usize);

impl ExpectedRequests {
    /// Sets how many write requests to expect for the next Raft batch. `requests` is the number
    /// that were in flight or queued when the last batch completed.
    pub(super) fn set(&mut self, requests: usize) {
        self.0 = requests;
    }

    /// Returns the number of queued requests at which a batch is submitted without further waiting.
    pub(super) fn batch_size(&self) -> usize {
        if self.0 <= FEW {
            1
        } else {
            self.0 - self.0 / 8
        }
    }
}

/// Wakes the batching task when enough requests are queued.
#[derive(Debug)]
pub(super) struct Linger {
    /// The queue length that [`Self::wait`] is waiting for, or `usize::MAX` if it is not waiting.
    wanted: AtomicUsize,
    reached: Notify,
}

impl Default for Linger {
    fn default() -> Self {
        Self {
            wanted: AtomicUsize::new(usize::MAX),
            reached: Notify::new(),
        }
    }
}

impl Linger {
    /// Reports that a request was queued, with the new length of the queue.
    pub(super) fn request_queued(&self, queue_len: usize) {
        if queue_len >= self.wanted.load(Ordering::SeqCst) {
            self.wanted.store(usize::MAX, Ordering::SeqCst);
            self.reached.notify_one();
        }
    }

    /// Waits until a batch of writes is ready to be proposed to Raft. Once the first request is
    /// queued, waits up to [`MAX_LINGER`] for the queue to reach most of the `expected` number of
    /// requests.
    pub(super) async fn wait<T>(&self, queue: &mpsc::Receiver<T>, expected: &ExpectedRequests) {
        self.wait_for_len(queue, 1).await;
        if expected.batch_size() > 1 {
            // A timeout is not an error: the requests that have arrived are submitted as a smaller
            // batch, and the expected size of the next batch is adjusted afterwards.
            let _ = timeout(MAX_LINGER, self.wait_for_len(queue, expected.batch_size())).await;
        }
    }

    async fn wait_for_len<T>(&self, queue: &mpsc::Receiver<T>, target_len: usize) {
        loop {
            // Publish the awaited queue length before reading the current length, so that a request
            // that is queued afterwards wakes this task.
            self.wanted.store(target_len, Ordering::SeqCst);
            if queue.len() >= target_len {
                self.wanted.store(usize::MAX, Ordering::SeqCst);
                return;
            }
            self.reached.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_batch_waits_for_most_of_many_expected_requests() {
        let mut expected = ExpectedRequests::default();
        assert_eq!(expected.batch_size(), 1);
        expected.set(FEW);
        assert_eq!(expected.batch_size(), 1);
        expected.set(100);
        assert_eq!(expected.batch_size(), 88);
        expected.set(1);
        assert_eq!(expected.batch_size(), 1);
    }

    #[tokio::test]
    async fn the_last_wanted_request_wakes_the_batching_task() {
        let (sender, mut queue) = mpsc::channel(8);
        let linger = Arc::<Linger>::default();
        let send = |number: usize| {
            sender.try_send(number).unwrap();
            linger.request_queued(number);
        };
        send(1);
        send(2);
        assert_eq!(linger.wait_for_len(&queue, 3).now_or_never(), None);
        send(3);
        assert_eq!(linger.wait_for_len(&queue, 3).now_or_never(), Some(()));

        let task = Arc::clone(&linger);
        let waiting = tokio::spawn(async move {
            task.wait_for_len(&queue, 5).await;
            queue.close();
            queue.len()
        });
        while linger.wanted.load(Ordering::SeqCst) != 5 {
            tokio::task::yield_now().await;
        }
        send(4);
        send(5);
        assert_eq!(waiting.await.unwrap(), 5);
    }

    #[tokio::test]
    async fn a_batch_does_not_wait_long_for_requests_that_do_not_arrive() {
        let (sender, queue) = mpsc::channel(8);
        let (linger, mut expected) = (Linger::default(), ExpectedRequests::default());
        expected.set(100);
        sender.try_send(()).unwrap();
        linger.request_queued(1);
        linger.wait(&queue, &expected).await;
        assert_eq!(queue.len(), 1);
    }
}
