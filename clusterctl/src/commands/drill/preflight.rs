//! Determines what a failure drill would do, and refuses the drill if it is unsafe or cannot
//! produce a meaningful result.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use landbridge_api::admin::{DrainRequest, GetStatusRequest, GetStatusResponse, ServiceStatus};
use landbridge_api::faults::Fault;
use landbridge_kvstore_schema::IpPrefix;
use landbridge_output::{Mark, eprintln, escaped};
use tonic::Code;

use super::fault::{DrillFault, KnownCluster, Link, Place, Where};
use super::lease::Lease;
use super::load::TargetNode;
use super::lost_paths::lost_paths;
use crate::client::admin::CALL_TIMEOUT;
use crate::client::aliases;
use crate::client::contexts::Contexts;
use crate::client::mesh::{Member, Mesh};

/// The plan for a failure drill that has been checked against the mesh and can start.
pub(super) struct Plan {
    pub(super) fault: DrillFault,
    pub(super) lease: Lease,
    /// The names of the clusters that inject the drill's fault.
    pub(super) injecting: Vec<String>,
    /// The cluster from which the drill sends its test calls to the service.
    pub(super) source: Member,
    /// The node that sends the test calls. Empty if any node of the source cluster can be used.
    pub(super) node: String,
    /// The node that the fault targets, or `None` if the fault is not limited to a single node.
    pub(super) target_node: Option<TargetNode>,
    /// Reasons not to run the drill. If there are any, the drill needs `--force`.
    pub(super) dangers: Vec<String>,
    /// Whether all clusters were created by `clusterctl demo up`, so that no confirmation is
    /// needed.
    pub(super) is_demo: bool,
}

/// The parameters of the failure drill that the user has requested.
pub(super) struct DrillRequest<'a> {
    pub(super) fault: DrillFault,
    pub(super) service: &'a str,
    /// The cluster or node that should send the test calls to the service.
    pub(super) from: Option<&'a Place>,
    pub(super) fault_id: &'a str,
    /// Whether to start the drill even if it is dangerous.
    pub(super) force: bool,
}

impl Plan {
    /// Checks a requested drill against the mesh, and chooses the node that calls the service.
    ///
    /// # Errors
    /// If a cluster does not respond, or the request names a cluster or service that cannot be
    /// tested.
    pub(super) async fn new(
        contexts: &Contexts,
        request: DrillRequest<'_>,
    ) -> anyhow::Result<Self> {
        let DrillRequest {
            mut fault,
            service,
            from,
            fault_id,
            force,
        } = request;

        let mesh = open_mesh(contexts, &fault, from).await?;
        fault.rename(|name| mesh.own_name(name));
        let known_clusters: Vec<_> = mesh.members.iter().map(known_cluster).collect();
        check_names(&fault, &known_clusters, &mesh.cilium_peers())?;
        for peer in mesh.cilium_peers().into_iter().map(escaped) {
            eprintln!(
                "{} cluster {peer} runs Cilium: it injects no fault, and its clients are neither checked nor measured",
                Mark::Warning
            );
        }

        // Decide which clusters inject the fault, and which cluster sends the test calls.
        let faults = fault.injections(fault_id, service, &known_clusters)?;
        let injecting = faults.keys().cloned().collect();
        let from_cluster = from.map(|from| mesh.own_name(&from.cluster));
        let source = source(&fault, from_cluster.as_deref(), &known_clusters)?;
        let is_demo = mesh
            .members
            .iter()
            .all(|member| contexts.is_demo(&member.cluster.context));
        // Create the handle through which the drill later injects its fault. Nothing is injected
        // yet.
        let lease = prepare_lease(&mesh, faults)?;

        let status = status(&mesh, &source).await?;
        let target_node = target_node(&mesh, &fault, &status).await?;
        let service_status = find_service(&status, service)?;
        let calling_node = match from.and_then(|from| from.node.clone()) {
            Some(node) => node,
            None => other_node(&fault, &status)?,
        };

        // Ask the nodes whether they can inject the fault, unless the drill will be refused anyway.
        let mut dangers = outages(&mesh, &fault, service, service_status, &source).await?;
        for member in &mesh.members {
            let status = self::status(&mesh, &member.name).await?;
            check_border_node(&fault, &status)?;
            check_direct_path(&fault, &status)?;
            dangers.extend(lost_paths(&fault, &status));
        }
        if dangers.is_empty() || force {
            dangers.extend(lease.check().await?);
        }

        let source = mesh
            .members
            .into_iter()
            .find(|member| member.name == source);
        Ok(Self {
            fault,
            lease,
            injecting,
            source: source.context("bug: the source cluster is not a member of the mesh")?,
            node: calling_node,
            target_node,
            dangers,
            is_demo,
        })
    }
}

