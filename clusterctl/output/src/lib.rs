//! Prints results: tables for people, JSON and YAML for programs.
//!
//! `clusterctl` and the demo use it. Results go to standard output, errors and hints to standard error. Colours appear only
//! on a terminal, see [`OutputArgs`]. Text from clusters and programs has to pass through [`escaped`] first, because it may
//! contain characters that control the terminal.

mod format;
mod listing;
mod pager;
mod progress;
mod table;
mod template;

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, fmt};

use anstream::AutoStream;
use anstyle::{AnsiColor, Style};
use anyhow::Context;
use clap::builder::FalseyValueParser;
use clap::{Args, ValueEnum};

pub use crate::format::{Format, FormatParser};
pub use crate::listing::{API_VERSION, Listing};
pub use crate::pager::{disable_pager, print_paged};
pub use crate::progress::Progress;
pub use crate::table::{print_table, table};
pub use crate::template::Template;

// These output flags apply to all commands. This is not a doc comment, because clap would use a doc
// comment as the description of the program.
#[derive(Args, Debug)]
pub struct OutputArgs {
    /// When to use colours
    #[arg(
        long,
        global = true,
        env = "CLUSTERCTL_COLOR",
        value_enum,
        default_value_t,
        value_name = "WHEN",
        hide_short_help = true
    )]
    color: ColorChoice,
    /// Print words instead of symbols
    #[arg(long, global = true, env = "CLUSTERCTL_ASCII", value_parser = FalseyValueParser::new(), hide_short_help = true)]
    ascii: bool,
    /// Do not pipe long output through $PAGER
    #[arg(long, global = true, env = "CLUSTERCTL_NO_PAGER", value_parser = FalseyValueParser::new(), hide_short_help = true)]
    no_pager: bool,
}

/// When to use colours.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum ColorChoice {
    /// On a terminal, unless `NO_COLOR` is set
    #[default]
    Auto,
    Always,
    Never,
}

impl OutputArgs {
    /// Applies the output flags, such as the colour setting, to everything that this program
    /// prints.
    pub fn apply(&self) {
        match self.color {
            ColorChoice::Auto => anstream::ColorChoice::Auto,
            ColorChoice::Always => anstream::ColorChoice::Always,
            ColorChoice::Never => anstream::ColorChoice::Never,
        }
        .write_global();

        IS_ASCII.store(self.ascii, Ordering::Relaxed);
        if self.no_pager {
            disable_pager();
        }
    }

    /// Returns the environment variables that pass the same output settings on to another program.
    pub fn variables(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let mut variables = Vec::new();
        match self.color {
            ColorChoice::Auto => {}
            ColorChoice::Always => variables.push(("CLUSTERCTL_COLOR", "always")),
            ColorChoice::Never => variables.push(("CLUSTERCTL_COLOR", "never")),
        }
        if self.ascii {
            variables.push(("CLUSTERCTL_ASCII", "1"));
        }
        if self.no_pager {
            variables.push(("CLUSTERCTL_NO_PAGER", "1"));
        }
        variables.into_iter()
    }
}

/// Prints a line to standard output and flushes it.
///
/// # Errors
/// If standard output cannot be written; see [`is_closed_pipe`].
pub fn print_line(line: impl fmt::Display) -> anyhow::Result<()> {
    let mut stdout = AutoStream::auto(io::stdout().lock());
    let written = progress::above_bars(|| writeln!(stdout, "{line}").and_then(|()| stdout.flush()));
    written.context("cannot write to standard output")
}

/// Works like the standard `eprintln!`, but prints above any progress bars and strips colours if
/// standard error is not a terminal.
#[macro_export]
macro_rules! eprintln {
    ($($argument:tt)+) => { $crate::print_hint(format_args!($($argument)+)) };
}

/// Prints a line to standard error, above any progress bars. This implements [`eprintln!`].
pub fn print_hint(line: fmt::Arguments<'_>) {
    progress::above_bars(|| anstream::eprintln!("{line}"));
}

