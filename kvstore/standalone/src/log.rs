//! Sets up logging, either as JSON lines in etcd's format or as plain text.

mod rotation;

use std::fmt;
use std::fs::OpenOptions;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt};
use tracing_subscriber::registry::LookupSpan;

use crate::flags::Values;

/// Starts logging to the outputs that the command-line flags specify.
///
/// # Errors
/// If a log file cannot be opened.
pub(crate) fn init(values: &Values) -> Result<()> {
    let level = match values.text("log-level") {
        _ if values.switch("debug") => "debug",
        "dpanic" | "panic" | "fatal" => "error",
        level => level,
    };
    // Log only openraft's errors unless the level is `debug`, because openraft logs every protocol
    // step and each failed call to a member that is down.
    let raft_level = if level == "debug" { level } else { "error" };
    // Silence openraft's `stream_append` module, which also logs calls that fail only because this
    // member is stopping.
    let filter = EnvFilter::new(format!(
        "{level},openraft={raft_level},openraft::raft::stream_append=off"
    ));

    let Outputs {
        writer,
        is_terminal,
    } = outputs(values)?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer);
    match values.text("log-format") {
        "console" => subscriber.with_ansi(is_terminal).init(),
        _ => subscriber.event_format(JsonLines).init(),
    }
    Ok(())
}

/// The opened destinations of log messages.
struct Outputs {
    writer: BoxMakeWriter,
    /// Whether the only log destination is a terminal, so that messages may use colors.
    is_terminal: bool,
}

/// Opens every destination in `--log-outputs`, and combines them into one writer.
fn outputs(values: &Values) -> Result<Outputs> {
    let names = &values.list("log-outputs")[..];
    ensure!(
        !names.is_empty(),
        "--log-outputs is empty: set it to stderr, stdout or a file"
    );

    let is_file = |name: &&str| !["default", "stderr", "systemd/journal", "stdout"].contains(name);
    let rotation = values
        .switch("enable-log-rotation")
        .then(|| values.text("log-rotation-config-json"));
    ensure!(
        rotation.is_none() || names.iter().any(is_file),
        "--enable-log-rotation needs a file in --log-outputs"
    );

    let mut combined_writer: Option<BoxMakeWriter> = None;
    for name in names {
        let writer = open_output(name, rotation)?;
        combined_writer = Some(match combined_writer {
            None => writer,
            Some(others) => BoxMakeWriter::new(others.and(writer)),
        });
    }

    let is_terminal = match names {
        ["stdout"] => io::stdout().is_terminal(),
        ["default" | "stderr"] => io::stderr().is_terminal(),
        _ => false,
    };
    let writer = combined_writer.unwrap_or_else(|| BoxMakeWriter::new(io::stderr));
    Ok(Outputs {
        writer,
        is_terminal,
    })
}

/// Opens one entry of `--log-outputs`. `rotation` holds the rotation settings as JSON, if enabled.
fn open_output(name: &str, rotation: Option<&str>) -> Result<BoxMakeWriter> {
    Ok(match name {
        "default" | "stderr" | "systemd/journal" => BoxMakeWriter::new(io::stderr),
        "stdout" => BoxMakeWriter::new(io::stdout),
        path if let Some(settings) = rotation => {
            BoxMakeWriter::new(Mutex::new(rotation::open(Path::new(path), settings)?))
        }
        path => {
            let file = OpenOptions::new().create(true).append(true).open(path);
            BoxMakeWriter::new(
                file.with_context(|| format!("--log-outputs: cannot write to {path}"))?,
            )
        }
    })
}

/// Formats each log event as one line of JSON, with etcd's keys `level`, `ts`, `caller` and `msg`,
/// followed by the event's fields.
struct JsonLines;

impl<S, N> FormatEvent<S, N> for JsonLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let level = match *metadata.level() {
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            _ => "debug",
        };
        let mut ts = String::new();
        SystemTime.format_time(&mut Writer::new(&mut ts))?;
        let mut fields = Fields::default();
        event.record(&mut fields);

        let json_string = |text: &str| Value::from(text).to_string();
        write!(
            writer,
            "{{\"level\":\"{level}\",\"ts\":{},\"caller\":{},\"msg\":{}",
            json_string(&ts),
            json_string(&caller(metadata)),
            json_string(&fields.message)
        )?;
        for (name, value) in &fields.others {
            write!(writer, ",{}:{value}", json_string(name))?;
        }
        writeln!(writer, "}}")
    }
}

/// Formats the source location of a log event as `directory/file:line`.
fn caller(metadata: &Metadata<'_>) -> String {
    let file = metadata.file().unwrap_or_default();
    let folder_start = file
        .rmatch_indices('/')
        .nth(1)
        .map_or(0, |(index, _)| index + 1);
    format!(
        "{}:{}",
        &file[folder_start..],
        metadata.line().unwrap_or_default()
    )
}

#[derive(Default)]
struct Fields {
    message: String,
    others: Map<String, Value>,
}

impl Fields {
    fn add(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(message)) => self.message = message,
            (name, value) => drop(self.others.insert(name.replace('_', "-"), value)),
        }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}").into());
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.into());
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value.into());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing_subscriber::fmt::MakeWriter;

    use super::*;

    #[derive(Clone, Default)]
    struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl MakeWriter<'_> for Buffer {
        type Writer = Self;
        fn make_writer(&self) -> Self {
            self.clone()
        }
    }

    #[test]
    fn lines_have_the_format_of_etcd() {
        let buffer = Buffer::default();
        let subscriber = tracing_subscriber::fmt()
            .event_format(JsonLines)
            .with_writer(buffer.clone())
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(data_dir = "a\"b", keys = 3, "the store is \n read");
        });
        let line = buffer.0.lock().unwrap().clone();
        let line: Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(
            (&line["level"], &line["msg"]),
            (&"warn".into(), &"the store is \n read".into())
        );
        assert_eq!(
            (&line["data-dir"], &line["keys"]),
            (&"a\"b".into(), &3.into())
        );
        assert!(
            line["caller"].as_str().unwrap().starts_with("src/log.rs:"),
            "{line}"
        );
        assert!(line["ts"].as_str().unwrap().ends_with('Z'));
    }
}
