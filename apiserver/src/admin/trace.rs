//! Forwards each `clusterctl why` request to the agent of the node that is being traced.

use std::collections::BTreeSet;
use std::sync::Arc;

use landbridge_api::trace::trace_client::TraceClient;
use landbridge_api::trace::trace_server::Trace;
use landbridge_api::trace::{
    ArriveRequest, ArriveResponse, DepartRequest, DepartResponse, ExternalAddress, FindRequest,
    FindResponse, Pod,
};
use landbridge_kvstore_schema::{
    Gateway, LandbridgeRecord, LocalPod, LocalService, NamespacedName, ObjectName,
};
use landbridge_objects::{Objects, Readiness};
use tonic::{Request, Response, Status};

use super::AdminContext;
use super::error::AdminError;

pub(super) struct TraceService(pub(super) Arc<AdminContext>);

#[tonic::async_trait]
impl Trace for TraceService {
    async fn depart(
        &self,
        request: Request<DepartRequest>,
    ) -> Result<Response<DepartResponse>, Status> {
        let mut request = request.into_inner();
        if request.node.is_empty() {
            let pod = self.sender(&request.pod).await?;
            if pod.host_network {
                request.pod.clear();
            }
            request.node = pod.node;
        }
        let node = request.node.clone();
        self.0
            .call_agent(&node, async |agent| {
                TraceClient::new(agent).depart(request).await
            })
            .await
    }

    async fn arrive(
        &self,
        request: Request<ArriveRequest>,
    ) -> Result<Response<ArriveResponse>, Status> {
        let request = request.into_inner();
        let node = request.node.clone();
        self.0
            .call_agent(&node, async |agent| {
                TraceClient::new(agent).arrive(request).await
            })
            .await
    }

    async fn find(&self, request: Request<FindRequest>) -> Result<Response<FindResponse>, Status> {
        let request = request.into_inner();

        let mut response = self.look_up(&request.name).await?;
        if request.with_external_addresses && response.is_service {
            response.external_addresses = self.external_addresses(&request.name).await?;
        }
        Ok(Response::new(response))
    }
}

impl TraceService {
    fn objects(&self) -> Result<Arc<Objects>, AdminError> {
        self.0.objects.borrow().clone().ok_or(AdminError::Starting)
    }

    /// Looks up a pod, Service or node by name. Falls back to the store, because imported services
    /// and the pods and Services of Gateways may not exist in Kubernetes or in the manifests.
    async fn look_up(&self, text: &str) -> Result<FindResponse, AdminError> {
        let response = find(&*self.objects()?, text);
        if response.is_service || response.pod.is_some() {
            return Ok(response);
        }
        let Ok(name) = text.parse::<NamespacedName>() else {
            return Ok(response);
        };

        if let Some(record) = self.0.store.get(&LocalPod::key(&name).to_string()).await? {
            let node = LocalPod::decode(&record.key, &record.value)?
                .node
                .to_string();
            // The store has a pod that is not among the cluster's objects. Report it as found only
            // if it is the synthetic pod of a Gateway.
            return Ok(FindResponse {
                pod: Gateway::is_pod(&name).then(|| Pod {
                    node,
                    ..Pod::default()
                }),
                ..response
            });
        }

        let Some(record) = self
            .0
            .store
            .get(&LocalService::key(&name).to_string())
            .await?
        else {
            return Ok(response);
        };
        let ports = LocalService::decode(&record.key, &record.value)?.ports;
        let service_ports = ports.iter().map(|port| port.port.get().into()).collect();
        Ok(FindResponse {
            is_service: true,
            service_ports,
            ..response
        })
    }

    async fn external_addresses(&self, service: &str) -> Result<Vec<ExternalAddress>, AdminError> {
        let Ok(name) = service.parse::<NamespacedName>() else {
            return Ok(Vec::new());
        };
        let key = LocalService::key(&name).to_string();
        let Some(record) = self.0.store.get(&key).await? else {
            return Ok(Vec::new());
        };

        let external = LocalService::decode(&record.key, &record.value)?.external;
        let for_l2: BTreeSet<_> = external.l2_addresses().collect();
        let routable = external.routable.unwrap_or_default();
        let addresses = external.addresses.iter().chain(&routable.cluster_ips);
        let routable: BTreeSet<_> = routable.addresses().collect();

        let addresses = addresses.map(|address| ExternalAddress {
            address: address.to_string(),
            allows_l2: for_l2.contains(address),
            allows_bgp: routable.contains(address),
        });
        Ok(addresses.collect())
    }

    /// Looks up the source pod of a trace. Fails if the pod is missing, unscheduled or has ended.
    async fn sender(&self, name: &str) -> Result<Pod, Status> {
        let cluster = self.0.config.cluster();
        let Some(pod) = self.look_up(name).await?.pod else {
            return Err(Status::not_found(format!(
                "cluster {cluster} has no pod {name:?}"
            )));
        };
        if pod.node.is_empty() || pod.problem == ENDED {
            let problem = if pod.node.is_empty() {
                "has no node yet"
            } else {
                ENDED
            };
            return Err(Status::failed_precondition(format!(
                "pod {name} {problem}, so it sends nothing"
            )));
        }
        Ok(pod)
    }
}

const ENDED: &str = "has ended";

pub(super) fn find(objects: &Objects, name: &str) -> FindResponse {
    let Ok(name) = name.parse::<NamespacedName>() else {
        let node = ObjectName::new(name).ok();
        let is_node = node.is_some_and(|node| objects.nodes.contains_key(&node));
        return FindResponse {
            is_node,
            ..FindResponse::default()
        };
    };

    let pod = objects.pods.get(&name).map(|pod| state(pod));
    let service = objects.services.get(&name);
    let ports = service
        .iter()
        .flat_map(|service| &service.ports)
        .map(|port| port.port.get().into());
    FindResponse {
        pod,
        is_service: service.is_some(),
        is_node: false,
        service_ports: ports.collect(),
        external_addresses: Vec::new(),
    }
}

fn state(pod: &landbridge_objects::Pod) -> Pod {
    let Readiness {
        ready,
        terminating,
        ended,
    } = pod.readiness;
    let problem = match pod.node {
        None => "has no node yet",
        Some(_) if ended => ENDED,
        Some(_) if terminating => "is terminating",
        Some(_) if !ready => "is not ready",
        Some(_) => "",
    };
    Pod {
        node: pod.node.as_ref().map_or_default(ToString::to_string),
        host_network: pod.host_network,
        problem: problem.to_owned(),
    }
}
