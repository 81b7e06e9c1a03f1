//! Hashes and checks passwords with bcrypt.
//!
//! Both are slow on purpose. They run on blocking threads, and only a few at a time, so that many attempts
//! slow down only each other.

use std::thread::available_parallelism;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tonic::Status;

/// Limit for a password in bytes. bcrypt ignores what follows, and Go's implementation refuses it.
const MAX_PASSWORD: usize = 72;

/// Limits how many passwords are processed at a time.
#[derive(Debug)]
pub(in crate::grpc) struct Passwords {
    permits: Semaphore,
}

impl Default for Passwords {
    /// One for every two processors.
    fn default() -> Self {
        let processors = available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            permits: Semaphore::new((processors / 2).max(1)),
        }
    }
}

impl Passwords {
    /// Hashes a password.
    ///
    /// # Errors
    /// If it is too long.
    pub(super) async fn hash(&self, password: String, cost: u32) -> Result<Bytes, Status> {
        if password.len() > MAX_PASSWORD {
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        let hashed = self.run(move || bcrypt::hash(password, cost)).await?;
        hashed
            .map(Bytes::from)
            .map_err(|error| Status::unknown(error.to_string()))
    }

    /// Whether a password matches a hash. Nothing matches an invalid hash.
    pub(super) async fn verify(&self, password: String, hash: Bytes) -> Result<bool, Status> {
        self.run(move || {
            std::str::from_utf8(&hash)
                .is_ok_and(|hash| bcrypt::verify(password, hash).unwrap_or(false))
        })
        .await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let _permit = self
            .permits
            .acquire()
            .await
            .map_err(|_| Status::cancelled("the server has stopped"))?;
        tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| Status::internal(error.to_string()))
    }
}
