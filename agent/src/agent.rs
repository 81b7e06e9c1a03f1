//! The agent from start to stop.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use landbridge_agent_mesh::{LocalNode, NodeRef, OtherCni, ReturnProbe, wireguard_mtu};
use landbridge_bpf_loader::maps::{Address, Exemption, MAX_UPLINKS, NodeConfig, Uplink};
use landbridge_bpf_loader::{ConnectedSockets, Datapath, DatapathOptions, Kernel};
use landbridge_daemon::metrics::Registry;
use landbridge_daemon::{Readiness, ReadinessCheck, StatusServer, Tasks, chain};
use landbridge_kvstore_client::{Backoff, ClientError, KvClient};
use landbridge_kvstore_schema::{
    EdgeReport, Keyspace, Node, NodeEpochs, NodeGateways, ObjectName, Origin, RecordName,
};
use tokio::sync::{mpsc, watch};
use tokio::task::block_in_place;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::cni::installation::CniDirs;
use crate::config::Config;
use crate::datapath::endpoints::address_history::AddressHistory;
use crate::datapath::endpoints::{EndpointClient, EndpointTable};
use crate::datapath::faults::FaultClient;
use crate::datapath::proxy::{HandoverServer, ProxyKeeper};
use crate::datapath::reconciler::HealthChecks;
use crate::datapath::reconciler::{self, Inputs, Outputs, Reconciler};
use crate::datapath::state_dir::StateDir;
use crate::datapath::view::{NodeView, SyncStatus};
use crate::datapath::writer::NetworkChanged;
use crate::edge::prefilter::PrefilterWriter;
use crate::edge::{Acceleration, return_path};
use crate::encryption::{self, DeviceSettings, Encryptor};
use crate::flows::flow::FlowResolver;
use crate::flows::monitor::Monitor;
use crate::flows::recorder::FlowRecorder;
use crate::flows::ring::FlowRing;
use crate::health::{HealthProber, InquiryChannel, Targets};
use crate::host::firewall::log_dropping_chains;
use crate::host::local_ports::warn_about_conflicts;
use crate::host::netlink::{Netlink, Notifications};
use crate::host::node_network::{NodeNetwork, OVERLAY_INTERFACE, Routing, Uplinks};
use crate::host::pod_cidr::PodCidr;
use crate::host::pod_namespaces::{self, NamespacePaths, PodNamespaces};
use crate::host::pod_network::PodNetwork;
use crate::preflight;
use crate::server::GrpcServer;
use crate::server::node_api::{NodeService, NodeSocket};
use crate::services::address_announcer::AddressAnnouncer;
use crate::services::backend_health::OutlierDetector;
use crate::services::kube_proxy_ports;
use crate::services::slow_start_file::SlowStartFile;
use crate::services::sockets::{DrainedSockets, SocketTerminator};
use crate::services::{cilium_health, health_check_ports};
use crate::status::crashes::HelperCrashes;
use crate::status::map_pressure::MapPressure;
use crate::status::metrics::{NodeMetrics, register_pass_duration};
use crate::status::report::{ReportSources, Reporter};
use crate::store::certificate::workloads::WorkloadCertificateKeeper;
use crate::store::certificate::{CertificateRenewal, CertificateSource, CertificateState};
use crate::store::direct_peers::{self, DirectPeers};
use crate::store::feeds::{self, EVENT_QUEUE_LEN, PREFIXES, StoreEvent};
use crate::store::journal::{Journal, JournalWriter};
use crate::store::node_epochs::{self, EpochReport};
use crate::store::{apiservers, node_gateways};

/// The default ports of WireGuard and Tailscale. A host policy that closed them would cut a node behind a VPN off from its store.
const VPN_PORTS: [u16; 2] = [51_820, 41_641];

/// Longest wait for the record of a new node.
const NODE_RECORD_TIMEOUT: Duration = Duration::from_mins(2);
const NODE_RECORD_INTERVAL: Duration = Duration::from_millis(500);
/// How often the wait is logged.
const NODE_RECORD_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How long the network of a node may be incomplete while somebody changes it, such as without a default route.
const CHANGE_TIMEOUT: Duration = Duration::from_mins(1);

