//! Manages the connections to an external etcd. One task selects the etcd member that they all use.

use std::collections::HashMap;
use std::error::Error as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io};

use futures_util::{Stream, StreamExt, stream};
use landbridge_daemon::chain;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use super::{Responses, pb};
use crate::tls_settings::TlsFiles;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of an etcd health check. It is longer than a leader election.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after an etcd member fails its health check, before the next member is tried.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The key that the etcd health check reads. The key does not have to exist.
const CHECKED_KEY: &str = "cilium/.heartbeat";
/// The HTTP/2 flow control window of a stream to etcd, in bytes. All streams of a user share one
/// connection, and a watch that is not being read ties up at most this much of that connection's
/// window.
const STREAM_WINDOW: u32 = 256 << 10;
/// HTTP/2 flow control window of one user's connection, in bytes.
const CONNECTION_WINDOW: u32 = 64 << 20;
/// Maximum number of cached per-user connections. At this limit the whole cache is cleared, which
/// drops the connections of former users.
const MAX_USERS: usize = 8192;

/// How to connect to an external etcd.
#[derive(Clone, Debug)]
pub struct EtcdOptions {
    /// The URLs of the etcd members, as `https://<host>:<port>`. At least one is required.
    pub endpoints: Vec<String>,
    /// The client's TLS files. They are read again whenever an etcd member is selected.
    pub tls: TlsFiles,
}

/// The health of the external etcd cluster that the proxy forwards requests to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    Responds,
    /// No etcd member responds. Contains the error from the last member that was tried.
    Unreachable(String),
    /// etcd's revision went backwards, or its cluster ID changed. Readers would treat the missing
    /// keys as deleted, so the proxy stops forwarding requests.
    LostData,
}

#[derive(Debug)]
pub(crate) struct Etcd {
    options: EtcdOptions,
    health: watch::Sender<Health>,
    /// The etcd member in use. It is replaced whenever its health check fails.
    member: watch::Sender<Endpoint>,
    channels: Mutex<HashMap<String, Channel>>,
    /// The etcd response header with the highest revision seen so far, used to detect data loss.
    header: Mutex<pb::ResponseHeader>,
}

impl Etcd {
    pub(crate) fn new(mut options: EtcdOptions) -> io::Result<Self> {
        fastrand::shuffle(&mut options.endpoints);
        let first_url = options
            .endpoints
            .first()
            .ok_or_else(|| io::Error::other("there is no endpoint"))?;
        Ok(Self {
            member: watch::Sender::new(endpoint(first_url, &options.tls)?),
            options,
            health: watch::Sender::new(Health::Unreachable("it was not asked yet".to_owned())),
            channels: Mutex::default(),
            header: Mutex::default(),
        })
    }

    pub(crate) fn health(&self) -> watch::Receiver<Health> {
        self.health.subscribe()
    }

    pub(crate) fn header(&self) -> pb::ResponseHeader {
        *lock(&self.header)
    }

