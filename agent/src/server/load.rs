//! Generates load on a service and measures the responses, for `clusterctl drill`.
//!
//! ```text
//! client ◄── RunResponse, every 100 ms ── Run ── a task for each call ─► cluster IP of the service
//!                                          ├──► ConnectedSockets: which backend has the kernel selected?
//!                                          └──► NodeView: which cluster is it in?
//! ```
//!
//! The response stream owns all tasks of a load test, so dropping the stream cancels them. No new
//! calls start while the client is not reading.

mod call;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt};
use hyper::http::uri::PathAndQuery;
use landbridge_agent_mesh::{AddressName, NodeRef};
use landbridge_api::load::load_server::Load;
use landbridge_api::load::{self, RunRequest, RunResponse};
use landbridge_bpf_loader::ConnectedSockets;
use landbridge_daemon::chain;
use landbridge_kvstore_schema::NamespacedName;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use self::call::{CallResult, Target};
use super::trace::check_node;
use crate::datapath::view::{NameQuery, NodeView};

/// The maximum number of load tests that may run concurrently.
const MAX_RUNS: usize = 4;
/// The maximum number of concurrent service calls across all load tests.
const MAX_OPEN_CALLS: usize = 2000;
/// Load tests may use at most the process's file descriptor limit divided by this number.
const SHARE_OF_FILES: u64 = 4;
const MAX_LONG_LIVED: u32 = 100;
const MAX_RATE: u32 = 1000;
const MAX_TIMEOUT: Duration = Duration::from_mins(1);
const MAX_DURATION: Duration = Duration::from_hours(24);
/// How often the results of a running load test are sent to the gRPC client.
const RESPONSE_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct LoadService {
    node: Arc<NodeRef>,
    view: NodeView,
    connected: Arc<ConnectedSockets>,
    runs: Arc<Semaphore>,
    open_calls: Arc<Semaphore>,
    stop: CancellationToken,
}

impl LoadService {
    pub(super) fn new(
        node: Arc<NodeRef>,
        view: NodeView,
        connected: Arc<ConnectedSockets>,
        stop: CancellationToken,
    ) -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / SHARE_OF_FILES;
        let open_calls = usize::try_from(files)
            .unwrap_or(MAX_OPEN_CALLS)
            .min(MAX_OPEN_CALLS);
        let limit = |permits| Arc::new(Semaphore::new(permits));
        Self {
            node,
            view,
            connected,
            runs: limit(MAX_RUNS),
            open_calls: limit(open_calls),
            stop,
        }
    }
}

#[tonic::async_trait]
impl Load for LoadService {
    type RunStream = Pin<Box<dyn Stream<Item = Result<RunResponse, Status>> + Send>>;

    /// Starts a load test against a Kubernetes service, and streams the result of each call until
    /// the requested duration has passed or the agent stops.
    async fn run(&self, request: Request<RunRequest>) -> Result<Response<Self::RunStream>, Status> {
        let request = request.into_inner();
        check_node(&self.node, &request.node)?;
        let settings = Settings::new(&request)?;
        let permit = Arc::clone(&self.runs).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "node {} is already running {MAX_RUNS} load tests",
                self.node
            ))
        })?;

        let lookup = self
            .view
            .service_address(settings.service.clone(), settings.port)
            .await;
        let lookup = lookup.map_err(|error| Status::unavailable(chain(&error)))?;
        let address = lookup.map_err(|error| Status::not_found(error.to_string()))?;
        let target = Target {
            address,
            host: format!("{}.{}", settings.service.name, settings.service.namespace),
            path: settings.path,
            timeout: settings.timeout,
        };

        let mut ticks = interval(settings.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let start = Instant::now();
        let mut run = Run {
            target: Arc::new(target),
            node: self.node.node.to_string(),
            view: self.view.clone(),
            connected: Arc::clone(&self.connected),
            open_calls: Arc::clone(&self.open_calls),
            start,
            end: start + settings.duration,
            ticks,
            calls: JoinSet::new(),
            long_lived: JoinSet::new(),
            clusters: BTreeMap::new(),
            _permit: permit,
        };
        for _ in 0..request.long_lived.min(MAX_LONG_LIVED) {
            run.open_long_lived_connection();
        }

        let responses = stream::unfold(run, |mut run| async move {
            let response = run.next().await?;
            Some((Ok(response), run))
        });
        Ok(Response::new(Box::pin(
            responses.take_until(self.stop.clone().cancelled_owned()),
        )))
    }
}

