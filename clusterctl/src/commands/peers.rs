//! `clusterctl peers`: lists the connections between clusters.

use std::process::ExitCode;

use clap::Args;
use landbridge_api::admin::{GetStatusResponse, PeerStatus};
use landbridge_output::{Listing, Tone, escaped};

use crate::terminal::cells::{ago, encryption, in_cluster, millis, route};
use crate::terminal::reading::{Answers, Reading, SUMMARY};

/// List the connections between clusters
///
/// Each cluster syncs the nodes, pod IPs and global services of its peers.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  clusterctl peers\n  clusterctl peers a -o wide")]
pub(crate) struct Peers {
    #[command(flatten)]
    reading: Reading,
}

impl Peers {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let empty_message = "no connected clusters found; use `clusterctl connect` to connect two";
        self.reading.list(SUMMARY, empty_message, listing)
    }
}

/// Builds the table of `clusterctl peers`, with one row per peer of each responding cluster.
pub(crate) fn listing(answers: &Answers) -> anyhow::Result<Listing> {
    let mut peers = Listing::new(
        "PeerList",
        &[
            "CLUSTER",
            "PEER",
            "STATUS",
            "LAG",
            "LAST SEEN",
            "RTT",
            "ENCRYPTION",
        ],
        &[
            "NODES",
            "ADDRESSES",
            "SERVICES",
            "REFUSED RECORDS",
            "NODE CIDRS",
            "ID",
            "ALIASES",
            "STORE CONNECTION",
            "ROUTE",
        ],
    );
    for cluster in &answers.clusters {
        for peer in &cluster.peers {
            let name = escaped(&format!("{}/{}", cluster.cluster, peer.name));
            peers.push(
                name,
                &in_cluster(&cluster.cluster, peer),
                cells(cluster, peer),
            )?;
        }
    }
    Ok(peers)
}

/// Describes how far the local copy of a peer's data lags behind the peer's store.
fn lag_cell(peer: &PeerStatus) -> String {
    match peer.revision - peer.mirrored_revision {
        _ if peer.revision == 0 => "-".to_owned(),
        // A peer with a healthy watch is up to date even if its store's revision is ahead of the
        // local copy. Most writes raise the revision without changing any record that is copied.
        _ if peer.state == "synced" => "up to date".to_owned(),
        ..=0 if peer.state == "unreachable" => "unknown".to_owned(),
        ..=0 => "up to date".to_owned(),
        1 => "1 revision behind".to_owned(),
        behind => format!("{behind} revisions behind"),
    }
}

/// Shows the ID that the peer has in this cluster, and its own ID if that differs.
fn id_cell(peer: &PeerStatus) -> String {
    if peer.real_id == 0 || peer.real_id == peer.id {
        peer.id.to_string()
    } else {
        format!("{} (its own is {})", peer.id, peer.real_id)
    }
}

/// Lists the peer's CIDRs that the cluster sees at other addresses, as `real=alias`.
fn aliases_cell(peer: &PeerStatus) -> String {
    if peer.aliases.is_empty() {
        return "-".to_owned();
    }

    let aliases = peer.aliases.iter();
    let aliases: Vec<_> = aliases
        .map(|alias| format!("{}={}", alias.real, alias.local))
        .collect();
    escaped(&aliases.join(","))
}

/// Shows a number of copied pods or services, and says so if the peer may have more.
fn copied_count_cell(peer: &PeerStatus, count: u32) -> String {
    if peer.is_partial {
        format!("{count} needed")
    } else {
        count.to_string()
    }
}

const fn store_connection_cell(peer: &PeerStatus) -> &'static str {
    if peer.is_tunneled_via_transit {
        "via the transit cluster"
    } else if peer.is_tunneled {
        "opened by the peer"
    } else {
        "direct"
    }
}

/// Formats the table row of one peer, including the extra columns of `-o wide`.
fn cells(cluster: &GetStatusResponse, peer: &PeerStatus) -> Vec<String> {
    let was_never_seen = peer.revision == 0;
    let last_seen = if was_never_seen {
        "never".to_owned()
    } else {
        ago(peer.heard_millis_ago)
    };
    let link = cluster.links.iter().find(|link| link.cluster == peer.name);
    let encryption_state = match (peer.encryption.as_str(), link) {
        // Show the encryption mode "prepared" as "switching", because it is the intermediate step
        // of turning encryption on or off.
        ("prepared", _) => Tone::Bad.paint("switching"),
        (mode, None) => escaped(mode),
        (_, link) => encryption(link.into_iter()),
    };
    let tone = if peer.state == "synced" {
        Tone::Good
    } else {
        Tone::Bad
    };

    vec![
        escaped(&cluster.cluster),
        escaped(&peer.name) + if peer.is_cilium { " (Cilium)" } else { "" },
        tone.paint(escaped(&peer.state)),
        lag_cell(peer),
        last_seen,
        millis(peer.round_trip_micros),
        encryption_state,
        peer.nodes.to_string(),
        copied_count_cell(peer, peer.addresses),
        copied_count_cell(peer, peer.services),
        peer.refused.to_string(),
        if peer.node_cidrs.is_empty() {
            "-".to_owned()
        } else {
            escaped(&peer.node_cidrs.join(","))
        },
        id_cell(peer),
        aliases_cell(peer),
        store_connection_cell(peer).to_owned(),
        link.map_or_else(|| "-".to_owned(), |link| route([link].into_iter())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_of_a_peer_is_a_sentence() {
        let row = |revision, mirrored_revision| {
            let peer = PeerStatus {
                revision,
                mirrored_revision,
                ..PeerStatus::default()
            };
            let cells = cells(&GetStatusResponse::default(), &peer);
            (cells[3].clone(), cells[4].clone())
        };
        assert_eq!(row(0, 0), ("-".to_owned(), "never".to_owned()));
        assert_eq!(row(7, 7), ("up to date".to_owned(), "0.0 s ago".to_owned()));
        assert_eq!(row(7, 6).0, "1 revision behind");
        assert_eq!(row(9, 6).0, "3 revisions behind");
    }
}
