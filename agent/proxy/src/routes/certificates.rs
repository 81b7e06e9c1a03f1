//! TLS configurations for Gateway listeners and for connections to backends.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::sync::Arc;

use anyhow::Context as _;
use landbridge_kvstore_schema::{self as schema, Certificates, Listener, ListenerProtocol};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore,
    ServerConfig, SignatureScheme,
};
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::transport::{Tap, Transport, encrypted, tapped};

type Store = BTreeMap<String, Arc<Certificates>>;

/// The TLS client configuration with which a Gateway connects to the backends of a service.
pub(crate) struct BackendTls {
    connector: TlsConnector,
    name: ServerName<'static>,
    /// A hash of the `BackendTLSPolicy` and its certificates. It keeps requests from reusing a
    /// backend connection that was opened with an older TLS configuration.
    pub(crate) id: u64,
}

/// The certificates of a Gateway listener, from which the best match for each client is selected.
#[derive(Debug)]
struct BestCertificate(Vec<Arc<CertifiedKey>>);

/// Verifies the certificate of a backend according to a `BackendTLSPolicy`.
#[derive(Debug)]
struct BackendVerifier {
    /// The backend's certificate must contain one of these DNS names or URIs.
    names: Vec<String>,
    roots: Arc<RootCertStore>,
    /// The trusted CA certificates. A backend may present one of them as its server certificate.
    trusted: Vec<CertificateDer<'static>>,
    signatures: Arc<WebPkiServerVerifier>,
}

/// Verifies the certificate of a listener's client.
#[derive(Debug)]
struct ClientVerifier {
    chains: Arc<dyn ClientCertVerifier>,
    /// The CA certificates that the listener trusts. They are also accepted as client certificates.
    trusted: Vec<CertificateDer<'static>>,
    /// Clients are asked for a certificate, but may present any certificate or none.
    accepts_any_client: bool,
}

/// Builds the TLS server configuration of a Gateway listener. Clients are asked for a certificate
/// only if the listener has client CAs.
pub(super) fn server_config(
    listener: &Listener,
    store: &Store,
) -> anyhow::Result<Arc<ServerConfig>> {
    let provider = Arc::new(landbridge_tls::provider());
    let client_verifier = if listener.client_cas.is_empty() {
        WebPkiClientVerifier::no_client_auth()
    } else {
        let roots = roots(&listener.client_cas, store)?;
        let chains =
            WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider)).build()?;
        Arc::new(ClientVerifier {
            chains,
            trusted: all_certificates(&listener.client_cas, store)?,
            accepts_any_client: listener.accepts_any_client,
        })
    };

    let keys = listener
        .certificates
        .iter()
        .map(|name| key(name, store).map(Arc::new))
        .collect::<anyhow::Result<_>>()?;

    let builder =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut config = builder
        .with_client_cert_verifier(client_verifier)
        .with_cert_resolver(Arc::new(BestCertificate(keys)));
    if listener.protocol == ListenerProtocol::Https {
        config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
    }
    Ok(Arc::new(config))
}

impl BackendTls {
    /// Builds the TLS client configuration for a `BackendTLSPolicy`. `client_certificate` names the
    /// certificate that the Gateway presents to backends.
    pub(super) fn new(
        policy: &schema::BackendTls,
        client_certificate: Option<&String>,
        is_http2: bool,
        store: &Store,
    ) -> anyhow::Result<Self> {
        let provider = Arc::new(landbridge_tls::provider());

        // A custom verifier is needed because the policy may accept names other than the SNI
        // hostname.
        let roots = roots(&policy.cas, store)?;
        let signatures =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()?;
        let names = if policy.names.is_empty() {
            vec![policy.hostname.clone()]
        } else {
            policy.names.clone()
        };
        let trusted = all_certificates(&policy.cas, store)?;
        let verifier = Arc::new(BackendVerifier {
            names,
            roots,
            trusted,
            signatures,
        });

        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let builder = builder
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match client_certificate {
            Some(name) => builder
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key(name, store)?))),
            None => builder.with_no_client_auth(),
        };
        if is_http2 {
            config.alpn_protocols.push(b"h2".to_vec());
        }

        // Hash the TLS policy and its certificates, so that existing backend connections are not
        // reused after either has changed.
        let certificate_names = policy.cas.iter().chain(client_certificate);
        let certificates: Vec<_> = certificate_names.map(|name| store.get(name)).collect();
        let mut hasher = DefaultHasher::new();
        (policy, certificates).hash(&mut hasher);

        let name = policy.hostname.clone().try_into()?;
        Ok(Self {
            connector: Arc::new(config).into(),
            name,
            id: hasher.finish(),
        })
    }

    pub(crate) async fn connect(&self, stream: Transport) -> io::Result<Transport> {
        let stream = Box::pin(self.connector.connect(self.name.clone(), stream)).await?;
        Ok(tapped(encrypted(stream), OptionalCloseNotify))
    }
}

/// Takes a FIN without a TLS `close_notify` for the end of the data, as nginx does. Many servers close in this way, such as
/// the servers in Python's standard library. A reset, or a body that is shorter than announced, is still an error.
struct OptionalCloseNotify;

impl Tap for OptionalCloseNotify {
    fn is_end_of_file(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::UnexpectedEof
    }
}

fn find<'a>(
    name: &str,
    store: &'a Store,
) -> anyhow::Result<(&'a Certificates, Vec<CertificateDer<'static>>)> {
    let record = store
        .get(name)
        .with_context(|| format!("{name} has not arrived"))?;
    Ok((
        record,
        CertificateDer::pem_slice_iter(record.chain.as_bytes()).collect::<Result<_, _>>()?,
    ))
}

