//! Asks the user to confirm a disruptive action.

use std::io::{self, IsTerminal as _, Write as _};

use anyhow::ensure;

/// Returns whether the user answers with yes, or `None` without a terminal.
///
/// # Errors
/// If the terminal is closed.
pub(crate) fn ask(question: &str) -> anyhow::Result<Option<bool>> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(None);
    }

    let mut stderr = io::stderr().lock();
    write!(stderr, "{question} [y/N] ")?;
    stderr.flush()?;

    let mut answer = String::new();
    ensure!(io::stdin().read_line(&mut answer)? > 0, "no answer");
    Ok(Some(matches!(answer.trim(), "y" | "Y" | "yes")))
}
