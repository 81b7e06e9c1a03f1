//! How long a batch waits for more requests.
//!
//! A batch costs some wake-ups and a sync, whatever its size. Clients that send the next request as soon as
//! they are answered all do so after each batch. If the next batch left with the first of these requests,
//! there would be many small batches. So a batch waits until most of the expected requests have arrived.
//!
//! ```text
//! batch of n requests answered, w others queued ─► n + w expected ─► the next batch leaves with 7/8 of them,
//!                                                                    or after MAX_LINGER
//! ```
//!
//! Invariants:
//! - With few clients a batch leaves at once.
//! - No request waits longer than [`MAX_LINGER`] for others. If fewer arrive, the next batch expects fewer.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

const MAX_LINGER: Duration = Duration::from_millis(1);
/// Up to this many expected requests, a batch leaves at once.
const FEW: usize = 8;

/// Number of requests that are expected soon.
#[derive(Debug, Default)]
pub(super) struct ExpectedRequests(usize);

impl ExpectedRequests {
    /// Sets the number of requests that were in flight or queued when a batch was answered.
    pub(super) fn set(&mut self, requests: usize) {
        self.0 = requests;
    }

    /// The number of requests with which a batch leaves at once.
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
    /// The queue length that [`Self::wait`] waits for. `usize::MAX`: it does not wait.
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

    /// Waits for the first request, and then for most of the expected ones, up to [`MAX_LINGER`].
    pub(super) async fn wait<T>(&self, queue: &mpsc::Receiver<T>, expected: &ExpectedRequests) {
        self.wait_for_len(queue, 1).await;
        if expected.batch_size() > 1 {
            // On a timeout the batch leaves with fewer. The expected number is set again after the batch.
            let _ = timeout(MAX_LINGER, self.wait_for_len(queue, expected.batch_size())).await;
        }
    }

    async fn wait_for_len<T>(&self, queue: &mpsc::Receiver<T>, wanted: usize) {
        loop {
            // Store this before reading the length, so that a request that is queued afterwards wakes this
            // task.
            self.wanted.store(wanted, Ordering::SeqCst);
            if queue.len() >= wanted {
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
