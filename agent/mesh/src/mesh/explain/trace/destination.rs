//! Resolves the destination of a traced connection to pod, node or service backend addresses.

use std::net::IpAddr;

use landbridge_bpf_maps::{Address, Backend, Reason};
use landbridge_kvstore_schema::{
    ClusterName, LocalPort, LocalService, NamespacedName, Protocol, RecordSelection, Topic,
};

use super::first_packet::service_at;
use super::{Destination, LiveMaps, Question, Sender, Step, StepKind};
use crate::maps::protocol_numbers;
use crate::nodes::ipcache::node_of;
use crate::policy::port_text;
use crate::records::RemoteService;
use crate::{AddressName, Mesh, NodeRef};

/// The addresses and ports that a connection may go to.
pub(super) type Targets = Vec<(Address, u16)>;

/// The result of resolving a traced destination: the trace steps, and the addresses and ports that
/// were found. If the last step fails, there are no addresses.
pub(super) type Resolved = (Vec<Step>, Targets);

fn fail(reason: Option<Reason>, text: String, advice: impl Into<String>) -> Resolved {
    (
        vec![Step::failed(StepKind::Destination, reason, text, advice)],
        Targets::new(),
    )
}

impl Mesh {
    /// Resolves the destination of a traced connection to the addresses and ports that may receive
    /// it. An unknown pod, node or cluster results in a failed trace step.
    pub(super) fn resolve_destination(
        &self,
        maps: &impl LiveMaps,
        question: &Question,
    ) -> Resolved {
        let local = &self.local.cluster;
        match &question.destination {
            Destination::Address(address) | Destination::Host(_, address) => {
                self.at_address(maps, question, *address, None)
            }
            Destination::Service { service, cluster } => {
                self.service(maps, question, service, cluster.as_ref())
            }
            Destination::Pod { cluster, pod } => match self.pod_address(cluster, pod) {
                Some(address) => self.at_address(maps, question, address, None),
                None if cluster != local && !self.records.peers.contains_key(cluster) => {
                    self.not_connected(cluster)
                }
                None => self.unknown_pod(cluster, pod),
            },
            Destination::Node(node) => {
                match self
                    .caches
                    .last_topology
                    .as_ref()
                    .and_then(|topology| topology.node(node))
                {
                    Some(mesh_node) => self.at_address(maps, question, mesh_node.node_ip, None),
                    None if node.cluster != *local
                        && !self.records.peers.contains_key(&node.cluster) =>
                    {
                        self.not_connected(&node.cluster)
                    }
                    None => fail(
                        None,
                        format!("the node does not know node {node}"),
                        format!("clusterctl status {} lists the nodes", node.cluster),
                    ),
                }
            }
        }
    }

    fn unknown_pod(&self, cluster: &ClusterName, pod: &NamespacedName) -> Resolved {
        let local = &self.local.cluster;
        let namespace = Topic::Namespace(pod.namespace.as_str().into());
        let records = RecordSelection::of(cluster.as_str(), namespace);

        let advice = match self.obstacle_to_records(cluster, &records) {
            Some(obstacle) => obstacle.advice(local, cluster),
            None if cluster == local => {
                format!("check that the pod runs: clusterctl status {local}")
            }
            None => format!(
                "check that the pod runs, and that its cluster is synced: clusterctl status {local}"
            ),
        };
        let text = format!("the node has no IP for pod {cluster}/{pod}");
        fail(None, text, advice)
    }

    fn not_connected(&self, cluster: &ClusterName) -> Resolved {
        let local = &self.local.cluster;
        let text = format!("cluster {local} is not connected to cluster {cluster}");
        fail(None, text, format!("clusterctl connect {local} {cluster}"))
    }

