//! Client keys for the stores of peers, with their certificates and the peers' CA certificates.
//!
//! ```text
//! <data>/peers/<peer>/  key.pem.new                              created by `request`, no certificate yet
//!                       key.pem  certificate.pem  ca.pem         in use
//! ```
//!
//! - A private key leaves its directory encrypted, for other replicas (`shared_keys`). Agents get it only with `--direct-peers`.
//! - The three files change together: a complete new directory replaces the old one atomically. A renewal
//!   changes the certificate alone. If the peer is replacing its CA, `ca.pem` has both, first the new one.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use landbridge_kvstore_schema::ClusterName;
use landbridge_pki::private_files::{
    FileError, create_private_dir, read_text, remove_dir, write_private,
};
use landbridge_pki::{
    Certificate, CertificateError, CertificateFiles, KeyRequest, blocks, request_for,
};
use rcgen::KeyPair;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};

const KEY: &str = "key.pem";
const NEW_KEY: &str = "key.pem.new";
const CERTIFICATE: &str = "certificate.pem";
const CA: &str = "ca.pem";
const NEW_CA: &str = "ca.pem.new";

/// Maximum number of CA certificates per peer. A peer has two while it replaces its CA.
const MAX_CAS: usize = 4;

/// A client key for a cluster that is not a peer is deleted after this time.
const ABANDONED_AFTER: Duration = Duration::from_hours(1);

/// The active TLS client key for a peer cluster's store, with its certificate and the peer's CA
/// certificate, all in PEM format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerKey {
    pub(super) key: String,
    pub(super) certificate: String,
    pub(super) ca: String,
}

/// The directory that holds the TLS client keys for the stores of all peers.
#[derive(Clone, Debug)]
pub struct KeyFiles {
    dir: PathBuf,
    /// The lock that is held while the active key and certificate files are changed.
    changes: Arc<Mutex<()>>,
}

impl KeyFiles {
    /// Opens or creates the key directory `dir`, and removes temporary directories that an
    /// interrupted key replacement has left behind.
    ///
    /// # Errors
    /// If a file or directory cannot be read or changed.
    pub fn open(dir: PathBuf) -> Result<Self, FileError> {
        create_private_dir(&dir)?;
        let failed = |source| FileError::new("cannot read directory", &dir, source);
        for entry in std::fs::read_dir(&dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if entry.file_name().to_string_lossy().starts_with('.') {
                remove_dir(&entry.path())?;
            }
        }
        Ok(Self {
            dir,
            changes: Arc::default(),
        })
    }

    /// Returns the paths of the active client key, certificate and CA for the store of `peer`.
    pub fn of(&self, peer: &ClusterName) -> CertificateFiles {
        let dir = self.dir.join(peer.as_str());
        CertificateFiles {
            ca: dir.join(CA),
            certificate: dir.join(CERTIFICATE),
            key: dir.join(KEY),
        }
    }

    /// The client certificate for `peer`, if it exists.
    pub fn certificate(&self, peer: &ClusterName) -> Option<Certificate> {
        let text = read_text(&self.of(peer).certificate).ok()?;
        Certificate::from_pem(&text).ok()
    }

    /// Returns the CA certificates of `peer`. During a CA replacement there are two, with the new
    /// CA first.
    ///
    /// # Errors
    /// [`KeyFilesError`] if the CA file cannot be read or parsed.
    pub fn cas(&self, peer: &ClusterName) -> Result<Vec<Certificate>, KeyFilesError> {
        let text = read_text(&self.of(peer).ca)?;
        Ok(blocks(&text)
            .map(Certificate::from_pem)
            .collect::<Result<_, _>>()?)
    }

