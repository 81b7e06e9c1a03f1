//! Values in the cells of tables.

use std::collections::BTreeSet;

use k8s_openapi::jiff::Timestamp;
use landbridge_api::admin::LinkStatus;
use landbridge_output::{Tone, escaped};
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
    if values.is_empty() {
        "-".to_owned()
    } else {
        values.join(", ")
    }
}

pub(crate) fn millis(micros: u32) -> String {
    if micros == 0 {
        "-".to_owned()
    } else {
        format!("{:.2} ms", f64::from(micros) / 1_000.0)
    }
}

pub(crate) fn ago(millis: u64) -> String {
    format!("{}.{} s ago", millis / 1_000, millis % 1_000 / 100)
}

/// The day of a time in seconds since 1970, in UTC.
pub(crate) fn date(seconds: i64) -> String {
    let time = Timestamp::from_second(seconds);
    time.map_or_else(
        |_| "-".to_owned(),
        |time| time.strftime("%Y-%m-%d").to_string(),
    )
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

/// Joins the first names with commas, and counts the others.
pub(crate) fn first_few(names: &[String]) -> String {
    const MAX: usize = 5;
    let named = names[..names.len().min(MAX)].join(", ");
    match names.len().saturating_sub(MAX) {
        0 => named,
        others => format!("{named} and {others} more"),
    }
}

/// Says whether the paths of some links are encrypted, and by which kinds of devices.
pub(crate) fn encryption<'a>(links: impl Iterator<Item = &'a LinkStatus>) -> String {
    let (mut states, mut kinds) = (BTreeSet::new(), BTreeSet::new());
    for link in links {
        states.insert(if link.encryption.is_empty() {
            "off"
        } else {
            &link.encryption
        });
        kinds.extend(link.wireguard.iter().map(|kind| escaped(kind)));
    }
    match Vec::from_iter(states)[..] {
        [] => "-".to_owned(),
        ["off"] => "off".to_owned(),
        ["on"] if kinds.is_empty() => Tone::Bad.paint("WireGuard (no device)"),
        ["on"] => format!("WireGuard ({})", list(kinds.into_iter())),
        _ => Tone::Bad.paint("on some nodes"),
    }
}
