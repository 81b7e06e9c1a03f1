//! TLS settings, with the meaning of etcd's flags.

use std::net::IpAddr;
use std::path::PathBuf;

use rustls::crypto::ring::{ALL_CIPHER_SUITES, cipher_suite};
use rustls::{CipherSuite, SupportedCipherSuite, SupportedProtocolVersion, version};

/// The PEM certificate files for one end of a mutual TLS connection.
///
/// They are read again for each handshake, so that replacing them needs no restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA that must have signed the other end's certificate.
    pub ca: PathBuf,
    /// This end's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// TLS settings of a server. The files are read again for each handshake, so that replacing them needs no
/// restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerTls {
    /// The PEM file with the server's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The PEM file with the server's private key.
    pub key: PathBuf,
    pub clients: ClientCertificates,
    pub versions: TlsVersions,
    /// The allowed TLS 1.2 cipher suites, or empty to allow all. TLS 1.3 suites are always enabled.
    pub cipher_suites: Vec<CipherSuite>,
}

/// Whether clients must present a certificate, and how it is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Clients present no certificate. They can identify themselves with an auth token.
    NotRequested,
    /// Clients must present a certificate signed by the CA.
    Required {
        /// The PEM file with the trusted CA certificates.
        ca: PathBuf,
        /// Certificate revocation lists, DER or PEM.
        revocation_list: Option<PathBuf>,
        /// Whether the common name in the client certificate is used as the user name.
        names_user: bool,
        allowed: AllowedNames,
        /// Whether the certificate must be valid for the client's IP address.
        must_match_address: bool,
    },
}

/// Restricts which CA-signed certificates are accepted, by common name or by host name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowedNames {
    /// Accepts any certificate that the CA has signed.
    #[default]
    Any,
    /// Accepts only certificates that have one of these common names.
    CommonNames(Vec<String>),
    /// Accepts only certificates that are valid for one of these host names or IP addresses.
    Hosts(Vec<String>),
}

/// The TLS settings for connections between cluster members. The certificate files are read again
/// for each handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTls {
    /// The TLS settings for incoming peer connections. The allowed names, versions and cipher
    /// suites also apply to outgoing peer connections.
    pub server: ServerTls,
    /// The PEM file with the client certificate that this member presents to other members.
    pub certificate: PathBuf,
    /// The PEM file with the private key of the client certificate.
    pub key: PathBuf,
    /// The PEM file with the CA that verifies outgoing peer connections. `None` accepts any
    /// certificate.
    pub ca: Option<PathBuf>,
    /// The source IP address for outgoing peer connections, so that the address matches this
    /// member's certificate. `None` lets the kernel choose.
    pub local_address: Option<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    V1_2,
    V1_3,
}

/// A range of TLS versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsVersions {
    oldest: TlsVersion,
    newest: TlsVersion,
}

/// Why a TLS setting is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTlsSetting {
    #[error("min version ({oldest:?}) is greater than max version ({newest:?})")]
    Versions {
        oldest: TlsVersion,
        newest: TlsVersion,
    },
    #[error("unexpected TLS cipher suite {name:?}: supported suites are {}", known.join(","))]
    CipherSuite {
        name: String,
        known: Vec<&'static str>,
    },
}

impl From<TlsFiles> for ServerTls {
    /// Creates server settings that require a client certificate signed by the CA. The
    /// certificate's common name is the user name.
    fn from(
        TlsFiles {
            ca,
            certificate,
            key,
        }: TlsFiles,
    ) -> Self {
        Self {
            certificate,
            key,
            clients: ClientCertificates::signed_by(ca),
            versions: TlsVersions::default(),
            cipher_suites: Vec::new(),
        }
    }
}

impl From<TlsFiles> for PeerTls {
    /// Requires all members to present certificates signed by the same CA.
    fn from(files: TlsFiles) -> Self {
        let TlsFiles {
            ca,
            certificate,
            key,
        } = files.clone();
        Self {
            server: files.into(),
            certificate,
            key,
            ca: Some(ca),
            local_address: None,
        }
    }
}

impl ClientCertificates {
    /// Requires a client certificate signed by `ca`. The certificate's common name is the user
    /// name.
    pub fn signed_by(ca: PathBuf) -> Self {
        Self::Required {
            ca,
            revocation_list: None,
            names_user: true,
            allowed: AllowedNames::Any,
            must_match_address: false,
        }
    }
}

