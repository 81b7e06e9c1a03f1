//! Checks policies for `clusterctl policy`.

mod preview;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use landbridge_api::checks;
use landbridge_api::policies::policies_server::Policies;
use landbridge_api::policies::{
    File, Finding, LintRequest, LintResponse, PreviewRequest, PreviewResponse,
};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, Identity, IpPrefix, Keyspace, Kind, Origin, Peer, RecordName,
};
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

use super::AdminContext;
use super::error::AdminError;
use crate::admin::policy_lint::{self, Facts, Workload, Workloads, lint};
use crate::config::ObjectSource;
use crate::identities::LabelFilter;
use crate::source::{
    PolicyManifest, PolicyManifests, Position, UnreadableManifest, connect_kubernetes,
};

/// Request size limit. Larger sets of policy files can be checked in several requests.
pub(super) const MAX_REQUEST_BYTES: usize = 64 << 20;
/// Maximum number of findings in a response. Further findings are only counted.
const MAX_FINDINGS: usize = 1000;

pub(super) struct PolicyService(pub(super) Arc<AdminContext>);

#[tonic::async_trait]
impl Policies for PolicyService {
    async fn lint(&self, request: Request<LintRequest>) -> Result<Response<LintResponse>, Status> {
        let context = &self.0;
        let objects = context
            .objects
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        let cluster = context.config.cluster().clone();
        let filter = context.config.identity_labels.clone();
        let (remote, mut pod_cidrs) = context.workloads_of_peers().await?;
        pod_cidrs.extend(&context.config.cidrs.pods);
        let files = request.into_inner().files;
        let cluster_policies = context.policy_manifests().await;

        let checked = spawn_blocking(move || {
            let (manifests, others) = select(&files, cluster_policies)?;
            let mut workloads = remote;
            workloads.add_own(&objects, &cluster, &filter);
            let facts = Facts {
                cluster: &cluster,
                identity_labels: &filter,
                workloads,
                pod_cidrs,
            };
            Ok(response(&manifests, &others, &facts))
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

/// Finds the mistakes in files that do not depend on a cluster. `clusterctl` calls it directly.
#[expect(clippy::missing_panics_doc, reason = "the name is valid")]
pub fn lint_files(files: &[File]) -> LintResponse {
    let cluster = ClusterName::new("own").expect("a valid name");
    let filter = LabelFilter::default();
    let facts = Facts {
        cluster: &cluster,
        identity_labels: &filter,
        workloads: Workloads::unknown(),
        pod_cidrs: Vec::new(),
    };
    response(&read(files), &[], &facts)
}

fn read(files: &[File]) -> PolicyManifests {
    let mut manifests = PolicyManifests::default();
    for File { name, text } in files {
        manifests.add_file(name, text);
    }
    manifests
}

/// Returns the policies to check, and the other policies of the cluster.
fn select(
    files: &[File],
    cluster_policies: Result<PolicyManifests, String>,
) -> Result<(PolicyManifests, Vec<PolicyManifest>), String> {
    if files.is_empty() {
        return Ok((cluster_policies?, Vec::new()));
    }

    let manifests = read(files);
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

fn response(
    manifests: &PolicyManifests,
    others: &[PolicyManifest],
    facts: &Facts<'_>,
) -> LintResponse {
    let PolicyManifests {
        policies,
        unreadable,
    } = manifests;
    let mut policy_findings: Vec<(usize, Finding)> = lint(policies, others, facts)
        .iter()
        .map(|finding| (finding.policy, message(&policies[finding.policy], finding)))
        .collect();
    policy_findings.sort_by_key(|(policy, finding)| (*policy, finding.line, finding.column));
    let policy_findings = policy_findings.into_iter().map(|(_, finding)| finding);

    let mut findings: Vec<_> = unreadable
        .iter()
        .map(unreadable_finding)
        .chain(policy_findings)
        .collect();
    let omitted = findings.len().saturating_sub(MAX_FINDINGS);
    findings.truncate(MAX_FINDINGS);
    LintResponse {
        findings,
        omitted: count(omitted),
        policies: count(policies.len()),
    }
}

fn message(policy: &PolicyManifest, finding: &policy_lint::Finding) -> Finding {
    let (file, position) = policy.position(&finding.path).unwrap_or_default();
    let (line, column) = line_and_column(position);
    Finding {
        code: finding.check.code.to_owned(),
        policy: policy.id.to_string(),
        field: finding.path.to_string(),
        file: file.to_owned(),
        line,
        column,
        message: finding.message.clone(),
    }
}

fn unreadable_finding(part: &UnreadableManifest) -> Finding {
    let UnreadableManifest {
        file,
        position,
        id,
        message,
    } = part;
    let (line, column) = line_and_column(*position);
    Finding {
        code: checks::POLICY_READABLE.code.to_owned(),
        policy: id.as_ref().map(ToString::to_string).unwrap_or_default(),
        field: String::new(),
        file: file.clone(),
        line,
        column,
        message: message.clone(),
    }
}

fn line_and_column(position: Option<Position>) -> (u32, u32) {
    let number = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    position.map_or((0, 0), |Position { line, column }| {
        (number(line), number(column))
    })
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl AdminContext {
    /// Reads the policies of this cluster as their authors wrote them.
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

    async fn add_workloads(
        &self,
        name: &ClusterName,
        peer: &Peer,
        workloads: &mut Workloads,
    ) -> Result<(), AdminError> {
        let max = self.config.origin.cluster_id.max_clusters();
        let Ok(cluster_id) = ClusterId::new(peer.id.into(), max) else {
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
