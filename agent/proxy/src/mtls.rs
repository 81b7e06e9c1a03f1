//! mTLS between the proxies of two nodes, with the certificates of the two pods.
//!
//! ```text
//! client ─► proxy ═══ TLS 1.3, from the client's address to the server's address and port ═══► proxy ─► server
//! ```
//!
//! - Each client connection has its own handshake, without resumption. So port policies, flows and
//!   quotas see the connection as usual.
//! - The datapath says which identity the peer has. The peer's certificate must name this identity,
//!   and be signed by a CA of the cluster that owns the identity. CAs of other clusters do not count.
//! - Certificates are checked during the handshake. An open connection outlives the expiry of a
//!   certificate, but not the removal of its CA.

mod certificates;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use landbridge_agent_mesh::TrustDomain;
use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_kvstore_schema::SpiffeId;
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::control::Svids;
use landbridge_proxy_contract::events::Details;
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{AlertDescription, ClientConfig, CommonState, RootCertStore, ServerConfig};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use self::certificates::{CertificateError, Certificates};
use crate::events::{Recorder, printable_reason};
use crate::rules::Rules;
use crate::transport::{Transport, encrypted};

/// The ALPN protocol name for mTLS between proxies. It is versioned, so that later releases can
/// negotiate another protocol.
const PROTOCOL: &[u8] = b"landbridge-mtls/1";
/// Time limit for a TLS handshake, or for a complete `ClientHello`.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Performs the mTLS handshakes for all pods of the node.
pub(crate) struct Authenticator {
    rules: watch::Receiver<Arc<Rules>>,
    certificates: Certificates,
    provider: Arc<CryptoProvider>,
    recorder: Recorder,
}

/// The authenticated peer of an mTLS connection, with the identity in its certificate.
pub(crate) struct Peer {
    identity: u32,
    certificate: CertificateDer<'static>,
    /// The trusted CAs against which the peer's certificate was last verified.
    domain: Arc<TrustDomain>,
    verified_at: UnixTime,
}

/// Why an mTLS handshake has failed. The proxy also reports it as a flow.
#[derive(Debug)]
pub(crate) struct HandshakeError {
    pub(crate) reason: String,
    /// Whether the pod on this node has no valid certificate, which is no fault of its peer.
    pub(crate) lacks_own_certificate: bool,
}

/// What one handshake needs: the certificate of the local pod, and the CAs of the peer.
struct Parties {
    own_key: Arc<CertifiedKey>,
    own_id: SpiffeId,
    peer_identity: u32,
    /// The number that the peer's identity has in the peer's own cluster, and so in its certificate.
    peer_real_identity: u32,
    peer_domain: Arc<TrustDomain>,
}

impl Authenticator {
    pub(crate) fn new(rules: watch::Receiver<Arc<Rules>>, recorder: Recorder) -> Self {
        // Prefer AES-128, which is fastest on CPUs with AES instructions. A stronger cipher would
        // gain nothing, because the keys used in the handshake are no stronger.
        let provider = CryptoProvider {
            cipher_suites: vec![
                cipher_suite::TLS13_AES_128_GCM_SHA256,
                cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
            ],
            ..landbridge_tls::provider()
        };

        Self {
            rules,
            certificates: Certificates::default(),
            provider: Arc::new(provider),
            recorder,
        }
    }

    pub(crate) fn set_certificates(&self, svids: &Svids) {
        self.certificates.replace(svids, &self.provider);
    }

    /// Whether the policies require mTLS towards a backend that the proxy has selected.
    pub(crate) fn is_required(&self, ends: &Intercepted) -> bool {
        self.rules.borrow().for_backend(ends).requires_mtls
    }

    /// Waits briefly if a connection to this backend needs a certificate that the agent has not delivered yet.
    pub(crate) async fn wait_for_certificate(&self, ends: &Intercepted) {
        let own_pod = self
            .rules
            .borrow()
            .settings
            .rules
            .pods
            .get(&ends.pod())
            .copied();

        if let Some(pod) = own_pod
            && !self.certificates.contains(pod.identity)
            && self.is_required(ends)
        {
            // Ignore a missing certificate: pooled connections still work without it, and the next
            // handshake reports the error.
            let _ = Box::pin(self.certificates.get(pod.identity)).await;
        }
    }

