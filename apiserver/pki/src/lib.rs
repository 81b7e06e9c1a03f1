//! The certificate authority (CA) of the cluster, and the certificates that it signs.
//!
//! ```text
//! <data>/pki/  ca.key ──signs──► server.crt  (server.key)   of the store
//!                                replica.crt (replica.key)  of the store, for other replicas
//!              ca.crt            admin.crt   (admin.key)    of the apiserver, as a client of the store
//!                 │
//!                 ├── Pki::issue_client ─► key and certificate of an agent
//!                 ├── Pki::sign_request ─► certificate of a peer, which keeps its key
//!                 └── Pki::sign_agent_request ─► certificate of an agent, which keeps its key
//! ```
//!
//! - A private key is written once, with mode 0600. It is never logged and never leaves its file.
//! - A renewed certificate has the same key. A client that reads both files during a renewal gets a valid
//!   pair.
//! - Files are written atomically, under the lock of the directory, so that two processes use one CA.
//! - The CA can be replaced (`authority.rs`). The store and its clients read their files for each connection.
//! - Workloads have a CA of their own (`workloads.rs`).
//! - The CA chooses subject and extensions. It takes only the public key from a request.
//! - Callers pass in the current time.

mod authority;
mod certificate;
pub mod checksum;
mod foreign_ca;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod invite;
mod issue;
mod manual;
pub mod private_files;
mod request;
mod seal;
pub mod user;
mod workloads;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_kvstore_schema::{ClusterName, ObjectName};
use rcgen::{CertificateParams, KeyPair};
use tokio::sync::watch;

pub use authority::{Authority, AuthorityFiles, blocks};
pub use certificate::{Certificate, CertificateError};
pub use foreign_ca::sign_with_foreign_ca;
pub use issue::{ADMIN_VALIDITY, AGENT_VALIDITY, PEER_VALIDITY, replica_user};
pub use landbridge_kvstore_schema::store_name;
pub use request::{KeyRequest, RequestError, request_for};
pub use seal::SealError;

use crate::private_files::{
    FileError, create_private_dir, lock, read_text, remove_file, write_private,
};
use crate::user::User;
use authority::Signer;

/// The CA of a cluster, with its private key.
pub struct Pki {
    dir: PathBuf,
    cluster: ClusterName,
    authority: watch::Sender<Arc<Authority>>,
    max_validity: Option<Duration>,
}

/// Paths of a certificate, its private key and its CA certificate, all in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// A certificate, its private key (PKCS #8) and its CA certificate, all in PEM format.
pub struct Credentials {
    pub ca: String,
    pub certificate: String,
    pub key: String,
}

impl Pki {
    /// Opens the CA in `dir`, or creates it.
    ///
    /// # Errors
    /// [`PkiError`] if files cannot be read or written, or do not match.
    pub fn open(dir: &Path, cluster: &ClusterName, now: SystemTime) -> Result<Self, PkiError> {
        create_private_dir(dir)?;
        let _lock = lock(dir)?;
        let ca_path = dir.join("ca.crt");
        let key_path = dir.join("ca.key");

        // Create a CA if its certificate is missing. The certificate is written last, so a key that
        // an interrupted attempt left behind has signed nothing and can be overwritten.
        if !ca_path.exists() {
            if dir.join("server.crt").exists() {
                return Err(PkiError::Lost { path: ca_path });
            }
            let (certificate, key) = authority::create(cluster, now)?;
            write_private(&key_path, key.as_bytes())?;
            write_private(&ca_path, certificate.as_bytes())?;
        }
        Self::load(dir, cluster, now)
    }

    /// Opens the existing CA in `dir`.
    ///
    /// # Errors
    /// [`PkiError`] as for [`Pki::open`].
    pub fn load(dir: &Path, cluster: &ClusterName, now: SystemTime) -> Result<Self, PkiError> {
        let authority = Authority::parse(AuthorityFiles::read(dir)?, dir, cluster, now)?;
        Ok(Self {
            dir: dir.to_owned(),
            cluster: cluster.clone(),
            authority: watch::Sender::new(Arc::new(authority)),
            max_validity: None,
        })
    }

