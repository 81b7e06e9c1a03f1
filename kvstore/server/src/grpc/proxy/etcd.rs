//! The connections to etcd. One task selects the member that all of them use.

use std::collections::HashMap;
use std::error::Error as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io};

use futures_util::{Stream, StreamExt, stream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use super::{Responses, pb};
use crate::error_chain::chain;
use crate::tls_settings::TlsFiles;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than an election.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before the next member is tried.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The check reads this key, which need not exist.
const CHECKED_KEY: &str = "cilium/.heartbeat";
/// A client that does not read a watch holds up to the first of its user's second, in bytes.
const STREAM_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 64 << 20;
/// Beyond it, the connections of former users are dropped with all others.
const MAX_USERS: usize = 8192;

/// An external etcd.
#[derive(Clone, Debug)]
pub struct EtcdOptions {
    /// `https://<host>:<port>` of its members; at least one.
    pub endpoints: Vec<String>,
    /// They are read again whenever a member is selected.
    pub tls: TlsFiles,
}

/// Whether etcd can be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    Responds,
    /// With the error of the last member that was tried.
    Unreachable(String),
    /// Its revision went back, or it is another cluster. Readers would delete what it lacks, so nothing is forwarded any more.
    LostData,
}

#[derive(Debug)]
pub(crate) struct Etcd {
    options: EtcdOptions,
    health: watch::Sender<Health>,
    /// Replaced whenever a member fails.
    member: watch::Sender<Endpoint>,
    channels: Mutex<HashMap<String, Channel>>,
    /// That with the highest revision.
    header: Mutex<pb::ResponseHeader>,
}

impl Etcd {
    pub(crate) fn new(mut options: EtcdOptions) -> io::Result<Self> {
        fastrand::shuffle(&mut options.endpoints);
        let first = options
            .endpoints
            .first()
            .ok_or_else(|| io::Error::other("there is no endpoint"))?;
        Ok(Self {
            member: watch::Sender::new(endpoint(first, &options.tls)?),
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

    /// Checks the member in use, and selects the next one if it fails. Runs until the future is dropped.
    pub(crate) async fn select_members(self: Arc<Self>) {
        let mut failures = 0;
        for url in self.options.endpoints.iter().cycle() {
            let error = match endpoint(url, &self.options.tls) {
                Ok(member) => {
                    self.member.send_replace(member);
                    lock(&self.channels).clear();
                    loop {
                        if let Err(error) = self.check().await {
                            break error;
                        }
                        if self.set_health(&Health::Responds) || failures > 0 {
                            info!(url, "using this member of etcd");
                        }
                        failures = 0;
                        sleep(CHECK_INTERVAL).await;
                    }
                }
                Err(error) => chain(&error),
            };
            failures += 1;
            if failures <= self.options.endpoints.len() {
                warn!(url, error, "a member of etcd does not respond");
            }
            if failures >= self.options.endpoints.len() {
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

    /// Returns whether it has changed.
    fn set_health(&self, new: &Health) -> bool {
        self.health.send_if_modified(|health| {
            *health != Health::LostData && std::mem::replace(health, new.clone()) != *new
        })
    }

    /// Returns the connection of a user. With a shared one, a user that does not read its responses would block all others.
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

    /// Reads keys, unless etcd has lost data since an earlier read.
    pub(super) async fn range(
        &self,
        mut client: pb::kv_client::KvClient<Channel>,
        request: pb::RangeRequest,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let before = self.header();
        // Only then is a lower revision a proof.
        let request = pb::RangeRequest {
            serializable: false,
            ..request
        };
        let response = relayed(client.range(forwarded(request)).await)?;
        let header = response.get_ref().header.unwrap_or_default();
        if header.revision < before.revision || ![0, header.cluster_id].contains(&before.cluster_id)
        {
            self.set_health(&Health::LostData);
            return Err(lost_data());
        }
        let mut newest = lock(&self.header);
        if header.revision > newest.revision {
            *newest = header;
        }
        Ok(response)
    }

    /// Ends a stream with an error when another member is selected. A member that is cut off would keep it open and silent.
    pub(super) fn until_member_fails<T: Send + 'static>(
        &self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> Responses<T> {
        let mut member = self.member.subscribe();
        let failed = async move {
            let _ = member.changed().await;
            Some(Err(Status::unavailable(
                "the member of etcd does not respond",
            )))
        };
        let responses = responses.map(Some).chain(stream::iter([None]));
        tokio_stream::StreamExt::map_while(
            stream::select(responses, stream::once(failed)),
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

/// A request for etcd. It fails at a member without a leader, which would serve outdated watches.
pub(super) fn forwarded<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    request
}

/// The answer of etcd, without its headers.
pub(super) fn relayed<T>(answer: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
    answer
        .map(|response| Response::new(response.into_inner()))
        .map_err(broken)
}

/// Passes on an error of etcd. After one of the connection, the client should try again.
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
