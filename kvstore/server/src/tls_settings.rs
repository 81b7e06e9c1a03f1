//! TLS settings, with the meaning of etcd's flags.

use std::net::IpAddr;
use std::path::PathBuf;

use rustls::crypto::ring::{ALL_CIPHER_SUITES, cipher_suite};
use rustls::{CipherSuite, SupportedCipherSuite, SupportedProtocolVersion, version};

/// Certificate files of one end of a mutual TLS connection, PEM.
///
/// They are read again for each handshake, so that replacing them needs no restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// CA of the certificates that the other end has to show.
    pub ca: PathBuf,
    /// Own certificate, followed by intermediate certificates.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// TLS settings of a server. The files are read again for each handshake, so that replacing them needs no
/// restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerTls {
    /// Own certificate, followed by intermediate certificates, PEM.
    pub certificate: PathBuf,
    /// PEM.
    pub key: PathBuf,
    pub clients: ClientCertificates,
    pub versions: TlsVersions,
    /// Cipher suites for TLS 1.2, empty for all. Those of TLS 1.3 are always enabled.
    pub cipher_suites: Vec<CipherSuite>,
}

/// What clients have to show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Clients show none. They can identify themselves by a token.
    NotRequested,
    /// Clients have to show a certificate of a CA.
    Required {
        /// PEM.
        ca: PathBuf,
        /// Certificate revocation lists, DER or PEM.
        revocation_list: Option<PathBuf>,
        /// Whether the common name of the certificate is the user.
        names_user: bool,
        allowed: AllowedNames,
        /// Whether the certificate must be valid for the client's IP address.
        must_match_address: bool,
    },
}

/// Restricts certificates by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowedNames {
    /// Any certificate of the CA.
    #[default]
    Any,
    /// Certificates with one of these common names.
    CommonNames(Vec<String>),
    /// Certificates that are valid for one of these hosts or IP addresses.
    Hosts(Vec<String>),
}

/// TLS between members. The files are read again for each handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTls {
    /// For connections from other members. Allowed names, versions and suites also apply to connections to
    /// them.
    pub server: ServerTls,
    /// Certificate that this member shows when it connects to others, PEM.
    pub certificate: PathBuf,
    /// PEM.
    pub key: PathBuf,
    /// CA of the members that this one connects to, PEM. `None` accepts any certificate.
    pub ca: Option<PathBuf>,
    /// IP address to connect from, so that it matches the certificate. `None` leaves the choice to the
    /// kernel.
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
    #[error("unexpected TLS cipher suite {name:?}: known are {}", known.join(","))]
    CipherSuite {
        name: String,
        known: Vec<&'static str>,
    },
}

impl From<TlsFiles> for ServerTls {
    /// Requires a client certificate of the CA, whose common name is the user.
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
    /// All members show certificates of the same CA.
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
    /// Requires a certificate of the CA, whose common name is the user.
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
    /// Allows the versions from `oldest` to `newest`.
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

/// Returns IANA's name of a suite. rustls writes `TLS13` instead of `TLS` for those of TLS 1.3.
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
