//! Logs once when contact with another member is lost, and once when contact is restored.
//!
//! The leader reports members that do not answer. While there is no leader, each member reports the
//! members to which its last call failed.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use tokio::time::{Instant, Interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{ClusterMember, Engine, Inner};

/// The number of election timeouts without contact after which a member is reported as lost.
const LOST_AFTER: u32 = 2;

/// The cluster members with which this member currently has no contact, keyed by member ID.
#[derive(Debug, Default)]
struct Contacts(BTreeMap<u64, Silence>);

#[derive(Clone, Copy, Debug)]
struct Silence {
    since: Instant,
    is_reported: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Lost,
    /// Contact was restored after a silence of the given duration.
    Found(Duration),
}

impl Contacts {
    /// Records whether there is contact with a member. Returns the change to log if contact was
    /// just lost or restored.
    fn update(
        &mut self,
        member: u64,
        has_contact: bool,
        now: Instant,
        max_silence: Duration,
    ) -> Option<Change> {
        if has_contact {
            let silence = self
                .0
                .remove(&member)
                .filter(|silence| silence.is_reported)?;
            return Some(Change::Found(now.duration_since(silence.since)));
        }

        let silence = self.0.entry(member).or_insert(Silence {
            since: now,
            is_reported: false,
        });
        if silence.is_reported || now.duration_since(silence.since) < max_silence {
            return None;
        }
        silence.is_reported = true;
        Some(Change::Lost)
    }
}

/// Checks at each tick which cluster members are reachable, and logs each lost or restored contact.
/// Runs until `stop` is cancelled.
pub(super) async fn run(engine: Weak<Inner>, mut ticks: Interval, stop: CancellationToken) {
    let mut contacts = Contacts::default();
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let Some(engine) = engine.upgrade().map(Engine) else {
            return;
        };

        // A follower talks only to its leader, so it cannot judge the other members.
        if !engine.leads() && engine.has_leader() {
            contacts = Contacts::default();
            continue;
        }

        let now = Instant::now();
        let max_silence = engine.0.options.election_timeout * LOST_AFTER;

        let members = engine.members();
        contacts
            .0
            .retain(|id, _| members.iter().any(|member| member.id == *id));
        for member in members {
            let has_contact = is_reachable(&engine, member.id);
            if let Some(change) = contacts.update(member.id, has_contact, now, max_silence) {
                log_change(&engine, member, change);
            }
        }
    }
}

/// Whether this member is in contact with `member`. Unless this member is the leader, it is enough
/// that the last call to `member` did not fail.
fn is_reachable(engine: &Engine, member: u64) -> bool {
    if engine.has_contact(member) {
        return true;
    }
    !engine.leads() && engine.0.peers.traffic(member).last_error().is_empty()
}

fn log_change(engine: &Engine, member: ClusterMember, change: Change) {
    let name = member.name;
    let id = format!("{:016x}", member.id);
    match change {
        Change::Lost => {
            let urls = member.peer_urls.join(",");
            let error = engine.0.peers.traffic(member.id).last_error();
            warn!(member = id, name, urls, error, "no contact with a member");
        }
        Change::Found(silence) => {
            info!(
                member = id,
                name,
                seconds = silence.as_secs(),
                "in contact with a member again"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_is_reported_once() {
        let start = Instant::now();
        let mut contacts = Contacts::default();
        let mut update = |seconds, has_contact| {
            let now = start + Duration::from_secs(seconds);
            contacts.update(7, has_contact, now, Duration::from_secs(2))
        };
        for (seconds, has_contact, change) in [
            (0, true, None),
            (1, false, None),
            (2, true, None),
            (3, false, None),
            (5, false, Some(Change::Lost)),
            (6, false, None),
            (9, true, Some(Change::Found(Duration::from_secs(6)))),
            (10, true, None),
        ] {
            assert_eq!(update(seconds, has_contact), change, "after {seconds} s");
        }
    }
}
