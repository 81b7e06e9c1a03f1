//! Hashes and checks passwords with bcrypt.
//!
//! bcrypt is slow on purpose. It runs on blocking threads with limited concurrency, so that a flood
//! of login attempts slows down only other login attempts.

use std::sync::Arc;
use std::thread::available_parallelism;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tonic::Status;

/// Maximum password length in bytes. bcrypt ignores further bytes, and Go's bcrypt rejects them.
const MAX_PASSWORD: usize = 72;

/// Hashes and verifies passwords, and limits the number of concurrent bcrypt operations.
#[derive(Debug)]
pub(in crate::grpc) struct Passwords {
    permits: Arc<Semaphore>,
}

impl Default for Passwords {
    /// Allows one concurrent bcrypt operation for every two CPUs.
    fn default() -> Self {
        let processors = available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            permits: Arc::new(Semaphore::new((processors / 2).max(1))),
        }
    }
}

impl Passwords {
    /// Hashes a password.
    ///
    /// # Errors
    /// Fails if the password is longer than [`MAX_PASSWORD`] bytes.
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
        let permit = Arc::clone(&self.permits)
            .acquire_owned()
            .await
            .map_err(|_| Status::cancelled("the server has stopped"))?;

        // Move the semaphore permit into the blocking task. bcrypt keeps running if the request is
        // canceled, and must count toward the concurrency limit until it ends.
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        })
        .await
        .map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn canceled_request_holds_its_permit_while_the_work_runs() {
        let passwords = Passwords::default();
        let total_permits = passwords.permits.available_permits();
        let (_sender, receiver) = std::sync::mpsc::channel::<()>();

        // Poll the request once and drop it. The work blocks until the end of the test.
        let request = passwords.run(move || receiver.recv());
        assert!(request.now_or_never().is_none());

        assert_eq!(passwords.permits.available_permits(), total_permits - 1);
    }
}
