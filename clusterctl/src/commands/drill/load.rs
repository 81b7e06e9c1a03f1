//! Reads the calls that an agent makes for a drill.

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

/// Responses that wait for this program. When the queue is full, the agent waits.
const QUEUE_LEN: usize = 256;
/// Longest time without a response. The agent sends ten a second, also without calls.
const SILENCE: Duration = Duration::from_secs(5);

/// A running load. It ends when this is dropped.
pub(super) struct Load {
    responses: mpsc::Receiver<Result<RunResponse, Status>>,
    reader: JoinHandle<()>,
    cluster: Cluster,
    /// Start of the drill, which is that of the load.
    pub(super) start: Instant,
    /// The node that calls.
    pub(super) node: String,
    names: BTreeSet<Arc<str>>,
    /// The node with the fault, as `CLUSTER/NODE`, and its addresses.
    target_node: Option<(String, Vec<IpPrefix>)>,
    pub(super) calls: Vec<Call>,
    /// Long-lived connections that have broken.
    pub(super) broken: Vec<Call>,
    /// Calls that the agent left out, because too many were open.
    pub(super) skipped: u32,
}

impl Load {
    /// Starts the load, and waits for the first response.
    pub(super) async fn start(
        cluster: &Cluster,
        request: RunRequest,
        target_node: Option<(String, Vec<IpPrefix>)>,
    ) -> anyhow::Result<Self> {
        let mut client = LoadClient::new(cluster.channel.clone());
        let responses = client
            .run(request)
            .await
            .map_err(|status| cluster.error(&status))?;
        let start = Instant::now();
        let mut stream = responses.into_inner();
        let (sender, responses) = mpsc::channel(QUEUE_LEN);
        // A task of its own, so that the load goes on while this program waits for other clusters.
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

    /// Waits for more calls. Returns the number of the new ones.
    ///
    /// # Errors
    /// If the load has ended.
    pub(super) async fn read(&mut self) -> anyhow::Result<usize> {
        let response = match timeout(SILENCE, self.responses.recv()).await {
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
        let has = |ranges: &[IpPrefix]| {
            backend.is_some_and(|backend| ranges.iter().any(|range| range.contains(backend.ip())))
        };
        let node = self
            .target_node
            .as_ref()
            .filter(|(_, ranges)| has(ranges))
            .map(|(node, _)| node.clone());
        Call {
            start: Duration::from_micros(call.start_micros),
            duration: Duration::from_micros(call.duration_micros.into()),
            error,
            cluster: self.name(call.cluster),
            node: self.name(node.unwrap_or_default()),
        }
    }

    /// Returns the same text for all calls with it.
    fn name(&mut self, name: String) -> Arc<str> {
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