/// An agent whose interfaces, programs and sockets are ready. No task runs yet.
pub struct Agent {
    client: KvClient,
    store_events: mpsc::Sender<StoreEvent>,
    direct_peers: Option<DirectPeers>,
    journal_writer: JournalWriter,
    reconciler: Reconciler,
    view: NodeView,
    prober: HealthProber,
    /// `None` if kube-proxy answers them.
    health_checks: Option<watch::Receiver<HealthChecks>>,
    announcer: AddressAnnouncer,
    monitor: Monitor,
    server: GrpcServer,
    reporter: Reporter,
    sockets: SocketTerminator,
    drained_sockets: DrainedSockets,
    outliers: OutlierDetector,
    encryptor: Encryptor,
    prefilter: PrefilterWriter,
    return_path: (
        watch::Receiver<Vec<ReturnProbe>>,
        watch::Sender<Option<bool>>,
    ),
    handover: Option<HandoverServer>,
    slow_start_file: SlowStartFile,
    node_api: (NodeService, NodeSocket),
    status_server: StatusServer,
    readiness: ReadinessChecks,
    apiservers_file: Option<PathBuf>,
    certificate_source: Option<CertificateSource>,
    certificate_renewal: Option<CertificateRenewal>,
    workload_certificates: WorkloadCertificateKeeper,
    /// With the socket of the node API, which the plugin uses, and whether it is chained.
    cni_installation: Option<(CniDirs, (PathBuf, bool))>,
    has_kube_proxy_ports: bool,
    gateways: (ObjectName, watch::Receiver<Option<NodeGateways>>),
    epochs: watch::Receiver<EpochReport>,
    namespace_paths: watch::Receiver<NamespacePaths>,
    pod_namespaces: watch::Sender<Option<PodNamespaces>>,
}

/// The conditions of `/readyz`.
struct ReadinessChecks {
    store: ReadinessCheck,
    datapath: ReadinessCheck,
}

impl ReadinessChecks {
    fn new() -> (Readiness, Self) {
        let mut readiness = Readiness::default();
        let checks = Self {
            store: readiness.add("store"),
            datapath: readiness.add("datapath"),
        };
        (readiness, checks)
    }
}

impl Agent {
    /// Runs the agent until `shutdown` completes. If the network of the node changes, it sets everything up again, as a
    /// restart would. Traffic goes on meanwhile.
    ///
    /// # Errors
    /// As for [`Agent::bind`] and [`Agent::run_until`].
    pub async fn run(config: Config, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
        let mut shutdown = pin!(async {
            shutdown.await;
            helper_crashes(&config).prepare_for_exit();
        });
        let mut patience = Duration::ZERO;
        loop {
            let agent = tokio::select! {
                agent = Self::bind_within(&config, patience) => agent?, // no task runs yet
                () = &mut shutdown => return Ok(()),
            };
            match Box::pin(agent.run_until(&mut shutdown)).await {
                Err(error) if error.is::<NetworkChanged>() => {
                    warn!(reason = %error.root_cause(), "setting up the node again");
                }
                ended => return ended,
            }
            patience = CHANGE_TIMEOUT;
        }
    }

    /// Tries [`Agent::bind`] again until `patience` has passed.
    async fn bind_within(config: &Config, patience: Duration) -> anyhow::Result<Self> {
        let (deadline, mut backoff) = (Instant::now() + patience, Backoff::default());
        loop {
            match Box::pin(Self::bind(config.clone())).await {
                Err(error) if Instant::now() < deadline => {
                    warn!(
                        error = format!("{error:#}"),
                        "cannot set up the node, will retry"
                    );
                }
                bound => return bound,
            }
            sleep(backoff.failed()).await;
        }
    }

