//! Reads the results of the test calls that an agent makes to a service during a failure drill.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use landbridge_api::load::load_client::LoadClient;
use landbridge_api::load::{self, Outcome, RunRequest, RunResponse};
use landbridge_kvstore_schema::IpPrefix;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::measure::{Call, Cause};
use crate::client::admin::Cluster;

/// The maximum number of queued responses from the agent's load generator. A full queue applies
/// backpressure to the agent.
const QUEUE_LEN: usize = 256;
/// The timeout for the next response. The agent sends ten responses a second, even without calls.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The node that the injected fault targets.
#[derive(Clone)]
pub(super) struct TargetNode {
    /// The node's name in the form `CLUSTER/NODE`.
    pub(super) name: String,
    /// The node's pod CIDR and node IP, which identify the backends on the node.
    pub(super) ranges: Vec<IpPrefix>,
}

/// A load generator that runs in an agent. Dropping this handle stops the load.
pub(super) struct Load {
    responses: mpsc::Receiver<Result<RunResponse, Status>>,
    reader: JoinHandle<()>,
    cluster: Cluster,
    /// The time at which the load started, which is also the start of the drill.
    pub(super) start: Instant,
    /// The name of the node that runs the load generator.
    pub(super) node: String,
    names: BTreeSet<Arc<str>>,
    target_node: Option<TargetNode>,
    pub(super) calls: Vec<Call>,
    /// The load generator's long-lived test connections that have broken so far.
    pub(super) broken: Vec<Call>,
    /// The number of calls that the agent skipped because too many calls were in flight.
    pub(super) skipped: u32,
}

impl Load {
    /// Starts the load generator in an agent, and waits for the agent's first response.
    pub(super) async fn start(
        cluster: &Cluster,
        request: RunRequest,
        target_node: Option<TargetNode>,
    ) -> anyhow::Result<Self> {
        let mut client = LoadClient::new(cluster.channel.clone());
        let responses = client
            .run(request)
            .await
            .map_err(|status| cluster.error(&status))?;
        let start = Instant::now();

        let mut stream = responses.into_inner();
        let (sender, responses) = mpsc::channel(QUEUE_LEN);
        // Read the response stream in a separate task, so that the load generator is not blocked
        // while the drill waits for API calls to other clusters.
        let reader = tokio::spawn(async move {
            while let Some(response) = stream.message().await.transpose() {
                let has_failed = response.is_err();
                if sender.send(response).await.is_err() || has_failed {
                    return;
                }
            }
        });

        let mut load = Self {
            responses,
            reader,
            cluster: cluster.clone(),
            start,
            node: String::new(),
            names: BTreeSet::new(),
            target_node,
            calls: Vec::new(),
            broken: Vec::new(),
            skipped: 0,
        };
        load.read().await?;
        Ok(load)
    }

    /// Receives the next batch of test call results from the agent, and returns the number of
    /// calls.
    ///
    /// # Errors
    /// If the load generator has stopped or does not respond.
    pub(super) async fn read(&mut self) -> anyhow::Result<usize> {
        let response = match timeout(RESPONSE_TIMEOUT, self.responses.recv()).await {
            Ok(Some(Ok(response))) => response,
            Ok(Some(Err(status))) => {
                return Err(self.cluster.error(&status).context("the load has ended"));
            }
            Ok(None) => anyhow::bail!("the load has ended before the drill"),
            Err(_) => anyhow::bail!(
                "the connection to the load in cluster {} is lost",
                self.cluster
            ),
        };

        let count = response.calls.len();
        self.skipped += response.skipped;
        self.node = response.node;
        for call in response.calls {
            let call = self.call(call);
            self.calls.push(call);
        }
        for connection in response.broken {
            let connection = self.call(connection);
            self.broken.push(connection);
        }
        Ok(count)
    }

    /// Converts a test call from its API representation, and records whether its backend is on the
    /// node that the fault targets.
    fn call(&mut self, call: load::Call) -> Call {
        let error = match call.outcome() {
            Outcome::Success => None,
            Outcome::Timeout => Some(Cause::Timeout),
            Outcome::Refused => Some(Cause::Refused),
            Outcome::Reset => Some(Cause::Reset),
            Outcome::Unreachable => Some(Cause::Unreachable),
            Outcome::HttpError => Some(Cause::HttpError),
            Outcome::Other => Some(Cause::Other),
        };

        let backend = call.backend.parse::<SocketAddr>().ok();
        let contains_backend = |ranges: &[IpPrefix]| {
            backend.is_some_and(|backend| ranges.iter().any(|range| range.contains(backend.ip())))
        };
        let node = self
            .target_node
            .as_ref()
            .filter(|node| contains_backend(&node.ranges))
            .map(|node| node.name.clone());

        Call {
            start: Duration::from_micros(call.start_micros),
            duration: Duration::from_micros(call.duration_micros.into()),
            error,
            cluster: self.intern(call.cluster),
            node: self.intern(node.unwrap_or_default()),
        }
    }

    /// Interns a cluster or node name, so that all calls share one copy of it.
    fn intern(&mut self, name: String) -> Arc<str> {
        if let Some(known) = self.names.get(name.as_str()) {
            return Arc::clone(known);
        }
        let name: Arc<str> = name.into();
        self.names.insert(Arc::clone(&name));
        name
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.reader.abort();
    }
}
