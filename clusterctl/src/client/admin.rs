//! Connects to the admin API of a cluster.
//!
//! ```text
//! clusterctl ─┬─ Unix socket ───────────────────────────────────┬─► apiserver
//!             └─ Kubernetes API, port-forward ─► TLS, token ────┘
//! ```
//!
//! Other machines cannot reach the admin API directly, and Kubernetes decides who may use it.

mod port_forward;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use hyper_util::rt::TokioIo;
use landbridge_api::admin::admin_client::AdminClient;
use landbridge_api::trace::trace_client::TraceClient;
use landbridge_flows::{FlowServer, OWN_NODES_ONLY, reason};
use landbridge_output::escaped_lines;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status, TimeoutExpired};
use tower::service_fn;

use self::port_forward::ApiserverPod;
use crate::client::contexts::{Access, ClusterContext};
use crate::client::kubernetes::client;

/// The timeout for one admin API call. It also suffices for calls in which the apiserver has to
/// wait for a peer cluster.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for each call of a command that changes a cluster and has no rollback. A change takes
/// several writes to the store, and a timeout cancels it between two of them. So this has to cover
/// a slow disk and a leader election.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to the admin API of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) context: ClusterContext,
    pub(crate) api: AdminClient<Channel>,
    /// The gRPC channel of the admin API client, which clients of the apiserver's other services
    /// can share.
    pub(crate) channel: Channel,
}

impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.context.name)
    }
}

impl Cluster {
    pub(crate) async fn open(context: ClusterContext) -> anyhow::Result<Self> {
        Self::open_with_timeout(context, CALL_TIMEOUT).await
    }

    /// Opens a connection whose calls may take [`CHANGE_TIMEOUT`]. It is not suitable for polling.
    pub(crate) async fn open_for_change(context: ClusterContext) -> anyhow::Result<Self> {
        Self::open_with_timeout(context, CHANGE_TIMEOUT).await
    }

    async fn open_with_timeout(
        context: ClusterContext,
        call_timeout: Duration,
    ) -> anyhow::Result<Self> {
        if let Access::Invalid(reason) = &context.access {
            bail!("{reason}");
        }

        let connected = match Target::find(&context.access).await {
            Ok(target) => target.channel(call_timeout).await,
            Err(error) => Err(error),
        };
        let channel = connected.with_context(|| {
            format!(
                "cluster {} does not respond at {}",
                context.name, context.access
            )
        })?;

        // Lift the gRPC message size limit, because status responses can be arbitrarily large.
        let api = AdminClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(Self {
            context,
            api,
            channel,
        })
    }

    /// Returns a client for the connection tracing API.
    pub(crate) fn trace(&self) -> TraceClient<Channel> {
        TraceClient::new(self.channel.clone())
    }

    /// Returns the cluster's flow relay, the service that merges the network flows of all nodes.
    pub(crate) fn flow_server(&self) -> FlowServer {
        let channel = Ok(self.channel.clone());
        FlowServer {
            name: self.context.name.clone(),
            is_relay: true,
            channel,
            check: None,
        }
    }

    /// Converts a gRPC status into an error message that names the cluster.
    pub(crate) fn error(&self, status: &Status) -> anyhow::Error {
        if status.code() == Code::Unimplemented {
            return anyhow!(
                "cluster {self}: its apiserver does not know this command yet; upgrade it"
            );
        }

        if is_timeout(status) {
            return anyhow!(
                "cluster {self} did not respond in time; check `clusterctl status {self}` before you \
                 run the command again, because a change may be incomplete"
            );
        }

        let message = escaped_lines(&reason(status));
        if message.starts_with(&format!("cluster {self} ")) {
            return anyhow!(message);
        }
        anyhow!("cluster {self}: {message}")
    }
}

/// Returns whether the timeout of the gRPC channel has ended a call. Tonic reports that with the code
/// `Cancelled`, which has other causes too.
fn is_timeout(status: &Status) -> bool {
    status.code() == Code::Cancelled && status.message() == TimeoutExpired(()).to_string()
}

