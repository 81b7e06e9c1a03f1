//! Parses the command line and the environment variables.

use std::path::PathBuf;

use super::values::{Values, parse_switch};
use super::{Flag, Kind, config_file, find, nearest};

/// The prefix of all environment variables that set flags.
const PREFIX: &str = "ETCD_";
/// The environment variables that are meant for etcd's other programs and scripts. The server
/// ignores them.
const VARIABLES_OF_OTHER_PROGRAMS: [&str; 3] =
    ["ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY", "ETCD_VERSION"];

/// The action that the command line requests.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Invocation {
    Help,
    Version,
    /// The command line asks to run the store server with these flag values.
    Serve(Values),
}

/// An error in the command line, an environment variable or the configuration file. The messages
/// match etcd's wherever etcd has the same error.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UsageError {
    #[error("flag provided but not defined: -{flag}{}", meant.map_or_default(|meant| format!(": did you mean --{meant}?")))]
    Unknown {
        flag: String,
        meant: Option<&'static str>,
    },
    #[error("flag needs an argument: -{0}")]
    NoValue(&'static str),
    #[error("invalid value {value:?} for flag -{flag}: {reason}")]
    Value {
        value: String,
        flag: &'static str,
        reason: String,
    },
    #[error("'{0}' is not a valid flag")]
    NoFlag(String),
    #[error("--{flag} is not supported: {why}")]
    Refused {
        flag: &'static str,
        why: &'static str,
    },
    #[error("--config-file: cannot read {path}: {reason}")]
    File { path: PathBuf, reason: String },
}

/// Parses arguments, without the program's name, and environment variables.
///
/// As in etcd, a flag starts with one or two dashes. Its value follows `=` or is the next argument,
/// but a boolean flag takes a value only after `=`. A flag takes precedence over its environment
/// variable, and a configuration file replaces all flags and variables.
///
/// # Errors
/// [`UsageError`] if a flag is unknown, or its value is missing or invalid.
pub(crate) fn parse(
    arguments: impl IntoIterator<Item = String>,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<Invocation, UsageError> {
    let mut values = Values::default();
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let Some(name) = argument
            .strip_prefix("--")
            .or_else(|| argument.strip_prefix('-'))
        else {
            return Err(UsageError::NoFlag(argument));
        };
        if name.is_empty() {
            // `--` ends the flags, and the server accepts no positional arguments.
            match arguments.next() {
                Some(next) => return Err(UsageError::NoFlag(next)),
                None => break,
            }
        }

        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (name, None),
        };
        if name == "h" {
            return Ok(Invocation::Help);
        }

        let flag = find(name).ok_or_else(|| unknown(name))?;
        let value = match (flag.kind, value) {
            (_, Some(value)) => value,
            (Kind::Switch | Kind::Anything, None) => "true".to_owned(),
            (_, None) => arguments.next().ok_or(UsageError::NoValue(flag.name))?,
        };

        match (flag.name, parse_switch(&value)) {
            ("help", Some(true)) => return Ok(Invocation::Help),
            ("version", Some(true)) => return Ok(Invocation::Version),
            _ => values.set(flag, value)?,
        }
    }

    let values = apply_environment(values, variables)?;
    Ok(Invocation::Serve(values))
}