/// The validated settings of a load test.
#[derive(Debug)]
struct Settings {
    service: NamespacedName,
    port: u16,
    path: Option<PathAndQuery>,
    interval: Duration,
    timeout: Duration,
    duration: Duration,
}

impl Settings {
    /// Validates a load test request. Returns `INVALID_ARGUMENT` for the first invalid field.
    fn new(request: &RunRequest) -> Result<Self, Status> {
        let invalid = |text: String| Status::invalid_argument(text);
        let RunRequest {
            service,
            port,
            http_path,
            rate,
            ..
        } = request;
        let service = service.parse::<NamespacedName>();
        let service =
            service.map_err(|_| invalid(format!("{:?} is not NAMESPACE/NAME", request.service)))?;
        let port =
            u16::try_from(*port).map_err(|_| invalid(format!("{port} is not a valid port")))?;

        let path = if http_path.is_empty() {
            None
        } else {
            Some(parse_http_path(http_path)?)
        };

        if !(1..=MAX_RATE).contains(rate) {
            return Err(invalid(format!(
                "{rate} calls per second: use 1 to {MAX_RATE}"
            )));
        }

        let timeout = Duration::from_millis(request.timeout_millis.into());
        if timeout.is_zero() || timeout > MAX_TIMEOUT {
            return Err(invalid(format!(
                "a timeout of {timeout:?}: use 1 ms to {MAX_TIMEOUT:?}"
            )));
        }

        let duration = Duration::from_secs(request.duration_seconds.into());
        if duration.is_zero() || duration > MAX_DURATION {
            return Err(invalid(format!(
                "a duration of {duration:?}: use 1 s to a day"
            )));
        }

        Ok(Self {
            service,
            port,
            path,
            interval: Duration::from_secs(1) / *rate,
            timeout,
            duration,
        })
    }
}

fn parse_http_path(text: &str) -> Result<PathAndQuery, Status> {
    match text.parse::<PathAndQuery>() {
        Ok(path) if text.starts_with('/') => Ok(path),
        _ => Err(Status::invalid_argument(format!(
            "{text:?} is not an HTTP path that starts with /"
        ))),
    }
}

/// The state of one running load test.
struct Run {
    target: Arc<Target>,
    node: String,
    view: NodeView,
    connected: Arc<ConnectedSockets>,
    open_calls: Arc<Semaphore>,
    start: Instant,
    end: Instant,
    ticks: Interval,
    calls: JoinSet<CallResult>,
    /// One task per long-lived connection. A task ends when its connection breaks.
    long_lived: JoinSet<CallResult>,
    /// Caches the cluster name of each backend IP, so that results can still name the cluster after
    /// a failed backend has been removed.
    clusters: BTreeMap<IpAddr, String>,
    _permit: OwnedSemaphorePermit,
}

impl Run {
    /// Generates load for one reporting interval, and returns the calls that finished and the
    /// long-lived connections that broke in it. Returns `None` once the load test is over.
    async fn next(&mut self) -> Option<RunResponse> {
        if Instant::now() >= self.end && self.calls.is_empty() {
            return None;
        }
        let due = Instant::now() + RESPONSE_INTERVAL;
        let mut finished_calls = Vec::new();
        let mut broken = Vec::new();
        let mut skipped = 0;

        loop {
            let is_over = Instant::now() >= self.end;
            tokio::select! {
                () = sleep_until(due) => break,
                _ = self.ticks.tick(), if !is_over => {
                    if !self.try_start_call() {
                        skipped += 1;
                    }
                }
                Some(call) = self.calls.join_next() => finished_calls.extend(call.ok()),
                Some(connection) = self.long_lived.join_next() => {
                    broken.extend(connection.ok());
                    self.open_long_lived_connection();
                }
            }
        }

        self.find_clusters(&finished_calls).await;
        self.find_clusters(&broken).await;
        Some(RunResponse {
            calls: finished_calls
                .iter()
                .map(|call| self.message(call))
                .collect(),
            skipped,
            node: self.node.clone(),
            broken: broken.iter().map(|call| self.message(call)).collect(),
        })
    }

