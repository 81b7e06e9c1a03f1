//! `landbridge-kvstore snapshot`: verifies, inspects and restores files of `etcdctl snapshot save`.
//!
//! ```text
//! FILE ─► read_backup: checks every byte ─┬─► verify: is it complete?
//!                                         ├─► status: revision, keys, size
//!                                         └─► restore ─► data directory for a member of a new cluster
//! ```
//!
//! Invariants:
//! - A file is only used if all its checksums match.
//! - Only a new or empty directory is written to.

mod status;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result};
use landbridge_kvstore_server::backup::{BackupFile, RestoreOptions, read_backup, restore};

use crate::flags::Values;
use crate::settings;
use crate::snapshot::status::Format;

/// The name of the subcommand, which must be the first argument.
pub(crate) const COMMAND: &str = "snapshot";

/// The output of `landbridge-kvstore snapshot --help`.
const HELP: &str = "\
Works with the files of `etcdctl snapshot save FILE`, whether they come from this store or from etcd.

Usage:
  landbridge-kvstore snapshot verify FILE                Check that the file is complete
  landbridge-kvstore snapshot status FILE [-o FORMAT]    Print its revision, keys and size
  landbridge-kvstore snapshot restore FILE [flags]       Create a data directory from it

Example:
  landbridge-kvstore snapshot restore backup.db --data-dir /var/lib/kvstore
  landbridge-kvstore --data-dir /var/lib/kvstore

The restored member belongs to a new cluster. To restore a cluster of several members, run restore once for each of
them, with the same file and --initial-cluster, but with its own --name, --initial-advertise-peer-urls and --data-dir.
Then start each member with its --name and --data-dir.

Flags of status:
  -o, --write-out simple|table|json
        Output format (default simple)