fn key(name: &str, store: &Store) -> anyhow::Result<CertifiedKey> {
    let (record, chain) = find(name, store)?;
    let key = PrivateKeyDer::from_pem_slice(record.key.as_bytes())
        .ok()
        .with_context(|| format!("{name} has no key"))?;
    Ok(CertifiedKey::from_der(
        chain,
        key,
        &landbridge_tls::provider(),
    )?)
}

fn all_certificates(
    names: &[String],
    store: &Store,
) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let mut certificates = Vec::new();
    for name in names {
        certificates.extend(find(name, store)?.1);
    }
    Ok(certificates)
}

fn roots(names: &[String], store: &Store) -> anyhow::Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(all_certificates(names, store)?);
    Ok(Arc::new(roots))
}

fn has_dns_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let parsed = ParsedCertificate::try_from(certificate)
        .ok()
        .zip(ServerName::try_from(name).ok());
    parsed.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
}

fn has_uri(certificate: &CertificateDer<'_>, expected_uri: &str) -> bool {
    let Ok(parsed) = webpki::EndEntityCert::try_from(certificate) else {
        return false;
    };
    parsed.valid_uri_names().any(|uri| uri == expected_uri)
}

/// Checks the validity period of a certificate that is itself trusted. Returns its common name if
/// it has no subject alternative names (RFC 6125, section 6.4.4).
fn check_trusted_certificate(
    certificate: &CertificateDer<'_>,
    now: UnixTime,
) -> Result<Option<String>, CertificateError> {
    let (_, parsed) =
        X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;

    let now = now.as_secs().cast_signed();
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }

    if !matches!(parsed.subject_alternative_name(), Ok(None)) {
        return Ok(None);
    }
    let common_name = parsed.subject().iter_common_name().next();
    Ok(common_name
        .and_then(|name| name.as_str().ok())
        .map(str::to_owned))
}

impl ResolvesServerCert for BestCertificate {
    /// Selects a certificate: first by the server name, then by the signature schemes of the client.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mismatches = |key: &&Arc<CertifiedKey>| {
            let has_name = hello
                .server_name()
                .zip(key.cert.first())
                .is_some_and(|(name, certificate)| has_dns_name(certificate, name));
            (
                !has_name,
                key.key.choose_scheme(hello.signature_schemes()).is_none(),
            )
        };
        self.0.iter().min_by_key(mismatches).cloned()
    }
}

impl ServerCertVerifier for BackendVerifier {
    /// Accepts a backend certificate if it is a trusted CA certificate or chains to one, and also
    /// contains one of the DNS names or URIs that the policy requires.
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // webpki rejects a CA certificate as a server certificate. But `openssl req -x509` creates
        // a certificate that is both, and OpenSSL accepts it if exactly that certificate is trusted.
        let mut common_name = None;
        if self.trusted.iter().any(|trusted| trusted == certificate) {
            common_name = check_trusted_certificate(certificate, now)?;
        } else {
            let algorithms = landbridge_tls::provider()
                .signature_verification_algorithms
                .all;
            verify_server_cert_signed_by_trust_anchor(
                &certificate.try_into()?,
                &self.roots,
                intermediates,
                now,
                algorithms,
            )?;
        }

        let has_name = |name: &String| {
            if name.contains("://") {
                has_uri(certificate, name)
            } else {
                let is_common_name = |common: &String| common.eq_ignore_ascii_case(name);
                has_dns_name(certificate, name) || common_name.as_ref().is_some_and(is_common_name)
            }
        };
        if !self.names.iter().any(has_name) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.accepts_any_client
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        if self.accepts_any_client {
            return Ok(ClientCertVerified::assertion());
        }
        if self.trusted.iter().any(|trusted| trusted == certificate) {
            check_trusted_certificate(certificate, now)?;
            return Ok(ClientCertVerified::assertion());
        }
        self.chains
            .verify_client_cert(certificate, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::transport::memory::pipe;

    /// Returns a certificate that is marked as a CA, like the output of `openssl req -x509`.
    fn self_signed(last_year: i32) -> Arc<Certificates> {
        let mut params = CertificateParams::new(["web.example".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(last_year, 1, 1);

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Arc::new(Certificates {
            chain: params.self_signed(&key).unwrap().pem(),
            key: key.serialize_pem(),
        })
    }

    #[tokio::test]
    async fn a_self_signed_client_is_accepted_only_if_it_is_trusted_and_valid() {
        let last_years = [
            ("server", 4000),
            ("trusted", 4000),
            ("expired", 2000),
            ("stranger", 4000),
        ];
        let store =
            Store::from(last_years.map(|(name, year)| (name.to_owned(), self_signed(year))));
        let policy = serde_json::json!({"hostname": "web.example", "cas": ["server"]});
        let policy = serde_json::from_value(policy).unwrap();

        for (certificate, is_valid) in [
            (Some("trusted"), true),
            (Some("expired"), false),
            (Some("stranger"), false),
            (None, false),
        ] {
            for accepts_any_client in [false, true] {
                let listener = Listener {
                    name: "door".to_owned(),
                    port: 443,
                    protocol: ListenerProtocol::Https,
                    hostname: String::new(),
                    certificates: vec!["server".to_owned()],
                    client_cas: vec!["trusted".to_owned(), "expired".to_owned()],
                    accepts_any_client,
                };
                let server = TlsAcceptor::from(server_config(&listener, &store).unwrap());
                let own = certificate.map(str::to_owned);
                let client = BackendTls::new(&policy, own.as_ref(), false, &store).unwrap();

                let (client_end, server_end) = pipe();
                let (_, accepted) =
                    tokio::join!(client.connect(client_end), server.accept(server_end));
                assert_eq!(
                    accepted.is_ok(),
                    is_valid || accepts_any_client,
                    "{certificate:?}"
                );
            }
        }
    }
}
