//! Replaces the CA of the cluster without an interruption.
//! `apiserver/pki/src/authority.rs` describes the steps.
//!
//! ```text
//! StartCaReplacement    1. A new CA signs client certificates. Agents, peers and replicas learn it.
//! FinishCaReplacement   2. Once they all use the new CA, it also signs server certificates.
//!                       3. Once all replicas have new certificates, only the new CA is trusted.
//! ```

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use landbridge_api::admin::FinishCaReplacementRequest;
use landbridge_kvstore_client::{ClientOptions, KvClient};
use landbridge_kvstore_schema::{ClusterName, Peer, used_ca_key};
use landbridge_pki::{CertificateFiles, store_name};
use tracing::info;

use super::AdminContext;
use super::error::AdminError;
use super::status::collect::reports;
use crate::store::ca_replacement::{receive, share};
use crate::store::client_files;

/// A peer that does not answer within this time counts as unresponsive.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

impl AdminContext {
    /// Creates a new CA, unless a CA replacement is already in progress. Returns the new CA's
    /// fingerprint.
    pub(super) async fn start_ca_replacement(&self, now: SystemTime) -> Result<String, AdminError> {
        let _lock = self.connect_lock.lock().await;
        let stored_ca = receive(&self.pki, &self.store, now).await?;
        if !self.pki.is_being_replaced() {
            let peers = self.list_records::<Peer>(&Peer::prefix()).await?;
            if let Some((peer, _)) = peers.into_iter().find(|(_, peer)| peer.is_cilium) {
                return Err(AdminError::CaOfCiliumPeer {
                    cluster: self.config.cluster().clone(),
                    peer,
                });
            }
            share(
                &self.pki,
                &self.store,
                stored_ca,
                self.pki.start_replacement(now)?,
                now,
            )
            .await?;
            info!(
                ca = self.pki.ca().fingerprint(),
                "created a new CA for the cluster"
            );
        }
        Ok(self.pki.ca().fingerprint())
    }

    /// Completes a CA replacement: moves the server certificates to the new CA, and then stops
    /// trusting the former CA.
    ///
    /// Returns the replicas, agents and peers that still need the former CA. Unless this list is
    /// empty, the former CA stays trusted and the caller has to call again.
    pub(super) async fn finish_ca_replacement(
        &self,
        request: &FinishCaReplacementRequest,
        now: SystemTime,
    ) -> Result<Vec<String>, AdminError> {
        let _lock = self.connect_lock.lock().await;
        let stored_ca = receive(&self.pki, &self.store, now).await?;
        if self.pki.ca().fingerprint() != request.ca_fingerprint {
            return Err(AdminError::OtherCa {
                fingerprint: request.ca_fingerprint.chars().take(100).collect(),
            });
        }
        if !self.pki.is_being_replaced() {
            return Ok(Vec::new());
        }

        // Step 1: before retiring the former CA, check that all apiserver replicas respond, and
        // that all agents and peer clusters use the new CA.
        let unresponsive_replicas = self.unresponsive_replicas(self.pki.admin(now)?).await;
        let mut waiting_for = [
            unresponsive_replicas.clone(),
            self.users_of_former_ca().await?,
        ]
        .concat();
        let must_wait = !waiting_for.is_empty() && !request.force;
        if request.dry_run || must_wait {
            return Ok(waiting_for);
        }

        // Step 2: write the updated CA files to the store, which makes all apiserver replicas get
        // server certificates from the new CA.
        if !self.pki.signs_servers() {
            share(
                &self.pki,
                &self.store,
                stored_ca,
                self.pki.switch_servers(),
                now,
            )
            .await?;
        }

        // Store the TLS client keys for accessing peer clusters again, to re-encrypt them. The
        // existing copies may be encrypted with the former CA's private key, which has just been
        // discarded.
        for peer in self.list_records::<Peer>(&Peer::prefix()).await?.keys() {
            self.keys.share(peer).await?;
        }

        // Step 3: stop trusting the former CA once every apiserver replica serves a new
        // certificate. Verify this by connecting with a client that trusts only the new CA.
        waiting_for = self
            .unresponsive_replicas(self.pki.admin_of_ca_in_use(now)?)
            .await;
        // Even with `force`, wait for the replicas that responded before the switch to the new CA.
        // They just need a moment to get their new certificates.
        waiting_for.retain(|replica| !(request.force && unresponsive_replicas.contains(replica)));
        if waiting_for.is_empty() {
            let stored_ca = receive(&self.pki, &self.store, now).await?;
            share(
                &self.pki,
                &self.store,
                stored_ca,
                self.pki.complete_replacement(),
                now,
            )
            .await?;
            info!(
                ca = self.pki.ca().fingerprint(),
                "the former CA is no longer trusted"
            );
        }
        Ok(waiting_for)
    }

    /// Returns the agents and peers that would lose access without the former CA.
    async fn users_of_former_ca(&self) -> Result<Vec<String>, AdminError> {
        let ca = self.pki.ca().serial_number();
        let nodes = self
            .records
            .nodes
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        let reports = reports(&self.store, &mut Vec::new()).await?;
        let uses_new_ca = |node| {
            reports
                .get(node)
                .is_some_and(|report| report.credentials.used_ca == ca)
        };
        let agents = nodes.records.keys().filter(|node| !uses_new_ca(node));
        let mut users: Vec<_> = agents
            .map(|node| format!("the agent of node {node}"))
            .collect();

        // Each peer that reads this cluster's store publishes which CA it uses. If that cannot be
        // read, assume that the peer still needs the former CA.
        let readers = self
            .records
            .readers
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        let peers = self
            .records
            .peers
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        let peer_checks = readers.records.keys().map(async |name| {
            let used_ca = match peers.records.get(name) {
                Some(peer) => self.ca_used_by(name, peer).await,
                None => None,
            };
            (used_ca.as_deref() != Some(&*ca)).then(|| format!("cluster {name}"))
        });
        users.extend(join_all(peer_checks).await.into_iter().flatten());
        Ok(users)
    }

    /// Returns the replicas that do not respond to a client that uses the given certificate and CA
    /// files.
    async fn unresponsive_replicas(&self, files: CertificateFiles) -> Vec<String> {
        let silent = self.members.list().into_iter().map(async |member| {
            let responds = self.responds(&member, Some(files.clone())).await;
            (!responds).then(|| format!("the apiserver {}", member.name))
        });
        join_all(silent).await.into_iter().flatten().collect()
    }

    /// Asks a peer's store which of this cluster's CAs the peer uses. Returns the CA's serial
    /// number, or `None` if it cannot be read.
    async fn ca_used_by(&self, name: &ClusterName, peer: &Peer) -> Option<String> {
        let client = KvClient::untrusted(ClientOptions {
            endpoints: peer.endpoints.clone(),
            tls: Some(client_files(
                self.keys.files.of(name),
                Some(store_name(name)),
            )),
            request_timeout: PEER_TIMEOUT,
        });
        let used = client
            .ok()?
            .get(&used_ca_key(self.config.cluster()).to_string())
            .await
            .ok()??;
        String::from_utf8(used.value.to_vec()).ok()
    }
}
