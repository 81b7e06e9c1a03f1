//! Corruption checks: all members compare a checksum of their keys at one revision, as in etcd.
//!
//! ```text
//! periodically, by the leader ─► checksums of all members ─► different ─► CORRUPT alarm ─► no more writes
//! at the start of a member ────► checksums of all members ─► different ─► the member does not start
//! ```
//!
//! Members that have applied the same entries have the same data. A difference means that a disk or memory is
//! faulty, that members were restored from different backups, or that this program has a bug.

use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use landbridge_kvstore_store::{HashKv, RangeError, Store};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::codec::proto;
use super::peers::TrafficClass;
use super::{Alarm, AlarmKind, Command, Engine, Inner, OpenError};

/// Returns the members whose checksum differs from the majority's, or all members if there is no
/// majority.
///
/// Checksums are comparable only if they cover the same history, so this ignores those whose
/// revision or compacted revision differs from that of the first element.
fn differing(checksums: &[(u64, HashKv)]) -> Vec<u64> {
    let Some((_, first)) = checksums.first() else {
        return Vec::new();
    };
    let revisions = |checksum: &HashKv| (checksum.hash_revision, checksum.compact_revision);
    let comparable: Vec<_> = checksums
        .iter()
        .filter(|(_, checksum)| revisions(checksum) == revisions(first))
        .collect();

    let count = |hash: u32| {
        comparable
            .iter()
            .filter(|(_, checksum)| checksum.hash == hash)
            .count()
    };
    let majority_hash = comparable
        .iter()
        .map(|(_, checksum)| checksum.hash)
        .find(|hash| count(*hash) * 2 > comparable.len());
    comparable
        .iter()
        .filter(|(_, checksum)| Some(checksum.hash) != majority_hash)
        .map(|(member, _)| *member)
        .collect()
}

/// Periodically compares the members' checksums while this member leads, until `stop` is cancelled.
pub(super) async fn run(engine: Weak<Inner>, interval: Duration, stop: CancellationToken) {
    while stop.run_until_cancelled(sleep(interval)).await.is_some() {
        let Some(engine) = engine.upgrade().map(Engine) else {
            return;
        };
        if engine.leads()
            && stop
                .run_until_cancelled(engine.raise_if_differing())
                .await
                .is_none()
        {
            return;
        }
    }
}

impl Engine {
    /// The checksum of the keys at `revision`. Waits until this member has applied that revision.
    pub(super) async fn checksum(&self, revision: i64) -> Result<HashKv, RangeError> {
        // Ignore the result, because waiting fails only if the channel of applied revisions closes,
        // and the channel stays open as long as `self` exists.
        let _ = self
            .revisions()
            .wait_for(|applied| *applied >= revision)
            .await;
        // Compute the store checksum afresh instead of using one that was cached at a compaction.
        // Members lose that cache when they restart, so others might have no comparable checksum.
        self.compute_hash(revision).await
    }

    /// The checksum of the keys at `revision`, see [`Store::hash_kv`].
    ///
    /// For a recently compacted revision, returns the checksum that was computed before the history
    /// was freed. These checksums are lost when the member restarts.
    ///
    /// # Errors
    /// As for [`Store::hash_kv`].
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKv, RangeError> {
        if revision > 0 && revision <= self.read(Store::compacted_revision) {
            self.compaction_finished().await;
            if let Some(hash) = self.0.shared.compactions().hash(revision) {
                return Ok(hash);
            }
        }
        self.compute_hash(revision).await
    }

    async fn compute_hash(&self, revision: i64) -> Result<HashKv, RangeError> {
        let store = self.snapshot();
        let hashed = self
            .0
            .peers
            .platform()
            .blocking(move || store.hash_kv(revision))
            .await;
        // The task that computes the checksum is cancelled only when the process exits. In that
        // case, report that the requested revision is not available yet.
        hashed.unwrap_or(Err(RangeError::Future))
    }

