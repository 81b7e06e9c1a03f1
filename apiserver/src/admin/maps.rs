//! Passes the calls of `clusterctl bpf` to the agents of their nodes.

use std::sync::Arc;

use landbridge_api::maps::maps_client::MapsClient;
use landbridge_api::maps::maps_server::Maps;
use landbridge_api::maps::{ListRequest, ListResponse};
use tonic::{Request, Response, Status};

use super::AdminContext;
use super::error::AdminError;
use super::trace::find;

/// Response size limit, large enough for the maximum number of map entries.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(super) struct MapService(pub(super) Arc<AdminContext>);

#[tonic::async_trait]
impl Maps for MapService {
    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let mut request = request.into_inner();
        if request.node.is_empty() {
            let objects = self
                .0
                .objects
                .borrow()
                .clone()
                .ok_or(AdminError::Starting)?;
            let pod = find(&objects, &request.pod).pod.ok_or_else(|| {
                Status::not_found(format!(
                    "cluster {} has no pod {:?}",
                    self.0.config.cluster(),
                    request.pod
                ))
            })?;
            if pod.node.is_empty() || pod.host_network {
                let reason = if pod.host_network {
                    "uses the network of its node"
                } else {
                    "has no node yet"
                };
                return Err(Status::failed_precondition(format!(
                    "pod {} {reason}, so that no map has entries for it",
                    request.pod
                )));
            }
            request.node = pod.node;
        }

        let node = request.node.clone();
        let list = async |agent| {
            let mut agent = MapsClient::new(agent).max_decoding_message_size(MAX_RESPONSE_BYTES);
            agent.list(request).await
        };
        self.0.call_agent(&node, list).await
    }
}
