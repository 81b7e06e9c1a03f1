//! The agent's gRPC servers.
//!
//! | socket | services | clients |
//! |---|---|---|
//! | the node's Unix socket | `Node` | the CNI plugin, `landbridge-agent monitor` |
//! | port 4244, and Hubble's Unix socket | `Trace`, `Maps`, `Load`, `Faults` | `clusterctl why`, `bpf` and `drill` |
//! | the same | `Reports` | the apiserver, for `clusterctl status` |
//! | the same, if Hubble is on | `Observer`, `Peer`, `Traffic` | `hubble`, Hubble Relay, `clusterctl observe`, `top` and `ui` |
//!
//! The port uses mutual TLS. The users `hubble-<cluster>` and `admin-<cluster>` may read flows, and
//! only `admin-<cluster>` may use the other services. A certificate from this cluster's CA is not
//! enough, because connected clusters also have such a certificate.

mod bgp;
mod faults;
mod health;
mod load;
pub(crate) mod maps;
pub(crate) mod node_api;
mod preview;
mod reports;
mod revoked;
mod tls;
mod trace;

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use landbridge_agent_mesh::NodeRef;
use landbridge_api::bgp::bgp_server::BgpServer;
use landbridge_api::faults::faults_server::FaultsServer;
use landbridge_api::hubble::observer::observer_server::ObserverServer;
use landbridge_api::hubble::peer::peer_server::PeerServer;
use landbridge_api::load::load_server::LoadServer;
use landbridge_api::maps::maps_server::MapsServer;
use landbridge_api::policies::node_policies_server::NodePoliciesServer;
use landbridge_api::reports::reports_server::ReportsServer;
use landbridge_api::trace::trace_server::TraceServer;
use landbridge_api::traffic::traffic_server::TrafficServer;
use landbridge_bpf_loader::ConnectedSockets;
use landbridge_daemon::chart::translate_flags;
use landbridge_daemon::local_clients;
use landbridge_daemon::mutual_tls::{self, ServerFiles, User};
use landbridge_kvstore_client::{KvClient, TlsFiles};
use landbridge_kvstore_schema::{ClientKey, NodeReport};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::service::RoutesBuilder;
use tonic::service::interceptor::{InterceptedService, InterceptorLayer};
use tonic::transport::Server;
use tonic::{Request, Status};
use tonic_health::pb::health_server::HealthServer;

use self::bgp::BgpService;
use self::faults::FaultService;
use self::health::HealthService;
use self::load::LoadService;
use self::maps::MapService;
use self::preview::PreviewService;
use self::reports::ReportService;
use self::trace::TraceService;
use crate::bgp::SpeakerStatus;
use crate::datapath::OpenDatapath;
use crate::datapath::faults::FaultClient;
use crate::datapath::view::NodeView;
use crate::flows::HubbleArgs;
use crate::flows::clients::{ClientLimit, MAX_CLIENTS};
use crate::flows::hubble::observer::ObserverService;
use crate::flows::hubble::peers::PeerService;
use crate::flows::monitor::LiveFlows;
use crate::flows::ring::FlowRing;
use crate::flows::traffic::{TrafficReader, TrafficService, TrafficSubscribers};
use crate::host::pod_network::PodNetwork;
use crate::node::NodeContext;
use crate::server::node_api::{NodeService, NodeSocket};

/// The maximum size of a request. Flow filters account for most of it.
const MAX_REQUEST_BYTES: usize = 16 << 10;
/// The HTTP/2 keepalive interval. An unresponsive connection ends after this plus [`PING_TIMEOUT`].
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of concurrent connections from unauthorized clients. Such clients get an
/// error message, but must not crowd out other clients.
const MAX_REFUSED: usize = 8;
/// How long the agent waits at shutdown for gRPC clients to receive the end of their streams.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds the task that serves the node API to the CNI plugin and to `landbridge-agent monitor`.
pub(crate) fn start_node_api(
    node: &mut NodeContext<'_>,
    socket: NodeSocket,
    datapath: &OpenDatapath,
    flows: LiveFlows,
) {
    let service = NodeService {
        node: Arc::new(node.settings.node_ref()),
        endpoints: datapath.endpoints.clone(),
        view: datapath.view.clone(),
        flows,
        stop: CancellationToken::new(),
    };

    node.tasks.add_graceful("node API", |stop| async move {
        Ok(service.serve(socket, stop).await?)
    });
}