    /// Checks that the CA was created for this cluster, under its current name or one of its
    /// `former_names`. A cluster keeps its CA when it is renamed.
    ///
    /// # Errors
    /// [`PkiError::OtherCluster`] if a trusted CA was created for another cluster.
    pub fn check_owner(&self, former_names: &[ClusterName]) -> Result<(), PkiError> {
        let is_own = |common_name: &str| {
            let mut names = former_names.iter().chain([&self.cluster]);
            names.any(|name| issue::ca_name(name) == common_name)
        };

        for ca in &self.current().trusted {
            let common_name = ca.common_name().unwrap_or_default();
            if !is_own(common_name) {
                return Err(PkiError::OtherCluster {
                    path: self.dir.join("ca.crt"),
                    found: common_name.to_owned(),
                    expected: issue::ca_name(&self.cluster),
                });
            }
        }
        Ok(())
    }

    /// Caps the validity period of all issued certificates. The CA certificate is not affected.
    #[must_use]
    pub fn limit_validity(self, max_validity: Option<Duration>) -> Self {
        Self {
            max_validity,
            ..self
        }
    }

    /// The certificate of the CA in use.
    pub fn ca(&self) -> Certificate {
        self.current().for_clients().ca.clone()
    }

    /// The certificates of all CAs that are trusted, in PEM format. The first is [`Pki::ca`].
    pub fn trusted_cas(&self) -> String {
        self.current().files.certificates.clone()
    }

    /// Whether a certificate is signed by the CA in use, and not due for renewal.
    pub fn is_current(&self, certificate: &Certificate, now: SystemTime) -> bool {
        certificate.check_signed_by(&self.ca(), now).is_ok() && !certificate.is_due_for_renewal(now)
    }

    /// Returns a receiver that is notified at each step of a CA replacement.
    pub fn authority(&self) -> watch::Receiver<Arc<Authority>> {
        self.authority.subscribe()
    }

    /// Whether a CA replacement is in progress, during which the previous CA is still trusted.
    pub fn is_being_replaced(&self) -> bool {
        self.current().trusted.len() > 1
    }

    /// Whether server certificates are signed by the cluster's newest CA. This is false early in a
    /// CA replacement, when the previous CA still signs them.
    pub fn signs_servers(&self) -> bool {
        self.current().signers.len() == 1
    }

    /// Returns the content of the CA's certificate and key files.
    pub fn files(&self) -> AuthorityFiles {
        self.current().files.clone()
    }

    /// Creates a new CA, and returns the CA files for the first step of the replacement.
    ///
    /// # Errors
    /// [`PkiError::Issuing`] if the new CA cannot be created.
    pub fn start_replacement(&self, now: SystemTime) -> Result<AuthorityFiles, PkiError> {
        self.current().started(&self.cluster, now)
    }

    /// Returns the CA files for the replacement step in which the new CA starts to sign server
    /// certificates.
    pub fn switch_servers(&self) -> AuthorityFiles {
        self.current().switched()
    }

    /// Returns the CA files for the last replacement step, in which only the new CA is trusted.
    pub fn complete_replacement(&self) -> AuthorityFiles {
        self.current().completed()
    }

    /// Installs the CA `files` if they are from a later step of a CA replacement. Returns whether
    /// they were installed.
    ///
    /// # Errors
    /// [`PkiError`] if they are invalid or cannot be written.
    pub fn adopt(&self, files: AuthorityFiles, now: SystemTime) -> Result<bool, PkiError> {
        let _lock = lock(&self.dir)?;
        if !files.succeeds(&self.current().files) {
            return Ok(false);
        }
        let authority = Authority::parse(files, &self.dir, &self.cluster, now)?;
        authority.files.write(&self.dir)?;
        self.authority.send_replace(Arc::new(authority));
        Ok(true)
    }

