//! The status of the apiserver replicas, determined by probing each replica's store.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use landbridge_api::admin::ReplicaStatus;
use landbridge_kvstore_client::{ClientOptions, KvClient};
use landbridge_kvstore_schema::PUBLISHER_LOCK;
use landbridge_kvstore_server::engine::ClusterMember;
use landbridge_pki::{CertificateFiles, store_name};

use super::super::AdminContext;
use super::super::error::AdminError;
use crate::store::client_files;

/// A replica that does not answer within this time counts as unresponsive.
const TIMEOUT: Duration = Duration::from_secs(2);

impl AdminContext {
    /// Returns the status of all apiserver replicas, sorted by name, or nothing for a single
    /// apiserver.
    pub(super) async fn replicas(&self, now: SystemTime) -> Result<Vec<ReplicaStatus>, AdminError> {
        let members = self.members.list();
        if members.len() < 2 {
            return Ok(Vec::new());
        }

        let leader = self.members.leader();
        let publisher = self.store.get(PUBLISHER_LOCK).await?;
        let files = self.pki.admin(now).ok();
        let status = async |member: ClusterMember| ReplicaStatus {
            ready: self.responds(&member, files.clone()).await,
            leader: leader == Some(member.id),
            publisher: publisher
                .as_ref()
                .is_some_and(|holder| *holder.value == *member.name.as_bytes()),
            url: member.client_urls.first().cloned().unwrap_or_default(),
            name: member.name,
        };

        let mut replicas = join_all(members.into_iter().map(status)).await;
        replicas.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(replicas)
    }

    /// Whether a store member can serve a read that needs a quorum.
    pub(in super::super) async fn responds(
        &self,
        member: &ClusterMember,
        files: Option<CertificateFiles>,
    ) -> bool {
        let Some(files) = files else { return false };
        let client = KvClient::new(ClientOptions {
            endpoints: member.client_urls.clone(),
            tls: Some(client_files(files, Some(store_name(self.config.cluster())))),
            request_timeout: TIMEOUT,
        });
        match client {
            Ok(client) => client.probe().await.is_ok(),
            // A store member that has never started has no URL to connect to, so it counts as
            // unresponsive.
            Err(_) => false,
        }
    }
}