    /// Writes the CAs that `peer` has published to a staging file, and returns its path. Returns
    /// `None` if these CAs are already in use.
    ///
    /// # Errors
    /// [`KeyFilesError`] if they are not valid CAs.
    pub fn stage_cas(
        &self,
        peer: &ClusterName,
        published: &str,
        now: SystemTime,
    ) -> Result<Option<PathBuf>, KeyFilesError> {
        let cas: Vec<_> = blocks(published)
            .map(Certificate::from_pem)
            .collect::<Result<_, _>>()?;
        if cas.len() > MAX_CAS {
            return Err(CertificateError::Malformed.into());
        }
        let active_ca = cas.first().ok_or(CertificateError::Malformed)?;
        let text: String = cas.iter().map(Certificate::pem).collect();
        if text == read_text(&self.of(peer).ca)? {
            return Ok(None);
        }

        active_ca.check_ca(now)?;
        let path = self.dir.join(peer.as_str()).join(NEW_CA);
        write_private(&path, text.as_bytes())?;
        Ok(Some(path))
    }

    /// Starts trusting the peer's CA certificates that [`KeyFiles::stage_cas`] has written.
    ///
    /// # Errors
    /// If the file cannot be renamed.
    pub fn use_staged_cas(&self, peer: &ClusterName) -> Result<(), FileError> {
        let _lock = self.lock();
        let current = self.of(peer).ca;
        std::fs::rename(current.with_file_name(NEW_CA), &current)
            .map_err(|error| FileError::new("cannot replace", &current, error))
    }

    /// Reads the active client key, certificate and CA for `peer`. Returns `None` if a file is
    /// missing.
    pub fn get(&self, peer: &ClusterName) -> Option<PeerKey> {
        let _lock = self.lock();
        let CertificateFiles {
            ca,
            certificate,
            key,
        } = self.of(peer);
        let read = |path: PathBuf| read_text(&path).ok();
        Some(PeerKey {
            key: read(key)?,
            certificate: read(certificate)?,
            ca: read(ca)?,
        })
    }

    /// Installs a client key for `peer` that another replica has shared.
    ///
    /// # Errors
    /// If a file or directory cannot be changed. Then nothing has changed.
    pub fn set(&self, peer: &ClusterName, key: &PeerKey) -> Result<(), FileError> {
        let _lock = self.lock();
        self.replace(peer, key)
    }

    /// Saves a client key that is still waiting for its certificate. Another replica may have
    /// created the key.
    ///
    /// # Errors
    /// If a file or directory cannot be changed.
    pub fn set_requested(&self, peer: &ClusterName, key: &str) -> Result<(), FileError> {
        let dir = self.dir.join(peer.as_str());
        create_private_dir(&dir)?;
        write_private(&dir.join(NEW_KEY), key.as_bytes())
    }

    /// Creates a client key for the store of `peer`, and a certificate signing request for the key.
    ///
    /// The key replaces any earlier key that has no certificate yet. The active key is unchanged.
    ///
    /// # Errors
    /// [`KeyFilesError`] if the key cannot be created or saved.
    pub fn request(&self, peer: &ClusterName) -> Result<KeyRequest, KeyFilesError> {
        let created = KeyRequest::new()?;
        self.set_requested(peer, &created.key)?;
        Ok(created)
    }

    /// Activates the pending client key for a peer, together with the certificate that the peer has
    /// issued for it.
    ///
    /// # Errors
    /// [`KeyFilesError`] if the certificate is for another key or user, or not signed by `ca`. Then nothing
    /// has changed.
    pub fn install(
        &self,
        peer: &ClusterName,
        user: &str,
        certificate: &str,
        ca: &Certificate,
        now: SystemTime,
    ) -> Result<(), KeyFilesError> {
        let _lock = self.lock();
        let current = self.dir.join(peer.as_str());
        let key = match read_text(&current.join(NEW_KEY)) {
            Err(error) if error.is_not_found() => {
                return Err(KeyFilesError::NoKey { peer: peer.clone() });
            }
            key => key?,
        };

        let parsed = Certificate::from_pem(certificate)?;
        parsed.check_client(user, ca, now)?;
        if !parsed.has_key(&KeyPair::from_pem(&key)?) {
            return Err(KeyFilesError::OtherKey { peer: peer.clone() });
        }

        Ok(self.replace(
            peer,
            &PeerKey {
                key,
                certificate: certificate.to_owned(),
                ca: ca.pem().to_owned(),
            },
        )?)
    }

