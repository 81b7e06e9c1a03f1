//! Obtains and renews a certificate for each security identity whose local pods use mTLS.
//!
//! ```text
//! reconciler ─► identities ─► new keys ─► requests ─► apiserver ─► certificates ─► certificates.json ─► proxy
//! ```
//!
//! - Keys are generated on the node and never leave it. Each renewal uses a new key.
//! - The certificate file outlives the agent, so the agent can restart without an apiserver, and
//!   the proxy keeps working without the agent.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow};
use landbridge_agent_mesh::WantedCertificates;
use landbridge_checks::{self as checks, Problem};
use landbridge_daemon::files;
use landbridge_kvstore_client::{FeedEvent, KvClient};
use landbridge_kvstore_schema::unix_time::unix_seconds;
use landbridge_kvstore_schema::{
    LandbridgeRecord as _, NamespacedName, ObjectName, Validity, WorkloadCertificates,
    WorkloadRequest, WorkloadRequests,
};
use landbridge_proxy_contract::control::{Svid, Svids};
use rcgen::KeyPair;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use super::client_certificate::ClientCertificate;
use super::request_for;
use crate::node::NodeContext;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The base of the backoff after a failed certificate update. It doubles up to [`CHECK_INTERVAL`].
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The lifetime of the lease that keeps the node's certificate signing requests in the store.
const REQUEST_TTL: Duration = Duration::from_secs(30);

/// For each security identity, its new certificate and key, or why the apiserver refused to sign.
type SigningResults = BTreeMap<u32, Result<Svid, String>>;

/// The state of the workload certificates, for the node report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WorkloadState {
    /// The validity period of the certificate that expires first.
    pub(crate) validity: Option<Validity>,
    pub(crate) problem: Option<Problem>,
}

pub(crate) struct WorkloadCertificateKeeper {
    store: KvClient,
    node: ObjectName,
    file: PathBuf,
    /// The certificates that this node needs, or `None` until the agent has read the store.
    wanted: watch::Receiver<Option<WantedCertificates>>,
    state: watch::Sender<WorkloadState>,
    /// The current contents of the file from which the proxy reads its mTLS certificates and keys.
    held: Svids,
}

/// Adds the task that obtains the mTLS certificates of this node's pods.
pub(crate) fn start(node: &mut NodeContext<'_>) {
    let file = node.settings.proxy_folder().certificates();
    let saved_text = fs::read(&file).unwrap_or_default();
    let keeper = WorkloadCertificateKeeper {
        store: node.store.clone(),
        node: node.settings.local.node.clone(),
        file,
        wanted: node.plan.certificates.subscribe(),
        state: watch::Sender::default(),
        held: serde_json::from_slice(&saved_text).unwrap_or_default(),
    };

    node.report
        .follow(keeper.state.subscribe(), |report, state| {
            report.credentials.workload_certificate = state.validity;
            report.problems.extend(state.problem);
        });
    node.tasks
        .add("workload certificates", async move { keeper.run().await });
}

