//! Forwards admin API calls to the agents of this cluster.

use std::time::Duration;

use landbridge_kvstore_schema::ObjectName;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::AdminContext;

/// Timeout for a call to an agent. It is short because agents answer from memory.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

impl AdminContext {
    /// Calls the agent of a node. If the agent does not respond, the error tells the user what to check.
    pub(super) async fn call_agent<T>(
        &self,
        node: &str,
        call: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<Response<T>, Status> {
        let name =
            ObjectName::new(node).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let channel = self.agents.channel(&name);
        let channel = channel.map_err(|error| Status::not_found(error.to_string()))?;

        let call_result = timeout(AGENT_TIMEOUT, call(channel)).await;
        let no_response = |reason: String| {
            Status::unavailable(format!(
                "the agent of node {node} does not respond at port 4244{reason}; check that it runs"
            ))
        };
        match call_result {
            Err(_) => Err(no_response(format!(
                " within {} s",
                AGENT_TIMEOUT.as_secs()
            ))),
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                let advice = "does not know this command yet; upgrade it";
                Err(Status::unimplemented(format!(
                    "the agent of node {node} {advice}"
                )))
            }
            Ok(Err(status)) if matches!(status.code(), Code::Unavailable | Code::Unknown) => {
                Err(no_response(format!(" ({})", status.message())))
            }
            Ok(outcome) => outcome,
        }
    }
}
