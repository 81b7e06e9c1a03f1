//! Read-only view of the node's state, for the monitor, the node API, the node report and the socket checks.
//!
//! ```text
//! NodeView ── Query ──► reconciler's task: Query::answer(&NodeState) ──► reply
//!     ▲─────────────── SyncStatus ──────────────┘
//! ```
//!
//! The reconciler's task owns the state, and answers queries between reconciliations. A query only
//! borrows the state, and so cannot change it.

mod concerned_records;
mod kernel_maps;
mod map_entries;
pub(crate) mod protocol;
mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use landbridge_agent_mesh::{
    AddressName, Arrival, BackendEvents, CalledService, ConnectTotals, Departure, DrainedBackends,
    EjectionDetails, EjectionKey, FirstPacket, Inquiry, Mesh, MeshNode, NodeRef, PolicyExplanation,
    PolicyFinding, PolicyLookup, Preview, Question, SeenConnection, ServiceAddressError,
};
use landbridge_api::maps::ListResponse;
use landbridge_bpf_loader::DatapathError;
use landbridge_bpf_maps::{Address, ServiceKey, SocketTranslation};
use landbridge_checks::Problem;
use landbridge_kvstore_schema::ProxyState;
use landbridge_kvstore_schema::{
    AppliedDrains, ClusterName, FailoverReport, Labels, NamespacedName, RecordError, ServiceReport,
};
use landbridge_proxy_contract::control::{Folder, Request};
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::datapath::endpoints::Endpoints;
use crate::datapath::endpoints::record::EndpointRecord;
use crate::datapath::proxy::ProxyKeeper;
use crate::datapath::writer::{DatapathStats, DatapathWriter};

pub(crate) use self::map_entries::{About, MapQuery};
pub(crate) use self::trace::Reception;

/// Capacity of the reconciler's query queue. When the queue is full, callers wait.
const QUEUE_LEN: usize = 64;

/// How up to date the node's BPF maps are with the store, and the problems that the reconciler
/// found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SyncStatus {
    /// The number of watched [store prefixes](crate::store::feeds::PREFIXES) that have been fully
    /// read.
    pub(crate) synced_feeds: usize,
    /// When all store watches were last known to be up to date, or `None` until all are synced.
    pub(crate) current_at: Option<Instant>,
    /// The store revision that the BPF maps reflect, or 0 before the first reconciliation.
    pub(crate) applied_revision: i64,
    /// The remote clusters whose state has been completely written to the BPF maps.
    pub(crate) synced_clusters: Arc<[ClusterName]>,
    /// The number of local endpoints (pod and Gateway interfaces) in the BPF maps.
    pub(crate) endpoints: u32,
    /// Whether all writes of the last reconciliation succeeded.
    pub(crate) is_written: bool,
    /// Whether Landbridge, rather than another CNI, sets up new pods on this node. `None` before
    /// the first reconciliation.
    pub(crate) takes_pods: Option<bool>,
    /// The addresses that another CNI has given to endpoints.
    pub(crate) chained_pods: Arc<[landbridge_kvstore_schema::IpPrefix]>,
    /// Whether a failure drill is currently injecting a fault, such as packet loss, on this node.
    pub(crate) has_faults: bool,
    pub(crate) proxy: ProxyState,
    /// The problems that the last reconciliation of the BPF maps found. The list is truncated to
    /// keep the node's status report small.
    pub(crate) problems: Arc<[Problem]>,
    /// The services that have failed over from their preferred clusters. Their number is capped to
    /// keep the node's status report small.
    pub(crate) failovers: Arc<BTreeMap<NamespacedName, FailoverReport>>,
    /// The services that have no backends. Their number is capped to limit the size of the exported
    /// metrics.
    pub(crate) without_backends: Arc<BTreeSet<NamespacedName>>,
    /// The names of the BPF maps from which nodes, addresses, policies or services are left out.
    pub(crate) full_maps: Arc<BTreeSet<&'static str>>,
}

