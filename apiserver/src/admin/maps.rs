//! Forwards each `clusterctl bpf` request to the agent of the requested node.

use std::sync::Arc;

use landbridge_api::maps::maps_client::MapsClient;
use landbridge_api::maps::maps_server::Maps;
use landbridge_api::maps::{ListRequest, ListResponse};
use tonic::{Request, Response, Status};

use super::AdminContext;
use super::error::AdminError;
use super::trace::find;

/// Size limit for an agent's response, large enough for the longest listing of BPF map entries.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(super) struct MapService(pub(super) Arc<AdminContext>);

#[tonic::async_trait]
impl Maps for MapService {
    /// Lists BPF map entries on the requested node, which defaults to the requested pod's node.
    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let mut request = request.into_inner();
        if request.node.is_empty() {
            request.node = self.node_of_pod(&request.pod)?;
        }

        let node = request.node.clone();
        let list = async |agent| {
            let mut agent = MapsClient::new(agent).max_decoding_message_size(MAX_RESPONSE_BYTES);
            agent.list(request).await
        };
        self.0.call_agent(&node, list).await
    }
}

impl MapService {
    /// Returns the node whose BPF maps have entries for a pod. Fails if the pod does not exist, is
    /// not scheduled, or uses the host network.
    fn node_of_pod(&self, pod_name: &str) -> Result<String, Status> {
        let objects = self.0.objects.borrow().clone();
        let objects = objects.ok_or(AdminError::Starting)?;
        let pod = find(&objects, pod_name).pod.ok_or_else(|| {
            let cluster = self.0.config.cluster();
            Status::not_found(format!("cluster {cluster} has no pod {pod_name:?}"))
        })?;

        if pod.node.is_empty() || pod.host_network {
            let reason = if pod.host_network {
                "uses the network of its node"
            } else {
                "has no node yet"
            };
            return Err(Status::failed_precondition(format!(
                "pod {pod_name} {reason}, so no BPF map has entries for it"
            )));
        }
        Ok(pod.node)
    }
}
