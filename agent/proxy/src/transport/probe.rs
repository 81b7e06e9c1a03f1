//! Lets the main thread send a keep-alive probe on a connection that a worker owns.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Context;

use futures_util::task::AtomicWaker;

use super::{Tap, Transport};

/// As a [`Tap`], it sends a probe on its transport after each call of [`ProbeTrigger::fire`].
#[derive(Default)]
pub(crate) struct ProbeTrigger {
    has_fired: AtomicBool,
    /// The task that waits for the idle transport.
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
