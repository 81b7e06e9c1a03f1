//! Keeps a lease alive during the faults, and checks that no lease expires early.
//!
//! The time to live counts from the moment when the client sent the last successful renewal. No client or
//! watcher may see the end of the lease before that time has passed, even if the leader changes.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::clients::{Channels, REQUEST_TIMEOUT, send};
use crate::history::{Op, Record, Recorder, Response};
use crate::plan::{CLIENTS, MEMBERS};

/// Requested time to live. Longer than an election.
const TTL_SECONDS: i64 = 2;
const RENEW_EVERY: Duration = Duration::from_millis(250);

/// The ID of the current lease, for clients that attach keys to it. 0: there is none.
#[derive(Clone, Debug, Default)]
pub(crate) struct CurrentLease(Arc<AtomicI64>);

impl CurrentLease {
    pub(crate) fn id(&self) -> i64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// The history of a lease.
#[derive(Clone, Debug)]
pub(crate) struct LeaseHistory {
    /// A key that is attached to the lease.
    pub(crate) key: String,
    pub(crate) ttl: Duration,
    /// When the grant and each successful renewal were sent.
    pub(crate) confirmed: Vec<Instant>,
    /// When a member answered that the lease does not exist.
    pub(crate) denied: Option<Instant>,
}

impl LeaseHistory {
    /// Fails if the lease ended early. `gone`: when a watcher saw its end.
    pub(crate) fn check(&self, gone: Option<Instant>) -> Result<(), String> {
        for end in [gone, self.denied].into_iter().flatten() {
            for confirmed in &self.confirmed {
                if end < *confirmed + self.ttl {
                    let after = end.saturating_duration_since(*confirmed);
                    return Err(format!(
                        "the lease of {} has a time to live of {:?}, but it ended {after:?} after a renewal",
                        self.key, self.ttl
                    ));
                }
            }
        }
        Ok(())
    }
}

pub(crate) struct Keeper {
    pub(crate) channels: Channels,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) current: CurrentLease,
    pub(crate) leases: Arc<Mutex<Vec<LeaseHistory>>>,
}

impl Keeper {
    /// Keeps a lease alive until `stop`. Creates a new one when it ends.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let keeping = async {
            for number in 0..usize::MAX {
                self.keep(number).await;
                self.current.0.store(0, Ordering::SeqCst);
            }
        };
        stop.run_until_cancelled(keeping).await;
    }

    /// Renews one lease until a member answers that it does not exist.
    async fn keep(&mut self, number: usize) {
        let mut member = number % MEMBERS;
        let Some((id, lease)) = self.grant(number, member).await else {
            sleep(RENEW_EVERY).await;
            return;
        };
        let place = {
            let mut all = self.leases.lock().unwrap();
            all.push(lease);
            all.len() - 1
        };
        self.current.0.store(id, Ordering::SeqCst);
        loop {
            sleep(RENEW_EVERY).await;
            // Another member each time, because all members forward renewals to the leader.
            member = (member + 1) % MEMBERS;
            let Some(channel) = self.channels.to(member) else {
                continue;
            };
            let sent = Instant::now();
            let Ok(Ok(ttl)) = timeout(REQUEST_TIMEOUT, renew(channel, id)).await else {
                continue;
            };
            let lease = &mut self.leases.lock().unwrap()[place];
            if ttl > 0 {
                lease.confirmed.push(sent);
            } else {
                lease.denied = Some(Instant::now());
                return;
            }
        }
    }

    async fn grant(&mut self, number: usize, member: usize) -> Option<(i64, LeaseHistory)> {
        let channel = self.channels.to(member)?;
        let sent = Instant::now();
        let (id, ttl) = timeout(REQUEST_TIMEOUT, grant(channel.clone()))
            .await
            .ok()?
            .ok()?;
        let key = format!("lease/{number}");
        let op = Op::Put {
            keys: vec![key.clone()],
            value: format!("lease.{number}"),
        };
        let sent_at = self.recorder.now();
        let answered = timeout(REQUEST_TIMEOUT, send(KvClient::new(channel), &op, id)).await;
        let at = self.recorder.now();
        let response = answered
            .ok()
            .and_then(Result::ok)
            .map(|(revision, answer)| Response {
                at,
                revision,
                answer,
            });
        let is_put = response.is_some();
        self.recorder.push(Record {
            client: CLIENTS,
            member,
            op,
            sent_at,
            response,
        });
        let ttl = Duration::from_secs(ttl.unsigned_abs());
        is_put.then_some((
            id,
            LeaseHistory {
                key,
                ttl,
                confirmed: vec![sent],
                denied: None,
            },
        ))
    }
}

/// Creates a lease. Returns its ID and time to live.
async fn grant(channel: Channel) -> Result<(i64, i64), tonic::Status> {
    let request = pb::LeaseGrantRequest {
        ttl: TTL_SECONDS,
        id: 0,
    };
    let granted = LeaseClient::new(channel)
        .lease_grant(request)
        .await?
        .into_inner();
    Ok((granted.id, granted.ttl))
}

/// Renews a lease. Returns its time to live, or 0 if it does not exist.
async fn renew(channel: Channel, id: i64) -> Result<i64, tonic::Status> {
    let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
    let mut answers = LeaseClient::new(channel)
        .lease_keep_alive(requests)
        .await?
        .into_inner();
    let answer = answers.message().await?;
    answer
        .map(|answer| answer.ttl)
        .ok_or_else(|| tonic::Status::unavailable("the stream ended"))
}

#[test]
fn a_lease_that_expires_early_fails_the_check() {
    let now = Instant::now();
    let second = Duration::from_secs(1);
    let lease = LeaseHistory {
        key: String::new(),
        ttl: second * 2,
        confirmed: vec![now, now + second],
        denied: None,
    };
    lease.check(Some(now + second * 3)).unwrap();
    lease.check(Some(now + second * 2)).unwrap_err();
    // A renewal must not succeed after the end of the lease.
    lease.check(Some(now)).unwrap_err();
}
