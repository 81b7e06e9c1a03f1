//! Merges the items of several servers in time order. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use tokio::time::Instant;

/// Name of a server.
pub(super) type Server = Arc<str>;

/// Holds the next item of each server. Every server sends its items in time order.
#[derive(Debug)]
pub(super) struct TimeOrder<T> {
    heads: BTreeMap<(SystemTime, Server), T>,
    /// Servers whose next item may be older than the items in `heads`, sorted by wait deadline.
    expected: BTreeSet<(Instant, Server)>,
}

/// A handle that represents a pending wait for the next item from a server.
#[derive(Clone, Debug)]
pub(super) struct Expected {
    pub(super) server: Server,
    pub(super) until: Instant,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next<T> {
    /// The oldest item and its server. No other item of that server is buffered.
    Item(Server, T),
    /// No item can be released before this deadline, unless an expected item arrives.
    Wait(Instant),
    /// No item from any server is buffered.
    Idle,
}

impl<T> TimeOrder<T> {
    pub(super) const fn new() -> Self {
        Self {
            heads: BTreeMap::new(),
            expected: BTreeSet::new(),
        }
    }

    /// Holds back all items until the next item of `server` arrives or the deadline passes.
    pub(super) fn expect(&mut self, server: Server, until: Instant) -> Expected {
        self.expected.insert((until, Arc::clone(&server)));
        Expected { server, until }
    }

    pub(super) fn arrived(&mut self, expected: Expected, time: SystemTime, item: T) {
        self.heads
            .insert((time, Arc::clone(&expected.server)), item);
        self.ended(expected);
    }

    /// Stops waiting for a server.
    pub(super) fn ended(&mut self, expected: Expected) {
        self.expected.remove(&(expected.until, expected.server));
    }

    pub(super) fn next(&mut self, now: Instant) -> Next<T> {
        while self
            .expected
            .first()
            .is_some_and(|(until, _)| *until <= now)
        {
            self.expected.pop_first();
        }

        if let Some((until, _)) = self.expected.last() {
            return Next::Wait(*until);
        }
        self.heads
            .pop_first()
            .map_or(Next::Idle, |((_, server), item)| Next::Item(server, item))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn items_wait_for_older_ones_but_not_for_a_quiet_server() {
        let mut order = TimeOrder::new();
        let start = Instant::now();
        let (patience, second) = (start + Duration::from_secs(1), Duration::from_secs(1));
        let time = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let [a, b, c] = ["a", "b", "c"].map(|name| order.expect(name.into(), patience));
        order.arrived(a, time(3), 3);
        assert_eq!(order.next(start), Next::Wait(patience));
        order.arrived(b, time(2), 2);
        order.ended(c);
        assert_eq!(order.next(start), Next::Item("b".into(), 2));
        let b = order.expect("b".into(), patience + second);
        assert_eq!(order.next(patience), Next::Wait(patience + second));
        assert_eq!(order.next(patience + second), Next::Item("a".into(), 3));
        // It arrives too late for the order, but is not lost.
        order.arrived(b, time(1), 1);
        assert_eq!(order.next(patience + second), Next::Item("b".into(), 1));
        assert_eq!(order.next(patience + second), Next::Idle);
    }
}
