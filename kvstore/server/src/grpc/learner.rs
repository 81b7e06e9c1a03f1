//! Limits what a learner serves, as in etcd.
//!
//! A learner serves its status, snapshots and serializable ranges. Everything else is refused before it is
//! parsed, including gRPC's health check, which is not part of etcd's API.

use tonic::codegen::http::HeaderMap;
use tonic::{Request, Status};

use super::proto::etcdserverpb::RangeRequest;
use super::service::{Service, is_since_3_6};
use super::status;

/// Whether a learner (a non-voting member) serves a given gRPC method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LearnerSupport {
    Always,
    /// A learner serves the method only for serializable requests.
    IfSerializable,
    Never,
}

impl LearnerSupport {
    fn of(path: &str) -> Self {
        let (service, method) = path
            .trim_start_matches('/')
            .split_once('/')
            .unwrap_or_default();
        match (service, method) {
            ("etcdserverpb.Maintenance", "Status" | "Snapshot") => Self::Always,
            ("etcdserverpb.KV", "Range") => Self::IfSerializable,
            // etcd has no gRPC reflection. A learner can serve it because it does not depend on
            // member state.
            (service, _) if service.starts_with("grpc.reflection.") => Self::Always,
            _ => Self::Never,
        }
    }
}

impl Service {
    /// Checks that this member serves the method at `path`.
    ///
    /// # Errors
    /// Returns etcd's learner error if this member is a learner and learners do not serve the
    /// method.
    pub(super) fn check_learner(&self, path: &str, headers: &HeaderMap) -> Result<(), Status> {
        if self.engine().is_learner() && LearnerSupport::of(path) == LearnerSupport::Never {
            return Err(status::not_for_learners(is_since_3_6(headers)));
        }
        Ok(())
    }

    /// Checks that this member is allowed to serve a range request.
    ///
    /// # Errors
    /// Returns etcd's learner error if this member is a learner and the range is not serializable.
    pub(super) fn check_learner_range(
        &self,
        request: &Request<RangeRequest>,
    ) -> Result<(), Status> {
        if self.engine().is_learner() && !request.get_ref().serializable {
            return Err(status::not_for_learners(is_since_3_6(
                request.metadata().as_ref(),
            )));
        }
        Ok(())
    }
}
