//! Pauses openraft's timer while this member is the leader of a single-member cluster.
//!
//! The timer wakes the process five times in each heartbeat interval, and only starts elections and heartbeats.

use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::sync::CancellationToken;

use super::types::Raft;

/// Pauses openraft's timer while this member is the leader and only member, and resumes the timer
/// otherwise. Runs until `stop` is cancelled.
pub(super) async fn run(raft: Raft, stop: CancellationToken) {
    let mut metrics = raft.server_metrics();
    loop {
        let is_alone = {
            let metrics = metrics.borrow_watched();
            metrics.state.is_leader()
                && metrics
                    .membership_config
                    .nodes()
                    .all(|(id, _)| *id == metrics.id)
        };
        raft.runtime_config().tick(!is_alone);
        if !matches!(
            stop.run_until_cancelled(metrics.changed()).await,
            Some(Ok(()))
        ) {
            return;
        }
    }
}
