//! Checks policies for `clusterctl policy`.

mod preview;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use landbridge_api::policies::policies_server::Policies;
use landbridge_api::policies::{File, LintRequest, LintResponse, PreviewRequest, PreviewResponse};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, Identity, IpPrefix, Keyspace, Kind, Origin, Peer, RecordName,
};
use landbridge_objects::policy_lint::{Facts, Workload, Workloads, lint_manifests};
use landbridge_objects::source::{PolicyManifest, PolicyManifests, connect_kubernetes};
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

use super::AdminContext;
use super::error::AdminError;
use crate::cluster::ObjectSource;

/// Request size limit. Larger sets of policy files can be checked in several requests.
pub(super) const MAX_REQUEST_BYTES: usize = 64 << 20;

pub(super) struct PolicyService(pub(super) Arc<AdminContext>);

#[tonic::async_trait]
impl Policies for PolicyService {
    /// Lints the policy files of the request, or the cluster's policies if there are no files,
    /// against the workloads of this cluster and its peers.
    async fn lint(&self, request: Request<LintRequest>) -> Result<Response<LintResponse>, Status> {
        let context = &self.0;
        let objects = context
            .objects
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        let cluster = context.config.cluster().clone();
        let filter = context.config.identity_labels.clone();
        let (remote_workloads, mut pod_cidrs) = context.workloads_of_peers().await?;
        pod_cidrs.extend(&context.config.cidrs.pods);
        let files = request.into_inner().files;
        let cluster_policies = context.policy_manifests().await;

        let checked = spawn_blocking(move || {
            let (manifests, others) = select(&files, cluster_policies)?;
            let mut workloads = remote_workloads;
            workloads.add_own(&objects, &cluster, &filter);
            let facts = Facts {
                cluster: &cluster,
                identity_labels: &filter,
                workloads,
                pod_cidrs,
            };
            Ok(lint_manifests(&manifests, &others, &facts))
        });
        let checked: Result<LintResponse, String> = checked
            .await
            .map_err(|error| Status::internal(chain(&error)))?;
        checked.map(Response::new).map_err(Status::unavailable)
    }

    async fn preview(
        &self,
        request: Request<PreviewRequest>,
    ) -> Result<Response<PreviewResponse>, Status> {
        self.0
            .preview(request.into_inner())
            .await
            .map(Response::new)
    }
}

/// Returns the policies to lint, and the cluster's remaining policies as context. Lints the
/// policies in `files`, or all of the cluster's policies if `files` is empty.
fn select(
    files: &[File],
    cluster_policies: Result<PolicyManifests, String>,
) -> Result<(PolicyManifests, Vec<PolicyManifest>), String> {
    if files.is_empty() {
        return Ok((cluster_policies?, Vec::new()));
    }

    let manifests = PolicyManifests::of_files(files);
    // A policy in a file replaces the cluster's policy of the same name.
    let replaced: BTreeSet<_> = manifests
        .policies
        .iter()
        .map(|policy| policy.id.clone())
        .collect();
    let mut others = cluster_policies?.policies;
    others.retain(|other| !replaced.contains(&other.id));
    Ok((manifests, others))
}

impl AdminContext {
    /// Reads the original manifests of this cluster's network policies from the manifest directory
    /// or the Kubernetes API.
    async fn policy_manifests(&self) -> Result<PolicyManifests, String> {
        match &self.config.source {
            ObjectSource::Manifests(dir) => {
                let dir: PathBuf = dir.clone();
                let read = spawn_blocking(move || PolicyManifests::of_directory(&dir)).await;
                read.map_err(|error| chain(&error))?
                    .map_err(|error| chain(&error))
            }
            ObjectSource::Kubernetes { kubeconfig, .. } => {
                let client = connect_kubernetes(kubeconfig.as_deref()).await;
                let client = client.map_err(|error| format!("{error:#}"))?;
                let read = PolicyManifests::of_kubernetes(&client).await;
                read.map_err(|error| {
                    format!(
                        "cannot read policies from the Kubernetes API: {}",
                        chain(&error)
                    )
                })
            }
        }
    }

    /// Returns the workloads of connected clusters, and the pod CIDRs of these clusters.
    async fn workloads_of_peers(&self) -> Result<(Workloads, Vec<IpPrefix>), AdminError> {
        let peers = self
            .records
            .peers
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        let mut workloads = Workloads::default();
        for (name, peer) in &peers.records {
            self.add_workloads(name, peer, &mut workloads).await?;
        }

        let pod_cidrs = peers
            .records
            .values()
            .flat_map(|peer| peer.pod_cidrs.iter().copied())
            .collect();
        Ok((workloads, pod_cidrs))
    }

    /// Adds one workload for each security identity that was copied from a peer's store. Invalid
    /// identity records are skipped.
    async fn add_workloads(
        &self,
        name: &ClusterName,
        peer: &Peer,
        workloads: &mut Workloads,
    ) -> Result<(), AdminError> {
        let max_clusters = self.config.origin.cluster_id.max_clusters();
        let Ok(cluster_id) = ClusterId::new(peer.id.into(), max_clusters) else {
            return Ok(());
        };
        let origin = Origin {
            keyspace: Keyspace::cache(name.clone()),
            cluster_id,
        };

        let prefix = origin.keyspace.watch_prefix(Kind::Identities);
        for record in self.store.list(prefix.as_str()).await?.key_values {
            let Ok(RecordName::Identity(number)) = origin.keyspace.parse(record.key.as_bytes())
            else {
                continue;
            };
            let Ok(identity) = Identity::decode(&origin, number, &record.value) else {
                continue;
            };

            let labels = identity.labels().clone();
            let workload = Workload {
                cluster: name.clone(),
                labels,
                host_network: false,
                global_service: None,
            };
            workloads.add(workload, None);
        }
        Ok(())
    }
}
