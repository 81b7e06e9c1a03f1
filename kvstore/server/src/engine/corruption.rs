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

/// The members whose data differ from the majority's. Without a majority, all members.
///
/// Ignores checksums of another revision or compaction than the first one.
fn differing(checksums: &[(u64, HashKv)]) -> Vec<u64> {
    let Some((_, first)) = checksums.first() else {
        return Vec::new();
    };
    let of = |sum: &HashKv| (sum.hash_revision, sum.compact_revision);
    let comparable: Vec<_> = checksums
        .iter()
        .filter(|(_, sum)| of(sum) == of(first))
        .collect();
    let count = |hash: u32| {
        comparable
            .iter()
            .filter(|(_, sum)| sum.hash == hash)
            .count()
    };
    let right = comparable
        .iter()
        .map(|(_, sum)| sum.hash)
        .find(|hash| count(*hash) * 2 > comparable.len());
    comparable
        .iter()
        .filter(|(_, sum)| Some(sum.hash) != right)
        .map(|(member, _)| *member)
        .collect()
}

/// Compares the members periodically while this one leads, until `stop`.
pub(super) async fn run(engine: Weak<Inner>, every: Duration, stop: CancellationToken) {
    while stop.run_until_cancelled(sleep(every)).await.is_some() {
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
        // The sender lives as long as this engine.
        let _ = self.revisions().wait_for(|now| *now >= revision).await;
        // Not that from before a compaction, which a restarted member does not have.
        self.compute_hash(revision).await
    }

    /// The checksum of the keys at `revision`, see [`Store::hash_kv`].
    ///
    /// For the last compacted revisions it is the one from before their compaction, until the member restarts.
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
        // The computation is cancelled if the program exits.
        hashed.unwrap_or(Err(RangeError::Future))
    }

    /// The checksums of all members at the current revision, this one first. Members that do not answer are
    /// left out.
    async fn checksums(&self, request_timeout: Duration) -> Vec<(u64, HashKv)> {
        let own = self.0.identity.member_id;
        let revision = self.read(Store::revision);
        let Ok(sum) = self.checksum(revision).await else {
            return Vec::new();
        };
        let others = self.members().into_iter().filter(|member| member.id != own);
        let asked = others.map(|member| async move {
            self.0.peers.set_urls(member.id, &member.peer_urls);
            let mut client = self.0.peers.client(member.id, TrafficClass::Control);
            let request = self
                .0
                .peers
                .request(member.id, proto::ChecksumRequest { revision });
            let answer = timeout(request_timeout, client.checksum(request))
                .await
                .ok()?
                .ok()?
                .into_inner();
            let proto::ChecksumResponse {
                hash,
                hash_revision,
                compact_revision,
            } = answer;
            Some((
                member.id,
                HashKv {
                    hash,
                    hash_revision,
                    compact_revision,
                },
            ))
        });
        let others = join_all(asked).await.into_iter().flatten();
        std::iter::once((own, sum)).chain(others).collect()
    }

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
                "the data of a member differ from the others: the cluster refuses all writes"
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
        let own = self.0.identity.member_id;
        if differing(&checksums).contains(&own) {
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
