//! Implements `landbridge.faults.v1`, which injects faults on all nodes for failure drills.
//!
//! A fault on the nodes is not recorded in the store. Each call is forwarded to all agents, and the
//! caller extends the fault's lease by repeating the call. A fault therefore ends on its own if the
//! caller, this apiserver or an agent stops, and new nodes receive the fault with the next call.

mod store_leader;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::{BoxFuture, join_all};
use landbridge_api::faults::fault::Target;
use landbridge_api::faults::faults_client::FaultsClient;
use landbridge_api::faults::faults_server::Faults;
use landbridge_api::faults::{
    ActiveFault, InjectRequest, InjectResponse, ListRequest, ListResponse, MissingNode, Remote,
    RemoveRequest, RemoveResponse,
};
use landbridge_kvstore_schema::{
    ClusterName, Keyspace, Kind, LocalService, NamespacedName, ObjectName, RecordName,
    stopped_fault_key,
};
use landbridge_objects::addresses::comma_separated;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tracing::debug;

use super::AdminContext;
use super::error::AdminError;

const STORE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long after a fault was stopped the apiserver refuses to inject it again.
const STOP_TTL: Duration = Duration::from_mins(2);

pub(super) struct FaultService(pub(super) Arc<AdminContext>);

#[tonic::async_trait]
impl Faults for FaultService {
    /// Starts a fault for a failure drill, or extends its lease. The apiserver isolates the store
    /// leader itself, and forwards all other faults to every agent. The response lists the nodes
    /// that failed to inject the fault.
    async fn inject(
        &self,
        request: Request<InjectRequest>,
    ) -> Result<Response<InjectResponse>, Status> {
        let request = request.into_inner();
        let fault = request.checked().map_err(Status::invalid_argument)?;

        if self.was_stopped(&fault.id).await {
            return Err(Status::aborted("another user stopped the drill"));
        }

        let target = match &fault.target {
            Some(Target::Remote(remote)) => remote.clone(),
            Some(Target::Links(links)) => Remote {
                cluster: links.cluster.clone(),
                node: links.border_node.clone(),
                ..Remote::default()
            },
            Some(Target::StoreLeader(_)) | None => {
                let lease = (!request.dry_run).then_some(request.lease_millis);
                self.0
                    .isolate_store_leader(&fault.id, lease, SystemTime::now())
                    .await?;
                return Ok(Response::new(InjectResponse::default()));
            }
        };

        self.0.check_target(&target).await?;
        if !request.dry_run {
            // Log at debug level, because callers keep repeating the request to extend the fault's
            // lease.
            debug!(
                id = fault.id,
                ?target,
                lease_ms = request.lease_millis,
                "fault of a drill requested"
            );
        }

        let responses = self
            .call_all(&request, |mut agent, request| {
                Box::pin(async move { agent.inject(request).await })
            })
            .await?;
        let missing_nodes = responses.into_iter().filter_map(|(node, response)| {
            Some(MissingNode {
                node: node.to_string(),
                reason: response.err()?.message().to_owned(),
            })
        });
        Ok(Response::new(InjectResponse {
            missing_nodes: missing_nodes.collect(),
        }))
    }

    /// Ends a fault. With `stop`, also prevents the running drill from injecting the fault again.
    async fn remove(
        &self,
        request: Request<RemoveRequest>,
    ) -> Result<Response<RemoveResponse>, Status> {
        let request = request.into_inner();
        if request.stop {
            self.mark_stopped(&request.id).await?;
        }

        if self.0.end_isolation(&request.id, SystemTime::now()).await? {
            return Ok(Response::new(RemoveResponse { removed: true }));
        }

        let responses = self
            .call_all(&request, |mut agent, request| {
                Box::pin(async move { agent.remove(request).await })
            })
            .await?;
        // Ignore nodes that did not respond, because the fault ends there when its lease expires.
        let removed = responses
            .iter()
            .any(|(_, response)| response.as_ref().is_ok_and(|reply| reply.removed));
        Ok(Response::new(RemoveResponse { removed }))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let request = request.into_inner();
        let responses = self
            .call_all(&request, |mut agent, request| {
                Box::pin(async move { agent.list(request).await })
            })
            .await?;
        let active_faults = responses
            .into_iter()
            .filter_map(|(_, response)| response.ok())
            .flat_map(|reply| reply.faults);
        let isolation = self.0.isolation_fault(SystemTime::now());
        Ok(Response::new(ListResponse {
            faults: merge(active_faults.chain(isolation)),
        }))
    }
}