/// The outcomes of the connections from this node to services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceHealth {
    pub(crate) reports: BTreeMap<NamespacedName, ServiceReport>,
    /// The number of accepted connections and of errors since the agent first saw each service.
    pub(crate) totals: BTreeMap<NamespacedName, ConnectTotals>,
    pub(crate) ejected: BTreeMap<EjectionKey, EjectionDetails>,
    /// The problems to report about ejections and connection limits that are not enforced.
    pub(crate) problems: Vec<Problem>,
}

/// The services and clients that outlier detection tracks.
#[derive(Debug)]
pub(crate) struct CalledServices {
    /// The services that clients call, by service ID.
    pub(crate) services: BTreeMap<u32, CalledService>,
    /// The [tag](landbridge_bpf_maps::Endpoint::tag) of each local pod, which distinguishes the pod
    /// from earlier pods with the same IP.
    pub(crate) pod_tags: BTreeMap<Address, u16>,
}

/// The reason why a query about the node's datapath state failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error("the agent is stopping: try again when it has started")]
    Stopping,
    #[error(transparent)]
    Datapath(#[from] DatapathError),
}

/// A local endpoint, such as a pod's interface, with its IPs and its current security identity.
#[derive(Clone, Debug)]
pub(crate) struct EndpointStatus {
    pub(crate) record: EndpointRecord,
    /// The pod IPs, one for each IP family.
    pub(crate) addresses: Vec<IpAddr>,
    /// The endpoint's security identity in the BPF maps. Until the maps have one, this is the
    /// identity that was published in the store.
    pub(crate) identity: Option<u32>,
}

/// A request to resolve IP addresses and security identities to names, and to find the policies
/// that allowed or denied packets.
#[derive(Clone, Debug, Default)]
pub(crate) struct NameQuery {
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) identities: BTreeSet<u32>,
    /// The IP addresses whose security identity should be looked up in the ipcache.
    pub(crate) unidentified: BTreeSet<IpAddr>,
    /// The pairs of port and IP protocol number to resolve to the names of `NodePort` services.
    pub(crate) node_ports: BTreeSet<(u16, u8)>,
    pub(crate) policies: BTreeSet<PolicyLookup>,
}

/// The answer to a [`NameQuery`]. Unknown addresses and identities are left out.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    pub(crate) addresses: BTreeMap<IpAddr, AddressName>,
    pub(crate) node_ports: BTreeMap<(u16, u8), AddressName>,
    pub(crate) identities: BTreeMap<IpAddr, u32>,
    /// The queried identities that only say "a pod of this cluster", because the node had not read
    /// the pod's record. `identities` has the real identity.
    pub(crate) unread_pods: BTreeSet<u32>,
    pub(crate) labels: BTreeMap<u32, Labels>,
    pub(crate) policies: BTreeMap<PolicyLookup, PolicyExplanation>,
    /// The addresses that pods of this node reach through WireGuard.
    pub(crate) encrypted: BTreeSet<IpAddr>,
    /// The real address of each address that is an alias.
    pub(crate) real_addresses: BTreeMap<IpAddr, IpAddr>,
}

/// A connection to a backend of a service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceConnection {
    /// IP protocol number.
    pub(crate) protocol: u8,
    pub(crate) translation: SocketTranslation,
    pub(crate) client: ServiceClient,
}

/// How the client of a [`ServiceConnection`] reaches the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceClient {
    /// Its socket on this node is connected to the backend.
    Socket,
    /// The datapath translates the packets of a pod.
    PodPackets,
    /// The datapath translates the packets of an external client.
    ExternalPackets,
}

/// The address at which clients reach a service, or the reason why it has no such address.
type ServiceAddress = Result<SocketAddr, ServiceAddressError>;

/// Proposed policy changes to preview: each policy's name and new record, or `None` to delete it.
pub(crate) type PolicyRecords = Vec<(NamespacedName, Option<Vec<u8>>)>;

type Reply<T> = oneshot::Sender<Result<T, QueryError>>;

