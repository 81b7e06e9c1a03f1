//! Aggregates the connections between workloads over all nodes.

use futures_util::stream::StreamExt;
use landbridge_api::traffic::traffic_server::Traffic;
use landbridge_api::traffic::{WatchRequest, WatchResponse};
use landbridge_flows::merged_traffic;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::access::Access;
use super::observer::{RelayService, Responses};

#[tonic::async_trait]
impl Traffic for RelayService {
    type WatchStream = Responses<WatchResponse>;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (client, servers) = self.servers(&request)?;
        let permits = self.limits.admit(&client, servers().len())?;

        let traffic = merged_traffic(servers, request.into_inner(), MetadataMap::new());
        let traffic = traffic.map(move |response| {
            // The stream owns the concurrency permits, so that they are held until it is dropped.
            let _until_the_end = &permits;
            response
        });
        let traffic = traffic.take_until(Access::revoked(self.access.readers(), client));
        Ok(Response::new(Box::pin(
            traffic.take_until(self.stop.clone().cancelled_owned()),
        )))
    }
}
