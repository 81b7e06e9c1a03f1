//! The progress of a drain, for `clusterctl drain --wait`.

use std::time::Duration;

use landbridge_api::admin::DrainStatus;
use landbridge_output::{Mark, Progress, eprintln, print_line};
use tokio::time::sleep;

use super::Part;
use crate::client::mesh::Member;
use crate::terminal::reading::SUMMARY;

const INTERVAL: Duration = Duration::from_millis(500);

/// Prints a line for each tenth of the connections that have moved, until the part gets no new ones. If the drain is undone
/// meanwhile, it says so. `cluster` is the name that the part's cluster calls itself.
pub(super) async fn wait(part: &Part, cluster: &str, member: &Member) -> anyhow::Result<()> {
    let mut printed = 10;
    let progress = Progress::start("draining");
    loop {
        let status = member.cluster.api.clone().get_status(SUMMARY).await;
        let drains = status.map_err(|status| member.cluster.error(&status))?.into_inner().drains;
        match drains.iter().find(|drain| part.is_drained_by(cluster, drain)) {
            Some(DrainStatus { share: 0, .. }) => {
                return print_line(format_args!("{} {part} gets no new connections", Mark::Good));
            }
            Some(DrainStatus { share, target: 0, .. }) => {
                // In thousandths.
                progress.set(1000_u64.saturating_sub((*share).into()), 1000);
                let tenths = share.div_ceil(100);
                if tenths < printed {
                    printed = tenths;
                    eprintln!("  {part} gets {} % of its usual new connections", tenths * 10);
                }
            }
            _ => return print_line(format_args!("{} the drain of {part} was undone", Mark::Warning)),
        }
        sleep(INTERVAL).await;
    }
}

impl Part {
    pub(super) fn is_drained_by(&self, cluster: &str, drain: &DrainStatus) -> bool {
        let drained = Self::of(drain);
        drained.cluster == cluster && (&drained.node, &drained.service) == (&self.node, &self.service)
    }
}