    /// Returns the apiserver's client certificate, with a CA file that contains only the current CA.
    ///
    /// # Errors
    /// [`PkiError`] if the certificate cannot be issued, or its files cannot be read or written.
    pub fn admin_of_ca_in_use(&self, now: SystemTime) -> Result<CertificateFiles, PkiError> {
        let ca = self.dir.join("ca-in-use.crt");
        write_private(&ca, self.ca().pem().as_bytes())?;
        Ok(CertificateFiles {
            ca,
            ..self.admin(now)?
        })
    }

    fn current(&self) -> Arc<Authority> {
        Arc::clone(&self.authority.borrow())
    }

    /// Deletes the certificate for connections between store replicas. Nothing renews it while the
    /// store is not replicated.
    ///
    /// # Errors
    /// [`PkiError::File`] if a file cannot be deleted.
    pub fn remove_replica(&self) -> Result<(), PkiError> {
        Ok(remove_file(&self.dir.join("replica.crt"))?)
    }

    /// Returns the CA certificate, this apiserver's certificates and the manually issued user
    /// certificates, each with a display name.
    pub fn certificates(&self) -> Vec<(String, Certificate)> {
        let read = |name: &str| {
            let text = read_text(&self.dir.join(format!("{name}.crt"))).ok()?;
            Some((name.to_owned(), Certificate::from_pem(&text).ok()?))
        };
        let issued = ["server", "admin", "replica"].into_iter().filter_map(read);
        let manual = self.manual().map(|copy| {
            (
                format!("user {}", copy.common_name().unwrap_or_default()),
                copy,
            )
        });
        [("ca".to_owned(), self.ca())]
            .into_iter()
            .chain(issued)
            .chain(manual)
            .collect()
    }

    /// Returns the server certificate of the store, valid for `hosts`.
    ///
    /// Creates it if it is missing, is for other hosts, or is due for renewal.
    ///
    /// # Errors
    /// [`PkiError`] if the certificate cannot be issued, or its files cannot be read or written.
    pub fn server(&self, hosts: &[String], now: SystemTime) -> Result<CertificateFiles, PkiError> {
        let hosts = issue::server_hosts(&self.cluster, hosts);
        let fits = |certificate: &Certificate| certificate.covers(&hosts);
        self.ensure("server", self.current().for_servers(), fits, now, || {
            issue::server(&self.cluster, &hosts, now)
        })
    }

    /// Returns the certificate for connections between the stores of replicas, like [`Pki::server`].
    ///
    /// # Errors
    /// [`PkiError`] if the certificate cannot be issued, or its files cannot be read or written.
    pub fn replica(&self, hosts: &[String], now: SystemTime) -> Result<CertificateFiles, PkiError> {
        let hosts = issue::server_hosts(&self.cluster, hosts);
        let fits = |certificate: &Certificate| certificate.covers(&hosts);
        self.ensure("replica", self.current().for_servers(), fits, now, || {
            issue::replica(&self.cluster, &hosts, now)
        })
    }

    /// Returns the client certificate of the apiserver. Creates it if it is missing or due for renewal.
    ///
    /// # Errors
    /// [`PkiError`] if the certificate cannot be issued, or its files cannot be read or written.
    pub fn admin(&self, now: SystemTime) -> Result<CertificateFiles, PkiError> {
        let user = User::Admin.common_name(&self.cluster);
        let fits = |certificate: &Certificate| certificate.common_name() == Some(&user);
        self.ensure("admin", self.current().for_clients(), fits, now, || {
            issue::client(&user, ADMIN_VALIDITY, now)
        })
    }

