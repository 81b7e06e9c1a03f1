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
//! The first certificate is that of the CA in use. It signs clients; the last one with a key signs servers.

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

/// The files of the CA, which are also in a Secret and in the store.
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
    /// The CAs with a key, in the order of `trusted`. Not empty.
    pub(super) signers: Vec<Signer>,
}

impl AuthorityFiles {
    /// Reads the files of the directory `pki`.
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

    /// Writes the files in such an order that the CA in use has its key even after an interruption.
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

        // Each later step of the same replacement removes a key or a certificate.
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
    /// Parses the files of `cluster`, which are in `pki`.
    ///
    /// # Errors
    /// [`PkiError`] if a file is invalid, the CA in use has no key or is not valid now, or belongs to another cluster.
    pub(super) fn parse(
        files: AuthorityFiles,
        pki: &Path,
        cluster: &ClusterName,
        now: SystemTime,
    ) -> Result<Self, PkiError> {
        let certificates = pki.join(CERTIFICATES);
        let keys = pki.join(KEYS);

        let parsed: Result<Vec<_>, _> = blocks(&files.keys).map(KeyPair::from_pem).collect();
        let mut unused_keys = parsed.ok().filter(|keys| !keys.is_empty());
        let unused_keys = unused_keys
            .as_mut()
            .ok_or(PkiError::InvalidKey { path: keys.clone() })?;

        let invalid = |source| PkiError::InvalidCa {
            path: certificates.clone(),
            source,
        };
        let trusted: Result<Vec<_>, _> = blocks(&files.certificates)
            .map(Certificate::from_pem)
            .collect();
        let trusted = trusted.map_err(invalid)?;
        let current = trusted
            .first()
            .ok_or_else(|| invalid(CertificateError::Malformed))?;
        current.check_ca(now).map_err(invalid)?;

        let expected = issue::ca_name(cluster);
        if let Some(other) = trusted
            .iter()
            .find(|ca| ca.common_name() != Some(&expected))
        {
            let found = other.common_name().unwrap_or_default().to_owned();
            return Err(PkiError::OtherCluster {
                path: certificates,
                found,
                expected,
            });
        }
        if !unused_keys.iter().any(|key| current.has_key(key)) {
            return Err(PkiError::Mismatch {
                certificate: certificates,
                key: keys,
            });
        }

        let mut signers = Vec::new();
        for ca in &trusted {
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

    /// Starts to replace the CA by a new one.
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

    /// Returns the files for the step in which the new CA signs server certificates too.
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

    /// Returns the files for the last step, in which only the new CA is trusted.
    pub(super) fn completed(&self) -> AuthorityFiles {
        AuthorityFiles {
            certificates: self.trusted[0].pem().to_owned(),
            ..self.switched()
        }
    }
}

/// Creates a CA, and returns its certificate and private key in PEM format.
pub(super) fn create(
    cluster: &ClusterName,
    now: SystemTime,
) -> Result<(String, String), rcgen::Error> {
    let key = KeyPair::generate()?;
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
