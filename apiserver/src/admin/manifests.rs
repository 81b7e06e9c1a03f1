//! Annotates an object of the cluster's manifest files for `clusterctl services publish`.

use std::sync::Arc;

use landbridge_api::manifests::manifests_server::Manifests;
use landbridge_api::manifests::{AnnotateRequest, AnnotateResponse};
use landbridge_daemon::chain;
use landbridge_objects::ObjectId;
use landbridge_objects::source::{AnnotatedFile, AnnotationError, annotate};
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

use super::AdminContext;
use crate::cluster::ObjectSource;

pub(super) struct ManifestService(pub(super) Arc<AdminContext>);

#[tonic::async_trait]
impl Manifests for ManifestService {
    /// Finds the manifest file that defines an object, and returns the file's text before and after
    /// the requested annotation is set on the object. Fails if the cluster reads its objects from
    /// Kubernetes instead of files.
    async fn annotate(
        &self,
        request: Request<AnnotateRequest>,
    ) -> Result<Response<AnnotateResponse>, Status> {
        let AnnotateRequest {
            kind,
            namespace,
            name,
            annotation,
            value,
        } = request.into_inner();
        let ObjectSource::Manifests(dir) = self.0.config.source.clone() else {
            return Err(Status::failed_precondition(
                "this cluster has no manifests; use kubectl annotate",
            ));
        };

        let id = ObjectId::new(&kind, Some(&namespace), &name);
        let result = spawn_blocking(move || annotate(&dir, &id, &annotation, &value)).await;
        let result = result.map_err(|error| Status::internal(chain(&error)))?;
        let AnnotatedFile {
            path,
            line,
            before,
            after,
        } = result.map_err(|error| match error {
            AnnotationError::Missing { .. } => Status::not_found(error.to_string()),
            _ => Status::failed_precondition(chain(&error)),
        })?;

        Ok(Response::new(AnnotateResponse {
            file: path.display().to_string(),
            line: u32::try_from(line).unwrap_or(u32::MAX),
            before,
            after,
        }))
    }
}
