//! The standard gRPC health service, which `hubble status` calls before any other service.

use std::pin::Pin;

use futures_util::stream::{self, Stream, StreamExt};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

/// The service names that gRPC health checks may ask for. The empty name means the whole server.
const SERVICES: [&str; 2] = ["", "hubble.server.Observer"];

pub(super) struct HealthService {
    pub(super) stop: CancellationToken,
}

fn check(request: &HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
    if SERVICES.contains(&request.service.as_str()) {
        return Ok(HealthCheckResponse {
            status: ServingStatus::Serving.into(),
        });
    }
    Err(Status::not_found(format!(
        "there is no service {:?}, use {:?}",
        request.service, SERVICES[1]
    )))
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        check(request.get_ref()).map(Response::new)
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        // The health status never changes, so send it once and keep the stream open until shutdown.
        let status = check(request.get_ref())?;
        let watch = stream::iter([Ok(status)]).chain(stream::pending());
        Ok(Response::new(Box::pin(
            watch.take_until(self.stop.clone().cancelled_owned()),
        )))
    }
}