    /// Waits until this node has what a handshake needs: the certificate of its pod, and the CAs of the peer.
    pub(crate) async fn ready(&self, ends: &Intercepted) -> Result<(), HandshakeError> {
        match self.parties(ends).await {
            Ok(_) => Ok(()),
            Err(error) => Err(self.report_failure(ends, &error)),
        }
    }

    /// Performs the handshake with the server's proxy, for a client on this node.
    pub(crate) async fn connect(
        &self,
        ends: &Intercepted,
        transport: Transport,
    ) -> Result<(Transport, Peer), HandshakeError> {
        self.handshake(ends, |parties| async move {
            let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
                .with_protocol_versions(&[&TLS13])?
                .with_root_certificates(roots(&parties.peer_domain))
                .with_client_cert_resolver(parties.resolver());
            config.resumption = Resumption::disabled();
            config.enable_sni = false;
            config.alpn_protocols = vec![PROTOCOL.to_vec()];

            let connector = TlsConnector::from(Arc::new(config));
            let stream = connector.connect(parties.peer_name()?, transport).await?;
            Ok(stream.into())
        })
        .await
    }

    /// Performs the handshake with the client's proxy, for a server on this node.
    pub(crate) async fn accept(
        &self,
        ends: &Intercepted,
        transport: Transport,
    ) -> Result<(Transport, Peer), HandshakeError> {
        self.handshake(ends, |parties| async move {
            let roots = Arc::new(roots(&parties.peer_domain));
            let verifier =
                WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&self.provider))
                    .build()?;
            let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
                .with_protocol_versions(&[&TLS13])?
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(parties.resolver());
            config.send_tls13_tickets = 0;
            config.alpn_protocols = vec![PROTOCOL.to_vec()];

            let stream = TlsAcceptor::from(Arc::new(config))
                .accept(transport)
                .await?;
            Ok(stream.into())
        })
        .await
    }

    /// Returns a future that completes when the peer's cluster is disconnected or no longer has the
    /// CA that signed the peer's certificate.
    pub(crate) fn distrusted(&self, mut peer: Peer) -> impl Future<Output = ()> + Send + use<> {
        let mut rules = self.rules.clone();
        async move {
            let has_sender = rules
                .wait_for(|rules| !peer.is_trusted(rules))
                .await
                .is_ok();
            if !has_sender {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Runs the client or server side of an mTLS handshake, checks the names in the peer's
    /// certificate, and reports the result in the flow log.
    async fn handshake<F>(
        &self,
        ends: &Intercepted,
        run_tls: impl FnOnce(Arc<Parties>) -> F,
    ) -> Result<(Transport, Peer), HandshakeError>
    where
        F: Future<Output = anyhow::Result<TlsStream<Transport>>>,
    {
        let authenticate = async {
            let parties = Arc::new(self.parties(ends).await?);
            let stream = timeout(HANDSHAKE_TIMEOUT, run_tls(Arc::clone(&parties)))
                .await
                .unwrap_or_else(|_| Err(anyhow::anyhow!("the peer is silent")))
                .context("the handshake has failed")?;

            let (peer, peer_id) = parties.check_names(stream.get_ref().1)?;
            self.report_success(ends, &parties.own_id, &peer_id);
            anyhow::Ok((encrypted(stream), peer))
        };

        authenticate
            .await
            .map_err(|error| self.report_failure(ends, &error))
    }

    async fn parties(&self, ends: &Intercepted) -> anyhow::Result<Parties> {
        ensure!(is_allocated(ends.peer), "only pods have certificates");
        let rules = Arc::clone(&self.rules.borrow().settings.rules);
        let peer_domain = rules
            .trust_domain(ends.peer)
            .context("the peer's cluster publishes no CA for its pods")?;

        let own_pod = rules.pods.get(&ends.pod()).context("the rule is gone")?;
        let own_key = self.certificates.get(own_pod.identity).await?;
        let own_id = rules
            .trust_domain(own_pod.identity)
            .and_then(|domain| spiffe_id(own_key.cert.first()?, domain))
            .context("this cluster publishes no CA for its pods")?;

        Ok(Parties {
            own_key,
            own_id,
            peer_identity: ends.peer,
            peer_real_identity: rules.real_identity(ends.peer),
            peer_domain: Arc::clone(peer_domain),
        })
    }

    fn report_failure(&self, ends: &Intercepted, error: &anyhow::Error) -> HandshakeError {
        let reason = printable_reason(&format_args!("{error:#}"));
        self.recorder
            .note_denied(*ends, || Details::Unauthenticated {
                reason: reason.clone(),
            });

        HandshakeError {
            reason,
            lacks_own_certificate: error.is::<CertificateError>(),
        }
    }

    fn report_success(&self, ends: &Intercepted, own_id: &SpiffeId, peer_id: &SpiffeId) {
        let (client, server) = if ends.is_ingress {
            (peer_id, own_id)
        } else {
            (own_id, peer_id)
        };
        self.recorder
            .note_allowed(*ends, || Details::Authenticated {
                client: client.to_string(),
                server: server.to_string(),
            });
    }
}

impl Parties {
    fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(Arc::clone(&self.own_key).into())
    }

    fn peer_name(&self) -> anyhow::Result<ServerName<'static>> {
        let name = SpiffeId::identity_name(&self.peer_domain.cluster, self.peer_real_identity);
        Ok(name.try_into()?)
    }

    /// Checks the names in the peer's certificate. The handshake has already verified its chain.
    fn check_names(&self, session: &CommonState) -> anyhow::Result<(Peer, SpiffeId)> {
        ensure!(
            session.alpn_protocol() == Some(PROTOCOL),
            "the peer is not a Landbridge proxy"
        );
        let Some([certificate]) = session.peer_certificates() else {
            bail!("the peer needs exactly one certificate");
        };
        ensure!(
            verify_server_name(&certificate.try_into()?, &self.peer_name()?).is_ok(),
            "the peer's certificate is not for its identity {}",
            self.peer_real_identity
        );
        let peer_id = spiffe_id(certificate, &self.peer_domain).with_context(|| {
            let domain = SpiffeId::trust_domain(&self.peer_domain.cluster);
            format!("the peer's certificate has no SPIFFE ID in {domain}")
        })?;

        let peer = Peer {
            identity: self.peer_identity,
            certificate: certificate.clone(),
            domain: Arc::clone(&self.peer_domain),
            verified_at: UnixTime::now(),
        };
        Ok((peer, peer_id))
    }
}