    /// Collects each member's checksum of the stored data at the current revision, starting with
    /// the local member. Members that do not answer are left out.
    async fn checksums(&self, request_timeout: Duration) -> Vec<(u64, HashKv)> {
        let local_id = self.0.identity.member_id;
        let revision = self.read(Store::revision);
        let Ok(checksum) = self.checksum(revision).await else {
            return Vec::new();
        };

        let other_members = self
            .members()
            .into_iter()
            .filter(|member| member.id != local_id);
        let requests = other_members.map(|member| async move {
            self.0.peers.set_urls(member.id, &member.peer_urls);
            let checksum = self
                .request_checksum(member.id, revision, request_timeout)
                .await?;
            Some((member.id, checksum))
        });

        let other_checksums = join_all(requests).await.into_iter().flatten();
        std::iter::once((local_id, checksum))
            .chain(other_checksums)
            .collect()
    }

    /// Asks another member for its store checksum at `revision`. Returns `None` if the request fails
    /// or times out.
    async fn request_checksum(
        &self,
        member_id: u64,
        revision: i64,
        request_timeout: Duration,
    ) -> Option<HashKv> {
        let peers = &self.0.peers;
        let mut client = peers.client(member_id, TrafficClass::Control);
        let request = peers.request(member_id, proto::ChecksumRequest { revision });
        let response = timeout(request_timeout, client.checksum(request))
            .await
            .ok()?
            .ok()?
            .into_inner();

        Some(HashKv {
            hash: response.hash,
            hash_revision: response.hash_revision,
            compact_revision: response.compact_revision,
        })
    }

    /// Raises the CORRUPT alarm for every member whose store checksum differs from the majority's.
    async fn raise_if_differing(&self) {
        let checksums = self.checksums(self.request_timeout()).await;
        for member_id in differing(&checksums) {
            let alarm = Alarm {
                kind: AlarmKind::Corrupt,
                member_id,
            };
            if self.alarms().contains(&alarm) {
                continue;
            }

            let member = format!("{member_id:016x}");
            error!(
                member,
                ?checksums,
                "a member's data differs from that of the other members: the cluster refuses all writes"
            );
            if let Err(error) = self
                .propose(Command::Alarm {
                    alarm,
                    raised: true,
                })
                .await
            {
                warn!(%error, member, "cannot raise the CORRUPT alarm");
            }
        }
    }

    /// Checks that this member has the same data as the members that answer.
    ///
    /// # Errors
    /// [`OpenError::Differs`] if another member has different data at the same revision.
    pub(super) async fn check_at_start(&self) -> Result<(), OpenError> {
        let checksums = self.checksums(self.0.options.election_timeout).await;
        let local_id = self.0.identity.member_id;
        if differing(&checksums).contains(&local_id) {
            return Err(OpenError::Differs {
                path: self.0.options.data_dir.clone(),
            });
        }

        info!(
            members = checksums.len(),
            "this member has the same data as the members that answer"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksums(hashes: &[u32]) -> Vec<(u64, HashKv)> {
        let sum = |hash: &u32| HashKv {
            hash: *hash,
            hash_revision: 9,
            compact_revision: 5,
        };
        (1..).zip(hashes.iter().map(sum)).collect()
    }

    #[test]
    fn members_that_differ_from_the_majority_are_reported() {
        let cases: [(&[u32], &[u64]); 8] = [
            (&[], &[]),
            (&[7], &[]),
            (&[7, 7, 7], &[]),
            (&[7, 8, 7], &[2]),
            // The leader itself may be the one that differs.
            (&[8, 7, 7], &[1]),
            (&[7, 8], &[1, 2]),
            (&[7, 8, 9], &[1, 2, 3]),
            (&[7, 7, 8, 8, 8], &[1, 2]),
        ];
        for (hashes, expected) in cases {
            assert_eq!(differing(&checksums(hashes)), expected, "{hashes:?}");
        }
    }

    #[test]
    fn checksums_of_another_revision_or_compaction_are_ignored() {
        let mut checksums = checksums(&[7, 8, 9]);
        checksums[1].1.hash_revision = 8;
        checksums[2].1.compact_revision = 6;
        assert!(differing(&checksums).is_empty());
    }
}