/// Fails if the fault names a border node that the cluster of `status` does not have.
fn check_border_node(fault: &DrillFault, status: &GetStatusResponse) -> anyhow::Result<()> {
    let mut borders = status.nodes.iter().filter(|node| node.is_border);

    if let DrillFault::BorderNode { cluster, node } = fault
        && *cluster == status.cluster
        && !borders.any(|border| border.name == *node)
    {
        bail!(
            "{}/{} is not a border node; `clusterctl nodes -o wide` lists them",
            escaped(cluster),
            escaped(node)
        );
    }
    Ok(())
}

/// Fails if the fault cuts a direct path that carries no traffic, because the drill would prove nothing.
fn check_direct_path(fault: &DrillFault, status: &GetStatusResponse) -> anyhow::Result<()> {
    let DrillFault::DirectPath(Link { from, to }) = fault else {
        return Ok(());
    };
    if *from != status.cluster {
        return Ok(());
    }

    let link = status.links.iter().find(|link| link.cluster == *to);
    let forwarding = link.and_then(|link| link.forwarding.as_ref());
    if forwarding.is_some_and(|forwarding| forwarding.direct_paths == 0) {
        bail!(
            "no traffic between {} and {} takes a direct path, so there is nothing to cut; `clusterctl status` shows their route",
            escaped(from),
            escaped(to)
        );
    }
    Ok(())
}

/// Connects to the clusters of the mesh, and fails if any cluster is unreachable.
async fn open_mesh(
    contexts: &Contexts,
    fault: &DrillFault,
    from: Option<&Place>,
) -> anyhow::Result<Mesh> {
    let mut names: Vec<_> = fault.clusters().into_iter().map(str::to_owned).collect();
    if let Some(from) = from {
        names.push(from.cluster.clone());
    }

    let mesh = Mesh::open(contexts, &names, 2 * CALL_TIMEOUT).await;
    if let Some(error) = mesh.unreachable.first() {
        bail!("{error:#}; a drill needs all clusters, because each of them injects the fault");
    }
    Ok(mesh)
}

/// Creates the handle that later injects `faults`, which are keyed by the injecting cluster.
fn prepare_lease(mesh: &Mesh, faults: BTreeMap<String, Fault>) -> anyhow::Result<Lease> {
    let clusters = mesh
        .members
        .iter()
        .map(|member| member.cluster.clone())
        .collect();
    Lease::new(faults, clusters, |name| {
        Ok(find_member(mesh, name)?.cluster.clone())
    })
}

fn find_member<'a>(mesh: &'a Mesh, name: &str) -> anyhow::Result<&'a Member> {
    let member = mesh.members.iter().find(|member| member.name == name);
    member.with_context(|| format!("cluster {name} does not respond"))
}

fn known_cluster(member: &Member) -> KnownCluster {
    KnownCluster {
        name: member.name.clone(),
        peers: member.peers.clone(),
    }
}

/// Checks that the clusters of the fault exist, and that `clusterctl` is configured for each of
/// their peers that has to inject the fault.
fn check_names(
    fault: &DrillFault,
    known: &[KnownCluster],
    with_cilium: &BTreeSet<&str>,
) -> anyhow::Result<()> {
    let names: BTreeSet<&str> = known
        .iter()
        .map(|known| known.name.as_str())
        .chain(with_cilium.iter().copied())
        .collect();
    for cluster in fault.clusters() {
        if !names.contains(cluster) {
            let names: Vec<_> = names.into_iter().map(escaped).collect();
            bail!(
                "there is no cluster {:?}; known are {}",
                escaped(cluster),
                names.join(", ")
            );
        }

        let unconfigured_peer = known
            .iter()
            .filter(|known| known.name == cluster)
            .flat_map(|known| &known.peers)
            .find(|peer| !names.contains(peer.as_str()));
        let peers_inject_fault = matches!(
            fault,
            DrillFault::Packets {
                place: Where::Place(_),
                ..
            } | DrillFault::Backends { .. }
                | DrillFault::RemovedBackends { .. }
        );
        if peers_inject_fault && let Some(peer) = unconfigured_peer {
            bail!(
                "cluster {} is connected to {}, which also has to inject the fault; add it to the configuration of clusterctl",
                escaped(cluster),
                escaped(peer)
            );
        }
    }
    Ok(())
}