    /// Sets up interfaces, programs and sockets. Only a new node needs the store for that.
    ///
    /// # Errors
    /// A missing requirement or a failed step, with the next step for the user.
    pub async fn bind(config: Config) -> anyhow::Result<Self> {
        let netlink = Netlink::connect()?;
        let uplinks = preflight::check(&config, &netlink, preflight::Purpose::Start).await?;
        let mut options = config.store.clone();
        if let Some(file) = &config.apiservers_file {
            options.endpoints.extend(apiservers::read(file)?);
        }
        let client = KvClient::new(options)?;
        let state = StateDir::open(&config.state_dir)?;
        let socket = NodeSocket::bind(&config.socket)?;
        let joining = async {
            if let Some(source) = &config.certificate_source {
                source.obtain(&client).await?;
            }
            if config.other_cni == OtherCni::Chained {
                return chained(&uplinks, &state);
            }
            pod_cidr(&config, &client, &state)
                .await
                .map(PodNetwork::Cidr)
        };
        let pods = tokio::select! {
            pods = joining => pods?,
            never = apiservers::follow(config.apiservers_file.as_deref(), &client) => never,
        };

        let network = NodeNetwork::set_up(
            &netlink,
            &uplinks,
            pods,
            (config.routing, config.ports),
            config.mtu,
        )
        .await?;
        info!(%uplinks, pod_mtu = network.pod_mtu, "node network set up");
        let mut datapath = block_in_place(|| {
            Datapath::open_growing(&datapath_options(&config, &uplinks, pods, network))
        })?;
        log_environment(&datapath, &config);
        let connected = Arc::new(
            datapath
                .take_sockets()
                .context("the socket map is in use")?,
        );
        let usage = datapath
            .take_usage()
            .context("the usage of the maps has a reader")?;
        let events = datapath.take_events().context("the events have a reader")?;
        let (prefilter, desired_prefilter, prefilter_state) = PrefilterWriter::new(
            datapath
                .take_prefilter()
                .context("the prefilter has a writer")?,
        );
        let ((return_probes, probes), (return_path, has_return_path)) =
            (watch::channel(Vec::new()), watch::channel(None));

        let proxy = (config.proxy_folder(), config.proxy.clone());
        let proxy = ProxyKeeper::set_up(
            proxy,
            &netlink,
            &mut datapath,
            (network.pod_mtu, pods.has_ipv6()),
        )
        .await;
        let failed = |error: &_| {
            warn!(
                error = format!("{error:#}"),
                "the node cannot have a proxy, which rules for layer 7 need"
            );
        };
        let (proxy, handover) = proxy.inspect_err(failed).ok().unzip();

        let (mut store_events, events_to_apply) = mpsc::channel(EVENT_QUEUE_LEN);
        let journal_writer = JournalWriter::insert(&mut store_events, journal(&config));
        direct_peers::remove_credentials(&config.state_dir);
        let direct_peers = config.has_direct_peers.then(|| {
            DirectPeers::insert(&mut store_events, local_node(&config), &config.state_dir)
        });
        let (endpoints, endpoint_requests) = EndpointClient::new();
        let (faults, fault_requests) = FaultClient::new();
        let (status, sync_status) = watch::channel(SyncStatus::default());
        let (service_health, service_reports) = watch::channel(Arc::default());
        let (view, queries) = NodeView::new(sync_status, service_reports);
        let view = view.with_proxy(config.proxy_folder());
        let backend_health = datapath
            .take_backend_health()
            .context("the health of backends has a reader")?;
        let (socket_checks, checks) = watch::channel(());
        let (detector_inquiries, prober_inquiries) = InquiryChannel::pair();
        let outliers = OutlierDetector::new(
            backend_health,
            view.clone(),
            service_health,
            socket_checks.clone(),
            detector_inquiries,
        );
        let (drained_sockets, drained_connections) = DrainedSockets::new(view.clone());
        let (probe_targets, probed) = watch::channel(Targets::new());
        let (health_checks, open_ports) = watch::channel(HealthChecks::new());
        let (slow_start_file, slow_starts) = SlowStartFile::open(&config.state_dir);
        let gateway_addresses = datapath
            .take_gateway_addresses()
            .context("bug: the map of Gateway addresses was already taken")?;
        let (announcer, announced, addresses) = AddressAnnouncer::new(&uplinks, gateway_addresses)?;
        let this_node = NodeRef {
            cluster: config.cluster.clone(),
            node: config.node.clone(),
        };
        let (prober, health) = HealthProber::new(
            this_node.clone(),
            pods.routers().into_iter(),
            network.pod_mtu,
            config.max_round_trip,
            probed,
            prober_inquiries,
        )
        .context("cannot open a raw socket for probes")?;
        let ((encryption_plans, plans), (new_wireguard, wireguard)) =
            (watch::channel(None), mpsc::channel(1));
        let (encryptor, encryption) = Encryptor::new(
            this_node.clone(),
            (&config.state_dir, *config.encryption.key_lifetime),
            DeviceSettings {
                mode: config.encryption.wireguard,
                tunnel_port: config.ports.tunnel,
                folder: config.wireguard_folder(),
                mtu: wireguard_mtu(network.link_mtu()),
                has_ipv6: pods.has_ipv6()
                    || uplinks.iter().any(|uplink| uplink.addresses[1].is_some()),
            },
            encryption::Inputs {
                plans,
                health: health.clone(),
                reconciler: new_wireguard,
            },
        )?;
        let mut registry = landbridge_daemon::metrics::registry("agent", env!("CARGO_PKG_VERSION"));

        let mut host_policies = config.host_settings();
        if uplinks.vpn().is_some() {
            host_policies
                .exemptions
                .extend(VPN_PORTS.map(Exemption::to_any));
        }
        let subnets = uplinks.subnets(&netlink.host_addresses().await?);
        let node = reconciler::Node {
            local: local_node(&config),
            datapath,
            endpoints: EndpointTable::load(pods, state)?,
            proxy,
            netlink,
            network,
            uplinks,
            policy_audit_mode: config.policy_audit_mode,
            host_policies,
            ports: config.ports,
            other_cni: config.other_cni,
            localhost_node_ports: config.services.localhost_node_ports,
            dsr: config.edge.dsr(),
            has_pacing: config.edge.bandwidth_manager,
            store: store_addresses(&config.store.endpoints),
        };
        let pod_namespaces = watch::Sender::new(None);
        let inputs = Inputs {
            pod_namespaces: pod_namespaces.subscribe(),
            store_events: events_to_apply,
            endpoint_requests,
            fault_requests,
            queries,
            health: health.clone(),
            network_changes: Notifications::subscribe()?,
            announced: addresses.clone(),
            wireguard,
        };
        let (gateways, own_gateways) = watch::channel(None);
        let (workload_certificates, certificates, workloads) = WorkloadCertificateKeeper::new(
            (client.clone(), config.node.clone()),
            config.proxy_folder().certificates(),
        );
        let (applied_epochs, epochs) = watch::channel(EpochReport::default());
        let (current_paths, namespace_paths) = watch::channel(NamespacePaths::new());
        let outputs = Outputs {
            namespace_paths: current_paths,
            epochs: applied_epochs,
            certificates,
            gateways,
            status,
            probe_targets,
            health_checks,
            announced,
            slow_starts,
            encryption: encryption_plans,
            prefilter: desired_prefilter,
            return_probes,
            socket_checks,
            pass_duration: register_pass_duration(&mut registry),
        };
        let reconciler = Box::pin(Reconciler::start(node, inputs, outputs)).await?;
        info!(node = %config.node, router = %pods.router(), "datapath ready");

        let resolver = FlowResolver::new(view.clone(), pods.router(), config.ports.node_ports);
        let (recorder, server) = grpc_server(
            &config,
            &view,
            faults.clone(),
            pods,
            &connected,
            &mut registry,
        )
        .await?;
        let (monitor, flows, audited) = Monitor::new(
            events,
            resolver,
            recorder,
            config.audits_host_policies(),
            config.events_per_second,
        );
        let (certificate_renewal, certificate_request) =
            certificate_renewal(&config, &client).unzip();
        let sockets = SocketTerminator::new(connected, view.clone(), checks);
        let audited = config.audits_host_policies().then_some(audited);
        let sources = ReportSources {
            aborted_connections: sockets.terminated(),
            certificate_request,
            workloads,
            crashes: helper_crashes(&config),
            addresses,
            certificate: config.store.tls.map(CertificateState::new),
            view: view.clone(),
            health,
            faults,
            subnets,
            tunnel_port: (config.routing == Routing::Overlay).then_some(config.ports.tunnel),
            tunnel_protocol: config.ports.tunnel_protocol,
            drained_connections,
            unread_peers: direct_peers.as_ref().map(DirectPeers::problems),
            journal_problem: journal_writer.problem(),
            encryption,
            edge: EdgeReport {
                needs_xdp: config.edge.acceleration == Acceleration::Native,
                forwarding_mode: config.edge.forwarding_mode,
                ..EdgeReport::default()
            },
            prefilter: prefilter_state,
            has_return_path,
            audited,
            audits_only_host: !config.policy_audit_mode,
        };
        let map_pressure = MapPressure::new(usage, config.map_sizes)?;
        let (reporter, reports) =
            Reporter::new(client.clone(), this_node.clone(), sources, map_pressure);
        let metrics = NodeMetrics {
            cluster: config.cluster.clone(),
            view: view.clone(),
            reports,
        };
        registry.register_collector(Box::new(metrics));
        let (readiness, checks_to_pass) = ReadinessChecks::new();
        let (node, stop) = (Arc::new(this_node), CancellationToken::new());
        let service = NodeService {
            node,
            endpoints,
            view: view.clone(),
            flows,
            stop,
        };
        Ok(Self {
            client,
            store_events,
            direct_peers,
            journal_writer,
            reconciler,
            sockets,
            drained_sockets,
            outliers,
            encryptor,
            prefilter,
            return_path: (probes, return_path),
            handover,
            slow_start_file,
            prober,
            health_checks: Some(open_ports).filter(|_| !config.is_beside_kube_proxy),
            announcer,
            monitor,
            server,
            reporter,
            node_api: (service, socket),
            view,
            status_server: StatusServer::bind(&config.status_addresses, readiness, registry)
                .await?,
            readiness: checks_to_pass,
            apiservers_file: config.apiservers_file,
            certificate_source: config.certificate_source,
            certificate_renewal,
            workload_certificates,
            cni_installation: config
                .cni_dirs
                .map(|dirs| (dirs, (config.socket, pods.cidr().is_none()))),
            has_kube_proxy_ports: config.has_kube_proxy_ports,
            gateways: (config.node, own_gateways),
            epochs,
            namespace_paths,
            pod_namespaces,
        })
    }

