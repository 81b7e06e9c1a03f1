//! Shows long results in a pager.

use std::env;
use std::io::{self, IsTerminal as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use anstream::{AutoStream, ColorChoice};

use crate::{print_line, strip_colors};

/// Output of up to this many lines fits on any terminal and is not paged.
const MIN_LINES: usize = 24;

static IS_DISABLED: AtomicBool = AtomicBool::new(false);

/// Makes [`print_paged`] bypass the pager. This implements the `--no-pager` flag.
pub fn disable_pager() {
    IS_DISABLED.store(true, Ordering::Relaxed);
}

/// Prints `text` unless it is empty. On a terminal, long text is shown in `$PAGER` or `less`.
///
/// # Errors
/// If standard output cannot be written.
pub fn print_paged(text: &str) -> anyhow::Result<()> {
    let is_for_pager = !IS_DISABLED.load(Ordering::Relaxed)
        && io::stdout().is_terminal()
        && env::var_os("TERM").is_some_and(|terminal| terminal != "dumb")
        && text.lines().nth(MIN_LINES).is_some();
    if text.is_empty() || (is_for_pager && page(text).is_some()) {
        Ok(())
    } else {
        print_line(text)
    }
}

/// Shows `text` in the pager until the user quits. Returns `None` if the pager is missing or fails.
fn page(text: &str) -> Option<()> {
    let mut command = match env::var("PAGER") {
        Ok(program) if program.trim().is_empty() => return None,
        Ok(program) => {
            let mut shell = Command::new("sh");
            shell.arg("-c").arg(program);
            shell
        }
        Err(_) => Command::new("less"),
    };

    // These options make `less` exit if the text fits (F), show colours (R), leave the text on the
    // screen (X) and exit on Ctrl-C (K).
    command.env("LESS", env::var_os("LESS").unwrap_or_else(|| "FRXK".into()));
    if env::var_os("SUDO_UID").is_some() {
        // Disable shell escapes in `less`, so that sudo access to this program does not grant a root
        // shell.
        command.env("LESSSECURE", "1");
    }

    let mut pager = command.stdin(Stdio::piped()).spawn().ok()?;
    let has_colors = AutoStream::choice(&io::stdout()) != ColorChoice::Never;
    let text = if has_colors {
        text.to_owned()
    } else {
        strip_colors(text)
    };
    if let Some(mut input) = pager.stdin.take() {
        // The write fails if the user quits the pager early, which is not an error.
        let _ = writeln!(input, "{text}");
    }

    pager.wait().ok()?.success().then_some(())
}