/// Prints a fatal error, unless the cause is a closed pipe (see [`is_closed_pipe`]).
pub fn print_error(error: &anyhow::Error) {
    if !is_closed_pipe(error) {
        // Escape the message, because errors can contain untrusted text from clusters and programs.
        eprintln!(
            "{}: {}",
            Tone::Bad.paint("error"),
            escaped_lines(&format!("{error:#}"))
        );
    }
}

/// Clears the screen. Does nothing if standard output is not a terminal.
///
/// # Errors
/// If standard output cannot be written.
pub fn clear_screen() -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    if !stdout.is_terminal() {
        return Ok(());
    }

    // These ECMA-48 escape sequences move the cursor to the upper left corner (CUP), and then erase
    // the whole screen (ED).
    stdout
        .write_all(b"\x1b[H\x1b[2J")
        .context("cannot write to standard output")
}

/// Returns true if the reader of standard output, such as `head`, has closed the pipe. The program
/// should then exit silently.
pub fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let cause = error.root_cause().downcast_ref::<io::Error>();
    cause.is_some_and(|cause| cause.kind() == ErrorKind::BrokenPipe)
}

/// Makes text safe for a terminal: escapes characters that control it or reorder text.
pub fn escaped(text: &str) -> String {
    let visible = |char: char| {
        if char.is_control() || is_reordering(char) {
            char.escape_default().to_string()
        } else {
            char.to_string()
        }
    };
    text.chars().map(visible).collect()
}

/// Whether a character changes the order in which its neighbours are shown (Unicode, UAX #9, section 2).
fn is_reordering(char: char) -> bool {
    matches!(char, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Makes text safe for a terminal like [`escaped`], but keeps line breaks.
pub fn escaped_lines(text: &str) -> String {
    text.split('\n').map(escaped).collect::<Vec<_>>().join("\n")
}

/// The meaning of a piece of output, which determines its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    Good,
    Warning,
    Bad,
    /// The text is a shell command that the user can copy.
    Command,
}

impl Tone {
    /// Returns `text` in this tone's colour. The print functions of this crate strip the colour
    /// again if colours are disabled.
    pub fn paint(self, text: impl fmt::Display) -> String {
        let color = match self {
            Self::Good => AnsiColor::Green,
            Self::Warning => AnsiColor::Yellow,
            Self::Bad => AnsiColor::Red,
            Self::Command => AnsiColor::Cyan,
        };
        let style = Style::new().fg_color(Some(color.into()));
        format!("{style}{text}{style:#}")
    }
}

/// Removes the colours of [`Tone::paint`], for text that goes to a file.
pub fn strip_colors(text: &str) -> String {
    anstream::adapter::strip_str(text).to_string()
}

/// The symbol in front of a result line. Becomes a word if the locale is not UTF-8, or with `--ascii`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// Marks a success with ✓ or `ok`.
    Good,
    /// Marks a warning with ⚠ or `warn`.
    Warning,
    /// Marks a failure with ✗ or `FAIL`.
    Bad,
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (tone, symbol, word) = match self {
            Self::Good => (Tone::Good, "✓", "ok"),
            Self::Warning => (Tone::Warning, "⚠", "warn"),
            Self::Bad => (Tone::Bad, "✗", "FAIL"),
        };
        let has_symbols = has_unicode() && !IS_ASCII.load(Ordering::Relaxed);
        f.write_str(&tone.paint(if has_symbols { symbol } else { word }))
    }
}

static IS_ASCII: AtomicBool = AtomicBool::new(false);

/// Whether the locale is UTF-8. As in POSIX, the first non-empty variable of `LC_ALL`, `LC_CTYPE` and
/// `LANG` determines the locale.
fn has_unicode() -> bool {
    let locale_variable = ["LC_ALL", "LC_CTYPE", "LANG"]
        .into_iter()
        .filter_map(env::var_os)
        .find(|value| !value.is_empty());
    let locale = locale_variable.map_or_default(|value| value.to_string_lossy().to_lowercase());
    locale.contains("utf-8") || locale.contains("utf8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            escaped("a\u{1b}[2J\r\n\u{202e}ä"),
            "a\\u{1b}[2J\\r\\n\\u{202e}ä"
        );
        assert_eq!(escaped_lines("two\nlines\u{7}"), "two\nlines\\u{7}");
    }
}