    /// Runs all tasks until `shutdown` completes or one of them ends. The datapath stays in the kernel.
    ///
    /// # Errors
    /// If a task fails, or does not stop in time.
    pub async fn run_until(self, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
        let mut tasks = Tasks::new();
        let stop = tasks.stop_token();
        for number in 0..PREFIXES.len() {
            let journal = self.journal_writer.journal().clone();
            let feed = feeds::run(
                self.client.clone(),
                number,
                journal,
                self.store_events.clone(),
            );
            tasks.spawn_cancellable("feed", async move {
                feed.await;
                Ok(())
            });
        }
        drop(self.store_events);
        tasks.spawn_cancellable("journal", self.journal_writer.run());
        if let Some(direct_peers) = self.direct_peers {
            tasks.spawn_cancellable("direct peers", direct_peers.run());
        }
        let nodes = self.prober.targets();
        tasks.spawn_cancellable("probes of Cilium", async move {
            cilium_health::run(nodes).await
        });
        let prober = self.prober.run(stop.clone());
        tasks.spawn("health probes", async move {
            prober.await.context("cannot probe other nodes")
        });
        tasks.spawn_on_own_thread("monitor", async move { self.monitor.run().await });
        tasks.spawn(
            "gRPC server",
            self.server.run(self.client.clone(), stop.clone()),
        );
        let reporter = self.reporter.run(stop.clone());
        tasks.spawn("node report", async move {
            reporter.await;
            Ok(())
        });
        if let Some(checks) = self.health_checks {
            tasks.spawn_cancellable("health check ports", async move {
                health_check_ports::run(checks).await
            });
        }
        tasks.spawn_cancellable("load balancer addresses", self.announcer.run());
        tasks.spawn_cancellable("slow starts", async move {
            self.slow_start_file.run().await?;
            // The reconciler has ended, and its error is the one to report.
            std::future::pending().await
        });
        tasks.spawn_cancellable(
            "socket termination",
            async move { self.sockets.run().await },
        );
        tasks.spawn_cancellable("drained backends", async move {
            self.drained_sockets.run().await
        });
        tasks.spawn_cancellable(
            "outlier detection",
            async move { self.outliers.run().await },
        );
        tasks.spawn_cancellable("encryption", self.encryptor.run(self.client.clone()));
        tasks.spawn_cancellable("prefilter", async move { self.prefilter.run().await });
        let (probes, result) = self.return_path;
        tasks.spawn_cancellable("return path", async move {
            return_path::run(probes, result).await
        });
        if let Some(handover) = self.handover {
            tasks.spawn_cancellable(
                "handover to the proxy",
                async move { Ok(handover.run().await?) },
            );
        }
        if let Some((dirs, plugin)) = self.cni_installation {
            tasks.spawn_cancellable(
                "CNI installation",
                dirs.keep_installed(plugin, self.view.clone()),
            );
        }
        let (store, (node, gateways)) = (self.client.clone(), self.gateways);
        tasks.spawn_cancellable(
            "epochs",
            node_epochs::publish(store.clone(), node.clone(), self.epochs),
        );
        let (lease_store, lease_node, lease_gateways) =
            (store.clone(), node.clone(), gateways.clone());
        tasks.spawn_cancellable("Gateway lease", async move {
            node_gateways::keep_lease(lease_store, lease_node, lease_gateways).await
        });
        tasks.spawn_cancellable("Gateways", async move {
            node_gateways::publish(store, node, gateways).await
        });
        tasks.spawn_cancellable(
            "pod namespaces",
            pod_namespaces::follow(self.namespace_paths, self.pod_namespaces),
        );
        if self.has_kube_proxy_ports {
            let ports = kube_proxy_ports::run(self.view.clone());
            tasks.spawn_cancellable("ports of kube-proxy", async move {
                ports.await;
                Ok(())
            });
        }
        let store = self.client.clone();
        tasks.spawn_cancellable("apiservers", async move {
            apiservers::follow(self.apiservers_file.as_deref(), &store).await
        });
        if let Some(source) = self.certificate_source {
            let store = self.client.clone();
            tasks.spawn_cancellable(
                "certificate renewal",
                async move { source.run(store).await },
            );
        }
        if let Some(renewal) = self.certificate_renewal {
            tasks.spawn_cancellable("certificate renewal", async move { renewal.run().await });
        }
        tasks.spawn_cancellable("certificates of pods", async move {
            self.workload_certificates.run().await
        });
        tasks.spawn_cancellable("readiness", update_readiness(self.view, self.readiness));
        tasks.spawn_cancellable("status server", self.status_server.run());
        let (service, socket) = self.node_api;
        let node_api = service.serve(socket, stop.clone());
        tasks.spawn("node API", async move { Ok(node_api.await?) });
        let reconciler = self.reconciler.run(stop);
        tasks.spawn("reconciler", async move { Ok(Box::pin(reconciler).await?) });
        tasks.run_until(shutdown).await
    }
}