/// The state of the agent's other parts that the gRPC server offers.
pub(crate) struct Sources {
    pub(crate) flows: watch::Receiver<FlowRing>,
    pub(crate) reports: watch::Receiver<Option<NodeReport>>,
    pub(crate) speaker: watch::Receiver<SpeakerStatus>,
}

/// Adds the task that serves the apiserver and Hubble's clients. Without `tls`, port 4244 stays closed.
///
/// # Errors
/// If the port or Hubble's Unix socket is in use.
pub(crate) async fn start(
    node: &mut NodeContext<'_>,
    args: &HubbleArgs,
    tls: Option<TlsFiles>,
    datapath: &OpenDatapath,
    sources: Sources,
) -> anyhow::Result<()> {
    let server = GrpcServer::bind(
        args,
        tls,
        node.settings.node_ref(),
        datapath,
        node.pods,
        sources,
    )
    .await?;

    let store = node.store.clone();
    node.tasks
        .add_graceful("gRPC server", |stop| server.run(store, stop));
    Ok(())
}

/// The gRPC server on TCP port 4244 and on Hubble's Unix socket, with the state its services need.
pub(crate) struct GrpcServer {
    node: Arc<NodeRef>,
    view: NodeView,
    faults: FaultClient,
    ring: watch::Receiver<FlowRing>,
    reports: watch::Receiver<Option<NodeReport>>,
    speaker: watch::Receiver<SpeakerStatus>,
    traffic: TrafficReader,
    traffic_subscribers: TrafficSubscribers,
    connected: Arc<ConnectedSockets>,
    /// Hubble's Unix socket, or `None` if Hubble is disabled.
    socket: Option<NodeSocket>,
    /// The TCP listener, or `None` if the agent has no certificates.
    port: Option<(TcpListener, TlsFiles)>,
    configured_port: u16,
}

impl GrpcServer {
    /// Binds Hubble's Unix socket if Hubble is enabled, and the TCP port if `tls` is set. Also
    /// prepares the traffic statistics that are computed from the flow buffer.
    ///
    /// # Errors
    /// If a socket is in use.
    pub(crate) async fn bind(
        args: &HubbleArgs,
        tls: Option<TlsFiles>,
        node: NodeRef,
        datapath: &OpenDatapath,
        pods: PodNetwork,
        sources: Sources,
    ) -> anyhow::Result<Self> {
        let socket = if args.is_enabled {
            NodeSocket::bind(&args.hubble_socket).map(Some)
        } else {
            Ok(None)
        };
        let socket = socket.context(
            "cannot serve Hubble's clients: change --hubble-socket, or set --hubble=false",
        )?;

        let port = match tls {
            Some(files) => {
                tls::warn_about_names(&files, &node);
                Some((listen(args.hubble_listen).await?, files))
            }
            None => None,
        };

        let view = datapath.view.clone();
        // Look up the addresses of local pods on each use, because they are not limited to fixed
        // CIDRs when another CNI plugin assigns them.
        let local_pod_prefixes = Box::new(move || {
            pods.prefixes()
                .chain(view.status().chained_pods.iter().copied())
                .collect()
        });
        let (traffic, traffic_subscribers) = TrafficReader::new(
            sources.flows.clone(),
            node.cluster.clone(),
            local_pod_prefixes,
        );

        Ok(Self {
            node: Arc::new(node),
            view: datapath.view.clone(),
            faults: datapath.faults.clone(),
            ring: sources.flows,
            reports: sources.reports,
            speaker: sources.speaker,
            traffic,
            traffic_subscribers,
            connected: Arc::clone(&datapath.sockets),
            socket,
            port,
            configured_port: args.hubble_listen.port(),
        })
    }