    /// Creates a private key and a certificate for a user of this cluster.
    ///
    /// # Errors
    /// [`PkiError`] if the certificate cannot be issued.
    pub fn issue_client(&self, user: &User, now: SystemTime) -> Result<Credentials, PkiError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let params = issue::user(&self.cluster, user, ADMIN_VALIDITY, now)?;
        let authority = self.current();
        let certificate = self
            .limit(params, now)
            .signed_by(&key, &authority.for_clients().issuer)?
            .pem();
        let ca = authority.files.certificates.clone();
        Ok(Credentials {
            ca,
            certificate,
            key: key.serialize_pem(),
        })
    }

    /// Signs a certificate signing request from the cluster `peer`. Returns a certificate for the
    /// user `remote-<peer>`, in PEM format.
    ///
    /// # Errors
    /// [`RequestError`] if the request is malformed, not signed with its own key, or has an unsupported type
    /// of key.
    pub fn sign_request(
        &self,
        peer: &ClusterName,
        request: &str,
        now: SystemTime,
    ) -> Result<String, RequestError> {
        self.sign(&User::Remote(peer.clone()), PEER_VALIDITY, request, now)
    }

    /// Like [`Pki::sign_request`], for a peer that cannot renew its certificate. The certificate
    /// stays valid until it is revoked or the CA expires or is replaced.
    ///
    /// # Errors
    /// [`RequestError`] as for [`Pki::sign_request`].
    pub fn sign_lasting_request(
        &self,
        peer: &ClusterName,
        request: &str,
        now: SystemTime,
    ) -> Result<String, RequestError> {
        self.sign(
            &User::Remote(peer.clone()),
            issue::CA_VALIDITY,
            request,
            now,
        )
    }

    /// Signs a certificate signing request from the agent of `node`. Returns a certificate for the
    /// user `agent-<node>`, in PEM format.
    ///
    /// # Errors
    /// [`RequestError`] as for [`Pki::sign_request`].
    pub fn sign_agent_request(
        &self,
        node: &ObjectName,
        request: &str,
        validity: Duration,
        now: SystemTime,
    ) -> Result<String, RequestError> {
        self.sign(&User::Agent(node.clone()), validity, request, now)
    }

    /// Encrypts a secret for the store record `name`. Only this cluster's apiservers can decrypt it.
    ///
    /// # Errors
    /// [`SealError`] if the encryption fails.
    pub fn seal(&self, name: &str, secret: &[u8]) -> Result<String, SealError> {
        // Use the encryption key of the CA that signs server certificates. Early in a CA
        // replacement that is still the old CA, so apiserver replicas that lack the new CA can
        // decrypt the secret too.
        self.current().for_servers().sealing_key.seal(name, secret)
    }

    /// Encrypts a secret like [`Pki::seal`], but always with the newest CA's key. During a CA
    /// replacement, apiserver replicas cannot decrypt it until they have received that CA.
    ///
    /// # Errors
    /// [`SealError`] if the encryption fails.
    pub fn seal_with_ca_in_use(&self, name: &str, secret: &[u8]) -> Result<String, SealError> {
        self.current().for_clients().sealing_key.seal(name, secret)
    }

    /// Decrypts the secret in the store record `name`.
    ///
    /// # Errors
    /// [`SealError::OtherKey`] if the value is damaged, or was sealed for another record or with another CA.
    pub fn open_sealed(&self, name: &str, sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        let authority = self.current();
        let mut signers = authority.signers.iter();
        signers
            .find_map(|signer| signer.sealing_key.open(name, sealed).ok())
            .ok_or(SealError::OtherKey)
    }

    fn limit(&self, mut params: CertificateParams, now: SystemTime) -> CertificateParams {
        if let Some(max) = self.max_validity {
            params.not_after = params.not_after.min((now + max).into());
            // Backdate `not_before` by at most a tenth of the validity period. Otherwise, a
            // short-lived certificate would start with much of its lifetime used up, and soon be
            // due for renewal.
            params.not_before = params.not_before.max((now - max / 10).into());
        }
        params
    }

    fn sign(
        &self,
        user: &User,
        validity: Duration,
        request: &str,
        now: SystemTime,
    ) -> Result<String, RequestError> {
        let public_key = request::public_key(request)?;
        let params = issue::user(&self.cluster, user, validity, now);
        let signed = params.and_then(|params| {
            self.limit(params, now)
                .signed_by(&public_key, &self.current().for_clients().issuer)
        });
        Ok(signed.map_err(RequestError::Signing)?.pem())
    }

    /// Returns the files of the certificate `name`. Creates its key if missing, and issues a new
    /// certificate unless the current certificate `fits` and is not due for renewal.
    fn ensure(
        &self,
        name: &str,
        signer: &Signer,
        fits: impl Fn(&Certificate) -> bool,
        now: SystemTime,
        params: impl FnOnce() -> Result<CertificateParams, rcgen::Error>,
    ) -> Result<CertificateFiles, PkiError> {
        let _lock = lock(&self.dir)?;
        let paths = CertificateFiles {
            ca: self.dir.join("ca.crt"),
            certificate: self.dir.join(format!("{name}.crt")),
            key: self.dir.join(format!("{name}.key")),
        };

        if !paths.key.exists() {
            write_private(
                &paths.key,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?
                    .serialize_pem()
                    .as_bytes(),
            )?;
        }
        let key = KeyPair::from_pem(&read_text(&paths.key)?).map_err(|_| PkiError::InvalidKey {
            path: paths.key.clone(),
        })?;

        let certificate = read_text(&paths.certificate).ok();
        let certificate = certificate.and_then(|pem| Certificate::from_pem(&pem).ok());
        let is_valid = certificate.is_some_and(|certificate| {
            certificate.has_key(&key)
                && certificate.check_signed_by(&signer.ca, now).is_ok()
                && fits(&certificate)
                && !certificate.is_due_for_renewal(now)
        });
        if !is_valid {
            let certificate = self.limit(params()?, now).signed_by(&key, &signer.issuer)?;
            write_private(&paths.certificate, certificate.pem().as_bytes())?;
        }
        Ok(paths)
    }
}