    /// Returns a pod's IP, preferring IPv4 if the pod is dual-stack.
    pub(super) fn pod_address(
        &self,
        cluster: &ClusterName,
        pod: &NamespacedName,
    ) -> Option<IpAddr> {
        if *cluster == self.local.cluster {
            let pod_endpoints = self
                .observed
                .endpoints
                .iter()
                .filter(|(_, endpoint)| endpoint.pod == *pod);
            if let Some(address) = pod_endpoints.map(|(address, _)| *address).min() {
                return Some(address);
            }
        }

        let (_, records) = self.clusters().find(|(name, _)| *name == cluster)?;
        let pod_ips = records.ips().iter().filter(|(_, owner)| owner.is_of(pod));
        pod_ips.map(|(ip, _)| ip.covered().network()).min()
    }

    /// Resolves a service address to its backends, and any other address to itself. If `cluster` is
    /// given, only the backends in that cluster are returned.
    fn at_address(
        &self,
        maps: &impl LiveMaps,
        question: &Question,
        address: IpAddr,
        cluster: Option<&ClusterName>,
    ) -> Resolved {
        let Question { protocol, port, .. } = *question;
        let address = Address::from(address.to_canonical());
        let Some(service) = service_at(maps, self.settings.ports, address, port, protocol) else {
            return (Vec::new(), vec![(address, port)]);
        };

        let names = self.address_names(&[IpAddr::from(address)].into());
        let name = names.into_values().find_map(|name| match name {
            AddressName::Service(name) => Some(name),
            _ => None,
        });
        let name = name.or_else(|| self.sharing_service(service.settings.service, address.into()));
        let frontend = format!("{} {}", IpAddr::from(address), port_text(protocol, port));
        let title = name.as_ref().map_or_else(
            || frontend.clone(),
            |name| format!("service {name} at {frontend}"),
        );

        let id = cluster.and_then(|cluster| self.cluster_id(cluster));
        let is_wanted = |backend: &&Backend| cluster.is_none() || id == Some(backend.cluster);
        let standby = if question.uses_standby {
            &service.standby[..]
        } else {
            &[]
        };
        // Standby backends take over from ejected backends. List them first so that they are not
        // cut off, because a trace covers only a limited number of backends.
        let backends: Vec<&Backend> = standby
            .iter()
            .chain(&service.backends)
            .filter(is_wanted)
            .collect();
        if backends.is_empty() {
            let (text, advice) =
                self.why_no_backends(name.as_ref(), cluster, !service.backends.is_empty());
            let reason = service
                .backends
                .is_empty()
                .then_some(Reason::NO_SERVICE_BACKEND);
            return (
                vec![Step::failed(
                    StepKind::Service,
                    reason,
                    format!("{title} {text}"),
                    advice,
                )],
                Targets::new(),
            );
        }

        let targets = backends
            .iter()
            .map(|backend| (backend.address, u16::from_be_bytes(backend.port)));
        let text = format!("{title} has {}", self.count_backends(&backends));
        let mut steps = vec![Step::passed(StepKind::Service, text)];
        if service.settings.is_per_request && question.sender != Sender::Node {
            let text = "the proxy of the node selects one of them for each request".to_owned();
            steps.push(Step::passed(StepKind::Service, text));
        }
        (steps, targets.collect())
    }

    /// Returns the service with this `id` in the BPF maps, if it has the external `address`. Several
    /// services may share that address.
    fn sharing_service(&self, id: u32, address: IpAddr) -> Option<NamespacedName> {
        let mut ids = self.caches.services_in_maps.ids().iter();
        let (name, _) = ids.find(|(_, known_id)| **known_id == id)?;

        let addresses = &self.records.services.get(name)?.external.addresses;
        addresses.contains(&address).then(|| name.clone())
    }