fn journal(config: &Config) -> Journal {
    let owner = format!(
        "{}/{}/{}",
        config.cluster,
        config.cluster_id.get(),
        config.node
    );
    Journal::new(&config.socket.with_file_name(""), &owner)
}

fn helper_crashes(config: &Config) -> HelperCrashes {
    HelperCrashes::new(&config.proxy_folder().0, &config.wireguard_folder())
}

/// Prepares the renewal of a certificate that was issued by hand.
fn certificate_renewal(
    config: &Config,
    client: &KvClient,
) -> Option<(CertificateRenewal, watch::Receiver<String>)> {
    let files = config
        .store
        .tls
        .clone()
        .filter(|_| config.certificate_source.is_none())?;
    Some(CertificateRenewal::new(client.clone(), &config.node, files))
}

/// Opens port 4244. Unless Hubble is off, it also opens Hubble's socket, and returns the recorder of its flows.
async fn grpc_server(
    config: &Config,
    view: &NodeView,
    faults: FaultClient,
    pods: PodNetwork,
    connected: &Arc<ConnectedSockets>,
    registry: &mut Registry,
) -> anyhow::Result<(Option<FlowRecorder>, GrpcServer)> {
    let hubble = config.server.hubble.as_ref();
    let (recorder, flows) = hubble
        .map(|hubble| FlowRecorder::new(hubble.buffer_bytes, registry))
        .unzip();
    let flows = flows.unwrap_or_else(|| watch::channel(FlowRing::new(0)).1);
    let node = NodeRef {
        cluster: config.cluster.clone(),
        node: config.node.clone(),
    };
    let (tls, connected) = (config.store.tls.clone(), Arc::clone(connected));
    let server = GrpcServer::bind(
        &config.server,
        tls,
        node,
        (view.clone(), faults),
        pods,
        flows,
        connected,
    )
    .await?;
    Ok((recorder, server))
}

