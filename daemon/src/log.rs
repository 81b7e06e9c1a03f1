//! Logging to standard error, as text or JSON.

use std::io::{self, IsTerminal, Write};

use anyhow::Context;
use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;

use crate::chart::translate_flags;

/// Command-line flags for the log.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Logging")]
pub struct LogArgs {
    /// Log level, or levels per module, such as `debug` or `info,rustls=error`
    #[arg(
        long,
        global = true,
        env = "RUST_LOG",
        value_name = "LEVEL",
        default_value = "info"
    )]
    log: String,
    /// Log format
    #[arg(
        long,
        global = true,
        env = "LANDBRIDGE_LOG_FORMAT",
        value_name = "FORMAT",
        value_enum,
        default_value = "text"
    )]
    log_format: LogFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    /// One line per event
    Text,
    /// One JSON object per event
    Json,
}

impl LogArgs {
    /// Starts logging. Call it once, before anything logs.
    ///
    /// # Errors
    /// If the value of `--log` is invalid.
    pub fn init(&self) -> anyhow::Result<()> {
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(self.filter()?)
            .with_writer(|| LogWriter);
        match self.log_format {
            LogFormat::Text => subscriber.with_ansi(io::stderr().is_terminal()).init(),
            LogFormat::Json => subscriber.json().init(),
        }
        Ok(())
    }

    fn filter(&self) -> anyhow::Result<EnvFilter> {
        let invalid = || {
            format!(
                "--log: invalid value {:?}, use a level such as info or debug",
                self.log
            )
        };
        let mut filter = EnvFilter::builder()
            .parse(&self.log)
            .with_context(invalid)?;

        for library in VERBOSE_LIBRARIES {
            if self.log.contains(library.name) {
                continue;
            }
            for directive in library.directives {
                let directive = directive.parse().context("bug: invalid log directive")?;
                filter = filter.add_directive(directive);
            }
        }
        Ok(filter)
    }
}

/// A library that logs too much. Its `directives` apply unless `--log` contains its name.
struct VerboseLibrary {
    name: &'static str,
    directives: &'static [&'static str],
}

const VERBOSE_LIBRARIES: [VerboseLibrary; 2] = [
    // It logs every protocol step at info level, every failed call to an unavailable member as a
    // warning, and every call that shutdown aborts as an error.
    VerboseLibrary {
        name: "openraft",
        directives: &["openraft=error", "openraft::raft::stream_append=off"],
    },
    // It logs a line at info level for each WireGuard peer that is added, without naming the peer.
    VerboseLibrary {
        name: "gotatun",
        directives: &["gotatun=warn"],
    },
];

/// Writes log events to standard error. In a Helm installation, [`translate_flags`] first replaces
/// the command-line flags that they mention with the names of chart values.
struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        // Replace the command-line flags that the message mentions with the names of their Helm
        // chart values. Each log event arrives in a single write, so a flag is never split across
        // calls.
        let text = String::from_utf8_lossy(event);
        io::stderr().write_all(translate_flags(&text).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(log: &str) -> anyhow::Result<String> {
        let args = LogArgs {
            log: log.to_owned(),
            log_format: LogFormat::Text,
        };
        args.filter().map(|filter| filter.to_string())
    }

    #[test]
    fn verbose_libraries_are_quiet_unless_the_user_asks_for_more() {
        assert_eq!(
            filter("info").unwrap(),
            "openraft::raft::stream_append=off,openraft=error,gotatun=warn,info"
        );
        assert_eq!(
            filter("info,openraft=debug,gotatun=debug").unwrap(),
            "openraft=debug,gotatun=debug,info"
        );
    }

    #[test]
    fn an_invalid_level_is_named() {
        let error = filter("landbridge=loud").unwrap_err();
        assert!(
            format!("{error:#}").contains("\"landbridge=loud\""),
            "{error:#}"
        );
    }
}
