//! The certificates and keys of the CA. The CA can be replaced by a new one without an interruption:
//!
//! ```text
//!            ca.crt: trusted    ca.key      signs clients   signs servers
//! before     old                old         old             old
//! started    new, old           new, old    new             old            clients get the new CA
//! switched   new, old           new         new             new            replicas get new certificates
//! completed  new                new         new             new
//! ```
//!
//! The first certificate belongs to the current CA, which signs client certificates. The last CA
//! that still has a key signs server certificates.

use std::path::Path;
use std::time::SystemTime;

use landbridge_kvstore_schema::ClusterName;
use rcgen::{Issuer, KeyPair};
use serde::{Deserialize, Serialize};

use super::seal::SealingKey;
use super::workloads::WorkloadCa;
use super::{Certificate, CertificateError, PkiError, issue};
use crate::private_files::{FileError, read_text, write_private};

const CERTIFICATES: &str = "ca.crt";
const KEYS: &str = "ca.key";
const REPLACED: &str = "ca.replaced";

/// The content of the CA's files. Copies are kept in a Kubernetes Secret and in the store.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityFiles {
    /// Certificates of all trusted CAs in PEM format. The CA in use comes first.
    pub certificates: String,
    /// The private keys of the trusted CAs, in PEM format.
    pub keys: String,
    /// Fingerprints of former CAs, one per line.
    #[serde(default)]
    pub replaced: String,
}

/// A CA with its private key.
pub(super) struct Signer {
    pub(super) ca: Certificate,
    pub(super) issuer: Issuer<'static, KeyPair>,
    pub(super) sealing_key: SealingKey,
    pub(super) workloads: WorkloadCa,
}

/// The parsed certificates and keys of the cluster's CAs.
pub struct Authority {
    pub(super) files: AuthorityFiles,
    /// The certificates of all trusted CAs. Never empty.
    pub(super) trusted: Vec<Certificate>,
    /// The trusted CAs whose private key is available, in the order of `trusted`. Never empty.
    pub(super) signers: Vec<Signer>,
}

impl AuthorityFiles {
    /// Reads the CA certificates and keys from the directory `pki`.
    ///
    /// # Errors
    /// If certificates or keys cannot be read.
    pub fn read(pki: &Path) -> Result<Self, FileError> {
        let replaced = match read_text(&pki.join(REPLACED)) {
            Err(error) if error.is_not_found() => String::new(),
            text => text?,
        };
        let certificates = read_text(&pki.join(CERTIFICATES))?;
        let keys = read_text(&pki.join(KEYS))?;
        Ok(Self {
            certificates,
            keys,
            replaced,
        })
    }

    /// Writes the CA files to the directory `pki`. The old keys are removed last, so that the current
    /// CA certificate has its key on disk even after a crash.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn write(&self, pki: &Path) -> Result<(), FileError> {
        let former = read_text(&pki.join(KEYS)).unwrap_or_default();
        write_private(&pki.join(KEYS), format!("{}{former}", self.keys).as_bytes())?;
        write_private(&pki.join(REPLACED), self.replaced.as_bytes())?;
        write_private(&pki.join(CERTIFICATES), self.certificates.as_bytes())?;
        write_private(&pki.join(KEYS), self.keys.as_bytes())
    }

    /// Whether these CA files are from a later step of a CA replacement than `other`.
    pub fn succeeds(&self, other: &Self) -> bool {
        let in_use = |files: &Self| {
            let first = blocks(&files.certificates).next()?;
            Some(Certificate::from_pem(first).ok()?.fingerprint())
        };
        let Some(own_ca) = in_use(self) else {
            return false;
        };
        let Some(other_ca) = in_use(other) else {
            return false;
        };

        // A CA replacement first adds the new CA, then removes the old key, and then the old
        // certificate. So if both versions of the CA files have the same current CA, the one with
        // fewer PEM blocks is newer.
        let block_count =
            |files: &Self| blocks(&files.certificates).count() + blocks(&files.keys).count();
        if own_ca == other_ca {
            block_count(self) < block_count(other)
        } else {
            self.replaced.lines().any(|ca| ca == other_ca)
        }
    }
}

