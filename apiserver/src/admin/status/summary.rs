//! Summarizes collections for the status, as a count or as a short list of names.

use std::collections::BTreeSet;

use landbridge_kvstore_schema::ObjectName;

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

/// Converts a count to the integer type of the admin API, saturating at its maximum.
pub(super) fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