/// A query about the reconciler's state, with the channel for its reply.
pub(crate) enum Query {
    Endpoints {
        reply: Reply<Vec<EndpointStatus>>,
    },
    Names {
        query: NameQuery,
        reply: Reply<Names>,
    },
    ClusterNodes {
        reply: Reply<Vec<MeshNode>>,
    },
    NodeLabels {
        reply: Reply<Labels>,
    },
    DatapathStats {
        reply: Reply<DatapathStats>,
    },
    StaleConnections {
        connections: Vec<ServiceConnection>,
        reply: Reply<Vec<bool>>,
    },
    ServiceAddress {
        service: NamespacedName,
        port: u16,
        reply: Reply<ServiceAddress>,
    },
    Depart {
        question: Box<Question>,
        reply: Reply<Departure>,
    },
    CheckInquiries {
        inquiries: Vec<(Inquiry, Option<NodeRef>)>,
        reply: Reply<Vec<PolicyFinding>>,
    },
    Arrive {
        packet: FirstPacket,
        arrival: Arrival,
        request: Option<landbridge_agent_mesh::Request>,
        reply: Reply<Reception>,
    },
    MapEntries {
        query: Box<MapQuery>,
        reply: Reply<ListResponse>,
    },
    Preview {
        records: PolicyRecords,
        connections: Vec<SeenConnection>,
        reply: Reply<Result<Preview, RecordError>>,
    },
    CalledServices {
        ids: Option<BTreeSet<u32>>,
        reply: Reply<CalledServices>,
    },
    AppliedDrains {
        reply: Reply<Option<BTreeMap<ClusterName, AppliedDrains>>>,
    },
    DrainedBackends {
        reply: Reply<Option<DrainedBackends>>,
    },
}

/// A read-only borrow of the reconciler's state, from which queries are answered.
#[derive(Clone, Copy)]
pub(crate) struct NodeState<'a> {
    pub(crate) mesh: &'a Mesh,
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) datapath: &'a DatapathWriter,
    pub(crate) proxy: Option<&'a ProxyKeeper>,
    /// Whether the BPF maps reflect all changes that the agent has received.
    pub(crate) is_current: bool,
}

/// A cheaply cloneable handle for querying the reconciler's state and reading its [`SyncStatus`].
#[derive(Clone, Debug)]
pub(crate) struct NodeView {
    queries: mpsc::Sender<Query>,
    status: watch::Receiver<SyncStatus>,
    service_health: watch::Receiver<Arc<ServiceHealth>>,
    proxy: Option<Folder>,
}

impl NodeView {
    /// Creates a read-only handle to the node's state, and the queue from which the reconciler
    /// reads the handle's queries.
    pub(crate) fn new(
        status: watch::Receiver<SyncStatus>,
        service_health: watch::Receiver<Arc<ServiceHealth>>,
    ) -> (Self, mpsc::Receiver<Query>) {
        let (queries, queue) = mpsc::channel(QUEUE_LEN);
        (
            Self {
                queries,
                status,
                service_health,
                proxy: None,
            },
            queue,
        )
    }

    pub(crate) fn with_proxy(self, folder: Folder) -> Self {
        Self {
            proxy: Some(folder),
            ..self
        }
    }

    /// Sends a request to the proxy. Returns an empty reply if no pod needs the proxy.
    ///
    /// # Errors
    /// If the proxy does not answer within `time_limit`.
    pub(crate) async fn ask_proxy<T: DeserializeOwned + Default>(
        &self,
        request: Request,
        time_limit: Duration,
    ) -> io::Result<T> {
        match self.used_proxy() {
            Some(folder) => tokio::time::timeout(time_limit, folder.ask(request)).await?,
            None => Ok(T::default()),
        }
    }

    /// Sends a request with a body to the proxy. Does nothing if no pod needs the proxy.
    ///
    /// # Errors
    /// If the proxy does not accept the request within `time_limit`.
    pub(crate) async fn tell_proxy(
        &self,
        request: Request,
        body: &(impl serde::Serialize + Sync),
        time_limit: Duration,
    ) -> io::Result<()> {
        let Some(folder) = self.used_proxy() else {
            return Ok(());
        };
        tokio::time::timeout(time_limit, folder.tell(request, body)).await?
    }