Flags of restore:
  --data-dir DIR
        Data directory, new or empty (default <name>.etcd)
  --wal-dir DIR
        Directory of the write-ahead log, new or empty; start the member with the same flag
  --name TEXT
        Name of the member (default \"default\")
  --initial-cluster TEXT
        Members of the new cluster, as NAME=URL,… (default: only this member)
  --initial-cluster-token TEXT
        Distinguishes clusters with the same member names and URLs (default etcd-cluster)
  --initial-advertise-peer-urls URLS
        URLs of this member for other members (default http://localhost:2380)
  --bump-revision N
        Increase the revision by N, to above any revision that clients have seen; needs --mark-compacted
  --mark-compacted
        Mark all earlier revisions as compacted, so that watching clients list again; needs --bump-revision

Exit codes: 0 for success, 1 if the file is damaged or cannot be restored, 2 for invalid arguments.
";

/// The reason why a `snapshot` subcommand failed, which determines the exit code.
#[derive(Debug)]
pub(crate) enum Failure {
    InvalidArguments(String),
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(error)
    }
}

/// The kind of value that a command-line flag takes, which determines how it is validated.
#[derive(Clone, Copy, Debug)]
enum ValueKind {
    /// The value is validated like the server flag of the same name.
    AsServer,
    /// The flag takes a non-negative integer.
    Number,
    /// The flag takes the name of an output format for `snapshot status`.
    Format,
    /// A boolean value, `true` or `false`. Passing the flag without a value means `true`.
    Switch,
}

impl ValueKind {
    /// Checks that `value` is valid for the flag `name`, which has this kind.
    fn check(self, name: &str, value: &str) -> Result<(), Failure> {
        let expected = match self {
            Self::Number if value.parse::<u64>().is_err() => "a number, 0 or more",
            Self::Switch if !matches!(value, "true" | "false") => "true or false",
            Self::Format if Format::parse(value).is_none() => "simple, table or json",
            _ => return Ok(()),
        };
        Err(Failure::InvalidArguments(format!(
            "invalid value {value:?} for --{name}: expected {expected}"
        )))
    }
}

const STATUS_FLAGS: &[(&str, ValueKind)] = &[
    ("o", ValueKind::Format),
    ("w", ValueKind::Format),
    ("write-out", ValueKind::Format),
];

const RESTORE_FLAGS: &[(&str, ValueKind)] = &[
    ("data-dir", ValueKind::AsServer),
    ("wal-dir", ValueKind::AsServer),
    ("name", ValueKind::AsServer),
    ("initial-cluster", ValueKind::AsServer),
    ("initial-cluster-token", ValueKind::AsServer),
    ("initial-advertise-peer-urls", ValueKind::AsServer),
    ("bump-revision", ValueKind::Number),
    ("mark-compacted", ValueKind::Switch),
];

/// A parsed `snapshot` subcommand.
#[derive(Debug, PartialEq, Eq)]
enum Task {
    Help,
    Verify {
        file: String,
    },
    Status {
        file: String,
        format: Format,
    },
    Restore {
        file: String,
        values: Values,
        bump_revision: u64,
        mark_compacted: bool,
    },
}

/// Runs the subcommand, given the arguments after `snapshot`. This function does blocking I/O.
///
/// # Errors
/// [`Failure`] if the arguments are invalid, or a file cannot be read or written.
pub(crate) fn run(arguments: impl Iterator<Item = String>) -> Result<(), Failure> {
    let text = match parse(arguments)? {
        Task::Help => HELP.to_owned(),
        Task::Verify { file } => {
            let backup = read(&file)?;
            let BackupFile {
                revision,
                keys,
                cluster_id,
                ..
            } = backup;
            format!(
                "{file} is complete: {keys} keys at revision {revision} of cluster {cluster_id:x}\n"
            )
        }
        Task::Status { file, format } => status::render(&read(&file)?, format),
        Task::Restore {
            file,
            values,
            bump_revision,
            mark_compacted,
        } => {
            let options = RestoreOptions {
                bump_revision,
                mark_compacted,
                ..settings::restore_options(&values)?
            };
            let backup = read(&file)?;
            restore(&backup, &options).with_context(|| format!("cannot restore {file}"))?;

            let RestoreOptions { data_dir, name, .. } = options;
            let keys = backup.keys;
            let dir = data_dir.display();
            format!(
                "restored {keys} keys from {file} to {dir}, for member {name} of a new cluster\n"
            )
        }
    };

    io::stdout()
        .write_all(text.as_bytes())
        .context("cannot write to standard output")?;
    Ok(())
}

fn read(file: &str) -> Result<BackupFile> {
    read_backup(Path::new(file)).with_context(|| format!("cannot read snapshot {file}"))
}

/// Parses the arguments after `snapshot`: a subcommand name, exactly one file, and the flags that
/// the subcommand accepts.
fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Task, Failure> {
    let command = arguments.next().unwrap_or_default();
    let flags = match command.as_str() {
        "help" | "--help" | "-help" | "-h" => return Ok(Task::Help),
        "verify" => &[],
        "status" => STATUS_FLAGS,
        "restore" => RESTORE_FLAGS,
        "" => {
            return Err(Failure::InvalidArguments(
                "snapshot needs a command: verify, status or restore".to_owned(),
            ));
        }
        "save" => {
            return Err(Failure::InvalidArguments(
                "run `etcdctl snapshot save FILE` to save a snapshot".to_owned(),
            ));
        }
        _ => {
            return Err(Failure::InvalidArguments(format!(
                "unknown command snapshot {command}: use verify, status or restore"
            )));
        }
    };

    let Some(SplitArguments { files, flag_values }) = split(arguments, flags)? else {
        return Ok(Task::Help);
    };
    let Ok([file]) = <[String; 1]>::try_from(files) else {
        return Err(Failure::InvalidArguments(format!(
            "snapshot {command} needs exactly one file"
        )));
    };

    Ok(match command.as_str() {
        "verify" => Task::Verify { file },
        "status" => {
            // The only option of `snapshot status` is the output format, which has several flag
            // names. Take the value of whichever flag was given.
            let format = flag_values.into_values().next();
            Task::Status {
                file,
                format: format
                    .as_deref()
                    .and_then(Format::parse)
                    .unwrap_or_default(),
            }
        }
        _ => restore_task(file, flag_values)?,
    })
}

fn restore_task(
    file: String,
    mut flag_values: BTreeMap<&'static str, String>,
) -> Result<Task, Failure> {
    let bump_revision = flag_values
        .remove("bump-revision")
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    let mark_compacted = flag_values
        .remove("mark-compacted")
        .is_some_and(|text| text == "true");

    // The remaining restore flags also exist as server flags, so validate them the same way.
    let values =
        Values::of(flag_values).map_err(|error| Failure::InvalidArguments(error.to_string()))?;
    Ok(Task::Restore {
        file,
        values,
        bump_revision,
        mark_compacted,
    })
}

/// The arguments of a subcommand, separated into file names and flags.
struct SplitArguments {
    files: Vec<String>,
    flag_values: BTreeMap<&'static str, String>,
}

/// Separates file names from flags, which use the same syntax as the server's flags. Returns `None`
/// if the arguments ask for help.
fn split(
    mut arguments: impl Iterator<Item = String>,
    flags: &[(&'static str, ValueKind)],
) -> Result<Option<SplitArguments>, Failure> {
    let mut files = Vec::new();
    let mut flag_values = BTreeMap::new();
    while let Some(argument) = arguments.next() {
        let Some(flag) = argument
            .strip_prefix("--")
            .or_else(|| argument.strip_prefix('-'))
        else {
            files.push(argument);
            continue;
        };
        if flag.is_empty() {
            // `--` ends the flags, so treat all remaining arguments as file names.
            files.extend(arguments.by_ref());
            break;
        }

        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (flag, None),
        };
        if matches!(name, "h" | "help") {
            return Ok(None);
        }

        let &(name, kind) = flags
            .iter()
            .find(|(known, _)| *known == name)
            .ok_or_else(|| {
                Failure::InvalidArguments(format!(
                    "unknown flag: {argument}: run `landbridge-kvstore snapshot --help`"
                ))
            })?;
        let value = match (kind, value) {
            (_, Some(value)) => value,
            (ValueKind::Switch, None) => "true".to_owned(),
            (_, None) => {
                let value = arguments.next();
                value.ok_or_else(|| {
                    Failure::InvalidArguments(format!("flag needs an argument: --{name}"))
                })?
            }
        };
        kind.check(name, &value)?;
        flag_values.insert(name, value);
    }

    Ok(Some(SplitArguments { files, flag_values }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Task, String> {
        parse(line.split_whitespace().map(str::to_owned)).map_err(|failure| match failure {
            Failure::InvalidArguments(text) => text,
            Failure::Failed(error) => panic!("{error:#}"),
        })
    }

    #[test]
    fn restore_flags_are_those_of_the_server() {
        let line = "restore f.db --name=a -data-dir d --bump-revision 7 --mark-compacted";
        let Ok(Task::Restore {
            file,
            values,
            bump_revision: 7,
            mark_compacted: true,
        }) = parsed(line)
        else {
            panic!("{line}");
        };
        assert_eq!(
            (file.as_str(), values.text("name"), values.text("data-dir")),
            ("f.db", "a", "d")
        );
        assert_eq!(values.text("initial-cluster-token"), "etcd-cluster");
    }

    #[test]
    fn invalid_arguments_are_refused() {
        for (line, text) in [
            ("", "needs a command"),
            ("save f.db", "etcdctl snapshot save"),
            ("restor f.db", "unknown command"),
            ("verify", "needs exactly one file"),
            ("status a b", "needs exactly one file"),
            ("status a -o yaml", "simple, table or json"),
            ("verify a -o json", "unknown flag: -o"),
            ("restore a --data-dir", "flag needs an argument: --data-dir"),
            ("restore a --bump-revision -1", "a number, 0 or more"),
            ("restore a --skip-hash-check", "unknown flag"),
        ] {
            let error = parsed(line).unwrap_err();
            assert!(error.contains(text), "{line}: {error}");
        }
        assert_eq!(parsed("restore --help"), Ok(Task::Help));
        let json = Task::Status {
            file: "a".to_owned(),
            format: Format::Json,
        };
        assert_eq!(parsed("status a -w=json"), Ok(json));
    }
}
