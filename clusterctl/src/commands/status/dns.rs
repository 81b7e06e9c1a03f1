//! The status table for the names of a DNS zone.

use landbridge_api::admin::{DnsCluster, DnsName, GetStatusResponse};
use landbridge_output::escaped;

pub(super) const HEADER: [&str; 4] = ["ANSWERS OF", "DNS NAME", "POINTS TO", "LEFT OUT"];
/// A larger zone shows only names whose clusters are not all healthy with equal shares. `-o json` has all of them.
const MAX_NAMES: usize = 10;

pub(super) fn rows(cluster: &GetStatusResponse) -> Vec<[String; 4]> {
    let is_small = cluster.dns_names.len() <= MAX_NAMES;
    let is_shown = |name: &&DnsName| is_small || !is_even(name);

    let names = cluster.dns_names.iter().filter(is_shown).take(MAX_NAMES);
    let mut rows: Vec<_> = names
        .map(|name| {
            [
                cluster.cluster.clone(),
                name.name.clone(),
                points_to(name),
                left_out(name),
            ]
        })
        .collect();

    let omitted = cluster.dns_names.len() - rows.len();
    if omitted > 0 {
        let text = format!("{omitted} more, see -o json");
        rows.push([
            cluster.cluster.clone(),
            text,
            "-".to_owned(),
            "-".to_owned(),
        ]);
    }
    rows.into_iter()
        .map(|row| row.map(|cell| escaped(&cell)))
        .collect()
}

fn is_even(name: &DnsName) -> bool {
    let first_share = name.clusters.first().map(|first| first.share);
    let mut clusters = name.clusters.iter();
    clusters.all(|cluster| Some(cluster.share) == first_share && remark(cluster).is_empty())
}

/// Returns a text such as `a 90 %, b 10 %`.
pub(crate) fn points_to(name: &DnsName) -> String {
    let used = name.clusters.iter().filter(|cluster| cluster.share > 0);
    let parts = used.map(|cluster| {
        let percent = ((cluster.share + 5) / 10).max(1);
        format!("{} {percent} %{}", cluster.cluster, remark(cluster))
    });
    parts.collect::<Vec<_>>().join(", ")
}

fn left_out(name: &DnsName) -> String {
    let unused = name.clusters.iter().filter(|cluster| cluster.share == 0);
    let parts: Vec<_> = unused
        .map(|cluster| format!("{}{}", cluster.cluster, remark(cluster)))
        .collect();

    if parts.is_empty() {
        "-".to_owned()
    } else {
        parts.join(", ")
    }
}

fn remark(cluster: &DnsCluster) -> String {
    if cluster.state == "healthy" {
        String::new()
    } else {
        format!(" ({})", cluster.state)
    }
}
