//! Reads a `watch` channel without keeping it locked.

use tokio::sync::watch;

/// Returns a copy of the current value of a channel.
///
/// Use it instead of `borrow().clone()` inside of a larger expression. There, the read lock of `borrow` lasts until the end of
/// the whole statement. A waiting writer blocks new readers, so a second read in that statement can deadlock.
pub fn latest<T: Clone>(receiver: &watch::Receiver<T>) -> T {
    receiver.borrow().clone()
}
