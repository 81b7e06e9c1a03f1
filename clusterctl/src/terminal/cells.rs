//! Formats values for table cells.

use std::collections::BTreeSet;

use k8s_openapi::jiff::Timestamp;
use landbridge_api::admin::LinkStatus;
use landbridge_output::{Tone, escaped};
use serde::Serialize;

/// Adds a `cluster` field to an item, such as a node or a peer, in machine-readable output.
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

/// Formats a Unix timestamp in seconds as a UTC date.
pub(crate) fn date(seconds: i64) -> String {
    let time = Timestamp::from_second(seconds);
    time.map_or_else(
        |_| "-".to_owned(),
        |time| time.strftime("%Y-%m-%d").to_string(),
    )
}

/// Formats the time between two Unix timestamps, in hours if under two days and otherwise in days.
pub(crate) fn time_left(now: i64, until: i64) -> String {
    const HOUR: i64 = 3600;
    const TWO_DAYS: i64 = 48 * HOUR;

    match until.saturating_sub(now) {
        ..=0 => "expired".to_owned(),
        left @ 1..TWO_DAYS => format!("{} hours", left / HOUR),
        left => format!("{} days", left / (24 * HOUR)),
    }
}

/// Joins cluster names with commas, or shows only their number if there are more than five.
pub(crate) fn names(names: &BTreeSet<String>) -> String {
    const MAX: usize = 5;
    if names.len() > MAX {
        return format!("{} clusters", names.len());
    }
    list(names.iter().map(|name| escaped(name)))
}

/// Joins up to five names with commas, followed by "and N more" if the list is longer.
pub(crate) fn first_few(names: &[String]) -> String {
    const MAX: usize = 5;
    let named = names[..names.len().min(MAX)].join(", ");
    match names.len().saturating_sub(MAX) {
        0 => named,
        others => format!("{named} and {others} more"),
    }
}

/// Describes whether traffic between clusters is encrypted, and with which WireGuard implementation.
pub(crate) fn encryption<'a>(links: impl Iterator<Item = &'a LinkStatus>) -> String {
    let mut states = BTreeSet::new();
    let mut kinds = BTreeSet::new();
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

/// Describes the way that the traffic between two clusters takes, given what either or both report.
pub(crate) fn route<'a>(links: impl Iterator<Item = &'a LinkStatus>) -> String {
    let reports: Vec<_> = links.filter_map(|link| link.forwarding.as_ref()).collect();
    let Some(first) = reports.first() else {
        return "node to node".to_owned();
    };

    let uses_direct_path = reports.iter().any(|report| report.direct_paths > 0);
    let uses_transit = reports.iter().any(|report| report.transit_paths > 0);
    let has_transit = reports.iter().all(|report| report.has_transit);
    let direct_path = if first.own_borders.is_empty() && first.peer_borders.is_empty() {
        "node to node"
    } else {
        "border nodes"
    };

    let via = escaped(&first.via);
    match (uses_direct_path, uses_transit) {
        (false, false) => Tone::Bad.paint("none"),
        (false, true) => format!("via {via}"),
        (true, true) => format!("partly via {via}"),
        (true, false) if !has_transit => direct_path.to_owned(),
        (true, false) => format!("{direct_path}, else via {via}"),
    }
}
