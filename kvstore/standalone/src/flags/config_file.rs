//! Reads settings from a YAML file, in the format of etcd's `--config-file`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::Deserialize;

use super::parse::UsageError;
use super::values::Values;
use super::{Kind, find, nearest};

/// The sections of the configuration file, each with the name prefix of the corresponding flags.
const SECTIONS: [(&str, &str); 4] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("discovery-config", "discovery-"),
    ("socket-options", "socket-"),
];
/// Settings whose name in the file is shorter than the flag name, as (setting, flag) pairs.
const SHORT_NAMES: [(&str, &str); 4] = [
    ("crl-file", "client-crl-file"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
];

/// A parsed value of the YAML configuration file: either one setting or a section of settings.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Node {
    Switch(bool),
    Number(i64),
    Fraction(f64),
    Text(String),
    List(Vec<Node>),
    Section(BTreeMap<String, Node>),
    Nothing(()),
}

/// Reads flag values from the configuration file at `path`.
///
/// # Errors
/// [`UsageError::File`] or [`UsageError::Value`] if the file cannot be read or parsed, or has an invalid value.
pub(super) fn read(path: &Path) -> Result<Values, UsageError> {
    let file_error = |reason: String| UsageError::File {
        path: path.to_owned(),
        reason,
    };
    let text = fs::read_to_string(path).map_err(|error| file_error(error.to_string()))?;
    from_text(&text, file_error)
}

fn from_text(text: &str, file_error: impl Fn(String) -> UsageError) -> Result<Values, UsageError> {
    let nodes: Option<BTreeMap<String, Node>> =
        serde_saphyr::from_str(text).map_err(|error| file_error(error.to_string()))?;

    let mut values = Values::default();
    for (name, node) in nodes.unwrap_or_default() {
        let prefix = SECTIONS
            .iter()
            .find(|(section, _)| *section == name)
            .map(|(_, prefix)| *prefix);
        match (prefix, node) {
            (Some(prefix), Node::Section(nodes)) => {
                for (name, node) in nodes {
                    set(&mut values, &format!("{prefix}{name}"), &node, &file_error)?;
                }
            }
            (_, node) => set(&mut values, &name, &node, &file_error)?,
        }
    }
    Ok(values)
}

/// Stores a setting from the configuration file as the value of the corresponding flag. Empty
/// settings are skipped, even if their name is unknown. Any other unknown setting is an error.
fn set(
    values: &mut Values,
    name: &str,
    node: &Node,
    file_error: &impl Fn(String) -> UsageError,
) -> Result<(), UsageError> {
    let name = SHORT_NAMES
        .iter()
        .find(|(short, _)| *short == name)
        .map_or(name, |(_, name)| name);
    let is_empty = text_of(node).is_some_and(|text| text.is_empty());
    let Some(flag) = find(name) else {
        if is_empty {
            return Ok(());
        }
        let suggestion =
            nearest(name).map_or_default(|flag| format!(": did you mean {}?", flag.name));
        return Err(file_error(format!("unknown setting {name}{suggestion}")));
    };

    let value = match node {
        // As in Go, a duration without a unit is in nanoseconds.
        Node::Number(number) if flag.kind == Kind::Duration => Some(format!("{number}ns")),
        node => text_of(node),
    };
    let Some(value) = value else {
        return Err(file_error(format!("{name} must have a single value")));
    };

    if value.is_empty() {
        Ok(())
    } else {
        values.set(flag, value)
    }
}

/// Formats a YAML value as it would be written on the command line. Returns `None` for a section of
/// the configuration file.
fn text_of(node: &Node) -> Option<String> {
    Some(match node {
        Node::Switch(value) => value.to_string(),
        Node::Number(value) => value.to_string(),
        Node::Fraction(value) => value.to_string(),
        Node::Text(value) => value.clone(),
        Node::Nothing(()) => String::new(),
        Node::List(nodes) => nodes
            .iter()
            .map(text_of)
            .collect::<Option<Vec<_>>>()?
            .join(","),
        Node::Section(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str) -> Result<Values, UsageError> {
        from_text(text, |reason| UsageError::File {
            path: "etcd.yaml".into(),
            reason,
        })
    }

    const SAMPLE: &str = "name: 'm1'\ndata-dir:\nsnapshot-count: 5000\nlog-outputs: [stderr]\nstrict-reconfig-check: true\n\
         client-transport-security:\n  cert-file: a.crt\n  client-cert-auth: true\n\
         peer-transport-security:\n  cert-file: b.crt\n";

    #[test]
    fn etcds_sample_file_is_parsed() {
        let values = values(SAMPLE).unwrap();
        assert_eq!(
            (values.text("name"), values.number("snapshot-count")),
            ("m1", 5000)
        );
        assert_eq!(
            (values.text("cert-file"), values.text("peer-cert-file")),
            ("a.crt", "b.crt")
        );
        assert!(values.switch("client-cert-auth") && !values.is_given("data-dir"));
        assert_eq!(values.list("log-outputs"), ["stderr"]);
    }

    /// Half of the random characters have a meaning in YAML.
    #[test]
    fn corrupted_files_never_panic() {
        for seed in 0..landbridge_lab::by_size(500, 5_000) {
            let mut dice = fastrand::Rng::with_seed(seed);
            let mut text: Vec<char> = SAMPLE.chars().collect();
            for _ in 0..dice.u8(1..5) {
                let at = dice.usize(..text.len());
                text[at] = if dice.bool() {
                    char::from(*dice.choice(b":-&*!|>'\"%@`{}[],#\n\t\0 ").unwrap())
                } else {
                    dice.char(..)
                };
            }
            if let Err(error) = values(&text.into_iter().collect::<String>()) {
                assert!(
                    matches!(&error, UsageError::File { .. } | UsageError::Value { .. }),
                    "seed {seed}: {error:?}"
                );
            }
        }
    }

    #[test]
    fn unknown_settings_and_invalid_values_are_refused() {
        assert!(
            values("nmae: x")
                .unwrap_err()
                .to_string()
                .contains("did you mean name?")
        );
        let interval = values("watch-progress-notify-interval: 5000000000").unwrap();
        assert_eq!(
            interval
                .duration("watch-progress-notify-interval")
                .as_secs(),
            5
        );
        assert!(values("name: {a: b}").is_err());
        assert!(values("snapshot-count: many").is_err());
        assert!(values("- a").is_err());
        assert_eq!(values(""), Ok(Values::default()));
    }
}
