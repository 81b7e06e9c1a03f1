//! Signs the mTLS certificates of pods and publishes their CAs. This only runs on the replica that
//! holds the publisher lock.
//!
//! ```text
//! agent ─► landbridge/workloads/<node>/requests ─► is the pod on this node, with this identity? ─► …/<node>/certificates
//! ```
//!
//! Only a node's agent can write that node's requests, so the store key identifies the requester.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_daemon::chain;
use landbridge_kvstore_client::{Backoff, ClientError, FeedEvent, KeyValue, KvClient};
use landbridge_kvstore_schema::{
    Area, Identity, Keyspace, Labels, LandbridgeRecord as _, LocalPod, NumericIdentity, ObjectName,
    Origin, RecordName, SpiffeId, TrustBundle, WorkloadCertificates, WorkloadRequest,
    WorkloadRequests,
};
use landbridge_pki::Pki;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, warn};

/// How long the response to a certificate request stays in the store. Agents retry their requests
/// sooner than that.
const ANSWER_TTL: Duration = Duration::from_mins(1);
/// How long a replaced CA stays trusted, so that agents can get new certificates.
const RETIREMENT: Duration = Duration::from_mins(1);
/// How often the trust bundle of workload CAs is compared with the store, which may have lost its
/// data.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct WorkloadIssuer {
    pub(crate) pki: Arc<Pki>,
    pub(crate) store: KvClient,
    pub(crate) origin: Origin,
}

impl WorkloadIssuer {
    /// Signs workload certificates and publishes their CAs while this replica is the publisher.
    /// Runs until the future is dropped or the publisher has ended.
    pub(crate) async fn run(self, mut is_publisher: watch::Receiver<bool>) {
        while is_publisher
            .wait_for(|is_publisher| *is_publisher)
            .await
            .is_ok()
        {
            tokio::select! {
                () = self.publish_cas() => return,
                () = self.answer_requests() => return,
                _ = is_publisher.wait_for(|is_publisher| !is_publisher) => {}
            }
        }
    }

    async fn publish_cas(&self) {
        let mut authority = self.pki.authority();
        let mut backoff = Backoff::default();
        let mut retired_at = Instant::now() + RETIREMENT;

        loop {
            if let Err(error) = self.write_bundle(Instant::now() < retired_at).await {
                warn!(
                    error = chain(&error),
                    "cannot publish the CA of workloads, retrying"
                );
                sleep(backoff.failed()).await;
                continue;
            }

            backoff = Backoff::default();
            tokio::select! {
                Ok(()) = authority.changed() => retired_at = Instant::now() + RETIREMENT,
                () = sleep_until(Instant::now() + CHECK_INTERVAL) => {}
            }
        }
    }

    /// Writes the current workload CAs to the store's trust bundle if the bundle differs. With
    /// `keeps_former`, CAs that have been replaced stay in the bundle.
    async fn write_bundle(&self, keeps_former: bool) -> Result<(), ClientError> {
        let key = TrustBundle::key().to_string();
        let stored = self
            .store
            .get(&key)
            .await?
            .and_then(|record| TrustBundle::decode(&key, &record.value).ok());
        let stored = stored.unwrap_or_default().certificates;

        let mut certificates = self.pki.workload_cas();
        if keeps_former {
            let former_cas: Vec<_> = stored
                .iter()
                .filter(|ca| !certificates.contains(ca))
                .cloned()
                .collect();
            certificates.extend(former_cas);
        }
        certificates.truncate(TrustBundle::MAX_CERTIFICATES);

        if certificates != stored {
            self.store
                .put(&key, TrustBundle { certificates }.encode(), None)
                .await?;
        }
        Ok(())
    }

    async fn answer_requests(&self) {
        let mut feed = self.store.feed(Area::Workloads.prefix().as_str());
        while let Some(event) = feed.next().await {
            if let FeedEvent::Upsert(record) = event
                && let Some(node) = WorkloadRequests::node_of(&record.key)
                && let Err(error) = self.answer(&node, &record).await
            {
                // Only log the failure, because the agent repeats an unanswered certificate
                // request.
                warn!(%node, error = chain(&error), "cannot answer a request for certificates of pods");
            }
        }
    }

    /// Handles the certificate requests that a node's agent has written to `record`. For each
    /// requested identity, writes a certificate or the reason for refusing it to the store.
    async fn answer(&self, node: &ObjectName, record: &KeyValue) -> Result<(), ClientError> {
        let requests = WorkloadRequests::decode(&record.key, &record.value)
            .unwrap_or_default()
            .requests;
        let mut answer = WorkloadCertificates {
            revision: record.mod_revision,
            ..WorkloadCertificates::default()
        };

        for (identity, WorkloadRequest { pod, request }) in
            requests.iter().take(WorkloadRequests::MAX_REQUESTS)
        {
            let stored_pod = self.store.get(&LocalPod::key(pod).to_string()).await?;
            let stored_pod = stored_pod
                .and_then(|stored_pod| LocalPod::decode(&stored_pod.key, &stored_pod.value).ok());
            let labels = self.labels(NumericIdentity(*identity)).await?;

            // Only sign if the pod runs on the requesting node and has the requested identity.
            let signed = entitlement(node, *identity, stored_pod.as_ref(), labels.as_ref())
                .map_err(str::to_owned)
                .and_then(|id| {
                    self.pki
                        .sign_workload_request(*identity, &id, request, SystemTime::now())
                        .map_err(|error| chain(&error))
                });
            debug!(%node, %pod, identity, refusal = signed.as_ref().err(), "request for the certificate of a pod");
            answer.certificates.insert(*identity, signed);
        }

        let lease = self.store.keep_lease(ANSWER_TTL).await?;
        self.store
            .put(
                &WorkloadCertificates::key(node).to_string(),
                answer.encode(),
                Some(lease.id()),
            )
            .await
            .map(drop)
    }

    /// Reads the labels of a security identity, which may be shared with peers or private to this
    /// cluster.
    async fn labels(&self, identity: NumericIdentity) -> Result<Option<Labels>, ClientError> {
        let Origin {
            keyspace,
            cluster_id,
        } = self.origin.clone();
        for keyspace in [keyspace.clone(), Keyspace::private(keyspace.cluster)] {
            if let Some(record) = self
                .store
                .get(&keyspace.key(&RecordName::Identity(identity)))
                .await?
            {
                let decoded = Identity::decode(
                    &Origin {
                        keyspace,
                        cluster_id,
                    },
                    identity,
                    &record.value,
                );
                return Ok(decoded.ok().map(|identity| identity.labels().clone()));
            }
        }
        Ok(None)
    }
}

/// Returns the SPIFFE ID that `node` is entitled to for `identity`, or the reason for refusing it.
/// `pod` is the pod named in the request.
fn entitlement(
    node: &ObjectName,
    identity: u32,
    pod: Option<&LocalPod>,
    labels: Option<&Labels>,
) -> Result<SpiffeId, &'static str> {
    let pod = pod
        .filter(|pod| pod.node == *node)
        .ok_or("the node has no such pod")?;
    let labels = match labels {
        Some(labels) if pod.identity == identity => labels,
        _ => return Err("the pod has another identity"),
    };
    SpiffeId::of(labels).ok_or(
        "identities exclude the service account: add io.cilium.k8s.policy.serviceaccount to --identity-labels",
    )
}
