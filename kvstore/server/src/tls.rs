//! Builds the server's TLS configuration, and verifies the certificates of clients and peers.
//!
//! ```text
//! CA, certificate, key on disk ── read for each handshake ─► configuration ─► handshake ─► user
//! ```
//!
//! Invariants:
//! - Where client certificates are required, only certificates signed by the configured CA are
//!   accepted. Sessions are never resumed, so every connection has to present a certificate.
//! - The files on disk are authoritative. If they do not match each other, handshakes fail instead
//!   of falling back to the previous files.

mod names;
mod self_signed;

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{AlertDescription, CipherSuite, RootCertStore, ServerConfig};
use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, X509Certificate};

use self::names::NameVerifier;
use self::self_signed::SelfSignedVerifier;
use crate::access::KeyFingerprint;
use crate::handover::{TRANSIT_PROTOCOL, TUNNEL_PROTOCOL};
use crate::tls_settings::{AllowedNames, ClientCertificates, ServerTls};

/// Why the certificate files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} contains no {wanted}: write one there in PEM form")]
    Content { path: PathBuf, wanted: &'static str },
    #[error("{path} cannot be used as a CA: {reason}")]
    Ca { path: PathBuf, reason: String },
    #[error("{certificate} and {key} do not work together: {reason}")]
    Pair {
        certificate: PathBuf,
        key: PathBuf,
        reason: rustls::Error,
    },
}

/// Describes a connection error for the log. `peer` names the other end: a client or a server.
///
/// TLS errors use the wording of Go programs such as etcd, because operators search for it.
pub(crate) fn describe(error: &io::Error, peer: &str) -> String {
    let alert = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(alert)) => alert,
        Some(rustls::Error::InvalidCertificate(reason)) => {
            return format!("{peer} certificate authentication failed: {reason}");
        }
        _ => return error.to_string(),
    };

    let name = match alert {
        AlertDescription::UnknownCA => "unknown certificate authority".to_owned(),
        AlertDescription::CertificateExpired => "expired certificate".to_owned(),
        AlertDescription::CertificateRevoked => "revoked certificate".to_owned(),
        alert => {
            // Go spells alerts in lowercase words: `BadCertificate` becomes "bad certificate".
            let mut words = String::new();
            for letter in format!("{alert:?}").chars() {
                if letter.is_uppercase() && !words.is_empty() {
                    words.push(' ');
                }
                words.extend(letter.to_lowercase());
            }
            words
        }
    };
    format!("remote error: tls: {name}")
}

/// Provides a server's TLS configuration, and rebuilds it when the certificate files change.
#[derive(Debug)]
pub(crate) struct TlsSource {
    settings: ServerTls,
    latest: Mutex<Option<CachedConfig>>,
}

/// A TLS configuration, and the file contents that it was built from.
#[derive(Debug)]
struct CachedConfig {
    contents: FileContents,
    config: Arc<ServerConfig>,
}

#[derive(Clone, PartialEq, Eq)]
struct FileContents {
    ca: Option<Vec<u8>>,
    revocation_list: Option<Vec<u8>>,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl std::fmt::Debug for FileContents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FileContents")
    }
}

impl TlsSource {
    /// Builds the TLS configuration right away, so that unusable files are reported at startup.
    pub(crate) fn new(settings: ServerTls) -> Result<Self, TlsError> {
        let source = Self {
            settings,
            latest: Mutex::new(None),
        };
        source.config()?;
        Ok(source)
    }

    /// Returns whether the common name in a client certificate is used as the user name.
    pub(crate) fn names_user(&self) -> bool {
        matches!(
            self.settings.clients,
            ClientCertificates::Required {
                names_user: true,
                ..
            }
        )
    }