    /// Resolves a service name to its backends, after checking that the service has the requested
    /// port and can use backends in `cluster`.
    fn service(
        &self,
        maps: &impl LiveMaps,
        question: &Question,
        name: &NamespacedName,
        cluster: Option<&ClusterName>,
    ) -> Resolved {
        let local = &self.local.cluster;
        let cluster = cluster.filter(|cluster| *cluster != local);
        if let Some(other) = cluster
            && !self.records.peers.contains_key(other)
        {
            return self.not_connected(other);
        }

        let Some(service) = self.records.services.get(name) else {
            let text = format!(
                "cluster {local} has no service {name} through which its pods could reach the backends"
            );
            let advice = format!(
                "create Service {name} in cluster {local}, with the annotation service.cilium.io/global: \"true\""
            );
            return fail(None, text, advice);
        };
        if let Some(other) = cluster
            && let Some(failure) = self.remote_backends_failure(name, service, other)
        {
            return failure;
        }
        let port = match select_port(name, service, question) {
            Ok(port) => port,
            Err(failure) => return failure,
        };

        let question = Question {
            port: port.port.get(),
            ..question.clone()
        };
        let Some(address) = service.addresses.iter().min() else {
            return headless(name, service, port, self.imported_pods(name, port));
        };
        let (steps, targets) = self.at_address(maps, &question, *address, cluster);
        if steps.is_empty() {
            // An empty trace means that the BPF service map has no entry for this address and port,
            // even though the service declares them.
            return self.missing_from_maps(name);
        }
        (steps, targets)
    }

    /// Returns the pods of other clusters that DNS lists for the headless import `name`.
    fn imported_pods(&self, name: &NamespacedName, port: &LocalPort) -> Targets {
        let mut targets = Targets::new();
        if name.exported_name().is_none() {
            return targets;
        }

        let peers = self.records.peers.values();
        let services = peers.filter_map(|peer| peer.records.service(name));
        for (address, backend) in services.flat_map(RemoteService::backends) {
            let mut ports = backend.ports.iter();
            if let Some((_, backend_port)) = ports.find(|(name, _)| *name == port.name) {
                targets.push((Address::from(*address), backend_port.port.get()));
            }
        }
        targets
    }

    /// Returns a failed trace if a service cannot use the backends of the remote cluster `other`,
    /// because it is not global or is headless.
    fn remote_backends_failure(
        &self,
        name: &NamespacedName,
        service: &LocalService,
        other: &ClusterName,
    ) -> Option<Resolved> {
        let local = &self.local.cluster;
        if !service.global {
            let text = format!(
                "service {name} of cluster {local} has no backends of cluster {other}: it is not global"
            );
            return Some(fail(None, text, global_advice(name, local)));
        }
        if service.addresses.is_empty() {
            let text = format!(
                "service {name} of cluster {local} has no backends of cluster {other}: it is headless"
            );
            let advice = format!("create Service {name} again, without `clusterIP: None`");
            return Some(fail(None, text, advice));
        }
        None
    }

    /// Returns a failed trace for a service that is missing from the BPF maps. A reported problem
    /// that mentions the service is quoted as the reason.
    fn missing_from_maps(&self, name: &NamespacedName) -> Resolved {
        let local = &self.local.cluster;
        let mentions_service =
            |problem: &&crate::Problem| problem.to_string().contains(&format!("service {name} "));
        let reason = self
            .problems_of_maps()
            .find(mentions_service)
            .map(ToString::to_string);
        let reason =
            reason.unwrap_or_else(|| format!("service {name} is not in the node's BPF maps yet"));
        fail(
            Some(Reason::NO_SERVICE_BACKEND),
            reason,
            format!("clusterctl status {local}"),
        )
    }

    /// Formats the number of backends, in total and per cluster, for a trace message.
    fn count_backends(&self, backends: &[&Backend]) -> String {
        let mut clusters: Vec<u16> = backends.iter().map(|backend| backend.cluster).collect();
        clusters.sort_unstable();
        let by_cluster = clusters.chunk_by(|a, b| a == b);
        let parts = by_cluster.map(|cluster_ids| {
            format!(
                "{} in cluster {}",
                cluster_ids.len(),
                self.cluster_name(u32::from(cluster_ids[0]))
            )
        });
        let number = if backends.len() == 1 {
            "1 backend"
        } else {
            &format!("{} backends", backends.len())
        };
        format!("{number}: {}", parts.collect::<Vec<_>>().join(", "))
    }

    fn cluster_id(&self, cluster: &ClusterName) -> Option<u16> {
        let (_, records) = self.clusters().find(|(name, _)| *name == cluster)?;
        Some(records.id()?.get())
    }

