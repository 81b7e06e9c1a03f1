//! Merges several time-sorted streams, one per server, into one. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use tokio::time::Instant;

/// The name of a flow server: an agent, or the relay of a cluster.
pub(super) type Server = Arc<str>;

/// Merges the time-sorted streams of several servers by buffering the next item (a flow) of each
/// server and releasing the oldest item first.
#[derive(Debug)]
pub(super) struct TimeOrder<T> {
    heads: BTreeMap<(SystemTime, Server), T>,
    /// The servers whose next flow is awaited before any buffered flow is emitted, because it may
    /// be older. Sorted by the time at which the wait gives up.
    expected: BTreeSet<(Instant, Server)>,
}

/// Identifies a server whose next flow the merge is waiting for, and the deadline of that wait.
#[derive(Clone, Debug)]
pub(super) struct Expected {
    pub(super) server: Server,
    pub(super) until: Instant,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next<T> {
    /// The oldest buffered flow and the server that sent it. The caller must now fetch that
    /// server's next flow.
    Item(Server, T),
    /// The buffered flows are held back until this deadline, or until all awaited servers have sent
    /// their next flow.
    Wait(Instant),
    /// There is nothing to do, because no flow is buffered and no server's next flow is awaited.
    Idle,
}

impl<T> TimeOrder<T> {
    pub(super) const fn new() -> Self {
        Self {
            heads: BTreeMap::new(),
            expected: BTreeSet::new(),
        }
    }

    /// Holds back all buffered flows until `server` sends its next flow or the deadline passes.
    pub(super) fn expect(&mut self, server: Server, until: Instant) -> Expected {
        self.expected.insert((until, Arc::clone(&server)));
        Expected { server, until }
    }

    pub(super) fn arrived(&mut self, expected: Expected, time: SystemTime, item: T) {
        self.heads
            .insert((time, Arc::clone(&expected.server)), item);
        self.ended(expected);
    }

    /// Stops holding back the flows of other servers while waiting for this server.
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