/// Chooses the cluster that sends the test calls. Unless the user has named it with `--from`, this
/// is a cluster whose clients would notice the fault.
fn source(
    fault: &DrillFault,
    from: Option<&str>,
    known: &[KnownCluster],
) -> anyhow::Result<String> {
    if let Some(from) = from {
        if !known.iter().any(|known| known.name == from) {
            bail!("--from: there is no cluster {:?}", escaped(from));
        }
        return Ok(from.to_owned());
    }

    let candidate = match fault {
        DrillFault::Packets {
            place: Where::Link(link),
            ..
        }
        | DrillFault::DirectPath(link) => return Ok(link.from.clone()),
        // Send the test calls from the cluster whose backends are removed, because its clients are
        // affected most.
        DrillFault::RemovedBackends { cluster } => return Ok(cluster.clone()),
        // If a whole cluster, its backends or its border node fail, send the test calls from one of its peers.
        DrillFault::Packets {
            place:
                Where::Place(Place {
                    cluster,
                    node: None,
                }),
            ..
        }
        | DrillFault::Backends { cluster, .. }
        | DrillFault::BorderNode { cluster, .. } => known
            .iter()
            .find(|known| known.name != *cluster && known.peers.contains(cluster)),
        // If the drill targets a node or the store leader, send the test calls from the target's
        // cluster.
        DrillFault::Packets {
            place: Where::Place(Place { cluster, .. }),
            ..
        }
        | DrillFault::StoreLeader { cluster } => known.iter().find(|known| known.name == *cluster),
    };
    Ok(candidate
        .context("no other cluster can call the service")?
        .name
        .clone())
}

async fn status(mesh: &Mesh, cluster: &str) -> anyhow::Result<GetStatusResponse> {
    let member = find_member(mesh, cluster)?;
    let request = GetStatusRequest {
        without_paths: true,
        without_services: false,
    };
    let status = member.cluster.api.clone().get_status(request).await;
    Ok(status
        .map_err(|status| member.cluster.error(&status))?
        .into_inner())
}

/// Looks up the addresses at which the calling cluster sees the node whose failure the drill
/// simulates. Returns `None` unless the drill targets a single node.
async fn target_node(
    mesh: &Mesh,
    fault: &DrillFault,
    source_status: &GetStatusResponse,
) -> anyhow::Result<Option<TargetNode>> {
    let DrillFault::Packets {
        place: Where::Place(Place {
            cluster,
            node: Some(name),
        }),
        ..
    } = fault
    else {
        return Ok(None);
    };

    let node = status(mesh, cluster)
        .await?
        .nodes
        .into_iter()
        .find(|node| node.name == *name)
        .unwrap_or_default();
    let ranges = node
        .pod_cidr
        .parse()
        .ok()
        .into_iter()
        .chain(node.address.parse().ok().map(IpPrefix::host));

    let translation = aliases::translation(source_status, cluster);
    let ranges = ranges.map(|range| translation.prefix_to_local(range));
    Ok(Some(TargetNode {
        name: format!("{cluster}/{name}"),
        ranges: ranges.collect(),
    }))
}

fn find_service<'a>(
    status: &'a GetStatusResponse,
    name: &str,
) -> anyhow::Result<&'a ServiceStatus> {
    let full_name = |service: &ServiceStatus| format!("{}/{}", service.namespace, service.name);
    if let Some(service) = status
        .services
        .iter()
        .find(|service| full_name(service) == name)
    {
        return Ok(service);
    }

    let global_services = status.services.iter().filter(|service| service.global);
    let global_services: Vec<_> = global_services
        .map(|service| escaped(&full_name(service)))
        .collect();
    bail!(
        "cluster {} has no service {:?}; its global services are {}",
        escaped(&status.cluster),
        escaped(name),
        if global_services.is_empty() {
            "none".to_owned()
        } else {
            global_services.join(", ")
        }
    );
}

/// Chooses the node that sends the drill's test calls. If the drill targets a node of the calling
/// cluster, returns another, healthy node. Otherwise returns an empty name, which selects any node.
fn other_node(fault: &DrillFault, status: &GetStatusResponse) -> anyhow::Result<String> {
    match fault {
        DrillFault::Packets {
            place:
                Where::Place(Place {
                    cluster,
                    node: Some(failed_node),
                }),
            ..
        } if *cluster == status.cluster => {
            let healthy_node = status
                .nodes
                .iter()
                .find(|node| node.reporting && node.name != *failed_node);
            let healthy_node = healthy_node.with_context(|| {
                format!(
                    "cluster {} has no other node that can call the service; use --from with another cluster",
                    escaped(cluster)
                )
            })?;
            Ok(healthy_node.name.clone())
        }
        _ => Ok(String::new()),
    }
}