/// Updates the readiness checks whenever the reconciler makes progress.
async fn update_readiness(mut view: NodeView, checks: ReadinessChecks) -> anyhow::Result<()> {
    loop {
        let status = view.status();
        let (synced, total) = (status.synced_feeds, PREFIXES.len());
        checks.store.set(if synced == total {
            Ok(())
        } else {
            Err(format!("{synced} of {total} store prefixes read"))
        });
        checks.datapath.set(if status.is_written {
            Ok(())
        } else {
            Err("BPF maps not up to date".to_owned())
        });
        view.status_changed().await;
    }
}

/// Returns the endpoints of the store that are given by IP address.
fn store_addresses(endpoints: &[String]) -> BTreeSet<SocketAddr> {
    let authority = |url: &String| {
        url.split_once("://")
            .map_or(url.clone(), |(_, rest)| rest.to_owned())
    };
    endpoints
        .iter()
        .filter_map(|url| authority(url).trim_end_matches('/').parse().ok())
        .collect()
}

/// Logs what the agent found on the node.
fn log_environment(datapath: &Datapath, config: &Config) {
    warn_about_conflicts(&config.masquerade_ports, &config.ports.node_ports.ports());
    log_dropping_chains(config.masquerade, config.ports.tunnel);
    let Kernel { release, missing } = datapath.kernel();
    if datapath.kernel().is_older_than_tested() {
        warn!(
            kernel = release,
            "this kernel accepts the programs, but is older than all tested ones"
        );
    }
    for feature in missing {
        let fallback = feature.fallback().unwrap_or_default();
        warn!(kernel = release, %feature, fallback, "kernel feature missing, using the fallback");
    }
    let (empty, full) = (
        datapath.reserved().memory().empty,
        datapath.sizes().memory().full,
    );
    info!(
        now_mib = empty >> 20,
        full_mib = full >> 20,
        "memory of the BPF maps"
    );
    if config.policy_audit_mode {
        warn!("policy audit mode: packets that policies deny are forwarded (--policy-audit-mode)");
    }
}