/// Waits up to `timeout` for a cluster's response.
pub(crate) async fn in_time<T>(
    cluster: &str,
    timeout: Duration,
    answer: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::time::timeout(timeout, answer)
        .await
        .unwrap_or_else(|_| {
            bail!(
                "cluster {cluster} did not respond within {}; check its apiserver",
                humantime::format_duration(timeout)
            )
        })
}

/// Returns the request metadata for querying `relays` flow relays. If there are several, each relay
/// is asked to report only the nodes of its own cluster.
pub(crate) fn relay_metadata(relays: usize) -> MetadataMap {
    let mut metadata = MetadataMap::new();
    if relays > 1 {
        metadata.insert(OWN_NODES_ONLY, MetadataValue::from_static("true"));
    }
    metadata
}

/// Returns the gRPC endpoint settings. The URL is a placeholder that the connectors ignore.
fn endpoint(call_timeout: Duration) -> Endpoint {
    let endpoint = Endpoint::from_static("http://admin.landbridge.io")
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(call_timeout);

    // Put the user's name in the user agent, which the apiserver records in its change log.
    let user = std::env::var("SUDO_USER")
        .or_else(|_| std::env::var("USER"))
        .unwrap_or_default();
    let user_agent = format!(
        "clusterctl/{} ({})",
        env!("CARGO_PKG_VERSION"),
        user.escape_default()
    );
    endpoint.clone().user_agent(user_agent).unwrap_or(endpoint)
}

/// The Unix socket or the pod that serves a cluster's admin API.
#[derive(Clone)]
pub(crate) enum Target {
    Socket(PathBuf),
    Pod(Box<ApiserverPod>),
}

/// A connection to an admin API.
pub(crate) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

impl Target {
    /// Locates the socket or the pod that serves the admin API.
    ///
    /// # Errors
    /// If the cluster has no running apiserver.
    pub(crate) async fn find(access: &Access) -> anyhow::Result<Self> {
        match access {
            Access::Socket(path) => Ok(Self::Socket(path.clone())),
            Access::Invalid(reason) => bail!("{reason}"),
            Access::Kubernetes {
                kubeconfig,
                context,
            } => {
                let client = client(kubeconfig.as_ref().clone(), context).await?;
                Ok(Self::Pod(Box::new(ApiserverPod::find(client).await?)))
            }
        }
    }

    pub(crate) async fn connect(&self) -> io::Result<Box<dyn Connection>> {
        match self {
            Self::Socket(path) => Ok(Box::new(UnixStream::connect(path).await?)),
            Self::Pod(pod) => pod
                .connect()
                .await
                .map_err(|error| io::Error::other(format!("{error:#}"))),
        }
    }

    async fn channel(self, call_timeout: Duration) -> anyhow::Result<Channel> {
        let advice = match self {
            Self::Socket(_) => "; check that its landbridge-apiserver is running",
            Self::Pod(_) => "",
        };
        let connector = service_fn(move |_: Uri| {
            let target = self.clone();
            async move { target.connect().await.map(TokioIo::new) }
        });
        let connected = endpoint(call_timeout)
            .connect_with_connector(connector)
            .await;
        connected.map_err(|error| anyhow!("{}{advice}", anyhow::Error::from(error).root_cause()))
    }
}

#[cfg(test)]
mod tests {
    use landbridge_api::admin::RemovePeerRequest;
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn a_call_that_times_out_says_what_to_do() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("admin.sock");
        let _silent_server = UnixListener::bind(&socket).unwrap();
        let context = ClusterContext {
            name: "a".to_owned(),
            access: Access::Socket(socket),
        };
        let mut cluster = Cluster::open_for_change(context).await.unwrap();

        tokio::time::pause();
        let response = cluster.api.remove_peer(RemovePeerRequest::default()).await;

        let message = cluster.error(&response.unwrap_err()).to_string();
        assert!(message.contains("run the command again"), "{message}");
    }
}
