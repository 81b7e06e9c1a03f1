//! Forwards etcd's services to an external etcd. Users get at most the permissions that the
//! embedded store would give them.
//!
//! ```text
//! request ─► access rules ─► one connection for each user ─► the member of etcd that responds
//! ```
//!
//! etcd sees all requests as coming from the proxy's user. The proxy therefore authorizes every
//! request itself, and forwards none of the client's headers.

mod etcd;
mod streams;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use landbridge_kvstore_store::KeyRange;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

pub(crate) use self::etcd::Etcd;
pub use self::etcd::{EtcdOptions, Health};
use self::etcd::{forwarded, relayed};
use super::proto::etcdserverpb as pb;
use super::{ServiceSettings, convert, kv, status};
use crate::access::{AccessError, AccessRules, Authorizer, Credentials, Permissions};
use crate::engine::ClusterMember;
use crate::watching_users::WatchingUsers;

/// A callback that lists all proxies in front of the external etcd. Clients see these proxies as
/// the cluster members, and never learn etcd's own addresses.
pub type ProxyMembers = Arc<dyn Fn() -> Vec<ClusterMember> + Send + Sync>;

type Responses<T> = BoxStream<'static, Result<T, Status>>;

#[derive(Clone)]
pub(crate) struct ProxyService {
    authorizer: Arc<Authorizer>,
    members: ProxyMembers,
    etcd: Arc<Etcd>,
    pub(crate) watching_users: WatchingUsers,
}

/// The client that made a proxied call, with its credentials and its connection to etcd.
#[derive(Clone)]
struct Caller {
    authorizer: Arc<Authorizer>,
    credentials: Credentials,
    channel: Channel,
}

impl ProxyService {
    pub(crate) fn new(
        rules: watch::Receiver<AccessRules>,
        members: ProxyMembers,
        etcd: Arc<Etcd>,
    ) -> Self {
        Self {
            authorizer: Arc::new(Authorizer::with_rules(rules)),
            members,
            etcd,
            watching_users: WatchingUsers::default(),
        }
    }

    /// Identifies the client of a request, and rejects users that have no permissions at all.
    fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let authorizer = Arc::clone(&self.authorizer);
        let credentials = Credentials::of(request.extensions());

        let identity = authorizer.identify(&credentials)?;
        authorizer.permissions(&identity)?;
        Ok(Caller {
            channel: self.etcd.channel(identity.name())?,
            authorizer,
            credentials,
        })
    }
}

impl Caller {
    fn permissions(&self) -> Result<Arc<Permissions>, AccessError> {
        self.authorizer
            .permissions(&self.authorizer.identify(&self.credentials)?)
    }

    fn kv(&self) -> pb::kv_client::KvClient<Channel> {
        pb::kv_client::KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    fn leases(&self) -> pb::lease_client::LeaseClient<Channel> {
        pb::lease_client::LeaseClient::new(self.channel.clone())
    }

    /// Checks that the user may write all keys that etcd reports for a lease. This is the proxy's
    /// equivalent of [`Permissions::write_lease`].
    async fn check_lease(&self, id: i64) -> Result<(), Status> {
        let permissions = self.permissions()?;
        permissions.leases()?;
        if permissions.root().is_ok() {
            return Ok(());
        }

        let request = forwarded(pb::LeaseTimeToLiveRequest { id, keys: true });
        let keys = relayed(self.leases().lease_time_to_live(request).await)?
            .into_inner()
            .keys;
        Ok(keys
            .into_iter()
            .try_for_each(|key| permissions.write(&KeyRange::Single(key)))?)
    }
}

fn only_at_etcd() -> Status {
    status::unimplemented("this is a proxy; send this request directly to etcd")
}

#[tonic::async_trait]
impl pb::kv_server::Kv for ProxyService {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let caller = self.caller(&request)?;
        let request = request.into_inner();
        caller
            .permissions()?
            .read(&convert::range(&request)?.range)?;

        self.etcd.range(caller.kv(), request).await
    }

    type RangeStreamStream = Responses<pb::RangeStreamResponse>;

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(only_at_etcd())
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let caller = self.caller(&request)?;
        let request = request.into_inner();
        caller.permissions()?.put(&convert::put(&request)?)?;
        if request.lease != 0 {
            caller.check_lease(request.lease).await?;
        }

        relayed(caller.kv().put(forwarded(request)).await)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let caller = self.caller(&request)?;
        let request = request.into_inner();
        caller
            .permissions()?
            .delete(&convert::delete(&request)?.range, request.prev_kv)?;

        relayed(caller.kv().delete_range(forwarded(request)).await)
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let caller = self.caller(&request)?;
        let request = request.into_inner();
        let txn = convert::txn(request.clone(), ServiceSettings::default().max_txn_ops)?;
        caller.permissions()?.txn(&txn)?;

        let mut leases = BTreeSet::new();
        kv::collect_leases(&txn, &mut leases);
        for lease in leases {
            caller.check_lease(lease.get()).await?;
        }

        relayed(caller.kv().txn(forwarded(request)).await)
    }

    async fn compact(
        &self,
        _: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        Err(only_at_etcd())
    }
}

#[tonic::async_trait]
impl pb::lease_server::Lease for ProxyService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let caller = self.caller(&request)?;
        caller.permissions()?.leases()?;
        relayed(
            caller
                .leases()
                .lease_grant(forwarded(request.into_inner()))
                .await,
        )
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let caller = self.caller(&request)?;
        caller.check_lease(request.get_ref().id).await?;
        relayed(
            caller
                .leases()
                .lease_revoke(forwarded(request.into_inner()))
                .await,
        )
    }

    type LeaseKeepAliveStream = Responses<pb::LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let caller = self.caller(&request)?;
        Ok(Response::new(self.etcd.until_member_fails(
            streams::keep_alive(caller, request.into_inner()),
        )))
    }

    async fn lease_time_to_live(
        &self,
        _: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        Err(only_at_etcd())
    }

    async fn lease_leases(
        &self,
        _: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        Err(only_at_etcd())
    }
}

#[tonic::async_trait]
impl pb::watch_server::Watch for ProxyService {
    type WatchStream = Responses<pb::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let caller = self.caller(&request)?;
        Ok(Response::new(self.etcd.until_member_fails(streams::watch(
            caller,
            &self.watching_users,
            request.into_inner(),
        ))))
    }
}

#[tonic::async_trait]
impl pb::cluster_server::Cluster for ProxyService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        self.caller(&request)?;

        let member = |member: ClusterMember| pb::Member {
            id: member.id,
            name: member.name,
            client_ur_ls: member.client_urls,
            ..pb::Member::default()
        };
        let members = (self.members)().into_iter().map(member).collect();
        Ok(Response::new(pb::MemberListResponse {
            header: Some(self.etcd.header()),
            members,
        }))
    }

    async fn member_add(
        &self,
        _: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        Err(only_at_etcd())
    }

    async fn member_remove(
        &self,
        _: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        Err(only_at_etcd())
    }

    async fn member_update(
        &self,
        _: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        Err(only_at_etcd())
    }

    async fn member_promote(
        &self,
        _: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        Err(only_at_etcd())
    }
}
