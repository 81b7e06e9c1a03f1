//! mTLS between the proxies of two nodes, with the certificates of the two pods.
//!
//! ```text
//! client ─► proxy ═══ TLS 1.3, from the client's address to the server's address and port ═══► proxy ─► server
//! ```
//!
//! - Each connection of a client has its own handshake, without resumption. So policies for ports, flows and quotas see it as usual.
//! - The datapath says which identity the peer has. Its certificate must name this identity, and be signed by a CA of the cluster
//!   that the identity belongs to. The CAs of other clusters do not count.
//! - Certificates are checked at the handshake. An open connection outlives their end, but not that of their CA.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use landbridge_agent_mesh::TrustDomain;
use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_kvstore_schema::SpiffeId;
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{cipher_suite, default_provider};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, CommonState, RootCertStore, ServerConfig};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tracing::warn;

use super::events::{Details, Recorder};
use super::lock;
use super::tls::HELLO_TIMEOUT;
use super::transport::{Transport, encrypted, reset, socket};
use crate::control::{Svid, Svids};
use crate::rules::Rules;
use crate::sockets::Intercepted;

/// The name of this protocol in the handshake (ALPN), so that later versions can offer others.
const PROTOCOL: &[u8] = b"landbridge-mtls/1";
/// The first connections of a new pod wait so long for its certificate.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes the handshakes of all pods of the node.
pub(crate) struct Authenticator {
    rules: watch::Receiver<Arc<Rules>>,
    /// By numeric identity.
    keys: watch::Sender<HashMap<u32, Arc<CertifiedKey>>>,
    provider: Arc<CryptoProvider>,
    recorder: Arc<Mutex<Recorder>>,
}

/// The other end of a connection, after its handshake.
pub(super) struct Peer {
    identity: u32,
    certificate: CertificateDer<'static>,
    /// The CAs that it was last checked with.
    domain: Arc<TrustDomain>,
    verified_at: UnixTime,
}

/// What a handshake needs: the pod's certificate, and the CAs of the peer.
struct Parties {
    own: Arc<CertifiedKey>,
    own_id: SpiffeId,
    peer: u32,
    domain: Arc<TrustDomain>,
}

impl Authenticator {
    pub(super) fn new(rules: watch::Receiver<Arc<Rules>>, recorder: Arc<Mutex<Recorder>>) -> Self {
        // The fastest one where the CPU has instructions for AES, and as strong as the keys.
        let cipher_suites = vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ];
        let provider = Arc::new(CryptoProvider {
            cipher_suites,
            ..default_provider()
        });
        Self {
            rules,
            keys: watch::Sender::default(),
            provider,
            recorder,
        }
    }

    pub(super) fn set_certificates(&self, svids: &Svids) {
        let keys = svids
            .iter()
            .filter_map(|(identity, Svid { certificate, key })| {
                let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?];
                let key = CertifiedKey::from_der(
                    chain,
                    PrivateKeyDer::from_pem_slice(key.as_bytes()).ok()?,
                    &self.provider,
                );
                Some((
                    *identity,
                    Arc::new(
                        key.inspect_err(
                            |error| warn!(identity, %error, "invalid certificate for mTLS"),
                        )
                        .ok()?,
                    ),
                ))
            });
        self.keys.send_replace(keys.collect());
    }

    /// Connects to the proxy of the server, for a client on this node.
    ///
    /// # Errors
    /// Those of the connection, or [`io::ErrorKind::PermissionDenied`] with a flow that says why.
    pub(super) async fn connect(&self, packet: &Intercepted) -> io::Result<(Transport, Peer)> {
        // A server without a proxy must not get the beginning of a handshake.
        let parties = self
            .parties(packet)
            .await
            .map_err(|error| self.refuse(packet, &error))?;
        let stream = packet.connect().await?;
        let handshake = async {
            let builder = ClientConfig::builder_with_provider(Arc::clone(&self.provider));
            let builder = builder
                .with_protocol_versions(&[&TLS13])?
                .with_root_certificates(roots(&parties.domain));
            let mut config = builder.with_client_cert_resolver(parties.resolver());
            (config.resumption, config.enable_sni) = (Resumption::disabled(), false);
            config.alpn_protocols = vec![PROTOCOL.to_vec()];
            Ok(TlsConnector::from(Arc::new(config))
                .connect(parties.peer_name()?, stream)
                .await?
                .into())
        };
        self.complete(packet, &parties, handshake).await
    }

    /// Takes the handshake of the client's proxy, for a server on this node.
    ///
    /// # Errors
    /// [`io::ErrorKind::PermissionDenied`], with a flow that says why.
    pub(super) async fn accept(
        &self,
        packet: &Intercepted,
        stream: TcpStream,
    ) -> io::Result<(Transport, Peer)> {
        // A refusal must not look like the regular end of a connection.
        reset(&stream);
        let parties = self
            .parties(packet)
            .await
            .map_err(|error| self.refuse(packet, &error))?;
        let handshake = async {
            let (roots, provider) = (Arc::new(roots(&parties.domain)), Arc::clone(&self.provider));
            let clients = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider))
                .build()?;
            let builder =
                ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
            let mut config = builder
                .with_client_cert_verifier(clients)
                .with_cert_resolver(parties.resolver());
            (config.send_tls13_tickets, config.alpn_protocols) = (0, vec![PROTOCOL.to_vec()]);
            Ok(TlsAcceptor::from(Arc::new(config))
                .accept(stream)
                .await?
                .into())
        };
        let accepted = self.complete(packet, &parties, handshake).await?;
        SockRef::from(socket(&accepted.0)).set_linger(None)?;
        Ok(accepted)
    }

    async fn parties(&self, packet: &Intercepted) -> anyhow::Result<Parties> {
        ensure!(is_allocated(packet.peer), "only pods have certificates");
        let rules = Arc::clone(&self.rules.borrow().settings.rules);
        let domain = rules
            .trust_domain(packet.peer)
            .context("the cluster of the peer publishes no CA for its pods")?;
        let identity = rules
            .pods
            .get(&packet.pod())
            .context("the rule is gone")?
            .identity;
        let mut keys = self.keys.subscribe();
        let found = timeout(
            CERTIFICATE_TIMEOUT,
            keys.wait_for(|keys| keys.contains_key(&identity)),
        )
        .await;
        let own = found
            .ok()
            .and_then(|keys| keys.ok()?.get(&identity).cloned());
        let own = own.context("the node has no certificate for its pod; see clusterctl status")?;
        let own_id = rules
            .trust_domain(identity)
            .and_then(|domain| spiffe_id(own.cert.first()?, domain));
        let own_id = own_id.context("this cluster publishes no CA for its pods")?;
        Ok(Parties {
            own,
            own_id,
            peer: packet.peer,
            domain: Arc::clone(domain),
        })
    }

    /// Runs a handshake, checks the names of the peer, and reports the result.
    async fn complete(
        &self,
        packet: &Intercepted,
        parties: &Parties,
        handshake: impl Future<Output = anyhow::Result<TlsStream<TcpStream>>>,
    ) -> io::Result<(Transport, Peer)> {
        let stream = timeout(HELLO_TIMEOUT, Box::pin(handshake)).await;
        let stream = stream
            .unwrap_or_else(|_| Err(anyhow!("the peer is silent")))
            .context("the handshake has failed");
        let checked = stream.and_then(|stream| Ok((parties.check(stream.get_ref().1)?, stream)));
        let ((peer, id), stream) = checked.map_err(|error| self.refuse(packet, &error))?;
        let [client, server] = if packet.is_ingress {
            [&id, &parties.own_id]
        } else {
            [&parties.own_id, &id]
        };
        let details = || Details::Authenticated {
            client: client.to_string(),
            server: server.to_string(),
        };
        lock(&self.recorder).note(*packet, true, details);
        Ok((encrypted(stream), peer))
    }

    fn refuse(&self, packet: &Intercepted, error: &anyhow::Error) -> io::Error {
        // The error may quote the names in a certificate of the peer.
        let reason: String = format!("{error:#}")
            .chars()
            .filter(|char| !char.is_control())
            .take(300)
            .collect();
        lock(&self.recorder).note(*packet, false, || Details::Unauthenticated {
            reason: reason.clone(),
        });
        io::Error::new(io::ErrorKind::PermissionDenied, reason)
    }
}