    fn used_proxy(&self) -> Option<&Folder> {
        let folder = self.proxy.as_ref()?;
        let is_used = self.status.borrow().proxy != ProxyState::Unused;
        is_used.then_some(folder)
    }

    pub(crate) fn status(&self) -> SyncStatus {
        self.status.borrow().clone()
    }

    pub(crate) fn service_health(&self) -> Arc<ServiceHealth> {
        Arc::clone(&self.service_health.borrow())
    }

    /// Waits until the status changes. Never returns after the reconciler has ended.
    pub(crate) async fn status_changed(&mut self) {
        if self.status.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    pub(crate) async fn endpoints(&self) -> Result<Vec<EndpointStatus>, QueryError> {
        self.send(|reply| Query::Endpoints { reply }).await
    }

    /// Resolves IP addresses and identities to names, and finds the policies behind packet
    /// verdicts.
    pub(crate) async fn names(&self, query: NameQuery) -> Result<Names, QueryError> {
        self.send(|reply| Query::Names { query, reply }).await
    }

    /// Returns the nodes of this cluster, including this node.
    pub(crate) async fn cluster_nodes(&self) -> Result<Vec<MeshNode>, QueryError> {
        self.send(|reply| Query::ClusterNodes { reply }).await
    }

    /// Returns the labels of this node.
    pub(crate) async fn node_labels(&self) -> Result<Labels, QueryError> {
        self.send(|reply| Query::NodeLabels { reply }).await
    }

    pub(crate) async fn datapath_stats(&self) -> Result<DatapathStats, QueryError> {
        self.send(|reply| Query::DatapathStats { reply }).await
    }

    /// Returns for each connection whether its backend is gone or on a lost node.
    pub(crate) async fn stale_connections(
        &self,
        connections: Vec<ServiceConnection>,
    ) -> Result<Vec<bool>, QueryError> {
        self.send(|reply| Query::StaleConnections { connections, reply })
            .await
    }

    /// Returns the cluster IP and a TCP port of a service. Port 0 selects the service's only port.
    pub(crate) async fn service_address(
        &self,
        service: NamespacedName,
        port: u16,
    ) -> Result<ServiceAddress, QueryError> {
        self.send(|reply| Query::ServiceAddress {
            service,
            port,
            reply,
        })
        .await
    }

    /// Traces a connection from a sender on this node until it leaves the node.
    pub(crate) async fn depart(&self, question: Question) -> Result<Departure, QueryError> {
        let question = Box::new(question);
        self.send(|reply| Query::Depart { question, reply }).await
    }

    /// Traces a connection from its arrival at this node to the receiver.
    pub(crate) async fn arrive(
        &self,
        packet: FirstPacket,
        arrival: Arrival,
        request: Option<landbridge_agent_mesh::Request>,
    ) -> Result<Reception, QueryError> {
        self.send(|reply| Query::Arrive {
            packet,
            arrival,
            request,
            reply,
        })
        .await
    }

    /// Finds out whether this node's policies are the reason why backends do not respond. For each
    /// given client and backend, checks whether a policy drops the client's packets.
    pub(crate) async fn check_inquiries(
        &self,
        inquiries: Vec<(Inquiry, Option<NodeRef>)>,
    ) -> Result<Vec<PolicyFinding>, QueryError> {
        self.send(|reply| Query::CheckInquiries { inquiries, reply })
            .await
    }

    /// Returns entries of a BPF map.
    pub(crate) async fn map_entries(&self, query: MapQuery) -> Result<ListResponse, QueryError> {
        let query = Box::new(query);
        self.send(|reply| Query::MapEntries { query, reply }).await
    }

    /// Previews the policy changes in `records` without applying them. Returns those of the given
    /// connections that would become allowed or denied.
    pub(crate) async fn preview(
        &self,
        records: PolicyRecords,
        connections: Vec<SeenConnection>,
    ) -> Result<Result<Preview, RecordError>, QueryError> {
        self.send(|reply| Query::Preview {
            records,
            connections,
            reply,
        })
        .await
    }

    /// Returns the services with the given IDs for outlier detection, or all services if `ids` is
    /// `None`. Services with a connection limit are always included.
    pub(crate) async fn called_services(
        &self,
        ids: Option<BTreeSet<u32>>,
    ) -> Result<CalledServices, QueryError> {
        self.send(|reply| Query::CalledServices { ids, reply })
            .await
    }

    /// Returns, for each cluster, the requests to drain backends that have taken effect in this
    /// node's BPF maps. Returns `None` while a reconciliation is pending.
    pub(crate) async fn applied_drains(
        &self,
    ) -> Result<Option<BTreeMap<ClusterName, AppliedDrains>>, QueryError> {
        self.send(|reply| Query::AppliedDrains { reply }).await
    }

    /// Returns the backends on this node that operators have drained, or `None` if the cluster has
    /// no drains.
    pub(crate) async fn drained_backends(&self) -> Result<Option<DrainedBackends>, QueryError> {
        self.send(|reply| Query::DrainedBackends { reply }).await
    }

    async fn send<T>(&self, query: impl FnOnce(Reply<T>) -> Query) -> Result<T, QueryError> {
        let (reply, answer) = oneshot::channel();
        self.queries
            .send(query(reply))
            .await
            .map_err(|_| QueryError::Stopping)?;
        answer.await.unwrap_or(Err(QueryError::Stopping))
    }
}

impl Query {
    /// Computes the answer to this query from the reconciler's state, and sends it to the caller.
    pub(crate) fn answer(self, state: NodeState<'_>) {
        // Errors from sending a reply are ignored, because they only mean that the caller has gone.
        match self {
            Self::Endpoints { reply } => drop(reply.send(Ok(state.endpoints()))),
            Self::Names { query, reply } => drop(reply.send(Ok(state.names(query)))),
            Self::ClusterNodes { reply } => drop(reply.send(Ok(state.mesh.cluster_nodes()))),
            Self::NodeLabels { reply } => drop(reply.send(Ok(state.mesh.node_labels()))),
            Self::DatapathStats { reply } => {
                let stats = state.datapath.stats(state.mesh.pod_cidr_count());
                drop(reply.send(stats.map_err(QueryError::from)));
            }
            Self::StaleConnections { connections, reply } => {
                drop(reply.send(Ok(state.stale_connections(&connections))));
            }
            Self::ServiceAddress {
                service,
                port,
                reply,
            } => {
                drop(reply.send(Ok(state.mesh.service_address(&service, port))));
            }
            Self::Depart { question, reply } => drop(reply.send(state.depart(&question))),
            Self::Arrive {
                packet,
                arrival,
                request,
                reply,
            } => {
                drop(reply.send(state.arrive(&packet, arrival, request.as_ref())));
            }
            Self::CheckInquiries { inquiries, reply } => {
                drop(reply.send(state.check_inquiries(&inquiries)));
            }
            Self::MapEntries { query, reply } => drop(reply.send(state.map_entries(&query))),
            Self::Preview {
                records,
                connections,
                reply,
            } => {
                drop(reply.send(Ok(state.mesh.preview(&records, &connections))));
            }
            Self::CalledServices { ids, reply } => {
                drop(reply.send(Ok(state.called_services(ids.as_ref()))));
            }
            Self::AppliedDrains { reply } => drop(reply.send(Ok(state.applied_drains()))),
            Self::DrainedBackends { reply } => drop(reply.send(Ok(state.mesh.drained_backends()))),
        }
    }
}

impl NodeState<'_> {
    fn called_services(self, ids: Option<&BTreeSet<u32>>) -> CalledServices {
        let pods = &self.datapath.maps().endpoints;
        CalledServices {
            services: self.mesh.called_services(ids),
            pod_tags: pods
                .iter()
                .map(|(address, pod)| (*address, pod.tag()))
                .collect(),
        }
    }

