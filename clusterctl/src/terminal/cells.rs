//! Values in the cells of tables.

use std::collections::BTreeSet;

use k8s_openapi::jiff::Timestamp;
use landbridge_output::escaped;
use serde::Serialize;

/// An item of a list, with the name of its cluster.
#[derive(Serialize)]
pub(crate) struct InCluster<'a, T> {
    cluster: &'a str,
    #[serde(flatten)]
    item: &'a T,
}

pub(crate) const fn in_cluster<'a, T>(cluster: &'a str, item: &'a T) -> InCluster<'a, T> {
    InCluster { cluster, item }
}

/// Joins values with commas. An empty list becomes `-`.
pub(crate) fn list(values: impl Iterator<Item = String>) -> String {
    let values: Vec<String> = values.collect();
    if values.is_empty() { "-".to_owned() } else { values.join(", ") }
}

pub(crate) fn millis(micros: u32) -> String {
    if micros == 0 { "-".to_owned() } else { format!("{:.2} ms", f64::from(micros) / 1_000.0) }
}

pub(crate) fn ago(millis: u64) -> String {
    format!("{}.{} s ago", millis / 1_000, millis % 1_000 / 100)
}

/// The day of a time in seconds since 1970, in UTC.
pub(crate) fn date(seconds: i64) -> String {
    let time = Timestamp::from_second(seconds);
    time.map_or_else(|_| "-".to_owned(), |time| time.strftime("%Y-%m-%d").to_string())
}

/// The time between two times in seconds since 1970, in days or hours.
pub(crate) fn time_left(now: i64, until: i64) -> String {
    const HOUR: i64 = 3600;
    match until.saturating_sub(now) {
        ..=0 => "expired".to_owned(),
        left @ 1..172_800 => format!("{} hours", left / HOUR),
        left => format!("{} days", left / (24 * HOUR)),
    }
}

/// Joins names with commas, or counts them if there are many.
pub(crate) fn names(names: &BTreeSet<String>) -> String {
    const MAX: usize = 5;
    if names.len() > MAX {
        return format!("{} clusters", names.len());
    }
    list(names.iter().map(|name| escaped(name)))
}