impl Parties {
    fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(Arc::clone(&self.own).into())
    }

    fn peer_name(&self) -> anyhow::Result<ServerName<'static>> {
        Ok(SpiffeId::identity_name(&self.domain.cluster, self.peer).try_into()?)
    }

    /// The handshake has verified the chain. This checks the names in the certificate.
    fn check(&self, session: &CommonState) -> anyhow::Result<(Peer, SpiffeId)> {
        ensure!(
            session.alpn_protocol() == Some(PROTOCOL),
            "the peer is no proxy of Landbridge"
        );
        let Some([certificate]) = session.peer_certificates() else {
            anyhow::bail!("the peer needs exactly one certificate")
        };
        let is_named = verify_server_name(&certificate.try_into()?, &self.peer_name()?).is_ok();
        ensure!(
            is_named,
            "the certificate of the peer is not for its identity {}",
            self.peer
        );
        let id = spiffe_id(certificate, &self.domain).with_context(|| {
            format!(
                "the certificate of the peer has no SPIFFE ID in {}",
                SpiffeId::trust_domain(&self.domain.cluster)
            )
        })?;
        let (certificate, domain) = (certificate.clone(), Arc::clone(&self.domain));
        Ok((
            Peer {
                identity: self.peer,
                certificate,
                domain,
                verified_at: UnixTime::now(),
            },
            id,
        ))
    }
}

impl Peer {
    /// Whether its cluster is still connected, and still has the CA that has signed its certificate.
    pub(super) fn is_trusted(&mut self, rules: &Rules) -> bool {
        let Some(domain) = rules.settings.rules.trust_domain(self.identity) else {
            return false;
        };
        if *domain == self.domain {
            return true;
        }
        let (roots, algorithms) = (
            roots(domain),
            default_provider().signature_verification_algorithms.all,
        );
        let is_signed = (&self.certificate).try_into().is_ok_and(|certificate| {
            verify_server_cert_signed_by_trust_anchor(
                &certificate,
                &roots,
                &[],
                self.verified_at,
                algorithms,
            )
            .is_ok()
        });
        let is_trusted = is_signed && domain.cluster == self.domain.cluster;
        if is_trusted {
            self.domain = Arc::clone(domain);
        }
        is_trusted
    }
}

fn roots(domain: &TrustDomain) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        domain
            .cas
            .iter()
            .filter_map(|ca| CertificateDer::from_pem_slice(ca.as_bytes()).ok()),
    );
    roots
}

/// `None` unless the certificate has exactly one URI (X.509-SVID, section 2), and that is in the trust domain.
fn spiffe_id(certificate: &CertificateDer<'_>, domain: &TrustDomain) -> Option<SpiffeId> {
    let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut uris = parsed.valid_uri_names();
    SpiffeId::parse(uris.next()?, &domain.cluster).filter(|_| uris.next().is_none())
}
