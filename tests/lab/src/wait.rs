//! Waiting in tests until a condition holds.
//!
//! ```no_run
//! use landbridge_lab::wait_until;
//!
//! wait_until("the file exists", || std::fs::exists("/run/ready"));
//! let address = wait_until("the node has an address", || Some("10.1.1.1"));
//! ```

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use crate::LabError;

/// How long a condition may take until the test fails.
///
/// It only has to be longer than any correct program needs on a busy machine. A test that measures how fast
/// something happens compares times itself.
pub const WAIT_TIMEOUT: Duration = Duration::from_mins(2);

/// Limits of the pause between two checks of a condition.
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Returns the pause before the next check, after a wait of `waited` and a check that took `checked`.
///
/// Many checks start a program, and would take the CPU from the programs that they wait for. So a pause is at least as long
/// as its check, and grows with the wait. A condition that holds soon is still noticed soon.
fn pause(waited: Duration, checked: Duration) -> Duration {
    (waited / 10)
        .max(checked)
        .clamp(SHORTEST_PAUSE, LONGEST_PAUSE)
}

/// The result of checking a condition: `bool`, `Option` or `Result`.
pub trait Condition {
    /// What the caller gets once the condition holds.
    type Value;

    /// # Errors
    /// The reason why the condition does not hold yet, which may be empty.
    fn check(self) -> Result<Self::Value, String>;
}

impl Condition for bool {
    type Value = ();

    fn check(self) -> Result<(), String> {
        if self { Ok(()) } else { Err(String::new()) }
    }
}

impl<T> Condition for Option<T> {
    type Value = T;

    fn check(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: fmt::Debug> Condition for Result<T, E> {
    type Value = T;

    fn check(self) -> Result<T, String> {
        self.map_err(|error| format!(" ({error:?})"))
    }
}

/// Checks a condition again and again until it holds, and returns its value.
///
/// # Panics
/// If the condition does not hold within [`WAIT_TIMEOUT`]. `what` names it in the message.
#[track_caller]
pub fn wait_until<C: Condition>(what: &str, condition: impl FnMut() -> C) -> C::Value {
    match try_wait_until(what, WAIT_TIMEOUT, condition) {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}

/// [`wait_until`] for asynchronous tests.
///
/// # Panics
/// If the condition does not hold within [`WAIT_TIMEOUT`]. `what` names it in the message.
pub async fn wait_until_async<C: Condition>(
    what: &str,
    mut condition: impl AsyncFnMut() -> C,
) -> C::Value {
    let start = Instant::now();
    loop {
        let check = Instant::now();
        match condition().await.check() {
            Ok(value) => return value,
            Err(reason) if start.elapsed() >= WAIT_TIMEOUT => {
                panic!("{}", timed_out(what, WAIT_TIMEOUT, &reason))
            }
            Err(_) => tokio::time::sleep(pause(start.elapsed(), check.elapsed())).await,
        }
    }
}

/// [`wait_until`] for programs, which report the error instead of panicking.
///
/// # Errors
/// [`LabError::TimedOut`] if the condition does not hold within `timeout`.
pub fn try_wait_until<C: Condition>(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> C,
) -> Result<C::Value, LabError> {
    let start = Instant::now();
    loop {
        let check = Instant::now();
        match condition().check() {
            Ok(value) => return Ok(value),
            Err(reason) if start.elapsed() >= timeout => {
                return Err(timed_out(what, timeout, &reason));
            }
            Err(_) => thread::sleep(pause(start.elapsed(), check.elapsed())),
        }
    }
}

fn timed_out(what: &str, timeout: Duration, reason: &str) -> LabError {
    LabError::TimedOut {
        what: format!("{what}{reason}"),
        seconds: timeout.as_secs(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_with_the_wait_and_with_the_cost_of_a_check() {
        let millis = |waited, checked| {
            pause(
                Duration::from_millis(waited),
                Duration::from_millis(checked),
            )
            .as_millis()
        };
        assert_eq!(
            [millis(0, 0), millis(500, 0), millis(60_000, 0)],
            [2, 50, 200]
        );
        assert_eq!([millis(80, 80), millis(1_000, 1_000)], [80, 200]);
    }

    #[test]
    fn the_value_is_returned_once_the_condition_holds() {
        let mut checks = 0;
        let value = wait_until("it was checked three times", || {
            checks += 1;
            (checks == 3).then_some(checks)
        });
        assert_eq!(value, 3);
        wait_until("a result is good", || "7".parse::<u8>());
    }
}
