//! A single etcd watch on one connection. The watch fails if the store stays silent for too long.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::proto::PbWatchResponse;
use landbridge_kvstore_schema::RecordSelection;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::state::Input;
use super::wire;
use crate::call::Call;
use crate::connection::Connection;
use crate::error::ClientError;
use crate::extended_api::{WatchOptions, WatchStream};
use crate::key_range::KeyRange;
use crate::request::Requests;

const OPERATION: &str = "watch";
/// How long a new watch waits before it requests a progress notification. The delay is short,
/// because after a reconnect the notification shows that the watch works again.
const FIRST_PROGRESS_REQUEST: Duration = Duration::from_millis(500);
/// Interval between repeated progress requests. A store ignores them while the watch catches up.
const PROGRESS_REQUEST_INTERVAL: Duration = Duration::from_secs(2);
/// How long a watch may stay silent after a progress request before it is treated as failed.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The upper bound of a [`CatchUpTimeout`]. It lets a batch of 4 MiB pass a link of 256 kbit/s.
const MAX_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(160);

/// How long a watch may stay silent after a progress request, given how earlier watches ended.
///
/// The store decides how many changes one message has, and sends the same message to a watch that
/// resumes. On a slow link, that message would never arrive within a fixed timeout. Keepalive pings
/// still detect a dead connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CatchUpTimeout(Duration);

impl Default for CatchUpTimeout {
    fn default() -> Self {
        Self(PROGRESS_TIMEOUT)
    }
}

impl CatchUpTimeout {
    fn double(&mut self) {
        self.0 = (self.0 * 2).min(MAX_CATCH_UP_TIMEOUT);
    }
}

/// A running watch. Dropping it also cancels it at the store.
pub(crate) struct Watch {
    stream: WatchStream,
    connection: Arc<Connection>,
    prefix: String,
    range: KeyRange,
    pub(crate) selection: Arc<RecordSelection>,
    /// Whether the watch has received a progress notification.
    has_caught_up: bool,
    /// How long the watch may be idle before it requests a progress notification. A shorter delay
    /// applies until the watch has caught up.
    progress_interval: Duration,
}

impl Watch {
    /// Watches `prefix`, starting with revision `from`. Requests a progress notification after being
    /// idle for `progress_interval`.
    ///
    /// # Errors
    /// [`ClientError`] if there is no connection or no response within the request timeout.
    pub(crate) async fn open(
        requests: &Requests,
        prefix: &str,
        range: &KeyRange,
        from: i64,
        options: WatchOptions,
        progress_interval: Duration,
    ) -> Result<Self, ClientError> {
        // Start the watch one revision early, because revision `from` may not exist yet. Our store
        // and newer etcd versions ignore progress requests for a watch that starts at a future
        // revision, so a watch on an idle store would time out.
        let start_revision = (from - 1).max(1);
        let send = |connection: Arc<Connection>| {
            let api = connection.extended.clone();
            let watch = api.watch(range, start_revision, &options);
            async move { Ok(watch.await?) }
        };

        let deadline = Instant::now() + requests.timeout;
        let (stream, connection) = requests.once(OPERATION, prefix, deadline, send).await?;
        Ok(Self {
            stream,
            connection,
            prefix: prefix.to_owned(),
            range: range.clone(),
            selection: options.selection,
            has_caught_up: false,
            progress_interval,
        })
    }

    /// Asks the store to report as soon as this watch has caught up.
    pub(crate) async fn request_progress(&mut self) {
        // If this fails, `next` repeats the request or finds that the stream has ended.
        let _ = timeout(PROGRESS_REQUEST_INTERVAL, self.stream.request_progress()).await;
    }

    /// Waits for the next watch message and decodes it. Any error ends the watch.
    ///
    /// Doubles `catch_up_timeout` if it expires, and resets it when the watch has caught up.
    ///
    /// # Errors
    /// [`ClientError`] if the stream breaks, stays silent for too long, or violates the etcd API.
    pub(crate) async fn next(
        &mut self,
        requests: &Requests,
        catch_up_timeout: &mut CatchUpTimeout,
    ) -> Result<Input, ClientError> {
        let call = Call {
            operation: OPERATION,
            key: self.prefix.clone(),
            endpoint: self.connection.endpoint.clone(),
        };
        let abandoned = self.connection.abandoned.clone();
        let response = self.response(&call, catch_up_timeout.0);
        let input = match abandoned.run_until_cancelled(response).await {
            Some(Ok(response)) => wire::decode(response, &self.range, &call),
            Some(Err(error)) => Err(error),
            None => Err(ClientError::Disconnected {
                call,
                source: Arc::new(Status::unavailable(
                    "the client has changed to other endpoints",
                )),
            }),
        };

        match input {
            Ok((input, skipped)) => {
                requests.note_skipped(&self.prefix, &skipped);

                // A new watch requests progress notifications frequently, so that its consumer
                // quickly learns that the watch has caught up after a reconnect. Return to the
                // normal interval after the first notification.
                if matches!(input, Input::Progress { .. }) {
                    self.has_caught_up = true;
                    *catch_up_timeout = CatchUpTimeout::default();
                }
                Ok(input)
            }
            Err(error) => {
                if matches!(error, ClientError::TimedOut { .. }) {
                    catch_up_timeout.double();
                }
                requests.report(&self.connection, &error);
                Err(error)
            }
        }
    }

    /// Waits for the next response, and sends progress requests while the watch is silent.
    /// Fails if the store stays silent for `max_silence` after the first of these requests.
    async fn response(
        &mut self,
        call: &Call,
        max_silence: Duration,
    ) -> Result<PbWatchResponse, ClientError> {
        let mut first_progress_request = None;
        loop {
            let quiet_time = if first_progress_request.is_some() {
                PROGRESS_REQUEST_INTERVAL
            } else if self.has_caught_up {
                self.progress_interval
            } else {
                FIRST_PROGRESS_REQUEST
            };
            match timeout(quiet_time, self.stream.message()).await {
                Ok(Ok(Some(response))) => return Ok(response),
                Ok(Ok(None)) => {
                    let source = Arc::new(Status::unavailable("the store ended the stream"));
                    return Err(ClientError::Disconnected {
                        call: call.clone(),
                        source,
                    });
                }
                Ok(Err(status)) => {
                    return Err(ClientError::from_library(call.clone(), status.into()));
                }
                // No message arrived in time, so ask the store for a progress notification.
                Err(_) => {}
            }

            let silent_for = first_progress_request
                .get_or_insert_with(Instant::now)
                .elapsed();
            // Sending blocks if the store does not read the stream, so limit the wait and treat a
            // timeout as continued silence.
            let send_result =
                timeout(PROGRESS_REQUEST_INTERVAL, self.stream.request_progress()).await;
            let send_failed = send_result == Ok(false);
            if silent_for >= max_silence || send_failed {
                return Err(ClientError::TimedOut {
                    call: call.clone(),
                    after: silent_for,
                });
            }
        }
    }
}
