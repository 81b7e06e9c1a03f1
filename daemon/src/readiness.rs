//! Tracks a daemon's readiness as a list of named checks, each of which is updated by one task.

use std::fmt::Write;

use tokio::sync::watch;

/// All readiness checks of a daemon. It is ready while every check passes.
#[derive(Clone, Debug, Default)]
pub struct Readiness {
    checks: Vec<(&'static str, watch::Receiver<Result<(), String>>)>,
}

/// A handle to one readiness check, held by the task that decides whether the check passes.
#[derive(Debug)]
pub struct ReadinessCheck(watch::Sender<Result<(), String>>);

impl Readiness {
    /// Adds a readiness check, which fails until it is marked as passing through the returned handle.
    pub fn add(&mut self, name: &'static str) -> ReadinessCheck {
        let (sender, receiver) = watch::channel(Err("starting".to_owned()));
        self.checks.push((name, receiver));
        ReadinessCheck(sender)
    }

    pub fn is_ready(&self) -> bool {
        self.checks.iter().all(|(_, check)| check.borrow().is_ok())
    }

    /// Describes every check in the format of the Kubernetes API server's `/readyz?verbose`.
    pub(crate) fn describe(&self) -> String {
        let mut text = String::new();
        for (name, check) in &self.checks {
            // Writing to a string cannot fail.
            let _ = match &*check.borrow() {
                Ok(()) => writeln!(text, "[+]{name} ok"),
                Err(reason) => writeln!(text, "[-]{name} failed: {reason}"),
            };
        }
        text
    }
}

impl ReadinessCheck {
    pub fn pass(&self) {
        self.set(Ok(()));
    }

    /// Fails the check; `/readyz` shows `reason`.
    pub fn fail(&self, reason: impl Into<String>) {
        self.set(Err(reason.into()));
    }

    pub fn set(&self, result: Result<(), String>) {
        let _previous = self.0.send_replace(result);
    }
}
