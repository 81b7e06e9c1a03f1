//! The list to which each part of the status adds its problems.

use std::collections::BTreeSet;

use landbridge_checks::Check;
use landbridge_kvstore_schema::ObjectName;

/// The problems of a cluster, with the checks that failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Problems {
    pub(super) texts: Vec<String>,
    pub(super) codes: Vec<String>,
}

impl Problems {
    pub(super) fn push(&mut self, check: &Check, text: impl Into<String>) {
        self.texts.push(text.into());
        self.codes.push(check.code.to_owned());
    }

    pub(super) fn extend(&mut self, check: &Check, texts: impl IntoIterator<Item = String>) {
        texts.into_iter().for_each(|text| self.push(check, text));
    }
}

/// Formats node names as "node a1", "nodes a1, a2" or "nodes a1, a2, a3 and 9 more". Returns `None`
/// for an empty set.
pub(super) fn nodes(names: &BTreeSet<&ObjectName>) -> Option<String> {
    const MAX_NAMES: usize = 3;
    let first = names
        .iter()
        .take(MAX_NAMES)
        .map(|name| name.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    match names.len() {
        0 => None,
        1 => Some(format!("node {first}")),
        2..=MAX_NAMES => Some(format!("nodes {first}")),
        all => Some(format!("nodes {first} and {} more", all - MAX_NAMES)),
    }
}