    fn applied_drains(self) -> Option<BTreeMap<ClusterName, AppliedDrains>> {
        self.is_current
            .then(|| self.mesh.applied_drains(self.datapath.maps()))
    }

    fn endpoints(self) -> Vec<EndpointStatus> {
        let identity = |record: &EndpointRecord| {
            let entry = self
                .datapath
                .maps()
                .endpoints
                .get(&Address::from(record.address));
            let in_maps = entry
                .filter(|entry| entry.id == record.id)
                .map(|entry| entry.identity);
            in_maps.or_else(|| self.mesh.pod(&record.pod()).map(|pod| pod.identity))
        };
        let endpoints = self.endpoints.iter();
        endpoints
            .map(|record| EndpointStatus {
                record: record.clone(),
                addresses: record.addresses(self.endpoints.network()),
                identity: identity(record),
            })
            .collect()
    }

    /// Resolves the addresses, identities, node ports and policy lookups in `query` to names,
    /// labels and policy explanations. Anything unknown is omitted from the result.
    fn names(self, query: NameQuery) -> Names {
        let explain = |question| Some((question, self.mesh.explain_policy(&question)?));
        let labels = |identity: u32| Some((identity, self.mesh.identity_labels(identity)?.clone()));
        let identity = |address: IpAddr| {
            let entry = self.datapath.maps().ipcache.get(&Address::from(address))?;
            Some((address, entry.identity))
        };

        // If the datapath has seen pods before their records were looked up, any of the addresses
        // may be such a pod.
        let seen_identities = query.identities.iter().copied();
        let unread_pods: BTreeSet<u32> = seen_identities
            .filter(|identity| self.mesh.is_unread_pod(*identity))
            .collect();
        let mut unidentified = query.unidentified;
        if !unread_pods.is_empty() {
            unidentified.extend(&query.addresses);
        }

        let identities: BTreeMap<_, _> = unidentified.into_iter().filter_map(identity).collect();
        let all_identities: BTreeSet<u32> = identities
            .values()
            .copied()
            .chain(query.identities)
            .collect();

        Names {
            addresses: self.mesh.address_names(&query.addresses),
            real_addresses: query
                .addresses
                .iter()
                .filter_map(|alias| Some((*alias, self.mesh.real_address(*alias)?)))
                .collect(),
            encrypted: query
                .addresses
                .into_iter()
                .filter(|address| self.mesh.is_encrypted(*address))
                .collect(),
            node_ports: self.mesh.node_port_names(&query.node_ports),
            identities,
            unread_pods,
            labels: all_identities.into_iter().filter_map(labels).collect(),
            policies: query.policies.into_iter().filter_map(explain).collect(),
        }
    }

