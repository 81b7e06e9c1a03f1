//! Cuts a member of the store off from the others, for drills.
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

/// Key of the present [`Isolation`].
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

/// Isolates the member in the record until its lease ends. Runs until the future is dropped.
pub(super) async fn follow_isolation(engine: &Engine, client: &KvClient) {
    let mut feed = client.feed(ISOLATION);
    let mut deadline: Option<Instant> = None;
    let mut isolated = None;
    loop {
        let ended = async {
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
                // The client has stopped.
                None => return std::future::pending().await,
            },
            () = ended => None,
        };

        let was_isolated = deadline.is_some();
        deadline = isolation.as_ref().map(|isolation| {
            Instant::now() + Duration::from_millis(isolation.lease_millis.into()).min(MAX_LEASE)
        });
        let member = isolation.as_ref().map(|isolation| isolation.member);
        // Do not heal the partition when the lease is renewed: the member could use the gap.
        if member != isolated {
            engine.partition().heal();
        }
        isolated = member;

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