    /// Health-checks the etcd member in use, and fails over to the next member when a check fails.
    /// Runs until the future is dropped.
    pub(crate) async fn select_members(self: Arc<Self>) {
        let mut consecutive_failures = 0;
        for url in self.options.endpoints.iter().cycle() {
            let error = match endpoint(url, &self.options.tls) {
                Ok(member) => {
                    self.member.send_replace(member);
                    // Drop the connections to the previous etcd member, and use the new member until
                    // a health check fails.
                    lock(&self.channels).clear();
                    loop {
                        if let Err(error) = self.check().await {
                            break error;
                        }
                        let has_recovered = self.set_health(&Health::Responds);
                        if has_recovered || consecutive_failures > 0 {
                            info!(url, "using this member of etcd");
                        }
                        consecutive_failures = 0;
                        sleep(CHECK_INTERVAL).await;
                    }
                }
                Err(error) => chain(&error),
            };

            // Warn once per member during an outage, and report etcd as unreachable only after all
            // members have failed in a row.
            consecutive_failures += 1;
            if consecutive_failures <= self.options.endpoints.len() {
                warn!(url, error, "a member of etcd does not respond");
            }
            if consecutive_failures >= self.options.endpoints.len() {
                self.set_health(&Health::Unreachable(format!("{url}: {error}")));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn check(&self) -> Result<(), String> {
        let request = pb::RangeRequest {
            key: CHECKED_KEY.into(),
            count_only: true,
            ..pb::RangeRequest::default()
        };
        let read = async {
            self.range(pb::kv_client::KvClient::new(self.channel("")?), request)
                .await
        };

        match timeout(CHECK_TIMEOUT, read).await {
            Ok(read) => read.map(drop).map_err(|status| status.message().to_owned()),
            Err(_) => Err(format!("no response within {CHECK_TIMEOUT:?}")),
        }
    }

    /// Updates the recorded health of etcd, and returns whether it changed. Once etcd has lost
    /// data, the health never changes again.
    fn set_health(&self, new_health: &Health) -> bool {
        self.health.send_if_modified(|health| {
            *health != Health::LostData
                && std::mem::replace(health, new_health.clone()) != *new_health
        })
    }

    /// Returns a user's connection to etcd. On a shared connection, a user that does not read its
    /// responses would block all other users.
    pub(super) fn channel(&self, user: &str) -> Result<Channel, Status> {
        if *self.health.borrow() == Health::LostData {
            return Err(lost_data());
        }

        let mut channels = lock(&self.channels);
        if channels.len() >= MAX_USERS {
            channels.clear();
        }
        Ok(channels
            .entry(user.to_owned())
            .or_insert_with(|| self.member.borrow().connect_lazy())
            .clone())
    }

    /// Forwards a range request to etcd. Fails if the response shows that etcd has lost data since
    /// an earlier read.
    pub(super) async fn range(
        &self,
        mut client: pb::kv_client::KvClient<Channel>,
        request: pb::RangeRequest,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let previous_header = self.header();

        // Force a linearizable read, because only then does a lower revision prove data loss.
        let request = pb::RangeRequest {
            serializable: false,
            ..request
        };
        let response = relayed(client.range(forwarded(request)).await)?;

        let header = response.get_ref().header.unwrap_or_default();
        let is_other_cluster =
            previous_header.cluster_id != 0 && previous_header.cluster_id != header.cluster_id;
        if header.revision < previous_header.revision || is_other_cluster {
            self.set_health(&Health::LostData);
            return Err(lost_data());
        }

        let mut newest_header = lock(&self.header);
        if header.revision > newest_header.revision {
            *newest_header = header;
        }
        Ok(response)
    }

    /// Ends a stream with an error when the proxy fails over to another etcd member. A partitioned
    /// member would otherwise keep the stream open without sending anything.
    pub(super) fn until_member_fails<T: Send + 'static>(
        &self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> Responses<T> {
        let mut member = self.member.subscribe();
        let failover = async move {
            let _ = member.changed().await;
            Some(Err(Status::unavailable(
                "the member of etcd does not respond",
            )))
        };

        // Mark the end of etcd's responses with `None`. They are merged with a future that waits
        // for a failover to another etcd member, which would otherwise keep the stream open.
        let responses = responses.map(Some).chain(stream::iter([None]));
        tokio_stream::StreamExt::map_while(
            stream::select(responses, stream::once(failover)),
            |response| response,
        )
        .boxed()
    }
}

fn endpoint(url: &str, files: &TlsFiles) -> io::Result<Endpoint> {
    let read = |path: &Path| {
        fs::read(path)
            .map_err(|error| io::Error::other(format!("cannot read {}: {error}", path.display())))
    };
    let identity = Identity::from_pem(read(&files.certificate)?, read(&files.key)?);
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(read(&files.ca)?))
        .identity(identity);

    let endpoint = Endpoint::from_shared(url.to_owned())
        .and_then(|endpoint| endpoint.tls_config(tls))
        .map_err(io::Error::other)?;
    Ok(endpoint
        .connect_timeout(CHECK_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW))
}

/// Wraps a message in a request for etcd. The request requires a leader, because a member without a
/// leader would serve stale watches.
pub(super) fn forwarded<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    request
}

/// Converts etcd's response for the client, dropping its gRPC metadata.
pub(super) fn relayed<T>(answer: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
    answer
        .map(|response| Response::new(response.into_inner()))
        .map_err(broken)
}

/// Converts an etcd error for the client. Connection errors become `Unavailable`, so that the
/// client retries.
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(super) fn broken(status: Status) -> Status {
    match status.source() {
        Some(source) => Status::unavailable(format!("cannot reach etcd: {}", chain(source))),
        None => Status::new(status.code(), status.message()),
    }
}

fn lost_data() -> Status {
    Status::unavailable("etcd has lost data")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