    /// Atomically replaces the directory that holds the client key and certificates for `peer`. The
    /// caller must hold the `changes` lock.
    fn replace(&self, peer: &ClusterName, new: &PeerKey) -> Result<(), FileError> {
        let current = self.dir.join(peer.as_str());
        let next = self.dir.join(format!(".{peer}.new"));
        remove_dir(&next)?;
        create_private_dir(&next)?;
        for (name, text) in [
            (KEY, &new.key),
            (CERTIFICATE, &new.certificate),
            (CA, &new.ca),
        ] {
            write_private(&next.join(name), text.as_bytes())?;
        }

        // Create the peer's key directory if it is missing, because an atomic exchange requires
        // both directories to exist.
        create_private_dir(&current)?;
        renameat_with(CWD, &next, CWD, &current, RenameFlags::EXCHANGE)
            .map_err(|error| FileError::new("cannot rename to", &current, error.into()))?;
        remove_dir(&next)
    }

    /// Returns a request to renew the certificate for `peer`, for the key in use.
    ///
    /// # Errors
    /// [`KeyFilesError`] if the key cannot be read.
    pub fn renewal_request(&self, peer: &ClusterName) -> Result<String, KeyFilesError> {
        let key = read_text(&self.of(peer).key)?;
        Ok(request_for(&KeyPair::from_pem(&key)?)?)
    }

    /// Replaces the certificate for `peer` with `renewed`. Returns `false` and changes nothing if
    /// `renewed` is for another key, or if the current certificate is valid for at least as long.
    ///
    /// # Errors
    /// [`KeyFilesError`] as for [`KeyFiles::install`].
    pub fn renew(
        &self,
        peer: &ClusterName,
        user: &str,
        renewed: &str,
        now: SystemTime,
    ) -> Result<bool, KeyFilesError> {
        let _lock = self.lock();
        let files = self.of(peer);
        let current = Certificate::from_pem(&read_text(&files.certificate)?)?;
        let key = KeyPair::from_pem(&read_text(&files.key)?)?;
        let renewed = Certificate::from_pem(renewed)?;
        let cas = self.cas(peer)?;
        let ca = cas.first().ok_or(CertificateError::Malformed)?;

        let is_later =
            renewed.expires() > current.expires() || current.check_signed_by(ca, now).is_err();
        if !renewed.has_key(&key) || !is_later {
            return Ok(false);
        }

        renewed.check_client(user, ca, now)?;
        write_private(&files.certificate, renewed.pem().as_bytes())?;
        Ok(true)
    }

