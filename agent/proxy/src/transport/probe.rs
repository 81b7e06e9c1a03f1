//! Lets the main thread send a keep-alive probe on a connection that a worker owns.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Context;

use futures_util::task::AtomicWaker;

use super::{Tap, Transport};

/// A hook on a connection that sends a TCP keep-alive probe after each [`ProbeTrigger::fire`].
#[derive(Default)]
pub(crate) struct ProbeTrigger {
    has_fired: AtomicBool,
    /// Wakes the task that owns the idle connection, so that the task sends the keep-alive probe.
    waker: AtomicWaker,
}

impl ProbeTrigger {
    pub(crate) fn fire(&self) {
        self.has_fired.store(true, Relaxed);
        self.waker.wake();
    }
}

impl Tap for Arc<ProbeTrigger> {
    fn check(&mut self, context: &mut Context<'_>, transport: &Transport) -> io::Result<()> {
        self.waker.register(context.waker());

        if self.has_fired.load(Relaxed) {
            self.has_fired.store(false, Relaxed);
            transport.send_probe();
        }
        Ok(())
    }
}