/// Returns the network of a node behind another CNI.
fn chained(uplinks: &Uplinks, state: &StateDir) -> anyhow::Result<PodNetwork> {
    if state.pod_cidr()?.is_some() {
        bail!(
            "--chained: Landbridge was the CNI of this node; drain it, and run landbridge-agent cleanup first"
        );
    }
    if let Some(vpn) = uplinks.vpn() {
        bail!(
            "--chained: the programs for the VPN interface {} would bypass those of the other CNI; set --uplink to an Ethernet interface",
            vpn.name
        );
    }

    let mut addresses = uplinks
        .iter()
        .take(1)
        .flat_map(|uplink| uplink.addresses)
        .flatten();
    let first = addresses
        .next()
        .with_context(|| format!("--chained: the uplink {uplinks} has no address"))?;
    Ok(PodNetwork::Chained {
        first,
        second: addresses.next(),
    })
}

/// Returns the node's `PodCIDR`: the saved one, otherwise the one in the node's record.
async fn pod_cidr(config: &Config, client: &KvClient, state: &StateDir) -> anyhow::Result<PodCidr> {
    if let Some(cidr) = state.pod_cidr()? {
        return Ok(cidr);
    }
    let keyspace = Keyspace::state(config.cluster.clone());
    let key = keyspace.key(&RecordName::Node(config.node.clone()));
    let epochs_key = NodeEpochs::key(&config.node).to_string();
    let origin = Origin {
        keyspace,
        cluster_id: config.cluster_id,
    };
    let begin = Instant::now();
    let mut next_log = begin;
    loop {
        let reason = match tokio::try_join!(client.get(&key), client.get(&epochs_key)) {
            Ok((Some(entry), earlier_epochs)) => {
                let node = Node::decode(&origin, &config.node, &entry.value)?;
                let v4 = node.ipv4_pod_cidrs.first().copied();
                match PodCidr::new(v4, node.ipv6_pod_cidrs.first().copied())? {
                    Some(cidr) => {
                        // An agent has run as this node before, so the machine was installed again or has a new PodCIDR.
                        if earlier_epochs.is_some() {
                            state.save_address_history(&AddressHistory::lost())?;
                        }
                        state.save_pod_cidr(cidr)?;
                        return Ok(cidr);
                    }
                    None => format!("record {key} has no PodCIDR"),
                }
            }
            Ok((None, _)) => format!(
                "no record {key}: check that the Node object {} exists",
                config.node
            ),
            Err(ClientError::PermissionDenied { .. }) => format!(
                "the store does not admit agent-{0} yet: check that the Node object {0} exists",
                config.node
            ),
            Err(error) => chain(&error),
        };
        if begin.elapsed() >= NODE_RECORD_TIMEOUT {
            bail!("no PodCIDR for this node after {NODE_RECORD_TIMEOUT:?}: {reason}");
        }
        if Instant::now() >= next_log {
            warn!(reason, "waiting for the PodCIDR of this node");
            next_log = Instant::now() + NODE_RECORD_LOG_INTERVAL;
        }
        sleep(NODE_RECORD_INTERVAL).await;
    }
}