    /// Spawns a task that keeps a connection to the service open until the connection breaks.
    fn open_long_lived_connection(&mut self) {
        let target = Arc::clone(&self.target);
        let connected = Arc::clone(&self.connected);
        self.long_lived
            .spawn(async move { target.hold(&connected).await });
    }

    /// Starts one call to the service. Returns false if the limit of concurrent calls is reached.
    fn try_start_call(&mut self) -> bool {
        let Ok(permit) = Arc::clone(&self.open_calls).try_acquire_owned() else {
            return false;
        };

        let target = Arc::clone(&self.target);
        let connected = Arc::clone(&self.connected);
        self.calls.spawn(async move {
            let ended = target.call(&connected).await;
            drop(permit);
            ended
        });
        true
    }

    async fn find_clusters(&mut self, calls: &[CallResult]) {
        let backends = calls.iter().filter_map(|call| Some(call.backend?.ip()));
        let addresses: BTreeSet<IpAddr> = backends
            .filter(|address| !self.clusters.contains_key(address))
            .collect();
        if addresses.is_empty() {
            return;
        }

        // Look up which cluster each backend IP belongs to. A failure is ignored, because the
        // lookup is repeated when the load test next reaches these backends.
        let names = self
            .view
            .names(NameQuery {
                addresses,
                ..NameQuery::default()
            })
            .await;
        let clusters = names.unwrap_or_default().addresses.into_iter().filter_map(
            |(address, name)| match name {
                AddressName::Pod { cluster, .. } => Some((address, cluster.to_string())),
                AddressName::Node(node) => Some((address, node.cluster.to_string())),
                AddressName::Service(_) | AddressName::Range(_) | AddressName::Host(_) => None,
            },
        );
        self.clusters.extend(clusters);
    }

    fn message(&self, call: &CallResult) -> load::Call {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let cluster = call
            .backend
            .and_then(|backend| self.clusters.get(&backend.ip()));
        load::Call {
            start_micros: micros(call.start.saturating_duration_since(self.start)),
            duration_micros: u32::try_from(call.duration.as_micros()).unwrap_or(u32::MAX),
            outcome: call.outcome.into(),
            http_status: call.status.into(),
            cluster: cluster.cloned().unwrap_or_default(),
            backend: call.backend.map_or_default(|backend| backend.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_have_limits() {
        let valid = RunRequest {
            service: "shop/cart".to_owned(),
            rate: 200,
            timeout_millis: 1000,
            duration_seconds: 60,
            http_path: "/health?full=1".to_owned(),
            ..RunRequest::default()
        };
        let settings = Settings::new(&valid).unwrap();
        assert_eq!(settings.interval, Duration::from_millis(5));
        assert_eq!(settings.path.unwrap().as_str(), "/health?full=1");
        for (request, expected) in [
            (
                RunRequest {
                    service: "cart".to_owned(),
                    ..valid.clone()
                },
                "NAMESPACE/NAME",
            ),
            (
                RunRequest {
                    port: 65536,
                    ..valid.clone()
                },
                "65536 is not a valid port",
            ),
            (
                RunRequest {
                    http_path: "health".to_owned(),
                    ..valid.clone()
                },
                "starts with /",
            ),
            (
                RunRequest {
                    http_path: "/a b\r\nX: y".to_owned(),
                    ..valid.clone()
                },
                "not an HTTP path",
            ),
            (
                RunRequest {
                    rate: 0,
                    ..valid.clone()
                },
                "use 1 to 1000",
            ),
            (
                RunRequest {
                    rate: 1001,
                    ..valid.clone()
                },
                "use 1 to 1000",
            ),
            (
                RunRequest {
                    timeout_millis: 0,
                    ..valid.clone()
                },
                "timeout",
            ),
            (
                RunRequest {
                    duration_seconds: 86_401,
                    ..valid
                },
                "a day",
            ),
        ] {
            let error = Settings::new(&request).unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        }
    }
}
