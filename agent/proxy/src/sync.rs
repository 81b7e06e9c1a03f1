//! Helpers for locks and futures.

use std::sync::{Mutex, MutexGuard, PoisonError};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

/// Locks a mutex even if it is poisoned, because the panic of one task must not stop the others.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Polls a future only when that future itself was woken, and not whenever its task runs.
///
/// Use this for futures that wait for rare connection events. Polling them takes several locks,
/// which would otherwise slow down every request.
pub(crate) fn when_woken<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let mut with_own_waker = FuturesUnordered::from_iter([future]);
    async move { with_own_waker.next().await.expect("the set has one future") }
}