fn local_node(config: &Config) -> LocalNode {
    LocalNode {
        cluster: config.cluster.clone(),
        id: config.cluster_id,
        node: config.node.clone(),
    }
}

fn datapath_options(
    config: &Config,
    uplinks: &Uplinks,
    pods: PodNetwork,
    network: NodeNetwork,
) -> DatapathOptions {
    let address = |address: Option<IpAddr>| address.map(Address::from).unwrap_or_default();
    // `::` without an address of the family.
    let v4 = |own: Vec<IpAddr>| address(own.into_iter().find(IpAddr::is_ipv4));
    let v6 = |own: Vec<IpAddr>| address(own.into_iter().find(IpAddr::is_ipv6));
    let mut settings = [Uplink::NONE; MAX_UPLINKS];
    for (setting, uplink) in settings.iter_mut().zip(uplinks.iter()) {
        // The loader adds the indices of the interfaces.
        let [masquerade, masquerade6] = uplink.addresses.map(address);
        *setting = Uplink {
            masquerade,
            masquerade6,
            ..Uplink::NONE
        };
    }
    DatapathOptions {
        pins: config.bpf_dir.clone(),
        cgroup: config.cgroup.clone(),
        overlay_interface: OVERLAY_INTERFACE.to_owned(),
        uplink_interfaces: uplinks.iter().map(|uplink| uplink.name.clone()).collect(),
        config: NodeConfig {
            router: v4(pods.routers()),
            health: v4(pods.health()),
            router6: v6(pods.routers()),
            health6: v6(pods.health()),
            uplinks: settings,
            overlay_mtu: network.overlay_mtu4,
            overlay_port: config.ports.tunnel.into(),
            node_ports: config.ports.node_ports.ports().into_inner().into(),
            cluster: config.cluster_id.get().into(),
            cluster_shift: config.cluster_id.max_clusters().local_bits(),
            masquerade_ports: [
                *config.masquerade_ports.start(),
                *config.masquerade_ports.end(),
            ],
            flags: config.datapath_flags(),
            // The loader adds the others.
            ..NodeConfig::default()
        },
        sizes: config.map_sizes,
        attachment: config.attachment,
    }
}