    /// Deletes keys of clusters that are not peers, an hour after they were created.
    ///
    /// # Errors
    /// If a file or directory cannot be read or changed.
    pub fn remove_abandoned(
        &self,
        is_peer: impl Fn(&ClusterName) -> bool,
        now: SystemTime,
    ) -> Result<(), FileError> {
        let failed = |source| FileError::new("cannot read directory", &self.dir, source);
        for entry in std::fs::read_dir(&self.dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry
                .file_name()
                .to_str()
                .and_then(|name| ClusterName::new(name).ok());
            if name.is_none_or(|name| is_peer(&name)) {
                continue;
            }

            let changed = entry
                .metadata()
                .and_then(|dir| dir.modified())
                .map_err(failed)?;
            if now
                .duration_since(changed)
                .is_ok_and(|age| age > ABANDONED_AFTER)
            {
                remove_dir(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Deletes the client keys and certificates for the store of `peer` from the disk.
    ///
    /// # Errors
    /// If a file or directory cannot be read or changed.
    pub fn remove(&self, peer: &ClusterName) -> Result<(), FileError> {
        let _lock = self.lock();
        remove_dir(&self.dir.join(peer.as_str()))
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PeerKey {
    /// Returns whether these credentials supersede `other`. Both must have the same private key.
    /// The credentials with the newer CA win, then those whose certificate is signed by that CA,
    /// and then those whose certificate expires later.
    pub(super) fn renews(&self, other: &Self, now: SystemTime) -> bool {
        if self.key != other.key {
            return false;
        }

        let parse = |key: &Self| {
            let ca = Certificate::from_pem(blocks(&key.ca).next()?).ok()?;
            Some((Certificate::from_pem(&key.certificate).ok()?, ca))
        };
        let Some((certificate, ca)) = parse(self) else {
            return false;
        };
        let Some((other_certificate, other_ca)) = parse(other) else {
            return true;
        };

        if ca.fingerprint() != other_ca.fingerprint() {
            let is_replaced = other.ca.contains(ca.pem().trim());
            return !is_replaced && ca.validity().from > other_ca.validity().from;
        }

        let rank = |certificate: Certificate| {
            (
                certificate.check_signed_by(&ca, now).is_ok(),
                certificate.expires(),
            )
        };
        rank(certificate) > rank(other_certificate)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("text can be encoded")
    }

    pub(super) fn decode(encoded: &[u8]) -> Option<Self> {
        serde_json::from_slice(encoded).ok()
    }
}

/// Why a TLS client key or certificate for a peer cluster's store cannot be put into use.
#[derive(Debug, thiserror::Error)]
pub enum KeyFilesError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("there is no new key for cluster {peer}; request a certificate first")]
    NoKey { peer: ClusterName },
    /// The certificate is for a different key, for example the key of an earlier request.
    #[error(
        "the certificate of cluster {peer} is not for the key that was requested last; connect again"
    )]
    OtherKey { peer: ClusterName },
    #[error("the certificate cannot be used: {0}")]
    Certificate(#[from] CertificateError),
    #[error("cannot create or read a key")]
    Key(#[from] rcgen::Error),
}

#[cfg(test)]
mod tests {
    use landbridge_pki::Pki;

    use super::*;

    /// An old copy of the store has the keys from before the peer replaced its CA.
    #[test]
    fn a_key_with_a_newer_ca_is_not_replaced() {
        let [paris, lyon] = ["paris", "lyon"].map(|name| ClusterName::new(name).unwrap());
        let (created, now) = (KeyRequest::new().unwrap(), SystemTime::now());
        let key_of = |hours_ago: u64| {
            let (dir, then) = (
                tempfile::tempdir().unwrap(),
                now - Duration::from_hours(hours_ago),
            );
            let pki = Pki::open(dir.path(), &paris, then).unwrap();
            let certificate = pki.sign_request(&lyon, &created.request, then).unwrap();
            PeerKey {
                key: created.key.clone(),
                certificate,
                ca: pki.trusted_cas(),
            }
        };
        let (old, new) = (key_of(48), key_of(0));
        let with_both = |key: &PeerKey| PeerKey {
            ca: format!("{}{}", new.ca, old.ca),
            ..key.clone()
        };
        let steps = [old.clone(), with_both(&old), with_both(&new)];
        for (index, step) in steps.iter().enumerate() {
            let renewed = steps.each_ref().map(|other| step.renews(other, now));
            assert_eq!(
                renewed,
                [0, 1, 2].map(|other| other < index),
                "step {index}"
            );
        }
        assert!(new.renews(&old, now) && !with_both(&new).renews(&new, now));
        let other_key = PeerKey {
            key: KeyRequest::new().unwrap().key,
            ..old
        };
        assert!(
            !new.renews(&other_key, now),
            "the clusters were connected again"
        );
    }
}
