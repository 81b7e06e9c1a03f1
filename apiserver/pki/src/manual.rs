//! Certificates that an administrator has issued by hand. Nothing renews them, so the status shows when they expire.
//!
//! `pki/manual/<user>.crt` is a copy of each user's latest certificate. Agents are left out, because
//! they renew and report their own certificates.

use std::path::PathBuf;

use super::{Certificate, Pki, PkiError};
use crate::private_files::{create_private_dir, read_text, remove_file, write_private};
use crate::user::User;

const FOLDER: &str = "manual";

impl Pki {
    /// Saves a copy of a manually issued certificate (PEM), so that the status can report its expiry.
    ///
    /// # Errors
    /// [`PkiError::File`] if the copy cannot be written.
    pub fn keep_manual(&self, user: &User, certificate: &str) -> Result<(), PkiError> {
        if self
            .manual_users()
            .contains(&user.common_name(&self.cluster))
        {
            create_private_dir(&self.dir.join(FOLDER))?;
            write_private(
                &self.manual_path(&user.common_name(&self.cluster)),
                certificate.as_bytes(),
            )?;
        }
        Ok(())
    }

    /// Deletes the saved copy of a manually issued certificate that has been revoked.
    ///
    /// # Errors
    /// [`PkiError::File`] if the copy cannot be read or deleted.
    pub fn forget_manual(&self, revoked: &Certificate) -> Result<(), PkiError> {
        let key = revoked.client_key();
        if self.manual().any(|copy| copy.client_key() == key) {
            remove_file(&self.manual_path(&key.user))?;
        }
        Ok(())
    }

    /// Whether any trusted CA has signed `certificate`. The validity period is not checked.
    pub fn has_signed(&self, certificate: &Certificate) -> bool {
        self.current()
            .trusted
            .iter()
            .any(|ca| certificate.is_signed_by(ca))
    }

    /// Returns the manually issued certificates whose CA is still trusted.
    pub(crate) fn manual(&self) -> impl Iterator<Item = Certificate> {
        let read =
            |user: String| Certificate::from_pem(&read_text(&self.manual_path(&user)).ok()?).ok();
        self.manual_users()
            .into_iter()
            .filter_map(read)
            .filter(|copy| self.has_signed(copy))
    }

    fn manual_users(&self) -> [String; 3] {
        [User::Admin, User::Hubble, User::Local].map(|user| user.common_name(&self.cluster))
    }

    fn manual_path(&self, user: &str) -> PathBuf {
        self.dir.join(FOLDER).join(format!("{user}.crt"))
    }
}
