//! Shows long results in a pager.

use std::env;
use std::io::{self, IsTerminal as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use anstream::{AutoStream, ColorChoice};

use crate::{print_line, strip_colors};

/// Shorter results fit into every terminal.
const MIN_LINES: usize = 24;

static IS_DISABLED: AtomicBool = AtomicBool::new(false);

/// Makes [`print_paged`] print directly, for a flag `--no-pager`.
pub fn disable_pager() {
    IS_DISABLED.store(true, Ordering::Relaxed);
}

/// Prints a result, and nothing if it is empty. On a terminal, a long one goes to `$PAGER`, or to `less`.
///
/// # Errors
/// As [`print_line`].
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

/// Waits until the user leaves the pager. `None` if there is no pager, or if it fails.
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
    // `less` ends at once if the text fits, shows colours, leaves the text on the screen, and ends at Ctrl-C.
    command.env("LESS", env::var_os("LESS").unwrap_or_else(|| "FRXK".into()));
    if env::var_os("SUDO_UID").is_some() {
        // The right to run this program as root must not give a shell.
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
        // The user may leave before the end.
        let _ = writeln!(input, "{text}");
    }
    pager.wait().ok()?.success().then_some(())
}
