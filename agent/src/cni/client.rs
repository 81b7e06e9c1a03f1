//! Makes the CNI plugin's gRPC calls to the agent.

use std::time::{Duration, Instant};

use landbridge_api::node;
use landbridge_api::node::node_client::NodeClient;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code as GrpcCode, Request, Status};

use super::answer::{Answer, CniError, Code};
use super::invocation::NetworkConfig;
use crate::datapath::endpoints::record::Attachment;
use crate::datapath::state_dir::socket_lock;

/// The timeout for calls in which the agent waits for data from the store. The container runtime's
/// own timeout is several minutes.
pub(super) const STORE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for calls that the agent can answer without waiting for the store.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// How long the CNI STATUS command waits for an agent that is restarting. The kubelet tolerates 30
/// s without a response (`maxWaitForContainerRuntime`).
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);
const RESTART_INTERVAL: Duration = Duration::from_millis(200);

/// Connects to the agent.
///
/// # Errors
/// [`Code::TryAgainLater`] if the agent is not running.
pub(super) async fn connect(config: &NetworkConfig) -> Result<NodeClient<Channel>, CniError> {
    let socket = config.agent_socket.display();
    let endpoint = Endpoint::from_shared(format!("unix://{socket}"));
    let endpoint = endpoint.map_err(|error| {
        CniError::new(
            Code::InvalidConfig,
            format!("agentSocket {socket} is not a valid path"),
        )
        .with_source(&error)
    })?;
    let channel = endpoint
        .connect_timeout(TIMEOUT)
        .connect()
        .await
        .map_err(|error| {
            CniError::new(
                Code::TryAgainLater,
                format!(
                    "cannot connect to the agent at {socket}: check that landbridge-agent runs"
                ),
            )
            .with_source(&error)
        })?;
    Ok(NodeClient::new(channel))
}

/// Executes STATUS: checks whether ADD would work.
///
/// It waits for an agent that is being restarted, so that its node stays Ready.
pub(super) async fn status(config: &NetworkConfig) -> Result<Answer, CniError> {
    let had_agent = socket_lock(&config.agent_socket).exists();
    let deadline = Instant::now() + RESTART_TIMEOUT;
    loop {
        let status = current_status(config).await;
        if status.is_ok() || !had_agent || Instant::now() >= deadline {
            return status;
        }
        sleep(RESTART_INTERVAL).await;
    }
}

async fn current_status(config: &NetworkConfig) -> Result<Answer, CniError> {
    let unavailable = |details: String| {
        CniError::new(Code::NotAvailable, "the agent is not ready").with_details(details)
    };
    let mut agent = connect(config)
        .await
        .map_err(|error| unavailable(error.to_string()))?;
    let status = agent
        .get_status(request(node::GetStatusRequest {}, TIMEOUT))
        .await;
    status.map_err(|status| unavailable(status.message().to_owned()))?;
    Ok(Answer::Done)
}

/// Creates a request with a deadline.
pub(super) fn request<T>(message: T, deadline: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline);
    request
}

/// Converts the gRPC status of a failed call to a CNI error.
pub(super) fn refused(action: &str, status: &Status) -> CniError {
    let code = match status.code() {
        GrpcCode::Unavailable
        | GrpcCode::DeadlineExceeded
        | GrpcCode::Cancelled
        | GrpcCode::ResourceExhausted => Code::TryAgainLater,
        GrpcCode::AlreadyExists => Code::Exists,
        _ => Code::Refused,
    };
    CniError::new(code, format!("the agent cannot {action}")).with_details(status.message())
}

/// Converts a CNI attachment (a container ID and an interface name) to its gRPC message.
pub(super) fn message(attachment: &Attachment) -> node::Attachment {
    node::Attachment {
        container_id: attachment.container_id.clone(),
        interface: attachment.interface.clone(),
    }
}