impl WorkloadCertificateKeeper {
    pub(crate) async fn run(mut self) -> ! {
        let mut pause = FIRST_PAUSE;
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            let updated = if let Some(wanted) = &wanted {
                self.update(wanted).await
            } else {
                Ok(())
            };

            let problem = updated.err().map(|error| format!("{error:#}"));
            let is_failing = problem.is_some();
            // A certificate request can fail once when a pod's labels change, so report only
            // repeated failures.
            let has_failed_before = pause > FIRST_PAUSE;
            self.report(if has_failed_before { problem } else { None });

            pause = if is_failing {
                (2 * pause).min(CHECK_INTERVAL)
            } else {
                FIRST_PAUSE
            };
            let wait_time = if is_failing { pause } else { CHECK_INTERVAL };
            if let Ok(Err(_)) = timeout(wait_time, self.wanted.changed()).await {
                // The channel is closed because the datapath reconciler has ended. Do not return,
                // so that the agent reports the reconciler's error instead of the end of this task.
                std::future::pending::<()>().await;
            }
        }
    }

    fn report(&self, problem: Option<String>) {
        let certificates = self
            .held
            .values()
            .filter_map(|svid| ClientCertificate::parse(&svid.certificate, "").ok());
        let validity = certificates
            .map(|parsed| parsed.validity)
            .min_by_key(|validity| validity.until);

        let previous_state = self.state.send_replace(WorkloadState {
            validity,
            problem: problem
                .as_ref()
                .map(|text| Problem::new(&checks::NODE_OBJECTS, text)),
        });
        if previous_state.problem.is_none()
            && let Some(problem) = problem
        {
            warn!(
                problem,
                "certificates for mTLS are not up to date, retrying"
            );
        }
    }

    /// Requests the certificates that are missing or due for renewal, and saves them for the proxy.
    /// Fails if a certificate is still missing or due afterwards.
    async fn update(&mut self, wanted: &WantedCertificates) -> anyhow::Result<()> {
        let mut svids = self.held.clone();
        svids.retain(|identity, _| wanted.pods.contains_key(identity));

        let due_pods = due(&svids, wanted, SystemTime::now());
        let answers = if due_pods.is_empty() {
            Ok(BTreeMap::new())
        } else {
            self.request(&due_pods).await
        };
        for (identity, svid) in answers.iter().flatten() {
            if let Ok(svid) = svid {
                svids.insert(*identity, svid.clone());
            }
        }

        // Update the proxy's certificate file even if the signing request failed, to remove the
        // certificates that are no longer needed.
        self.save(svids)?;
        self.ensure_none_due(wanted, answers)
    }

    /// Writes the certificates and keys to the proxy's file if they have changed.
    fn save(&mut self, svids: Svids) -> anyhow::Result<()> {
        if svids != self.held {
            files::replace(&self.file, &serde_json::to_vec(&svids)?, 0o600).with_context(|| {
                format!(
                    "cannot write the certificates for mTLS to {}",
                    self.file.display()
                )
            })?;
            info!(
                certificates = svids.len(),
                "updated the certificates for mTLS"
            );
            self.held = svids;
        }
        Ok(())
    }

    /// Fails if a pod's certificate is still missing or due for renewal. The error names the first
    /// such pod, and takes the reason from `answers`, the outcome of the last signing request.
    fn ensure_none_due(
        &self,
        wanted: &WantedCertificates,
        answers: anyhow::Result<SigningResults>,
    ) -> anyhow::Result<()> {
        let Some((identity, pod)) = due(&self.held, wanted, SystemTime::now()).pop_first() else {
            return Ok(());
        };
        let reason = match answers.map(|mut answers| answers.remove(&identity)) {
            Err(error) => format!("{error:#}"),
            Ok(Some(Err(refusal))) => refusal,
            Ok(Some(Ok(_))) => {
                "the new one is not valid here; compare the clocks of node and apiserver".to_owned()
            }
            Ok(None) => "the request is still queued".to_owned(),
        };
        let effect = if self.held.contains_key(&identity) {
            "cannot renew its"
        } else {
            "has no"
        };
        Err(anyhow!("pod {pod} {effect} certificate for mTLS: {reason}"))
    }

    /// Generates a key for each security identity in `pods`, writes signing requests to the store,
    /// and waits for the apiserver's response. Identities beyond the batch limit are left out.
    async fn request(
        &self,
        pods: &BTreeMap<u32, &NamespacedName>,
    ) -> anyhow::Result<SigningResults> {
        let mut keys = BTreeMap::new();
        let mut record = WorkloadRequests::default();
        for (&identity, &pod) in pods.iter().take(WorkloadRequests::MAX_REQUESTS) {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            record.requests.insert(
                identity,
                WorkloadRequest {
                    pod: pod.clone(),
                    request: request_for(&key)?,
                },
            );
            keys.insert(identity, key.serialize_pem());
        }

        let mut feed = self
            .store
            .feed(&WorkloadCertificates::key(&self.node).to_string());
        let lease = self.store.keep_lease(REQUEST_TTL).await?;
        let revision = self
            .store
            .put(
                &WorkloadRequests::key(&self.node).to_string(),
                record.encode(),
                Some(lease.id()),
            )
            .await?;

        // The response names the store revision of the requests that it answers. Skip responses to
        // earlier requests, whose certificates are for other keys.
        let answered = async {
            loop {
                if let FeedEvent::Upsert(entry) = feed.next().await?
                    && let Ok(answer) = WorkloadCertificates::decode(&entry.key, &entry.value)
                    && answer.revision == revision
                {
                    return Some(answer.certificates);
                }
            }
        };
        let answers = timeout(ANSWER_TIMEOUT, answered)
            .await
            .ok()
            .flatten()
            .context("no apiserver answers; see its log")?;

        let svids = answers.into_iter().filter_map(|(identity, answer)| {
            let key = keys.remove(&identity)?;
            Some((
                identity,
                answer.map(|certificate| Svid { certificate, key }),
            ))
        });
        Ok(svids.collect())
    }
}

/// Returns the security identities whose certificate is missing, expires soon, or was signed by a
/// previous CA.
fn due<'a>(
    held: &Svids,
    wanted: &'a WantedCertificates,
    now: SystemTime,
) -> BTreeMap<u32, &'a NamespacedName> {
    let is_current = |svid: &Svid| {
        ClientCertificate::parse(&svid.certificate, &wanted.ca).is_ok_and(|parsed| {
            !parsed.validity.is_due_for_renewal(unix_seconds(now))
                && (parsed.used_ca.is_some() || wanted.ca.is_empty())
        })
    };

    let pods = wanted
        .pods
        .iter()
        .filter(|(identity, _)| !held.get(identity).is_some_and(is_current));
    pods.map(|(identity, pod)| (*identity, pod)).collect()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer};

    use super::*;

    #[test]
    fn a_certificate_is_renewed_after_two_thirds_of_its_time_and_when_the_ca_changes() {
        let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_790_000_000);
        let [(ca, issuer), (other_ca, _)] = [(); 2].map(|()| {
            let mut params = CertificateParams::default();
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            (
                params.self_signed(&key).unwrap().pem(),
                Issuer::new(params, key),
            )
        });
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) =
            (start.into(), (start + Duration::from_hours(24)).into());
        let certificate = params
            .signed_by(
                &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
                &issuer,
            )
            .unwrap()
            .pem();
        let held = Svids::from([(
            1,
            Svid {
                certificate,
                key: String::new(),
            },
        )]);
        let due_at = |hours, ca: &str| {
            let pods = [1, 2]
                .map(|identity| (identity, NamespacedName::new("shop", "web").unwrap()))
                .into();
            let wanted = WantedCertificates {
                pods,
                ca: ca.to_owned(),
            };
            due(&held, &wanted, start + Duration::from_hours(hours))
                .into_keys()
                .collect::<Vec<_>>()
        };
        assert_eq!(due_at(15, &ca), [2]);
        assert_eq!(due_at(16, &ca), [1, 2]);
        assert_eq!(due_at(1, &other_ca), [1, 2]);
    }
}