    /// Serves gRPC clients on the Unix socket and on the mutual TLS port until `stop` is cancelled.
    /// Watches `store` for revoked client keys, and disconnects the clients that use them.
    ///
    /// # Errors
    /// If a server fails.
    pub(crate) async fn run(self, store: KvClient, stop: CancellationToken) -> anyhow::Result<()> {
        let administrator = format!("admin-{}", self.node.cluster);
        // The Unix socket needs no authorization, because only root can open it.
        let local_routes = self.services(&stop, None);
        let remote_routes = self.services(&stop, Some(administrator.as_str()));

        let count_traffic = self.traffic.run();
        let (listener, _path_and_lock) = self.socket.map(NodeSocket::into_listener).unzip();
        let local_server = async {
            let Some(listener) = listener else {
                stop.cancelled().await;
                return Ok(());
            };
            server()
                .add_routes(local_routes)
                .serve_with_incoming_shutdown(local_clients(listener), stop.cancelled())
                .await
        };

        // Without a timeout, a client that stops reading would block the shutdown.
        let stop_timeout = async {
            stop.cancelled().await;
            sleep(STOP_TIMEOUT).await;
        };

        // Without certificates there is no TCP port, so serve only the Unix socket.
        let Some((listener, files)) = self.port else {
            return tokio::select! {
                served = local_server => Ok(served?),
                never = count_traffic => never,
                () = stop_timeout => Ok(()),
            };
        };

        // On the TCP port, every request must come from the Hubble user or the administrator.
        let users = [format!("hubble-{}", self.node.cluster), administrator];
        let allowed_users = users.clone();
        let authorization = InterceptorLayer::new(move |request: Request<()>| {
            check_user(&allowed_users, "read flows", request)
        });
        let remote_server = server().layer(authorization).add_routes(remote_routes);

        // Wrap the accepted TLS connections before the gRPC server gets them, so that a client is
        // disconnected when its key is revoked.
        let (sender, connections) = mpsc::channel(1);
        let revoked = watch::Sender::new(BTreeSet::new());
        let connections = mutual_tls::until_revoked(
            connections,
            revoked.subscribe(),
            |revoked, user, fingerprint| {
                revoked.contains(&ClientKey {
                    user: user.to_owned(),
                    fingerprint,
                })
            },
        );
        let remote_server =
            remote_server.serve_with_incoming_shutdown(connections, stop.clone().cancelled_owned());

        let is_allowed = move |name: &str| users.iter().any(|user| user == name);
        let files = ServerFiles {
            ca: Some(files.ca),
            certificate: files.certificate,
            key: files.key,
        };
        let accept = mutual_tls::accept(listener, files, is_allowed, MAX_REFUSED, sender);

        tokio::select! {
            served = async { tokio::try_join!(local_server, remote_server) } => Ok(served.map(drop)?),
            never = accept => never,
            never = revoked::follow(store, revoked) => never,
            never = count_traffic => never,
            () = stop_timeout => Ok(()),
        }
    }

    /// Returns the gRPC routes. If `administrator` is set, only that user may call the services
    /// that are not part of Hubble.
    fn services(
        &self,
        stop: &CancellationToken,
        administrator: Option<&str>,
    ) -> tonic::service::Routes {
        let mut routes = RoutesBuilder::default();
        self.add_hubble_services(&mut routes, stop);
        self.add_admin_services(&mut routes, stop, administrator);
        routes.add_service(HealthServer::new(HealthService { stop: stop.clone() }));
        routes.routes()
    }

    /// Adds the services for flows, peers and traffic statistics. They reject all requests if
    /// Hubble is disabled.
    fn add_hubble_services(&self, routes: &mut RoutesBuilder, stop: &CancellationToken) {
        let has_hubble = self.socket.is_some();
        let require_hubble = move |request: Request<()>| check_hubble(has_hubble, request);

        let observer = ObserverService {
            node: Arc::clone(&self.node),
            ring: self.ring.clone(),
            view: self.view.clone(),
            started_at: Instant::now(),
            clients: ClientLimit::new(),
        };
        let peers = PeerService {
            view: self.view.clone(),
            port: self.configured_port,
            has_tls: self.port.is_some(),
            clients: ClientLimit::new(),
            stop: stop.clone(),
        };
        let traffic = TrafficService {
            subscribers: self.traffic_subscribers.clone(),
            clients: ClientLimit::new(),
            stop: stop.clone(),
        };

        let observer = ObserverServer::new(observer).max_decoding_message_size(MAX_REQUEST_BYTES);
        let peers = PeerServer::new(peers).max_decoding_message_size(MAX_REQUEST_BYTES);
        let traffic = TrafficServer::new(traffic).max_decoding_message_size(MAX_REQUEST_BYTES);
        routes
            .add_service(InterceptedService::new(observer, require_hubble))
            .add_service(InterceptedService::new(peers, require_hubble))
            .add_service(InterceptedService::new(traffic, require_hubble));
    }

