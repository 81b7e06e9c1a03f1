//! Serves the node's complete report to the apiserver.

use landbridge_api::reports::reports_server::Reports;
use landbridge_api::reports::{GetRequest, GetResponse};
use landbridge_daemon::latest;
use landbridge_kvstore_schema::{LandbridgeRecord as _, NodeReport};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

pub(super) struct ReportService(pub(super) watch::Receiver<Option<NodeReport>>);

#[tonic::async_trait]
impl Reports for ReportService {
    async fn get(&self, _: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let mut report = latest(&self.0)
            .ok_or_else(|| Status::unavailable("the agent cannot read the state of its node"))?;
        report.limit_paths();
        report.limit_services();

        Ok(Response::new(GetResponse {
            report: report.encode(),
        }))
    }
}
