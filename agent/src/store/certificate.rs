//! Obtains the client certificate with which an agent on Kubernetes connects to the store. Agents
//! outside Kubernetes use [`renewal`] instead.
//!
//! ```text
//! service account token + signing request ──► apiserver ──► client.crt, renewed daily
//! ```
//!
//! The private key never leaves the node. Renewals reuse the key, so that the store client never
//! reads a certificate and a key that do not match.

mod client_certificate;
mod renewal;
pub(crate) mod workloads;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, anyhow, bail};
use landbridge_api::certificates::v1::SignAgentCertificateRequest;
use landbridge_api::certificates::v1::certificates_client::CertificatesClient;
use landbridge_daemon::files::replace;
use landbridge_kvstore_client::{KvClient, TlsFiles};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::time::{sleep, timeout};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};
use tracing::{info, warn};

pub(crate) use self::client_certificate::CertificateState;
pub(crate) use self::renewal::CertificateRenewal;

use self::client_certificate::ClientCertificate;
use super::apiservers::certificate_urls;

/// How often the certificate is renewed. Certificates are valid for 30 days.
const RENEWAL_INTERVAL: Duration = Duration::from_hours(24);
/// How often the certificate is checked, and a failed renewal is repeated.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// How long a new node waits for its first client certificate before the agent gives up.
const FIRST_TIMEOUT: Duration = Duration::from_mins(2);
const FIRST_INTERVAL: Duration = Duration::from_millis(500);
/// How often the agent logs that it is still waiting for its first certificate.
const FIRST_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How long startup waits for a new client certificate if the existing certificate is still good.
const OPTIONAL_RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Obtains and renews the agent's client certificate, authenticating with a service account token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateSource {
    /// The URLs at which apiservers issue certificates. If empty, the store's hosts are used.
    pub(crate) urls: Vec<String>,
    /// Service account token of this pod. Kubernetes renews the file.
    pub(crate) token: PathBuf,
    /// The paths of the CA certificate that verifies the apiserver, and of the agent's private key
    /// and client certificate.
    pub(crate) files: TlsFiles,
}

impl CertificateSource {
    /// Obtains a new certificate. If no apiserver responds, an existing certificate stays in use.
    ///
    /// # Errors
    /// If the node has no certificate after two minutes.
    pub(crate) async fn obtain(&self, store: &KvClient) -> anyhow::Result<()> {
        // The agent cannot move traffic away from failed backends until it has started, so wait
        // only briefly for a new certificate if the existing certificate is usable.
        let is_usable = ClientCertificate::read(&self.files)
            .is_ok_and(|current| !current.is_due(SystemTime::now()));
        if !is_usable {
            return self.renew_patiently(store).await;
        }

        timeout(OPTIONAL_RENEWAL_TIMEOUT, self.renew_patiently(store))
            .await
            .unwrap_or_else(|_| {
                warn!("no apiserver responds, using the existing certificate");
                Ok(())
            })
    }

    async fn renew_patiently(&self, store: &KvClient) -> anyhow::Result<()> {
        let begin = Instant::now();
        let mut next_log = begin;
        while let Err(error) = self.renew(store).await {
            if self.files.certificate.exists() {
                warn!(
                    error = format!("{error:#}"),
                    "cannot renew the certificate, using the existing one"
                );
                return Ok(());
            }
            if begin.elapsed() >= FIRST_TIMEOUT {
                return Err(error.context(format!(
                    "no certificate for the store after {FIRST_TIMEOUT:?}"
                )));
            }
            if Instant::now() >= next_log {
                warn!(
                    reason = format!("{error:#}"),
                    "waiting for a certificate for the store"
                );
                next_log = Instant::now() + FIRST_LOG_INTERVAL;
            }
            sleep(FIRST_INTERVAL).await;
        }
        Ok(())
    }

    /// Renews the certificate every day, and whenever the cluster has a new CA. The first renewal
    /// happens early, because the certificate that the agent started with may be unusable.
    pub(crate) async fn run(self, store: KvClient) -> ! {
        let mut renewed: Option<Instant> = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let is_recent = renewed.is_some_and(|renewed| renewed.elapsed() < RENEWAL_INTERVAL);
            if is_recent
                && ClientCertificate::read(&self.files)
                    .is_ok_and(|current| !current.is_due(SystemTime::now()))
            {
                continue;
            }

            match self.renew(&store).await {
                Ok(()) => renewed = Some(Instant::now()),
                Err(error) => warn!(
                    error = format!("{error:#}"),
                    "cannot renew the certificate, will retry"
                ),
            }
        }
    }

    /// Requests a new certificate from each apiserver in turn, until a request succeeds.
    async fn renew(&self, store: &KvClient) -> anyhow::Result<()> {
        let certificate_request = request_for(&self.key()?)?;
        let token = read(&self.token)?.trim().to_owned();
        let request = SignAgentCertificateRequest {
            token,
            certificate_request,
        };

        let mut errors = Vec::new();
        let urls = if self.urls.is_empty() {
            certificate_urls(store)
        } else {
            self.urls.clone()
        };
        for url in &urls {
            match self.request(url, request.clone()).await {
                Ok(certificate) => {
                    write_private(&self.files.certificate, &certificate)?;
                    info!("renewed the certificate for the store");
                    return Ok(());
                }
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        bail!(errors.join("; "))
    }

    /// Sends a certificate signing request to the apiserver at `url`, which is verified with the
    /// cluster's CA. Returns the signed certificate in PEM format.
    async fn request(
        &self,
        url: &str,
        request: SignAgentCertificateRequest,
    ) -> anyhow::Result<String> {
        let endpoint = Endpoint::from_shared(url.to_owned())?;
        // Strip the brackets from an IPv6 host, so that it matches the server's certificate.
        let host = endpoint
            .uri()
            .host()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
            .to_owned();
        let ca = Certificate::from_pem(read(&self.files.ca)?);
        let tls = ClientTlsConfig::new().ca_certificate(ca).domain_name(host);

        let endpoint = endpoint
            .tls_config(tls)?
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT);
        let channel = endpoint.connect().await;
        let channel =
            channel.with_context(|| format!("cannot connect to the apiserver at {url}"))?;

        let signed = CertificatesClient::new(channel)
            .sign_agent_certificate(request)
            .await;
        let signed = signed.map_err(|status| {
            anyhow!(
                "the apiserver at {url} does not sign the certificate: {}",
                status.message()
            )
        })?;
        Ok(signed.into_inner().certificate)
    }

    /// Reads the private key of this node, or creates it.
    fn key(&self) -> anyhow::Result<KeyPair> {
        let path = &self.files.key;
        match fs::read_to_string(path) {
            Ok(pem) => KeyPair::from_pem(&pem).with_context(|| {
                format!(
                    "{} is not a valid private key: remove it, then the agent creates one",
                    path.display()
                )
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
                write_private(path, &key.serialize_pem())?;
                Ok(key)
            }
            Err(error) => bail!("cannot read {}: {error}", path.display()),
        }
    }
}

/// Returns a certificate signing request for `key`, in PEM format.
fn request_for(key: &KeyPair) -> Result<String, rcgen::Error> {
    let mut params = CertificateParams::default();
    // Leave the certificate's subject empty, because the apiserver chooses it.
    params.distinguished_name = DistinguishedName::new();
    params.serialize_request(key)?.pem()
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn write_private(path: &Path, content: &str) -> anyhow::Result<()> {
    replace(path, content.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", path.display()))
}
