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

/// The first argument.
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

/// Why a command has failed.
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

/// The type of a flag's value.
#[derive(Clone, Copy, Debug)]
enum ValueKind {
    /// The same as for the server's flag with this name.
    AsServer,
    /// 0 or more.
    Number,
    /// An output format.
    Format,
    /// `true` or `false`. The flag without a value means `true`.
    Switch,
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

/// What to do.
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

/// Runs the command with the arguments after `snapshot`. Blocks.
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
        Task::Status { file, format } => status::of(&read(&file)?, format),
        Task::Restore {
            file,
            values,
            bump_revision,
            mark_compacted,
        } => {
            let options = RestoreOptions {
                bump_revision,
                mark_compacted,
                ..settings::of_restored_member(&values)?
            };
            let backup = read(&file)?;
            restore(&backup, &options).with_context(|| format!("cannot restore {file}"))?;
            let RestoreOptions { data_dir, name, .. } = options;
            let (keys, dir) = (backup.keys, data_dir.display());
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
    let Some((files, mut given)) = split(arguments, flags)? else {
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
            let format = given.into_values().next();
            Task::Status {
                file,
                format: format
                    .as_deref()
                    .and_then(Format::parse)
                    .unwrap_or_default(),
            }
        }
        _ => {
            let bump_revision = given
                .remove("bump-revision")
                .and_then(|n| n.parse().ok())
                .unwrap_or(0);
            let mark_compacted = given
                .remove("mark-compacted")
                .is_some_and(|text| text == "true");
            // All other flags are those of the server.
            let values =
                Values::of(given).map_err(|error| Failure::InvalidArguments(error.to_string()))?;
            Task::Restore {
                file,
                values,
                bump_revision,
                mark_compacted,
            }
        }
    })
}

/// Splits the arguments into words and flags. `None` if there is a help flag. Flags have the same forms as
/// for the server.
#[expect(clippy::type_complexity, reason = "it has a single caller")]
fn split(
    mut arguments: impl Iterator<Item = String>,
    flags: &[(&'static str, ValueKind)],
) -> Result<Option<(Vec<String>, BTreeMap<&'static str, String>)>, Failure> {
    let (mut words, mut given) = (Vec::new(), BTreeMap::new());
    while let Some(argument) = arguments.next() {
        let Some(flag) = argument
            .strip_prefix("--")
            .or_else(|| argument.strip_prefix('-'))
        else {
            words.push(argument);
            continue;
        };
        if flag.is_empty() {
            words.extend(arguments.by_ref());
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
        let expected = match kind {
            ValueKind::Number if value.parse::<u64>().is_err() => Some("a number, 0 or more"),
            ValueKind::Switch if !matches!(value.as_str(), "true" | "false") => {
                Some("true or false")
            }
            ValueKind::Format if Format::parse(&value).is_none() => Some("simple, table or json"),
            _ => None,
        };
        if let Some(expected) = expected {
            return Err(Failure::InvalidArguments(format!(
                "invalid value {value:?} for --{name}: expected {expected}"
            )));
        }
        given.insert(name, value);
    }
    Ok(Some((words, given)))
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
