//! Cuts a store member off from the other members, to simulate a network partition in a failure drill.
//!
//! ```text
//! Isolation in landbridge/lock/, with a lease ─► each replica: blocks its connections with the member
//! ```
//!
//! - Connections are blocked in memory only, and at most for the lease. So the fault ends when its
//!   drill or an apiserver stops, regardless of what the store contains.
//! - The isolated member cannot see changes of the record. The other members can, and keep blocking
//!   it for as long as needed.

use std::time::Duration;

use landbridge_kvstore_client::{FeedEvent, KvClient};
use landbridge_kvstore_server::engine::{Direction, Engine};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

/// The store key of the record that names the member that a failure drill currently isolates.
pub const ISOLATION: &str = "landbridge/lock/isolated-member";
/// Maximum time for which a store member is isolated, even if the isolation record asks for longer.
const MAX_LEASE: Duration = Duration::from_mins(1);

/// A store member that a failure drill has cut off from the other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Isolation {
    /// The ID of the injected fault that causes the isolation.
    pub fault: String,
    /// The Raft ID of the isolated store member.
    pub member: u64,
    /// Duration of the isolation in milliseconds, counted from the last change of the record.
    pub lease_millis: u32,
    /// When the isolation ends, in milliseconds since the Unix epoch. It is only for display,
    /// because the clocks of replicas differ.
    pub end: i64,
}

/// Watches the isolation record that failure drills write, and blocks Raft traffic with the member
/// that it names until the record is deleted or expires. Runs until the future is dropped.
pub(super) async fn follow_isolation(engine: &Engine, client: &KvClient) {
    let mut feed = client.feed(ISOLATION);
    let mut deadline: Option<Instant> = None;
    let mut isolated_member = None;
    loop {
        let expiry = async {
            match deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        let isolation = tokio::select! {
            event = feed.next() => match event {
                Some(FeedEvent::Upsert(record)) => serde_json::from_slice::<Isolation>(&record.value).ok(),
                Some(FeedEvent::Delete { .. }) => None,
                Some(_) => continue,
                // The watch ends only when the store client stops, so wait to be cancelled.
                None => return std::future::pending().await,
            },
            () = expiry => None,
        };

        let was_isolated = deadline.is_some();
        deadline = isolation.as_ref().map(|isolation| {
            Instant::now() + Duration::from_millis(isolation.lease_millis.into()).min(MAX_LEASE)
        });
        let member = isolation.as_ref().map(|isolation| isolation.member);
        // Heal the simulated network partition only if it has ended or now isolates another member.
        // Healing and recreating it each time the drill extends it would briefly let Raft messages
        // through.
        if member != isolated_member {
            engine.partition().heal();
        }
        isolated_member = member;

        if let Some(Isolation { fault, member, .. }) = isolation {
            isolate(engine, member);
            if !was_isolated {
                warn!(
                    fault,
                    member = format!("{member:x}"),
                    "a drill isolates a member of the store"
                );
            }
        } else if was_isolated {
            info!("the isolated member of the store is connected again");
        }
    }
}

/// Blocks the connections of this member with `isolated`, or with all others if it is `isolated` itself.
fn isolate(engine: &Engine, isolated: u64) {
    let local_id = engine.status().member_id;
    let others = engine
        .members()
        .into_iter()
        .map(|member| member.id)
        .filter(|id| *id != local_id);
    for other in others.filter(|other| local_id == isolated || *other == isolated) {
        for direction in [Direction::To, Direction::From] {
            engine.partition().cut(other, direction);
        }
    }
}