    /// Checks that the certificate is valid for the client's IP address, if the settings require that.
    ///
    /// # Errors
    /// Fails if the certificate does not cover the client's IP address.
    pub(crate) async fn check_address(
        &self,
        leaf: Option<&CertificateDer<'_>>,
        address: Option<IpAddr>,
    ) -> io::Result<()> {
        match (&self.settings.clients, leaf, address) {
            (
                ClientCertificates::Required {
                    must_match_address: true,
                    ..
                },
                Some(leaf),
                Some(address),
            ) => names::check_address(leaf, address).await,
            _ => Ok(()),
        }
    }

    /// Returns the current TLS configuration. Every call reads a few small files, but the
    /// configuration is rebuilt only if they have changed.
    pub(crate) fn config(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let contents = self.read_files()?;

        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cached) = &*latest
            && cached.contents == contents
        {
            return Ok(Arc::clone(&cached.config));
        }

        let config = Arc::new(self.build(&contents)?);
        *latest = Some(CachedConfig {
            contents,
            config: Arc::clone(&config),
        });
        Ok(config)
    }

    /// Reads the server's certificate and key, and the CA and revocation list if they are
    /// configured.
    fn read_files(&self) -> Result<FileContents, TlsError> {
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|source| TlsError::Read {
                path: path.to_owned(),
                source,
            })
        };

        let ServerTls {
            certificate,
            key,
            clients,
            ..
        } = &self.settings;
        let (ca, revocation_list) = match clients {
            ClientCertificates::NotRequested => (None, None),
            ClientCertificates::Required {
                ca,
                revocation_list,
                ..
            } => (Some(ca), revocation_list.as_ref()),
        };
        Ok(FileContents {
            ca: ca.map(read).transpose()?,
            revocation_list: revocation_list.map(read).transpose()?,
            certificate: read(certificate)?,
            key: read(key)?,
        })
    }

    /// Builds a rustls server configuration from the TLS settings and the certificate files'
    /// contents.
    fn build(&self, contents: &FileContents) -> Result<ServerConfig, TlsError> {
        let ServerTls {
            certificate,
            key,
            clients,
            versions,
            cipher_suites,
        } = &self.settings;

        let provider = provider(cipher_suites);
        let verifier = verifier(clients, contents, &provider)?;
        let chain = certificates(certificate, &contents.certificate)?;
        let private_key =
            PrivateKeyDer::from_pem_slice(&contents.key).map_err(|_| TlsError::Content {
                path: key.clone(),
                wanted: "private key",
            })?;

        let key_pair_error = |reason| TlsError::Pair {
            certificate: certificate.clone(),
            key: key.clone(),
            reason,
        };
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions.supported())
            .map_err(key_pair_error)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, private_key)
            .map_err(key_pair_error)?;

        config.alpn_protocols = vec![
            b"h2".to_vec(),
            b"http/1.1".to_vec(),
            TUNNEL_PROTOCOL.to_vec(),
            TRANSIT_PROTOCOL.to_vec(),
        ];

        // Disable TLS session resumption. A resumed session presents no client certificate, and
        // could outlive the certificate that it began with.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }
}

/// Returns a crypto provider that is limited to these TLS 1.2 cipher suites. An empty list allows
/// all.
pub(crate) fn provider(cipher_suites: &[CipherSuite]) -> Arc<CryptoProvider> {
    let mut provider = landbridge_tls::provider();
    if !cipher_suites.is_empty() {
        // As in etcd, the cipher suite setting restricts only TLS 1.2.
        provider
            .cipher_suites
            .retain(|suite| suite.tls13().is_some() || cipher_suites.contains(&suite.suite()));
    }
    Arc::new(provider)
}

