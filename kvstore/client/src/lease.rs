//! Leases that a background task renews.
//!
//! Each renewal is a separate stream with one request and one response. So it can use another connection or
//! endpoint after a failure.

mod renewal;

use std::sync::Arc;
use std::time::{Duration, Instant};

use etcd_client::Error as LibraryError;
use fastrand::Rng;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use self::renewal::{Next, Renewal};
use crate::connection::Connection;
use crate::error::ClientError;
use crate::request::{Effect, Requests, ResponseError};

/// A lease and the task that renews it, see [`KvClient::keep_lease`](crate::KvClient::keep_lease).
///
/// Dropping it stops the task, and the lease expires.
pub struct LeaseKeeper {
    id: i64,
    ttl: Duration,
    lost: CancellationToken,
    task: AbortOnDropHandle<()>,
    requests: Arc<Requests>,
}

impl std::fmt::Debug for LeaseKeeper {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeaseKeeper")
            .field("id", &self.id)
            .field("ttl", &self.ttl)
            .finish_non_exhaustive()
    }
}

impl LeaseKeeper {
    /// Returns the lease ID, which a put needs to attach its key to the lease.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// Returns the time to live that the store granted for the lease.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Waits until the lease is lost: the store reports it, or the time to live has passed without a renewal.
    /// Cancel safe.
    ///
    /// If the time to live has passed, the store may expire the lease slightly later, never
    /// earlier.
    pub async fn lost(&mut self) {
        self.lost.cancelled().await;
    }

    /// Revokes the lease, which deletes its keys. Succeeds if the lease is already gone.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not confirm the revocation. The lease then expires.
    pub async fn revoke(self) -> Result<(), ClientError> {
        let Self {
            id, task, requests, ..
        } = self;
        drop(task);

        let send = |connection: Arc<Connection>| {
            let mut lease = connection.lease.clone();
            async move { Ok(lease.revoke(id).await.map(drop)?) }
        };
        match requests
            .call("lease revoke", &name(id), Effect::Writes, send)
            .await
        {
            Err(ClientError::LeaseNotFound { .. }) => Ok(()),
            result => result,
        }
    }
}

/// Formats a lease ID in hexadecimal, as etcdctl does.
fn name(id: i64) -> String {
    format!("{id:x}")
}

/// Requests a lease with `ttl` rounded up to whole seconds, and spawns the task that renews it.
pub(crate) async fn grant(
    requests: Arc<Requests>,
    ttl: Duration,
) -> Result<LeaseKeeper, ClientError> {
    let whole_seconds =
        i64::try_from(ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0)).unwrap_or(i64::MAX);
    let send = |connection: Arc<Connection>| {
        let mut lease = connection.lease.clone();
        async move {
            // Count the TTL from before the request, so the client never overestimates the lease.
            let requested_at = Instant::now();
            let granted = lease.grant(whole_seconds, None).await?;
            let ttl = u64::try_from(granted.ttl())
                .ok()
                .filter(|seconds| *seconds > 0);
            let ttl = ttl.ok_or(ResponseError::Malformed("the granted TTL is 0"))?;
            Ok((requested_at, granted.id(), Duration::from_secs(ttl)))
        }
    };
    let (requested_at, id, ttl) = requests
        .call("lease grant", "", Effect::Writes, send)
        .await?;

    // The renewal task holds a drop guard, so the `lost` token is canceled however the task ends.
    let lost = CancellationToken::new();
    let renewal = Renewal::new(ttl, requested_at);
    let rng = requests.connections.fork_rng();
    let task = tokio::spawn(keep(
        requests.clone(),
        id,
        renewal,
        rng,
        lost.clone().drop_guard(),
    ));
    Ok(LeaseKeeper {
        id,
        ttl,
        lost,
        task: AbortOnDropHandle::new(task),
        requests,
    })
}

/// Renews the lease until it is lost. However this task ends, dropping `_reports_loss` notifies the
/// lease's owner of the loss.
async fn keep(
    requests: Arc<Requests>,
    id: i64,
    mut renewal: Renewal,
    mut rng: Rng,
    _reports_loss: DropGuard,
) {
    let lease = name(id);
    loop {
        match renewal.next(Instant::now()) {
            Next::RenewAt(renew_at) => tokio::time::sleep_until(renew_at.into()).await,
            Next::Lost => {
                warn!(
                    lease,
                    "lease was not renewed in time, treating it as expired"
                );
                return;
            }
        }

        let requested_at = Instant::now();
        let deadline = renewal
            .deadline(requested_at)
            .min(requested_at + requests.timeout);
        match renew(&requests, id, &lease, deadline).await {
            Ok(true) => renewal.renewed(requested_at),
            Ok(false) => {
                warn!(lease, "lease no longer exists in the store");
                return;
            }
            Err(error) => {
                debug!(
                    lease,
                    error = &error as &dyn std::error::Error,
                    "lease renewal failed"
                );
                renewal.failed(Instant::now(), rng.f64());
            }
        }
    }
}

/// Sends one keepalive for a lease, and returns whether the lease still exists in the store.
async fn renew(
    requests: &Requests,
    id: i64,
    name: &str,
    deadline: Instant,
) -> Result<bool, ClientError> {
    let send = |connection: Arc<Connection>| {
        let mut lease = connection.lease.clone();
        async move {
            match lease.keep_alive(id).await {
                Ok(_) => Ok(true),
                // `etcd_client` returns `LeaseKeepAliveError` only if the keepalive response has no
                // time to live, which means that the lease no longer exists.
                Err(LibraryError::LeaseKeepAliveError(_)) => Ok(false),
                Err(error) => Err(ResponseError::Library(error)),
            }
        }
    };
    requests
        .once("lease renewal", name, deadline.into(), send)
        .await
        .map(|(exists, _)| exists)
}