    /// Returns the name of the cluster with the given ID, or the text `with ID <id>` if no such
    /// cluster is known.
    pub fn cluster_name(&self, id: u32) -> String {
        let mut clusters = self.clusters();
        let cluster = clusters.find(|(_, records)| {
            records
                .id()
                .is_some_and(|known| u32::from(known.get()) == id)
        });
        cluster.map_or_else(|| format!("with ID {id}"), |(name, _)| name.to_string())
    }

    /// Returns the node that hosts an address, or `None` if the address is outside the mesh.
    pub(super) fn node_of_address(&self, address: IpAddr) -> Option<NodeRef> {
        if self.observed.endpoints.contains_key(&address) {
            return Some(NodeRef {
                cluster: self.local.cluster.clone(),
                node: self.local.node.clone(),
            });
        }
        let topology = self.caches.last_topology.as_ref()?;
        self.clusters().find_map(|(cluster, records)| {
            node_of(topology, cluster, records, address)
                .ok()
                .flatten()
                .cloned()
        })
    }
}

pub(super) fn global_advice(service: &NamespacedName, cluster: &ClusterName) -> String {
    format!(
        "add the annotation service.cilium.io/global: \"true\" to Service {service} in cluster {cluster}"
    )
}

/// Returns the service port that a traced connection uses, or a failed trace if the port is not
/// declared or is ambiguous. Port 0 selects the only port of the service.
fn select_port<'a>(
    name: &NamespacedName,
    service: &'a LocalService,
    question: &Question,
) -> Result<&'a LocalPort, Resolved> {
    let number = match (question.port, &service.ports[..]) {
        (0, [only_port]) => only_port.port.get(),
        (0, _) => {
            let text = format!("service {name} has several ports: {}", ports(service));
            return Err(fail(
                None,
                text,
                format!("name one of them, such as {name}:80"),
            ));
        }
        (number, _) => number,
    };

    service
        .ports
        .iter()
        .find(|port| {
            port.port.get() == number
                && protocol_numbers(port.protocol).contains(&question.protocol)
        })
        .ok_or_else(|| undeclared_port(name, service, &port_text(question.protocol, number)))
}

fn undeclared_port(name: &NamespacedName, service: &LocalService, asked: &str) -> Resolved {
    let text = format!("service {name} has no {asked}, only {}", ports(service));
    fail(
        Some(Reason::NO_SERVICE_BACKEND),
        text,
        format!("call one of these ports, or add {asked} to Service {name}"),
    )
}

/// Resolves a headless service to its ready pods, which clients connect to directly.
fn headless(
    name: &NamespacedName,
    service: &LocalService,
    port: &LocalPort,
    imported_pods: Targets,
) -> Resolved {
    let ready = service.all_backends().filter(|(_, backend)| backend.ready);
    let targets = ready.filter_map(|(address, backend)| {
        let port = backend.ports.get(&port.name)?;
        Some((Address::from(address.to_canonical()), port.port.get()))
    });
    let targets: Targets = targets.chain(imported_pods).collect();
    if targets.is_empty() {
        let text = format!("service {name} has no ready pod and no cluster IP");
        return fail(None, text, format!("look at the pods of Service {name}"));
    }
    let text = format!(
        "service {name} has no cluster IP; its clients connect directly to one of its pods"
    );
    (vec![Step::passed(StepKind::Service, text)], targets)
}

fn ports(service: &LocalService) -> String {
    let port = |port: &LocalPort| {
        let protocol = if port.protocol == Protocol::Any {
            String::new()
        } else {
            format!("/{}", port.protocol)
        };
        let name = if port.name.is_empty() {
            String::new()
        } else {
            format!(" ({})", port.name)
        };
        format!("{}{protocol}{name}", port.port)
    };
    let ports: Vec<_> = service.ports.iter().map(port).collect();
    if ports.is_empty() {
        "none".to_owned()
    } else {
        ports.join(", ")
    }
}