/// Builds the verifier for client certificates. If certificates are required, a certificate must
/// chain to the CA file or be listed in it, must not be revoked, and must have an allowed name.
fn verifier(
    clients: &ClientCertificates,
    contents: &FileContents,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let ClientCertificates::Required {
        ca,
        revocation_list,
        allowed,
        ..
    } = clients
    else {
        return Ok(WebPkiClientVerifier::no_client_auth());
    };

    let ca_error = |reason: &dyn std::fmt::Display| TlsError::Ca {
        path: ca.clone(),
        reason: reason.to_string(),
    };
    let mut roots = RootCertStore::empty();
    let trusted = certificates(ca, contents.ca.as_deref().unwrap_or_default())?;
    for root in &trusted {
        roots.add(root.clone()).map_err(|error| ca_error(&error))?;
    }

    let mut builder =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
    if let (Some(path), Some(list)) = (revocation_list, &contents.revocation_list) {
        let lists = revocation_lists(list).ok_or_else(|| TlsError::Content {
            path: path.clone(),
            wanted: "revocation list",
        })?;
        // As in etcd, a certificate that no revocation list covers is treated as not revoked.
        builder = builder
            .with_crls(lists)
            .allow_unknown_revocation_status()
            .only_check_end_entity_revocation();
    }
    let inner = builder.build().map_err(|error| ca_error(&error))?;

    // A self-signed certificate bypasses revocation lists, so it is accepted only if none is
    // configured.
    let verifier = if revocation_list.is_some() {
        inner
    } else {
        Arc::new(SelfSignedVerifier { trusted, inner })
    };

    Ok(match allowed {
        AllowedNames::Any => verifier,
        allowed => Arc::new(NameVerifier {
            inner: verifier,
            allowed: allowed.clone(),
        }),
    })
}

/// Parses a file of revocation lists: one in DER form, as in etcd, or any number in PEM form.
fn revocation_lists(bytes: &[u8]) -> Option<Vec<CertificateRevocationListDer<'static>>> {
    if !bytes.trim_ascii_start().starts_with(b"-----BEGIN") {
        return (!bytes.is_empty())
            .then(|| vec![CertificateRevocationListDer::from(bytes.to_vec())]);
    }
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(bytes).collect();
    lists.ok().filter(|lists| !lists.is_empty())
}

fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(TlsError::Content {
            path: path.to_owned(),
            wanted: "certificate",
        }),
    }
}

/// Returns the user of a verified certificate: its common name, if it has exactly one.
pub(crate) fn user(leaf: &CertificateDer<'_>) -> Option<Arc<str>> {
    let (_, certificate) = X509Certificate::from_der(leaf).ok()?;
    let mut names = certificate.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?;
    (names.next().is_none() && !name.is_empty()).then(|| name.into())
}

pub(crate) fn key_fingerprint(leaf: &CertificateDer<'_>) -> Option<KeyFingerprint> {
    let (_, certificate) = X509Certificate::from_der(leaf).ok()?;
    Some(Sha256::digest(certificate.public_key().raw).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alerts_have_the_text_of_go() {
        let text = |alert| {
            describe(
                &io::Error::other(rustls::Error::AlertReceived(alert)),
                "client",
            )
        };
        assert_eq!(
            text(AlertDescription::BadCertificate),
            "remote error: tls: bad certificate"
        );
        assert_eq!(
            text(AlertDescription::UnknownCA),
            "remote error: tls: unknown certificate authority"
        );
        assert_eq!(describe(&io::Error::other("closed"), "client"), "closed");
    }

    #[test]
    fn the_common_name_is_the_user_and_a_corrupt_certificate_does_not_panic() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "alice");
        let der = params.self_signed(&key).unwrap().der().to_vec();
        assert_eq!(
            user(&CertificateDer::from(&der[..])).as_deref(),
            Some("alice")
        );
        for seed in 0..20_000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut corrupt = der.clone();
            for _ in 0..rng.u8(1..4) {
                let at = rng.usize(..corrupt.len());
                corrupt[at] = rng.u8(..);
            }
            if rng.u8(..4) == 0 {
                corrupt.truncate(rng.usize(..=corrupt.len()));
            }
            let name = user(&CertificateDer::from(&corrupt[..]));
            assert!(name.is_none_or(|name| !name.is_empty()), "seed {seed}");
        }
    }
}
