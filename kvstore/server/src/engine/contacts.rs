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

use super::{Engine, Inner};

/// The number of election timeouts without contact after which a member is reported as lost.
const LOST_AFTER: u32 = 2;

/// The members that are currently silent, by member ID.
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

/// Checks the contact with every member at each tick, until `stop` is cancelled.
pub(super) async fn run(engine: Weak<Inner>, mut ticks: Interval, stop: CancellationToken) {
    let mut contacts = Contacts::default();
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let Some(engine) = engine.upgrade().map(Engine) else {
            return;
        };
        if !engine.leads() && engine.has_leader() {
            contacts = Contacts::default();
            continue;
        }

        let has_contact = |member: u64| {
            let calls_succeed = || engine.0.peers.traffic(member).last_error().is_empty();
            engine.has_contact(member) || !engine.leads() && calls_succeed()
        };
        let now = Instant::now();
        let max_silence = engine.0.options.election_timeout * LOST_AFTER;

        let members = engine.members();
        contacts
            .0
            .retain(|id, _| members.iter().any(|member| member.id == *id));
        for member in members {
            let name = member.name;
            let id = format!("{:016x}", member.id);
            match contacts.update(member.id, has_contact(member.id), now, max_silence) {
                Some(Change::Lost) => {
                    let urls = member.peer_urls.join(",");
                    let error = engine.0.peers.traffic(member.id).last_error();
                    warn!(member = id, name, urls, error, "no contact with a member");
                }
                Some(Change::Found(silence)) => {
                    info!(
                        member = id,
                        name,
                        seconds = silence.as_secs(),
                        "in contact with a member again"
                    );
                }
                None => {}
            }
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