impl Default for TlsVersions {
    fn default() -> Self {
        Self {
            oldest: TlsVersion::V1_2,
            newest: TlsVersion::V1_3,
        }
    }
}

impl TlsVersions {
    /// Creates the range of allowed TLS versions from `oldest` to `newest`, inclusive.
    ///
    /// # Errors
    /// [`InvalidTlsSetting::Versions`] if `oldest` is newer than `newest`.
    pub fn new(oldest: TlsVersion, newest: TlsVersion) -> Result<Self, InvalidTlsSetting> {
        if oldest > newest {
            return Err(InvalidTlsSetting::Versions { oldest, newest });
        }
        Ok(Self { oldest, newest })
    }

    /// Whether TLS 1.2 is allowed, the only version whose cipher suites can be configured.
    pub fn allows_1_2(self) -> bool {
        self.oldest == TlsVersion::V1_2
    }

    /// Whether a handshake is possible if TLS 1.2 is limited to `cipher_suites`. An empty list
    /// allows all suites, and the list never limits TLS 1.3.
    pub fn can_use(self, cipher_suites: &[CipherSuite]) -> bool {
        let lists_a_suite_of_1_2 = ALL_CIPHER_SUITES
            .iter()
            .any(|suite| suite.tls13().is_none() && cipher_suites.contains(&suite.suite()));

        self.newest == TlsVersion::V1_3 || cipher_suites.is_empty() || lists_a_suite_of_1_2
    }

    pub(crate) fn supported(self) -> Vec<&'static SupportedProtocolVersion> {
        let versions = [
            (TlsVersion::V1_3, &version::TLS13),
            (TlsVersion::V1_2, &version::TLS12),
        ];
        let allowed = versions
            .into_iter()
            .filter(|(version, _)| (self.oldest..=self.newest).contains(version));
        allowed.map(|(_, supported)| supported).collect()
    }
}

/// Returns the names of all supported cipher suites of TLS 1.2 and 1.3.
pub fn cipher_suites() -> Vec<&'static str> {
    ALL_CIPHER_SUITES
        .iter()
        .filter_map(|suite| suite.suite().as_str())
        .map(iana_name)
        .collect()
}

/// Returns the IANA name of a cipher suite. rustls prefixes TLS 1.3 suites with `TLS13` instead of
/// `TLS`.
fn iana_name(name: &'static str) -> &'static str {
    match name {
        "TLS13_AES_256_GCM_SHA384" => "TLS_AES_256_GCM_SHA384",
        "TLS13_AES_128_GCM_SHA256" => "TLS_AES_128_GCM_SHA256",
        "TLS13_CHACHA20_POLY1305_SHA256" => "TLS_CHACHA20_POLY1305_SHA256",
        other => other,
    }
}

/// Parses names of cipher suites: IANA's, or the shorter ones that etcd accepts too.
///
/// # Errors
/// [`InvalidTlsSetting::CipherSuite`] with the first unknown name.
pub fn parse_cipher_suites<'n>(
    names: impl IntoIterator<Item = &'n str>,
) -> Result<Vec<CipherSuite>, InvalidTlsSetting> {
    let parse = |name: &str| {
        let suite = match name {
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" => {
                Some(&cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256)
            }
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => {
                Some(&cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256)
            }
            name => ALL_CIPHER_SUITES
                .iter()
                .find(|suite| suite.suite().as_str().map(iana_name) == Some(name)),
        };
        suite
            .map(SupportedCipherSuite::suite)
            .ok_or_else(|| InvalidTlsSetting::CipherSuite {
                name: name.to_owned(),
                known: cipher_suites(),
            })
    };
    names.into_iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cipher_suites_have_the_names_that_etcd_accepts() {
        for name in cipher_suites() {
            assert!(name.starts_with("TLS_"), "{name}");
            parse_cipher_suites([name]).unwrap();
        }
        let long = parse_cipher_suites(["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]).unwrap();
        assert_eq!(
            parse_cipher_suites(["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"]).unwrap(),
            long
        );
        let error = parse_cipher_suites(["TLS_RSA_WITH_RC4_128_SHA"]).unwrap_err();
        assert!(error.to_string().contains("TLS_RSA_WITH_RC4_128_SHA"));
    }

    #[test]
    fn a_version_range_must_not_be_reversed() {
        assert!(TlsVersions::new(TlsVersion::V1_3, TlsVersion::V1_2).is_err());
        assert!(
            !TlsVersions::new(TlsVersion::V1_3, TlsVersion::V1_3)
                .unwrap()
                .allows_1_2()
        );
    }
}