impl Authority {
    /// Parses and validates the CA certificates and keys of `cluster`. The directory `pki` is only
    /// used for the paths in errors.
    ///
    /// # Errors
    /// [`PkiError`] if a file is invalid, the CA in use has no key or is not valid now.
    pub(super) fn parse(
        files: AuthorityFiles,
        pki: &Path,
        cluster: &ClusterName,
        now: SystemTime,
    ) -> Result<Self, PkiError> {
        let certificates_path = pki.join(CERTIFICATES);
        let keys_path = pki.join(KEYS);

        let parsed_keys: Result<Vec<_>, _> = blocks(&files.keys).map(KeyPair::from_pem).collect();
        let Some(keys) = parsed_keys.ok().filter(|keys| !keys.is_empty()) else {
            return Err(PkiError::InvalidKey { path: keys_path });
        };

        let invalid = |source| PkiError::InvalidCa {
            path: certificates_path.clone(),
            source,
        };
        let trusted: Result<Vec<_>, _> = blocks(&files.certificates)
            .map(Certificate::from_pem)
            .collect();
        let trusted = trusted.map_err(invalid)?;

        // The first certificate is the current CA. Only this CA must be valid now and have a key.
        let current_ca = trusted
            .first()
            .ok_or_else(|| invalid(CertificateError::Malformed))?;
        current_ca.check_ca(now).map_err(invalid)?;

        if !keys.iter().any(|key| current_ca.has_key(key)) {
            return Err(PkiError::Mismatch {
                certificate: certificates_path,
                key: keys_path,
            });
        }

        let signers = signers_for(cluster, &trusted, keys)?;
        Ok(Self {
            files,
            trusted,
            signers,
        })
    }

    /// Returns the current CA, which signs client certificates.
    pub(super) fn for_clients(&self) -> &Signer {
        &self.signers[0]
    }

    pub(super) fn for_servers(&self) -> &Signer {
        self.signers
            .last()
            .expect("there is a key for the CA in use")
    }

    /// Creates a new CA, and returns the CA files for the first step of a CA replacement, in which
    /// both the old and the new CA are trusted.
    ///
    /// # Errors
    /// If no certificate can be created.
    pub(super) fn started(
        &self,
        cluster: &ClusterName,
        now: SystemTime,
    ) -> Result<AuthorityFiles, PkiError> {
        let (certificates, keys) = create(cluster, now)?;
        let ca = &self.for_clients().ca;
        Ok(AuthorityFiles {
            certificates: format!("{certificates}{}", self.files.certificates),
            keys: format!("{keys}{}", self.files.keys),
            replaced: format!("{}{}\n", self.files.replaced, ca.fingerprint()),
        })
    }

    /// Returns the CA files for the replacement step in which the new CA also signs server certificates.
    pub(super) fn switched(&self) -> AuthorityFiles {
        let keys = blocks(&self.files.keys)
            .next()
            .unwrap_or_default()
            .to_owned();
        AuthorityFiles {
            keys,
            ..self.files.clone()
        }
    }

    /// Returns the CA files for the last replacement step, in which only the new CA is trusted.
    pub(super) fn completed(&self) -> AuthorityFiles {
        AuthorityFiles {
            certificates: self.trusted[0].pem().to_owned(),
            ..self.switched()
        }
    }
}

/// Pairs each trusted CA with its private key. CAs without a key are skipped.
fn signers_for(
    cluster: &ClusterName,
    trusted: &[Certificate],
    mut unused_keys: Vec<KeyPair>,
) -> Result<Vec<Signer>, PkiError> {
    let mut signers = Vec::new();
    for ca in trusted {
        let Some(index) = unused_keys.iter().position(|key| ca.has_key(key)) else {
            continue;
        };

        let key = unused_keys.swap_remove(index);
        let sealing_key = SealingKey::derive(&key.serialize_der());
        let workloads = WorkloadCa::derive(cluster, ca, &key.serialize_der())?;
        let issuer = Issuer::from_ca_cert_pem(ca.pem(), key)?;
        signers.push(Signer {
            ca: ca.clone(),
            issuer,
            sealing_key,
            workloads,
        });
    }
    Ok(signers)
}

/// Creates a CA, and returns its certificate and private key in PEM format.
pub(super) fn create(
    cluster: &ClusterName,
    now: SystemTime,
) -> Result<(String, String), rcgen::Error> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = issue::ca(cluster, now)?.self_signed(&key)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Splits PEM text into its individual blocks.
pub fn blocks(text: &str) -> impl Iterator<Item = &str> {
    let begins = |text: &str| text.find("-----BEGIN ");
    let mut rest = begins(text).map(|begin| &text[begin..]);
    std::iter::from_fn(move || {
        let current = rest?;
        let end = begins(&current[1..]).map_or(current.len(), |next| next + 1);
        rest = (end < current.len()).then(|| &current[end..]);
        Some(&current[..end])
    })
}

impl std::fmt::Debug for AuthorityFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthorityFiles")
            .field("certificates", &self.certificates)
            .finish_non_exhaustive()
    }
}
