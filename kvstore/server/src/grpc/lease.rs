//! The Lease service: leases that delete their keys when clients no longer renew them.

use std::pin::Pin;

use bytes::Bytes;
use futures_util::Stream;
use futures_util::stream::unfold;
use landbridge_kvstore_store::{LeaseId, Store, StoreError, granted_ttl_seconds};
use tonic::{Request, Response, Status, Streaming};

use super::proto::etcdserverpb as pb;
use super::service::{Service, needs_leader};
use super::status;
use crate::access::Credentials;
use crate::access::{AccessError, Permissions};
use crate::engine::Command;

type KeepAlives = Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

impl Service {
    /// Renews a lease for one request of a keep-alive stream.
    async fn keep_alive(
        &self,
        credentials: &Credentials,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let lease = LeaseId::new(request.id).ok();
        let check = |permissions: &Permissions| {
            permissions.leases()?;
            // Renewing a lease keeps its keys alive, so it requires write access to them.
            self.engine()
                .read(|store| lease.map_or(Ok(()), |lease| permissions.write_lease(store, lease)))
        };
        self.authorize(credentials, check).await?;

        // As in etcd, build the response header before the renewal, so that the lease is known to
        // have existed at the revision in the header.
        let header = self.header_now();
        let renewed_ttl = match lease {
            Some(id) => self.engine().renew_lease(id).await?,
            None => None,
        };
        Ok(pb::LeaseKeepAliveResponse {
            header: Some(header),
            id: request.id,
            ttl: renewed_ttl.unwrap_or(0),
        })
    }
}

#[tonic::async_trait]
impl pb::lease_server::Lease for Service {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let credentials = Credentials::of(request.extensions());
        let request = request.into_inner();
        self.authorize(&credentials, Permissions::leases).await?;

        let ttl =
            granted_ttl_seconds(request.ttl, self.min_lease_seconds()).map_err(status::refused)?;
        // Lease ID 0 asks the server to choose. The ID is random because members do not coordinate.
        let id = LeaseId::new(request.id)
            .unwrap_or_else(|_| LeaseId::new(fastrand::i64(1..)).expect("the range begins at 1"));
        let (header, _) = self
            .propose(Command::LeaseGrant {
                id,
                ttl_seconds: ttl,
            })
            .await?;

        Ok(Response::new(pb::LeaseGrantResponse {
            header: Some(header),
            id: id.get(),
            ttl,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let id = LeaseId::new(request.get_ref().id);
        let check = |permissions: &Permissions| {
            permissions.leases()?;
            // Revoking a lease deletes its keys, so it requires write access to them.
            self.engine()
                .read(|store| id.map_or(Ok(()), |id| permissions.write_lease(store, id)))
        };

        let credentials = Credentials::of(request.extensions());
        let Ok(id) = id else {
            self.authorize(&credentials, check).await?;
            return Err(status::refused(StoreError::LeaseNotFound));
        };

        let command = |permissions: &Permissions| Command::LeaseRevoke {
            id,
            within: permissions.revocable_keys(),
        };
        let (header, _) = self
            .propose_authorized(&credentials, check, command)
            .await?;
        Ok(Response::new(pb::LeaseRevokeResponse {
            header: Some(header),
        }))
    }

    type LeaseKeepAliveStream = KeepAlives;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<KeepAlives>, Status> {
        let credentials = Credentials::of(request.extensions());
        let needs_leader = needs_leader(request.metadata());
        let state = Some((self.clone(), request.into_inner()));

        // Renew each lease while gRPC polls the response stream. Each request has exactly one
        // response, so no separate task or queue is needed.
        let responses = unfold(state, move |state| {
            let credentials = credentials.clone();
            async move {
                let (service, mut requests) = state?;
                let response = tokio::select! {
                    biased;
                    end = service.stream_end(needs_leader) => Err(end),
                    request = requests.message() => match request {
                        Ok(Some(request)) => service.keep_alive(&credentials, request).await,
                        Ok(None) => return None,
                        Err(error) => Err(error),
                    },
                };
                let next = response.is_ok().then_some((service, requests));
                Some((response, next))
            }
        });
        Ok(Response::new(Box::pin(responses)))
    }

    /// Returns the remaining and the granted TTL of a lease, and optionally its keys. An unknown
    /// lease is not an error, and is reported with a TTL of -1.
    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        // Any authenticated user may read a lease's TTL. Listing its keys is authorized separately.
        let permissions = self
            .authorize(&Credentials::of(request.extensions()), |_| Ok(()))
            .await?;
        let pb::LeaseTimeToLiveRequest {
            id,
            keys: with_keys,
        } = *request.get_ref();
        self.engine().read_barrier().await?;

        let unknown_lease_response = || pb::LeaseTimeToLiveResponse {
            header: Some(self.header_now()),
            id,
            ttl: -1,
            ..pb::LeaseTimeToLiveResponse::default()
        };
        let Ok(lease) = LeaseId::new(id) else {
            return Ok(Response::new(unknown_lease_response()));
        };

        // Ask the Raft leader for the lease's remaining time, which only the leader tracks. The
        // granted TTL and the attached keys come from this member's store.
        let time_left = self.engine().lease_time_left(lease).await?;
        let read = |store: &Store| {
            let keys = if with_keys {
                permissions.read_lease(store, lease)?;
                store
                    .lease_keys(lease)
                    .map(Bytes::copy_from_slice)
                    .collect()
            } else {
                Vec::new()
            };
            Ok::<_, Status>((store.revision(), store.lease_ttl_seconds(lease), keys))
        };
        let (revision, granted_ttl, keys) = self.read_as(&permissions, read)??;
        let (Some(time_left), Some(granted_ttl)) = (time_left, granted_ttl) else {
            return Ok(Response::new(unknown_lease_response()));
        };

        Ok(Response::new(pb::LeaseTimeToLiveResponse {
            header: Some(self.header(revision)),
            id,
            ttl: i64::try_from(time_left.as_secs()).unwrap_or(i64::MAX),
            granted_ttl,
            keys,
        }))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let permissions = self
            .authorize(&Credentials::of(request.extensions()), |_| Ok(()))
            .await?;
        self.engine().read_barrier().await?;

        // Listing leases reveals that a lease has keys, so the caller must be allowed to read the
        // keys of every lease.
        let read = |store: &Store| {
            let leases: Vec<LeaseId> = store.leases().collect();
            leases
                .iter()
                .try_for_each(|lease| permissions.read_lease(store, *lease))?;
            Ok::<_, AccessError>((store.revision(), leases))
        };
        let (revision, mut leases) = self.read_as(&permissions, read)??;

        self.engine().sort_leases(&mut leases);
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: Some(self.header(revision)),
            leases: leases
                .into_iter()
                .map(|lease| pb::LeaseStatus { id: lease.get() })
                .collect(),
        }))
    }
}
