//! Forwards each `clusterctl bgp` request to the agent of the requested node.

use std::sync::Arc;

use landbridge_api::bgp::bgp_client::BgpClient;
use landbridge_api::bgp::bgp_server::Bgp;
use landbridge_api::bgp::{ListRoutesRequest, ListRoutesResponse};
use tonic::{Request, Response, Status};

use super::AdminContext;

/// Size limit for an agent's response, which is enough for about half a million routes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(super) struct BgpService(pub(super) Arc<AdminContext>);

#[tonic::async_trait]
impl Bgp for BgpService {
    async fn list_routes(
        &self,
        request: Request<ListRoutesRequest>,
    ) -> Result<Response<ListRoutesResponse>, Status> {
        let request = request.into_inner();
        let node = request.node.clone();

        let list = async |agent| {
            let mut agent = BgpClient::new(agent).max_decoding_message_size(MAX_RESPONSE_BYTES);
            agent.list_routes(request).await
        };
        self.0.call_agent(&node, list).await
    }
}
