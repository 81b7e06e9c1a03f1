//! Tracks the batches of requests that were submitted to the leader and have not completed yet.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// A small set of futures, all of which are polled whenever any of them is woken.
///
/// `FuturesUnordered` is not used, because it yields to other tasks by waking its own task again
/// after polling pending futures. That would cost a thread wake-up for every batch of requests.
#[derive(Debug)]
pub(super) struct InFlight<F>(Vec<Pin<Box<F>>>);

impl<F: Future> InFlight<F> {
    pub(super) fn new() -> Self {
        Self(Vec::new())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, future: F) {
        self.0.push(Box::pin(future));
    }

    /// Waits until any future in the set completes, and returns its output. Never returns if the
    /// set is empty.
    pub(super) async fn next(&mut self) -> F::Output {
        poll_fn(|context| {
            for (index, future) in self.0.iter_mut().enumerate() {
                if let Poll::Ready(output) = future.as_mut().poll(context) {
                    drop(self.0.swap_remove(index));
                    return Poll::Ready(output);
                }
            }
            Poll::Pending
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake, Waker};

    use futures_util::FutureExt;
    use futures_util::task::noop_waker;
    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Counted(AtomicUsize);

    impl Wake for Counted {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn each_result_is_returned_once_in_any_order() {
        let mut in_flight = InFlight::new();
        assert!(in_flight.next().now_or_never().is_none());
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        for receiver in receivers {
            in_flight.push(receiver);
        }
        let mut senders = senders.into_iter().rev();
        for number in [2, 1, 0] {
            assert!(in_flight.next().now_or_never().is_none());
            senders.next().unwrap().send(number).unwrap();
            assert_eq!(in_flight.next().now_or_never(), Some(Ok(number)));
        }
        assert!(in_flight.is_empty());
    }

    #[test]
    fn pending_futures_do_not_wake_the_task() {
        let woken = Arc::<Counted>::default();
        let waker = Waker::from(Arc::clone(&woken));
        let mut in_flight = InFlight::new();
        let (sender, receiver) = oneshot::channel();
        in_flight.push(receiver);
        let mut next = Box::pin(in_flight.next());
        assert!(
            next.as_mut()
                .poll(&mut Context::from_waker(&waker))
                .is_pending()
        );
        assert_eq!(woken.0.load(Ordering::SeqCst), 0);
        sender.send(()).unwrap();
        assert_eq!(woken.0.load(Ordering::SeqCst), 1);
        assert!(
            next.as_mut()
                .poll(&mut Context::from_waker(&noop_waker()))
                .is_ready()
        );
    }
}