/// Completes the command-line `values` with `ETCD_*` environment variables, or replaces them with
/// the configuration file if a file is given. Fails if a resulting flag value is not supported.
fn apply_environment(
    mut values: Values,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<Values, UsageError> {
    let variables: Vec<(String, String)> = variables.into_iter().collect();
    if let Some(path) = config_file_path(&values, &variables) {
        values = config_file::read(&path)?;
        values.warnings.push(format!(
            "using {} only: flags and environment variables are ignored",
            path.display()
        ));
    } else {
        set_from_variables(&mut values, variables)?;
    }

    values.check_effects()?;
    Ok(values)
}

/// Returns the path in `--config-file`, or else the path in `ETCD_CONFIG_FILE`.
fn config_file_path(values: &Values, variables: &[(String, String)]) -> Option<PathBuf> {
    let path_from_variable = variables
        .iter()
        .find(|(name, value)| name == "ETCD_CONFIG_FILE" && !value.is_empty())
        .map(|(_, path)| path.as_str());
    values
        .some("config-file")
        .or(path_from_variable)
        .map(PathBuf::from)
}

fn set_from_variables(
    values: &mut Values,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<(), UsageError> {
    for (variable, value) in variables {
        let Some(name) = variable.strip_prefix(PREFIX) else {
            continue;
        };
        let flag: Option<&'static Flag> = find(&name.to_ascii_lowercase().replace('_', "-"));
        match flag {
            // Do not warn about `ETCD_*` variables that scripts set for etcd's other tools.
            _ if VARIABLES_OF_OTHER_PROGRAMS.contains(&variable.as_str()) => {}
            None => values.warnings.push(format!(
                "unknown environment variable {variable} is ignored"
            )),
            Some(_) if value.is_empty() => {}
            Some(flag) if values.is_given(flag.name) => {
                values.warnings.push(format!(
                    "environment variable {variable} is ignored, because --{} is set",
                    flag.name
                ));
            }
            Some(flag) => values.set(flag, value)?,
        }
    }
    Ok(())
}

fn unknown(name: &str) -> UsageError {
    UsageError::Unknown {
        flag: name.to_owned(),
        meant: nearest(name).map(|flag| flag.name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str, variables: &[(&str, &str)]) -> Result<Invocation, UsageError> {
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        parse(line.split_whitespace().map(str::to_owned), variables)
    }

    fn served(line: &str, variables: &[(&str, &str)]) -> Values {
        match parsed(line, variables).unwrap() {
            Invocation::Serve(values) => values,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_have_all_forms_of_go() {
        for line in [
            "--name a --client-cert-auth",
            "-name a -client-cert-auth=true",
            "--client-cert-auth --name=a",
        ] {
            let values = served(line, &[]);
            assert_eq!(
                (values.text("name"), values.switch("client-cert-auth")),
                ("a", true),
                "{line}"
            );
        }
        assert!(!served("--client-cert-auth=F", &[]).switch("client-cert-auth"));
        assert_eq!(served("", &[]).text("name"), "default");
        assert_eq!(parsed("--version --name", &[]), Ok(Invocation::Version));
        assert_eq!(parsed("-h", &[]), Ok(Invocation::Help));
    }

    #[test]
    fn usage_errors_are_those_of_etcd() {
        for (line, text) in [
            ("--bogus", "flag provided but not defined: -bogus"),
            ("--name", "flag needs an argument: -name"),
            ("foo", "'foo' is not a valid flag"),
            (
                "--snapshot-count abc",
                "invalid value \"abc\" for flag -snapshot-count",
            ),
            (
                "--initial-cluster-state foo",
                "invalid value \"foo\" for flag -initial-cluster-state",
            ),
            ("--data-dri d", "did you mean --data-dir?"),
            ("--proxy on", "--proxy is not supported"),
        ] {
            let error = parsed(line, &[]).unwrap_err().to_string();
            assert!(error.contains(text), "{line}: {error}");
        }
    }

    #[test]
    fn flag_takes_precedence_over_its_variable() {
        let values = served(
            "--name flag",
            &[
                ("ETCD_NAME", "variable"),
                ("ETCD_DATA_DIR", "d"),
                ("ETCD_X", "1"),
            ],
        );
        assert_eq!(
            (values.text("name"), values.text("data-dir")),
            ("flag", "d")
        );
        assert_eq!(values.warnings.len(), 2, "{:?}", values.warnings);
    }

    #[test]
    fn ignored_flags_give_a_warning() {
        assert_eq!(
            served("--max-wals 7 --max-snapshots=5", &[]).warnings.len(),
            1
        );
        assert!(
            served("--pre-vote=true --strict-reconfig-check", &[])
                .warnings
                .is_empty()
        );
        assert_eq!(
            served("--unsafe-no-fsync --force --snapshot=x", &[])
                .warnings
                .len(),
            3
        );
        // Kubernetes' scripts use it to choose a version of etcd.
        assert!(served("", &[("ETCD_VERSION", "3.5.9")]).warnings.is_empty());
    }
}