impl FaultService {
    /// Whether a user has recently stopped this injected fault, in which case it must not be
    /// injected again. Returns false if the store is unavailable.
    async fn was_stopped(&self, fault_id: &str) -> bool {
        let key = stopped_fault_key(fault_id).to_string();
        // Use a short timeout, because the injected fault may be an unresponsive store.
        let stop_marker = timeout(STORE_TIMEOUT, self.0.store.get(&key)).await;
        matches!(stop_marker, Ok(Ok(Some(_))))
    }

    /// Records in the store that a fault was stopped, which blocks its injection for [`STOP_TTL`].
    async fn mark_stopped(&self, fault_id: &str) -> Result<(), Status> {
        let name = ObjectName::new(fault_id)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;

        // Write the record that blocks the fault's injection under a lease that is never renewed,
        // so that the block expires on its own.
        let store = &self.0.store;
        let lease = store.keep_lease(STOP_TTL).await.map_err(AdminError::from)?;
        let key = stopped_fault_key(name.as_str()).to_string();
        store
            .put(&key, Vec::new(), Some(lease.id()))
            .await
            .map_err(AdminError::from)?;
        Ok(())
    }

    /// Sends `request` to the agents of all nodes concurrently, and returns each node's result.
    async fn call_all<R: Clone + Send + Sync, T: Send>(
        &self,
        request: &R,
        call: Call<R, T>,
    ) -> Result<Vec<(ObjectName, Result<T, Status>)>, Status> {
        let nodes = self
            .0
            .agents
            .nodes()
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let responses = nodes.into_iter().map(async |node| {
            let request = request.clone();
            let response = self.0.call_agent(node.as_str(), async |agent| {
                call(FaultsClient::new(agent), request).await
            });
            let response = response.await.map(Response::into_inner);
            (node, response)
        });
        Ok(join_all(responses).await)
    }
}

/// An RPC to the fault service of an agent.
type Call<R, T> = fn(FaultsClient<Channel>, R) -> BoxFuture<'static, Result<Response<T>, Status>>;

impl AdminContext {
    /// Checks that the cluster that a fault targets exists, as well as the node and service if named.
    async fn check_target(&self, target: &Remote) -> Result<(), AdminError> {
        let local_cluster = self.config.cluster();
        let cluster = ClusterName::new(&target.cluster)?;
        // For a peer cluster, look at the copies of its records that are cached in the local store.
        let keyspace = if cluster == *local_cluster {
            Keyspace::state(local_cluster.clone())
        } else {
            Keyspace::cache(self.parse_known_peer(&target.cluster)?)
        };

        if !target.node.is_empty() {
            let prefix = keyspace.watch_prefix(Kind::Nodes);
            let records = self.store.list(prefix.as_str()).await?.key_values;
            let names =
                records
                    .iter()
                    .filter_map(|record| match keyspace.parse(record.key.as_bytes()) {
                        Ok(RecordName::Node(node)) => Some(node),
                        _ => None,
                    });
            let names: Vec<ObjectName> = names.collect();
            if !names.iter().any(|name| name.as_str() == target.node) {
                return Err(AdminError::NoNode {
                    name: target.node.clone(),
                    cluster,
                    nodes: comma_separated(&names),
                });
            }
        }

        if !target.service.is_empty() {
            let name: NamespacedName = super::traffic::parse_service(&target.service)?;
            let key = if cluster == *local_cluster {
                LocalService::key(&name).to_string()
            } else {
                keyspace.key(&RecordName::Service(name.shared_name().into_owned()))
            };
            if self.store.get(&key).await?.is_none() {
                return Err(AdminError::NoService { name, cluster });
            }
        }
        Ok(())
    }
}

/// Merges the faults of all nodes by ID, keeping the longest remaining lease of each fault.
fn merge(active_faults: impl Iterator<Item = ActiveFault>) -> Vec<ActiveFault> {
    let mut faults: BTreeMap<String, ActiveFault> = BTreeMap::new();
    for fault in active_faults {
        let id = fault
            .fault
            .as_ref()
            .map_or_default(|fault| fault.id.clone());
        let known = faults.entry(id).or_insert_with(|| fault.clone());
        known.remaining_millis = known.remaining_millis.max(fault.remaining_millis);
    }
    faults.into_values().collect()
}
