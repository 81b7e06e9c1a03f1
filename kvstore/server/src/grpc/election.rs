//! Implements etcd's Election service. Each candidate creates a key. The candidate with the oldest
//! key is the leader, and the value of that key is the leader's announcement.

use std::pin::Pin;

use futures_util::Stream;
use futures_util::stream::unfold;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::proto::mvccpb::KeyValue;
use super::proto::v3electionpb::election_server::Election;
use super::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use super::queue::{Caller, EntryChange, NewEntry, QueueEntry, first_of, without_code};
use super::service::{Service, needs_leader};

type Leaders = Pin<Box<dyn Stream<Item = Result<LeaderResponse, Status>> + Send>>;

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn no_leader_key() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

#[tonic::async_trait]
impl Election for Service {
    /// Enters the caller into an election, and responds once the caller has become the leader.
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let (caller, CampaignRequest { name, lease, value }) = Caller::of(self, request);
        let entry = NewEntry {
            name: name.clone(),
            lease,
            value: value.clone(),
            ask_for_first: false,
        };

        // This callback builds the response once the caller's key is the oldest in the election.
        let on_elected = |caller: Caller, entry: QueueEntry, _| async move {
            // If the candidate already had a key in this election, update that key to the new
            // value.
            if entry.value != value {
                let change = EntryChange::Put {
                    value,
                    lease: entry.lease,
                };
                let proclaimed = caller.replace(&entry.key, entry.revision, change).await?;
                if !proclaimed.succeeded {
                    return Err(not_leader());
                }
            }

            let QueueEntry {
                key,
                revision: rev,
                lease,
                header,
                ..
            } = entry;
            let leader = Some(LeaderKey {
                name,
                key,
                rev,
                lease,
            });
            Ok(CampaignResponse {
                header: Some(header),
                leader,
            })
        };

        caller.enqueue(entry, on_elected).await.map(Response::new)
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let (caller, ProclaimRequest { leader, value }) = Caller::of(self, request);
        let LeaderKey {
            key, rev, lease, ..
        } = leader.ok_or_else(no_leader_key)?;

        let proclaim = async {
            let lease = caller.session(lease).await?.lease;
            caller
                .replace(&key, rev, EntryChange::Put { value, lease })
                .await
        };
        let response = proclaim.await.map_err(|status| without_code(&status))?;
        if !response.succeeded {
            return Err(not_leader());
        }
        Ok(Response::new(ProclaimResponse {
            header: response.header,
        }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let (caller, LeaderRequest { name }) = Caller::of(self, request);
        let response = caller
            .range(first_of(&name))
            .await
            .map_err(|status| without_code(&status))?;
        let kv = response
            .kvs
            .into_iter()
            .next()
            .ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(LeaderResponse {
            header: response.header,
            kv: Some(kv),
        }))
    }

    type ObserveStream = Leaders;

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Leaders>, Status> {
        let needs_leader = needs_leader(request.metadata());
        let (caller, LeaderRequest { name }) = Caller::of(self, request);
        let revisions = caller.service().engine().revisions();
        let observer = Observer {
            caller,
            name,
            needs_leader,
            revisions,
            last_sent: None,
        };

        // The stream looks up the election's leader only when the connection polls it, so a client
        // that stops reading causes no work.
        let leaders = unfold(Some(observer), |observer| async {
            let mut observer = observer?;
            match observer.next().await {
                Ok(leader) => Some((Ok(leader), Some(observer))),
                Err(end) => Some((Err(end), None)),
            }
        });
        Ok(Response::new(Box::pin(leaders)))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let (caller, ResignRequest { leader }) = Caller::of(self, request);
        let LeaderKey { key, rev, .. } = leader.ok_or_else(no_leader_key)?;
        let response = caller
            .replace(&key, rev, EntryChange::Delete)
            .await
            .map_err(|status| without_code(&status))?;
        Ok(Response::new(ResignResponse {
            header: response.header,
        }))
    }
}

/// Streams an election's leader and its value. As in etcd, intermediate values may be skipped, but
/// the latest value is always sent.
struct Observer {
    caller: Caller,
    name: bytes::Bytes,
    needs_leader: bool,
    revisions: watch::Receiver<i64>,
    /// The create and modification revisions of the leader's key when it was last sent to the
    /// client. They keep an unchanged leader and value from being sent twice.
    last_sent: Option<KeyVersion>,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            self.revisions.borrow_and_update();
            let response = self.caller.range(first_of(&self.name)).await?;
            if let Some(kv) = response.kvs.into_iter().next()
                && self.last_sent != Some(version(&kv))
            {
                self.last_sent = Some(version(&kv));
                return Ok(LeaderResponse {
                    header: response.header,
                    kv: Some(kv),
                });
            }

            tokio::select! {
                end = self.caller.service().stream_end(self.needs_leader) => return Err(end),
                Ok(()) = self.revisions.changed() => {}
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct KeyVersion {
    create_revision: i64,
    mod_revision: i64,
}

fn version(kv: &KeyValue) -> KeyVersion {
    KeyVersion {
        create_revision: kv.create_revision(),
        mod_revision: kv.mod_revision(),
    }
}