impl Peer {
    /// Returns this cluster's number for the identity that the certificate names.
    pub(crate) const fn identity(&self) -> u32 {
        self.identity
    }

    /// Whether the peer's cluster is still connected, and still has the CA that signed the
    /// certificate.
    pub(crate) fn is_trusted(&mut self, rules: &Rules) -> bool {
        let Some(domain) = rules.settings.rules.trust_domain(self.identity) else {
            return false;
        };
        if *domain == self.domain {
            return true;
        }

        let is_trusted = domain.cluster == self.domain.cluster && self.is_signed_by(domain);
        if is_trusted {
            self.domain = Arc::clone(domain);
        }
        is_trusted
    }

    fn is_signed_by(&self, domain: &TrustDomain) -> bool {
        let Ok(certificate) = (&self.certificate).try_into() else {
            return false;
        };
        let algorithms = landbridge_tls::provider()
            .signature_verification_algorithms
            .all;

        verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &roots(domain),
            &[],
            self.verified_at,
            algorithms,
        )
        .is_ok()
    }
}

/// Whether the first read after a handshake says that the server has rejected the client's certificate.
///
/// In TLS 1.3, the client finishes its handshake before the server checks that certificate (RFC 8446, appendix E.1.2).
pub(crate) fn is_rejection(error: &std::io::Error) -> bool {
    let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref());
    let Some(rustls::Error::AlertReceived(alert)) = tls_error else {
        return false;
    };

    // Match only TLS alerts that belong to the handshake, after which the server cannot
    // have processed application data.
    matches!(
        alert,
        AlertDescription::AccessDenied
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateRequired
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateUnknown
            | AlertDescription::DecryptError
            | AlertDescription::HandshakeFailure
            | AlertDescription::UnknownCA
            | AlertDescription::UnsupportedCertificate
    )
}

fn roots(domain: &TrustDomain) -> RootCertStore {
    let certificates = domain
        .cas
        .iter()
        .filter_map(|ca| CertificateDer::from_pem_slice(ca.as_bytes()).ok());

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    roots
}

/// Returns the SPIFFE ID of a certificate. It must have exactly one URI (X.509-SVID, section 2),
/// and that URI must be in the trust domain.
fn spiffe_id(certificate: &CertificateDer<'_>, domain: &TrustDomain) -> Option<SpiffeId> {
    let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut uris = parsed.valid_uri_names();

    match (uris.next(), uris.next()) {
        (Some(uri), None) => SpiffeId::parse(uri, &domain.cluster),
        _ => None,
    }
}
