//! Injects network faults on this node at the request of the cluster's apiserver.

use std::time::Duration;

use landbridge_agent_mesh::{ClusterPart, Part};
use landbridge_api::faults::fault::Target;
use landbridge_api::faults::faults_server::Faults;
use landbridge_api::faults::{
    Direction, Effect, Fault, InjectRequest, InjectResponse, Links, ListRequest, ListResponse,
    Remote, RemoveRequest, RemoveResponse,
};
use landbridge_bpf_maps as maps;
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{ClusterName, ObjectName};
use tonic::{Request, Response, Status};

use crate::datapath::faults::{FaultClient, FaultError, WantedFault};

/// The gRPC service through which administrators inject faults on this node only. An apiserver
/// calls it on all nodes of its cluster.
pub(super) struct FaultService(pub(super) FaultClient);

#[tonic::async_trait]
impl Faults for FaultService {
    async fn inject(
        &self,
        request: Request<InjectRequest>,
    ) -> Result<Response<InjectResponse>, Status> {
        let request = request.into_inner();
        let fault = parse_fault(request.checked().map_err(Status::invalid_argument)?)?;
        let lease = Duration::from_millis(request.lease_millis.into());
        self.0
            .inject(fault, (!request.dry_run).then_some(lease))
            .await
            .map_err(|error| status(&error))?;
        Ok(Response::new(InjectResponse::default()))
    }

    async fn remove(
        &self,
        request: Request<RemoveRequest>,
    ) -> Result<Response<RemoveResponse>, Status> {
        let removed = self
            .0
            .remove(request.into_inner().id)
            .await
            .map_err(|error| status(&error))?;
        Ok(Response::new(RemoveResponse { removed }))
    }

    async fn list(&self, _: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let faults = self.0.list().await.map_err(|error| status(&error))?;
        Ok(Response::new(ListResponse { faults }))
    }
}

fn status(error: &FaultError) -> Status {
    let text = chain(error);
    match error {
        FaultError::NotRunning | FaultError::Delay(_) => Status::failed_precondition(text),
        FaultError::Unknown(_) => Status::not_found(text),
        FaultError::TooMany => Status::resource_exhausted(text),
        FaultError::Datapath(_) | FaultError::Interface(_) | FaultError::Sysctl(_) => {
            Status::internal(text)
        }
    }
}

/// Converts a validated fault from the API to the datapath's representation.
fn parse_fault(fault: &Fault) -> Result<WantedFault, Status> {
    let part = match &fault.target {
        Some(Target::Remote(remote)) => remote_part(remote)?,
        Some(Target::Links(links)) => links_part(links)?,
        Some(Target::StoreLeader(_)) | None => {
            return Err(Status::invalid_argument(
                "only apiservers inject faults into the store",
            ));
        }
    };
    let effect = fault.effect.unwrap_or(Effect::CUT);

    let refuse = if effect.refuse {
        maps::Fault::REFUSE
    } else {
        0
    };
    let flags = match effect.direction() {
        Direction::Both => maps::Fault::TO | maps::Fault::FROM,
        Direction::To => maps::Fault::TO,
        Direction::From => maps::Fault::FROM,
    };

    Ok(WantedFault {
        part,
        loss: effect.loss,
        delay_millis: effect.delay_millis,
        flags: flags | refuse,
        request: fault.clone(),
    })
}

fn links_part(links: &Links) -> Result<ClusterPart, Status> {
    let part = match links.border_node.as_str() {
        "" => Part::DirectLinks,
        node => Part::BorderLinks(ObjectName::new(node).map_err(invalid_name)?),
    };
    let cluster = ClusterName::new(&links.cluster).map_err(invalid_name)?;
    Ok(ClusterPart { cluster, part })
}

fn invalid_name(error: impl std::error::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

fn remote_part(remote: &Remote) -> Result<ClusterPart, Status> {
    let Remote {
        cluster,
        node,
        service,
    } = remote;
    let cluster = ClusterName::new(cluster).map_err(invalid_name)?;
    let part = match (node.as_str(), service.as_str()) {
        ("", "") => Part::AllNodes,
        ("", service) => Part::Service(service.parse().map_err(|_| {
            Status::invalid_argument(format!("{service:?} is not a service; use NAMESPACE/NAME"))
        })?),
        (node, _) => Part::Node(ObjectName::new(node).map_err(invalid_name)?),
    };
    Ok(ClusterPart { cluster, part })
}
