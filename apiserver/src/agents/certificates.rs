//! Issues the client certificates with which agents on Kubernetes access the store. Agents outside
//! of Kubernetes use the `renewal` module instead.
//!
//! ```text
//! agent ── token of its pod, request for its key ──► this port ── TokenReview ──► Kubernetes API
//!       ◄───────── certificate for agent-<node> ────           ◄── service account, node ──
//! ConfigMap landbridge-ca-certificate ◄── CA certificate, with which agents verify this port and the store
//! ```
//!
//! - Kubernetes binds the token to the pod and its node. A stolen token only grants the access of
//!   that node, and becomes invalid when the pod is deleted.
//! - The private key never leaves the node.

mod renewal;
mod startup;
mod workloads;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use k8s_openapi::api::authentication::v1::TokenReviewStatus;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use landbridge_api::certificates::v1::certificates_server::{Certificates, CertificatesServer};
use landbridge_api::certificates::v1::{SignAgentCertificateRequest, SignAgentCertificateResponse};
use landbridge_api::certificates::{CA_CONFIG_MAP, CLUSTER_ID_KEY, CLUSTER_NAME_KEY};
use landbridge_daemon::chain;
use landbridge_daemon::mutual_tls::{ServerFiles, User, serve_anonymous};
use landbridge_kvstore_client::Backoff;
use landbridge_kvstore_schema::{ObjectName, Origin};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tracing::{info, warn};

pub(crate) use self::renewal::renew_agent_certificates;
pub use self::startup::{IssuerArgs, parse_validity};
pub(crate) use self::startup::{open_pki, start};
pub(crate) use self::workloads::WorkloadIssuer;

use landbridge_pki::{AGENT_VALIDITY, Pki};

use crate::agents::token_review;

/// The service account of the agents.
const SERVICE_ACCOUNT: &str = "landbridge-agent";
/// The key under which a token review names the node that the token is bound to (Kubernetes 1.30
/// and newer).
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// How often the server certificate is read again. It is renewed months before it expires.
const RELOAD_INTERVAL: Duration = Duration::from_hours(24);
/// Maximum number of concurrent connections. Agents connect only briefly, and retry on failure.
const MAX_CONNECTIONS: usize = 256;
/// Request size limit. A token and a certificate request take about 2 KiB.
const MAX_REQUEST_BYTES: usize = 64 << 10;
/// Maximum number of concurrent token reviews. Further requests wait.
const MAX_REVIEWS: usize = 16;

/// Signs certificates for the agents of one cluster.
pub(crate) struct AgentCertificates {
    pub pki: Arc<Pki>,
    /// The name and ID of the cluster, for agents whose manifest does not state them.
    pub origin: Origin,
    /// The IP addresses and DNS names that the apiserver's server certificate must cover.
    pub hosts: Vec<String>,
    pub kubernetes: Client,
    /// The Kubernetes namespace in which the agents run.
    pub namespace: String,
}

impl AgentCertificates {
    /// Serves the agents' certificate requests at `listen` until the future is dropped.
    ///
    /// The server restarts daily and whenever the CA changes, to load its current certificate.
    /// Before each start, the CA certificates are published so that agents can verify the server.
    ///
    /// # Errors
    /// If the address is in use, or the certificate cannot be read.
    pub(crate) async fn serve(self, listen: SocketAddr) -> anyhow::Result<Infallible> {
        let mut authority = self.pki.authority();
        let service = Arc::new(Service {
            issuer: self,
            reviews: Semaphore::new(MAX_REVIEWS),
        });

        loop {
            authority.mark_unchanged();
            service.issuer.publish_ca().await;

            let files = service
                .issuer
                .pki
                .server(&service.issuer.hosts, SystemTime::now())?;
            let files = ServerFiles {
                ca: None,
                certificate: files.certificate,
                key: files.key,
            };
            let listener = TcpListener::bind(listen).await;
            let listener = listener
                .with_context(|| format!("--certificate-listen: cannot listen at {listen}"))?;
            let service = CertificatesServer::from_arc(Arc::clone(&service));
            let routes = Routes::new(service.max_decoding_message_size(MAX_REQUEST_BYTES));

            tokio::select! {
                ended = serve_anonymous(listener, files, MAX_CONNECTIONS, routes) => ended?,
                () = sleep(RELOAD_INTERVAL) => {}
                changed = authority.changed() => changed.context("the CA is no longer watched")?,
            }
        }
    }