    /// Adds the services for tracing, BPF map listings, load tests, policy previews, fault
    /// injection and the node report. If `administrator` is set, only that user may call them.
    fn add_admin_services(
        &self,
        routes: &mut RoutesBuilder,
        stop: &CancellationToken,
        administrator: Option<&str>,
    ) {
        let allowed_users: Option<Arc<[String]>> =
            administrator.map(|user| [user.to_owned()].into());
        let authorize = move |request: Request<()>| match &allowed_users {
            Some(users) => check_user(users, "use this service", request),
            None => Ok(request),
        };

        let trace = TraceService {
            node: Arc::clone(&self.node),
            view: self.view.clone(),
            flows: self.ring.clone(),
        };
        let maps = MapService {
            node: Arc::clone(&self.node),
            view: self.view.clone(),
        };
        let load = LoadService::new(
            Arc::clone(&self.node),
            self.view.clone(),
            Arc::clone(&self.connected),
            stop.clone(),
        );
        let preview = PreviewService {
            node: Arc::clone(&self.node),
            view: self.view.clone(),
            flows: self.ring.clone(),
        };

        // A policy preview replays recent flows, so it also requires Hubble.
        let has_hubble = self.socket.is_some();
        let preview =
            NodePoliciesServer::new(preview).max_decoding_message_size(preview::MAX_REQUEST_BYTES);
        let preview = InterceptedService::new(preview, {
            let authorize = authorize.clone();
            move |request| check_hubble(has_hubble, authorize(request)?)
        });

        let faults = FaultService(self.faults.clone());
        let trace = TraceServer::new(trace).max_decoding_message_size(MAX_REQUEST_BYTES);
        let maps = MapsServer::new(maps).max_decoding_message_size(MAX_REQUEST_BYTES);
        let load = LoadServer::new(load).max_decoding_message_size(MAX_REQUEST_BYTES);
        let faults = FaultsServer::new(faults).max_decoding_message_size(MAX_REQUEST_BYTES);
        let reports = ReportsServer::new(ReportService(self.reports.clone()))
            .max_decoding_message_size(MAX_REQUEST_BYTES);
        let bgp = BgpServer::new(BgpService(self.speaker.clone()))
            .max_decoding_message_size(MAX_REQUEST_BYTES);

        routes
            .add_service(InterceptedService::new(bgp, authorize.clone()))
            .add_service(InterceptedService::new(trace, authorize.clone()))
            .add_service(InterceptedService::new(maps, authorize.clone()))
            .add_service(InterceptedService::new(reports, authorize.clone()))
            .add_service(InterceptedService::new(load, authorize.clone()))
            .add_service(preview)
            .add_service(InterceptedService::new(faults, authorize));
    }
}

/// Rejects a request if Hubble is disabled on this agent.
fn check_hubble(has_hubble: bool, request: Request<()>) -> Result<Request<()>, Status> {
    if has_hubble {
        return Ok(request);
    }

    let message = "Hubble is off: set --hubble=true for the agents";
    Err(Status::failed_precondition(translate_flags(message)))
}

fn server() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        // Hubble Relay multiplexes all its clients over one connection. Allow more HTTP/2 streams
        // than clients, so that long-lived flow streams cannot block short RPCs.
        .max_concurrent_streams(u32::try_from(2 * MAX_CLIENTS).ok())
        // All clients of Hubble Relay may reset their streams at once. Raise the limit, because by
        // default the server closes the connection after 20 pending resets.
        .http2_max_pending_accept_reset_streams(Some(2 * MAX_CLIENTS))
}

/// Binds a TCP listener. If the kernel has no IPv6 support, `[::]` falls back to `0.0.0.0`.
async fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let listener = match TcpListener::bind(address).await {
        Err(error) if address.ip().is_unspecified() && is_without_ipv6(&error) => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        bound => bound,
    };
    listener.with_context(|| {
        format!(
            "cannot listen at {address} for the apiserver and Hubble Relay: change --hubble-listen"
        )
    })
}

fn is_without_ipv6(error: &io::Error) -> bool {
    let codes = [
        rustix::io::Errno::AFNOSUPPORT,
        rustix::io::Errno::ADDRNOTAVAIL,
    ];
    codes
        .iter()
        .any(|code| error.raw_os_error() == Some(code.raw_os_error()))
}

/// Rejects a request unless the client certificate belongs to one of the `allowed` users.
fn check_user(
    allowed: &[String],
    action: &str,
    request: Request<()>,
) -> Result<Request<()>, Status> {
    let name = request.extensions().get().map_or_default(User::name);
    if allowed.iter().any(|user| user == name) {
        return Ok(request);
    }

    let allowed = allowed.join(" or ");
    Err(Status::permission_denied(format!(
        "{name:?} may not {action}: use a certificate for {allowed}"
    )))
}