/// Returns a warning for each service or store that the fault would take down completely.
async fn outages(
    mesh: &Mesh,
    fault: &DrillFault,
    name: &str,
    service: &ServiceStatus,
    source: &str,
) -> anyhow::Result<Vec<String>> {
    let healthy_backends: u32 = service.backends.values().sum();
    if healthy_backends == 0 {
        bail!(
            "service {} has no healthy backend; a drill needs a service that works",
            escaped(name)
        );
    }

    if let DrillFault::StoreLeader { cluster } = fault {
        return store_outages(mesh, cluster).await;
    }
    if !fault.is_outage() {
        return Ok(Vec::new());
    }

    let mut dangers = Vec::new();
    for member in &mesh.members {
        let lost = lost_services(mesh, member, fault, name, fault.cluster(source)).await?;
        dangers.extend(lost.iter().map(|service| {
            let cluster = escaped(&member.name);
            let service = escaped(service);
            format!("clients in cluster {cluster} lose the last healthy backends of {service}")
        }));
    }
    Ok(dangers)
}

/// Returns a warning if the store of `cluster` would lose its quorum without its leader. Fails if
/// the store has only one member.
async fn store_outages(mesh: &Mesh, cluster: &str) -> anyhow::Result<Vec<String>> {
    let replicas = status(mesh, cluster).await?.replicas;
    let total = replicas.len();
    // An apiserver that runs alone reports an empty list of replicas, so 0 also means that the
    // store has a single member.
    if total <= 1 {
        bail!(
            "the store of cluster {} has a single member, so no other can take over; run 3 apiservers",
            escaped(cluster)
        );
    }

    let ready = replicas.iter().filter(|replica| replica.ready).count();
    let quorum = total / 2 + 1;
    if ready > quorum {
        return Ok(Vec::new());
    }
    Ok(vec![format!(
        "the store of cluster {} has {ready} of {total} members ready, and would stop without its leader",
        escaped(cluster)
    )])
}

/// Returns the services that would have no healthy backend left for the clients in cluster `member`
/// if the fault were injected.
async fn lost_services(
    mesh: &Mesh,
    member: &Member,
    fault: &DrillFault,
    measured_service: &str,
    failed_cluster: &str,
) -> anyhow::Result<Vec<String>> {
    // A cluster that is cut off from all peers loses every service that has no local backends.
    if member.name == failed_cluster && fault.affects_all_peers_of(failed_cluster) {
        return Ok(only_in_peers(&status(mesh, failed_cluster).await?));
    }

    // To find the services that the fault would leave without backends, ask the apiserver for a dry
    // run of draining the affected backends.
    let Some(mut request) = equivalent_drain(member, fault, measured_service, failed_cluster)
    else {
        return Ok(Vec::new());
    };
    request.dry_run = true;

    let is_for_one_service = !request.service.is_empty();
    let response = member.cluster.api.clone().drain(request).await;
    match response {
        Ok(response) => Ok(response.into_inner().last_backends),
        // `FailedPrecondition` means that the cluster does not use the tested service, so the drill
        // does not affect its clients.
        Err(status) if is_for_one_service && status.code() == Code::FailedPrecondition => {
            Ok(Vec::new())
        }
        Err(status) => Err(member.cluster.error(&status)),
    }
}

/// Returns a request to drain the backends that the drill's fault would make unavailable to clients
/// in cluster `member`. A dry run of this request predicts the fault's effect. Returns `None` if
/// there is nothing to check in that cluster.
fn equivalent_drain(
    member: &Member,
    fault: &DrillFault,
    measured_service: &str,
    failed_cluster: &str,
) -> Option<DrainRequest> {
    let is_failed = member.name == failed_cluster;
    let drain_peer = |peer: &str| {
        let is_peer = member.peers.iter().any(|known| known == peer);
        is_peer.then(|| DrainRequest {
            peer: peer.to_owned(),
            ..DrainRequest::default()
        })
    };

    match fault {
        // Only a node's own cluster can drain the node.
        DrillFault::Packets {
            place: Where::Place(Place {
                node: Some(node), ..
            }),
            ..
        } => is_failed.then(|| DrainRequest {
            node: node.clone(),
            ..DrainRequest::default()
        }),
        // When a link fails, the cluster at each end loses the backends at the other end.
        DrillFault::Packets {
            place: Where::Link(link),
            ..
        } => {
            if link.from == member.name {
                drain_peer(&link.to)
            } else if link.to == member.name {
                drain_peer(&link.from)
            } else {
                None
            }
        }
        DrillFault::Backends { .. } | DrillFault::RemovedBackends { .. } => {
            // If a request names no peer cluster, the cluster that receives it drains its own
            // backends.
            let request = if is_failed {
                Some(DrainRequest::default())
            } else {
                drain_peer(failed_cluster)
            };
            request.map(|request| DrainRequest {
                service: measured_service.to_owned(),
                ..request
            })
        }
        _ => drain_peer(failed_cluster),
    }
}