    /// Returns for each socket whether the service backend to which it is connected is stale, for
    /// example because the backend was removed or its node was lost.
    fn stale_connections(self, connections: &[ServiceConnection]) -> Vec<bool> {
        let events = BackendEvents {
            lost_nodes: self.mesh.lost_nodes(),
            relabelled: self.datapath.relabelled_addresses(),
        };
        let is_tracked = self.mesh.is_tracked();

        // A forwarded connection may work although the probes fail, so only a deletion ends it.
        let no_events = BackendEvents::default();
        let is_stale = |connection: &ServiceConnection| {
            let is_socket = connection.client == ServiceClient::Socket;
            let events = if is_socket { &events } else { &no_events };
            self.is_stale(connection, events, &is_tracked)
        };
        connections.iter().map(is_stale).collect()
    }

    fn is_stale(
        self,
        connection: &ServiceConnection,
        events: &BackendEvents,
        is_tracked: impl FnOnce(IpAddr) -> bool,
    ) -> bool {
        let SocketTranslation {
            service: address,
            service_port: port,
            backend,
            backend_port,
        } = connection.translation;
        let service = ServiceKey {
            address,
            port,
            protocol: connection.protocol,
            scope: match connection.client {
                ServiceClient::Socket | ServiceClient::PodPackets => ServiceKey::INTERNAL,
                ServiceClient::ExternalPackets => ServiceKey::EXTERNAL,
            },
        };

        self.datapath
            .maps()
            .is_stale(&service, backend, backend_port, events, |backend_address| {
                is_tracked(backend_address.into())
            })
    }
}
