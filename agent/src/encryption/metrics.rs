//! The metrics of the forwarder. They are not part of the node report, because they change all the time.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use landbridge_agent_mesh::ForwarderStatus;
use landbridge_daemon::latest;
use landbridge_daemon::metrics::collector::Collector;
use landbridge_daemon::metrics::encoding::DescriptorEncoder;
use landbridge_daemon::metrics::metrics::counter::ConstCounter;
use landbridge_daemon::metrics::metrics::gauge::ConstGauge;
use landbridge_daemon::metrics::{Unit, encode_samples};
use tokio::sync::watch;

use super::forwarder::ForwarderState;

#[derive(Debug)]
pub(super) struct ForwarderMetrics(pub(super) watch::Receiver<Arc<ForwarderState>>);

impl Collector for ForwarderMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let state = latest(&self.0);

        encode_samples(
            &mut encoder,
            "landbridge_agent_border_node",
            "1 on each border node whose forwarder is running",
            None,
            state.is_border.then_some(([], ConstGauge::new(1_i64))),
        )?;
        encode_links(&mut encoder, &state.status)?;
        encode_counters(&mut encoder, &state.status)
    }
}

fn encode_links(encoder: &mut DescriptorEncoder<'_>, status: &ForwarderStatus) -> fmt::Result {
    let mut counts: BTreeMap<_, i64> = BTreeMap::new();
    for link in &status.links {
        let state = match link.down_for {
            None if link.is_lossy => "lossy",
            None => "up",
            Some(_) if link.has_worked => "down",
            Some(_) => "never_up",
        };
        *counts.entry((&link.neighbour.cluster, state)).or_default() += 1;
    }

    let samples = counts.into_iter().map(|((cluster, state), count)| {
        let labels = [
            ("to_cluster", cluster.to_string()),
            ("state", state.to_owned()),
        ];
        (labels, ConstGauge::new(count))
    });
    encode_samples(
        encoder,
        "landbridge_agent_forwarder_links",
        "Links of the forwarder, by the cluster of the neighbour and by state",
        None,
        samples,
    )
}

fn encode_counters(encoder: &mut DescriptorEncoder<'_>, status: &ForwarderStatus) -> fmt::Result {
    let traffic = status.traffic.iter().map(|pair| {
        let labels = [
            ("from_cluster", pair.from.to_string()),
            ("to_cluster", pair.to.to_string()),
        ];
        (labels, ConstCounter::new(pair.bytes))
    });
    encode_samples(
        encoder,
        "landbridge_agent_forwarded",
        "Encrypted traffic that has entered, left or crossed the cluster at this node",
        Some(&Unit::Bytes),
        traffic,
    )?;

    let drops = status.drops.iter();
    let drops =
        drops.map(|(reason, count)| ([("reason", reason.clone())], ConstCounter::new(*count)));
    encode_samples(
        encoder,
        "landbridge_agent_forwarder_drops",
        "Datagrams that the forwarder has dropped, by reason",
        None,
        drops,
    )
}