impl Credentials {
    /// Writes `ca.crt`, `client.crt` and `client.key` into `dir`, with mode 0600.
    ///
    /// # Errors
    /// [`PkiError::File`] if a file cannot be written.
    pub fn write_to(&self, dir: &Path) -> Result<(), PkiError> {
        for (name, text) in [
            ("client.key", &self.key),
            ("client.crt", &self.certificate),
            ("ca.crt", &self.ca),
        ] {
            write_private(&dir.join(name), text.as_bytes())?;
        }
        Ok(())
    }
}

impl std::fmt::Debug for Pki {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pki")
            .field("dir", &self.dir)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials")
            .field("certificate", &self.certificate)
            .finish_non_exhaustive()
    }
}

/// Why the cluster's CA or its certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(
        "{path:?} is not a valid private key; restore it from a backup, or start with an empty data directory"
    )]
    InvalidKey { path: PathBuf },
    #[error("{path:?} is not a valid CA certificate")]
    InvalidCa {
        path: PathBuf,
        source: CertificateError,
    },
    /// The CA certificate is missing, although the CA has signed certificates.
    #[error(
        "{path:?} is missing, but certificates that it signed exist; restore it from a backup: with a new \
         CA, all agents and peers would lose access"
    )]
    Lost { path: PathBuf },
    #[error(
        "{path:?} belongs to {found:?}, not to {expected:?}; use a separate data directory for each cluster"
    )]
    OtherCluster {
        path: PathBuf,
        found: String,
        expected: String,
    },
    #[error("{key:?} is not the key of {certificate:?}; restore both from the same backup")]
    Mismatch { certificate: PathBuf, key: PathBuf },
    #[error("cannot create a certificate")]
    Issuing(#[from] rcgen::Error),
}

#[cfg(test)]
mod tests;