    /// Writes the trusted CA certificates and the cluster's name and ID to the `ConfigMap` that
    /// agents need in order to start. Retries until the write succeeds.
    async fn publish_ca(&self) {
        let config_map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": CA_CONFIG_MAP},
            "data": {
                "ca.crt": self.pki.trusted_cas(),
                CLUSTER_NAME_KEY: self.origin.keyspace.cluster.as_str(),
                CLUSTER_ID_KEY: self.origin.cluster_id.to_string(),
            },
        });
        let config_maps = Api::<ConfigMap>::namespaced(self.kubernetes.clone(), &self.namespace);
        let params = PatchParams::apply("landbridge-apiserver").force();

        let mut backoff = Backoff::default();
        while let Err(error) = config_maps
            .patch(CA_CONFIG_MAP, &params, &Patch::Apply(&config_map))
            .await
        {
            let name = CA_CONFIG_MAP;
            let namespace = &self.namespace;
            warn!(
                name,
                namespace,
                error = chain(&error),
                "cannot write the ConfigMap that agents wait for"
            );
            sleep(backoff.failed()).await;
        }
    }

    async fn review(&self, token: String) -> Result<ObjectName, Status> {
        let reviewed = token_review::review(&self.kubernetes, token)
            .await
            .map_err(Status::unavailable)?;
        node_of(&reviewed, &self.namespace).map_err(Status::permission_denied)
    }
}

/// Returns the node of the agent that a Kubernetes token review has identified.
///
/// # Errors
/// Returns the reason if the token does not belong to an agent or is not bound to a node.
fn node_of(review: &TokenReviewStatus, namespace: &str) -> Result<ObjectName, String> {
    let extra = token_review::user_of(review, namespace, SERVICE_ACCOUNT)?
        .extra
        .unwrap_or_default();
    match extra.get(NODE_NAME).map(Vec::as_slice) {
        Some([node]) => ObjectName::new(node).map_err(|error| error.to_string()),
        _ => Err("the token is not bound to a node: use Kubernetes 1.30 or newer".to_owned()),
    }
}

struct Service {
    issuer: AgentCertificates,
    reviews: Semaphore,
}

#[tonic::async_trait]
impl Certificates for Service {
    /// Verifies an agent's service account token with Kubernetes, and signs its certificate request
    /// for the node that the token is bound to.
    async fn sign_agent_certificate(
        &self,
        request: Request<SignAgentCertificateRequest>,
    ) -> Result<Response<SignAgentCertificateResponse>, Status> {
        let address = request.extensions().get::<User>().and_then(User::address);
        let SignAgentCertificateRequest {
            token,
            certificate_request,
        } = request.into_inner();

        let permit = self
            .reviews
            .acquire()
            .await
            .map_err(|_| Status::unavailable("the apiserver is stopping"))?;
        let reviewed = self.issuer.review(token).await;
        drop(permit);
        let node = reviewed.inspect_err(|status| {
            warn!(
                ?address,
                reason = status.message(),
                "refused a certificate for an agent"
            );
        })?;

        let signed = self.issuer.pki.sign_agent_request(
            &node,
            &certificate_request,
            AGENT_VALIDITY,
            SystemTime::now(),
        );
        let certificate = signed.map_err(|error| Status::invalid_argument(chain(&error)))?;
        info!(node = %node, "signed the certificate of an agent");
        Ok(Response::new(SignAgentCertificateResponse { certificate }))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::authentication::v1::UserInfo;
    use landbridge_api::certificates::AUDIENCE;

    use super::*;

    fn review(audience: &str, username: &str, node: Option<&str>) -> TokenReviewStatus {
        let extra = node.map(|node| (NODE_NAME.to_owned(), vec![node.to_owned()]));
        TokenReviewStatus {
            audiences: Some(vec![audience.to_owned()]),
            authenticated: Some(true),
            error: None,
            user: Some(UserInfo {
                username: Some(username.to_owned()),
                extra: Some(extra.into_iter().collect()),
                ..UserInfo::default()
            }),
        }
    }

    #[test]
    fn only_tokens_of_agents_are_accepted() {
        let agent = "system:serviceaccount:landbridge-system:landbridge-agent";
        let node = |review: &TokenReviewStatus| node_of(review, "landbridge-system");
        assert_eq!(
            node(&review(AUDIENCE, agent, Some("a1"))).unwrap().as_str(),
            "a1"
        );
        let other = "system:serviceaccount:shop:landbridge-agent";
        for (review, expected) in [
            (TokenReviewStatus::default(), "not valid"),
            (
                review("https://kubernetes.default.svc", agent, Some("a1")),
                "not valid",
            ),
            (
                TokenReviewStatus {
                    audiences: None,
                    ..review(AUDIENCE, agent, Some("a1"))
                },
                "not valid",
            ),
            (
                review(AUDIENCE, other, Some("a1")),
                "not to system:serviceaccount:landbridge-system",
            ),
            (review(AUDIENCE, agent, None), "not bound to a node"),
        ] {
            let reason = node(&review).unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
