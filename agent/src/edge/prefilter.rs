//! Writes the BPF map of the prefilter, which drops packets from blocked source CIDRs in XDP. This
//! is a separate task because writing a million CIDRs takes seconds and must not delay other
//! changes.

use std::time::Duration;

use landbridge_agent_mesh::Prefilter;
use landbridge_bpf_loader::maps::PrefilterKey;
use landbridge_bpf_loader::{MapError, PrefilterMap};
use landbridge_checks::{self as checks, Problem};
use landbridge_daemon::chain;
use tokio::sync::watch;
use tokio::task::{block_in_place, yield_now};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::node::NodeContext;

/// The number of CIDRs written to the BPF map per batch. The update can be cancelled between
/// batches.
const BATCH_LEN: usize = 16_384;
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of prefilter problems in the node report. All problems are logged.
const MAX_REPORTED_PROBLEMS: usize = 5;

/// The status of source CIDR blocking, as shown in the node report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PrefilterState {
    /// The number of blocked source CIDRs in the prefilter's BPF map.
    cidrs: u32,
    problems: Vec<String>,
}

struct PrefilterWriter {
    map: PrefilterMap,
    /// The desired XDP prefilter, or `None` before the store is read. Until then, the BPF map stays
    /// unchanged.
    desired: watch::Receiver<Option<Prefilter>>,
    state: watch::Sender<PrefilterState>,
    /// The sorted keys of the prefilter map, or `None` if they must be read from the kernel.
    actual: Option<Vec<PrefilterKey>>,
}

/// Adds the task that keeps the BPF map of blocked source CIDRs up to date.
pub(super) fn start(node: &mut NodeContext<'_>, map: PrefilterMap) {
    let writer = PrefilterWriter {
        map,
        desired: node.plan.prefilter.subscribe(),
        state: watch::Sender::default(),
        actual: None,
    };

    node.report
        .follow(writer.state.subscribe(), |report, state| {
            report.edge.prefilter_cidrs = state.cidrs;
            for text in state.problems.into_iter().take(MAX_REPORTED_PROBLEMS) {
                report
                    .problems
                    .push(Problem::new(&checks::NODE_OBJECTS, text));
            }
        });
    node.tasks
        .add("prefilter", async move { writer.run().await });
}

impl PrefilterWriter {
    async fn run(mut self) -> ! {
        loop {
            let mut has_failed = false;
            let desired = self.desired.borrow_and_update().clone();
            if let Some(desired) = desired {
                let (keys, mut problems) = block_in_place(|| desired.keys());
                let mut cidrs = u32::try_from(keys.len()).unwrap_or(u32::MAX);
                if let Err(error) = self.write(keys).await {
                    problems.push(format!(
                        "the prefilter is not up to date: {}",
                        chain(&error)
                    ));
                    has_failed = true;
                    cidrs = self.state.borrow().cidrs;
                }
                self.publish(&PrefilterState { cidrs, problems });
            }

            tokio::select! {
                            Ok(()) = self.desired.changed() => {}
                            () = sleep(RETRY_INTERVAL), if has_failed => {}
            // The reconciler has stopped. Wait forever, so that the agent exits with the
            // reconciler's error.
                            else => std::future::pending().await,
                        }
        }
    }

    /// Updates the BPF map of blocked CIDRs. Stale CIDRs are removed first, because they may cover
    /// the IP of a new node, and because the map may be full.
    async fn write(&mut self, desired: Vec<PrefilterKey>) -> Result<(), MapError> {
        let actual = self
            .actual
            .take()
            .map_or_else(|| block_in_place(|| self.map.keys()), Ok)?;

        for keys in sorted_difference(&actual, &desired).chunks(BATCH_LEN) {
            block_in_place(|| self.map.remove(keys))?;
            yield_now().await;
        }
        for keys in sorted_difference(&desired, &actual).chunks(BATCH_LEN) {
            block_in_place(|| self.map.insert(keys))?;
            yield_now().await;
        }
        self.actual = Some(desired);
        Ok(())
    }

    fn publish(&self, state: &PrefilterState) {
        let previous_state = self.state.send_replace(state.clone());
        if state.cidrs != previous_state.cidrs {
            info!(cidrs = state.cidrs, "prefilter changed");
        }
        for problem in state
            .problems
            .iter()
            .filter(|problem| !previous_state.problems.contains(problem))
        {
            warn!(problem, "problem found");
        }
    }
}

/// Returns the keys that are not in `excluded_keys`. Both slices must be sorted.
fn sorted_difference(keys: &[PrefilterKey], excluded_keys: &[PrefilterKey]) -> Vec<PrefilterKey> {
    let mut excluded_keys = excluded_keys.iter().peekable();
    let is_kept = |key: &&PrefilterKey| {
        while excluded_keys.next_if(|next| next < key).is_some() {}
        excluded_keys.next_if_eq(key).is_none()
    };
    block_in_place(|| keys.iter().filter(is_kept).copied().collect())
}