/// Returns the services of a cluster that have healthy backends only in other clusters.
fn only_in_peers(status: &GetStatusResponse) -> Vec<String> {
    let services = status.services.iter().filter(|service| {
        let mut healthy = service
            .backends
            .iter()
            .filter(|(_, healthy)| **healthy > 0)
            .peekable();
        healthy.peek().is_some() && healthy.all(|(cluster, _)| *cluster != status.cluster)
    });
    services
        .map(|service| format!("{}/{}", service.namespace, service.name))
        .collect()
}

#[cfg(test)]
mod tests {
    use landbridge_api::admin::NodeStatus;

    use super::super::fault::{Disturbance, Link};
    use super::*;

    fn mesh() -> Vec<KnownCluster> {
        let known = |name: &str, peers: &[&str]| KnownCluster {
            name: name.to_owned(),
            peers: peers.iter().map(|&peer| peer.to_owned()).collect(),
        };
        vec![
            known("a", &["b", "c"]),
            known("b", &["a", "c"]),
            known("c", &["a", "b", "d"]),
        ]
    }

    fn fault(place: Where) -> DrillFault {
        DrillFault::Packets {
            place,
            one_way: false,
            disturbance: Disturbance::Loss(1000),
        }
    }

    fn cluster(name: &str, node: Option<&str>) -> Where {
        Where::Place(Place {
            cluster: name.to_owned(),
            node: node.map(str::to_owned),
        })
    }

    #[test]
    fn the_service_is_called_from_a_healthy_cluster() {
        let from = |fault: &DrillFault| source(fault, None, &mesh()).unwrap();
        assert_eq!(from(&fault(cluster("a", None))), "b");
        assert_eq!(from(&fault(cluster("b", None))), "a");
        assert_eq!(from(&fault(cluster("b", Some("b1")))), "b");
        let link = Link {
            from: "b".to_owned(),
            to: "a".to_owned(),
        };
        assert_eq!(from(&fault(Where::Link(link))), "b");
        assert_eq!(
            source(&fault(cluster("a", None)), Some("c"), &mesh()).unwrap(),
            "c"
        );
        assert!(source(&fault(cluster("a", None)), Some("x"), &mesh()).is_err());
    }

    #[test]
    fn the_failed_node_does_not_call_the_service() {
        let node = |name: &str| NodeStatus {
            name: name.to_owned(),
            reporting: true,
            ..NodeStatus::default()
        };
        let status = |names: &[&str]| GetStatusResponse {
            cluster: "b".to_owned(),
            nodes: names.iter().map(|name| node(name)).collect(),
            ..GetStatusResponse::default()
        };
        let failed = fault(cluster("b", Some("b1")));
        assert_eq!(other_node(&failed, &status(&["b1", "b2"])).unwrap(), "b2");
        assert!(other_node(&failed, &status(&["b1"])).is_err());
        assert_eq!(
            other_node(&fault(cluster("a", Some("b1"))), &status(&["b1"])).unwrap(),
            ""
        );
    }

    #[test]
    fn an_isolated_cluster_loses_the_services_of_its_peers() {
        let service = |name: &str, a, b| ServiceStatus {
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            backends: [("a".to_owned(), a), ("b".to_owned(), b)].into(),
            ..ServiceStatus::default()
        };
        let services = vec![
            service("cart", 1, 1),
            service("vault", 1, 0),
            service("idle", 0, 0),
        ];
        let status = GetStatusResponse {
            cluster: "b".to_owned(),
            services,
            ..GetStatusResponse::default()
        };
        assert_eq!(only_in_peers(&status), ["shop/vault"]);
    }

    #[test]
    fn all_peers_have_to_inject_the_fault() {
        check_names(&fault(cluster("b", None)), &mesh(), &BTreeSet::new()).unwrap();
        let unknown = check_names(&fault(cluster("x", None)), &mesh(), &BTreeSet::new())
            .unwrap_err()
            .to_string();
        assert!(unknown.contains("known are a, b, c"), "{unknown}");
        let peer = check_names(&fault(cluster("c", None)), &mesh(), &BTreeSet::new())
            .unwrap_err()
            .to_string();
        assert!(peer.contains("connected to d"), "{peer}");
    }
}
