//! Forwards the load generation requests of `clusterctl drill` to the agent of a node.

use std::sync::Arc;

use landbridge_api::load::load_client::LoadClient;
use landbridge_api::load::load_server::Load;
use landbridge_api::load::{RunRequest, RunResponse};
use tonic::{Request, Response, Status, Streaming};

use super::AdminContext;
use super::status::collect::reports;

pub(super) struct LoadService(pub(super) Arc<AdminContext>);

#[tonic::async_trait]
impl Load for LoadService {
    // The agent stops generating load when its client closes this stream.
    type RunStream = Streaming<RunResponse>;

    async fn run(&self, request: Request<RunRequest>) -> Result<Response<Self::RunStream>, Status> {
        let mut request = request.into_inner();
        if request.node.is_empty() {
            request.node = self.reporting_node().await?;
        }
        let node = request.node.clone();
        self.0
            .call_agent(&node, async |agent| {
                LoadClient::new(agent).run(request).await
            })
            .await
    }
}

impl LoadService {
    /// Returns the name of the first node whose agent has a status report in the store.
    async fn reporting_node(&self) -> Result<String, Status> {
        // Unreadable reports are ignored here, because the cluster status lists them.
        let reports = reports(&self.0.store, &mut Vec::new()).await?;
        let node = reports.into_keys().next().ok_or_else(|| {
            let cluster = self.0.config.cluster();
            Status::failed_precondition(format!(
                "no agent is running in cluster {cluster}; start one"
            ))
        })?;
        Ok(node.to_string())
    }
}
