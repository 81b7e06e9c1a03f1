//! The log of skipped tests: a file with one line of JSON per test.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context;
use serde::Deserialize;

use crate::workspace;

/// The environment variable that tells tests the path of the log of skipped tests.
pub(crate) const VARIABLE: &str = "LANDBRIDGE_SKIP_LOG";

/// A record of a test that skipped itself because this machine lacks a requirement.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct Skip {
    /// The missing requirement: `ebpf`, `namespaces`, `etcd`, …
    pub(crate) group: String,
    pub(crate) test: String,
    pub(crate) reason: String,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid line {number} in the skip log: {line:?}")]
pub(crate) struct UnreadableSkip {
    number: usize,
    line: String,
}

/// The temporary file in which the tests of one run record that they were skipped.
pub(crate) struct SkipLog {
    path: PathBuf,
}

impl SkipLog {
    pub(crate) fn create() -> anyhow::Result<Self> {
        let folder = workspace::target_dir().join("skips");
        // Name the log after the process ID, because several test runs can be active at once.
        let path = folder.join(format!("{}.jsonl", std::process::id()));
        let context = || format!("cannot create the skip log {}", path.display());
        fs::create_dir_all(&folder).with_context(context)?;
        fs::write(&path, "").with_context(context)?;
        Ok(Self { path })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn read(&self) -> anyhow::Result<Result<Vec<Skip>, UnreadableSkip>> {
        let text = fs::read_to_string(&self.path);
        Ok(parse(&text.with_context(|| {
            format!("cannot read the skip log {}", self.path.display())
        })?))
    }
}

impl Drop for SkipLog {
    fn drop(&mut self) {
        // The log is no longer needed, because the test summary lists the skipped tests.
        let _ = fs::remove_file(&self.path);
    }
}

/// Parses the log of skipped tests, and returns them sorted and without duplicates.
fn parse(text: &str) -> Result<Vec<Skip>, UnreadableSkip> {
    let lines = text
        .lines()
        .enumerate()
        .filter(|(_, line)| !line.trim().is_empty());
    let skips = lines.map(|(index, line)| {
        serde_json::from_str(line).map_err(|_| UnreadableSkip {
            number: index + 1,
            line: line.to_owned(),
        })
    });
    let mut skips = skips.collect::<Result<Vec<Skip>, _>>()?;
    skips.sort();
    skips.dedup();
    Ok(skips)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_lines_count_once() {
        let line =
            |test: &str| format!(r#"{{"group":"etcd","test":"{test}","reason":"no etcd"}}"#) + "\n";
        let skips = parse(&(line("b") + &line("a") + "\n" + &line("b"))).unwrap();
        assert_eq!(
            skips
                .iter()
                .map(|skip| skip.test.as_str())
                .collect::<Vec<_>>(),
            ["a", "b"]
        );
        assert_eq!(
            skips[0],
            Skip {
                group: "etcd".into(),
                test: "a".into(),
                reason: "no etcd".into()
            }
        );
    }

    #[test]
    fn the_error_has_the_number_of_an_invalid_line() {
        let text = "{\"group\":\"etcd\",\"test\":\"a\",\"reason\":\"r\"}\n{\"group\":\"eb\n";
        assert_eq!(
            parse(text).unwrap_err().to_string(),
            "invalid line 2 in the skip log: \"{\\\"group\\\":\\\"eb\""
        );
    }
}
