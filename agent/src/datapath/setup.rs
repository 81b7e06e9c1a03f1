//! Loads the BPF programs, connects the other parts of the agent to the reconciler, and starts the reconciler.

use std::sync::Arc;

use anyhow::Context as _;
use landbridge_agent_mesh::{ForwardedRoutes, Mesh, MeshSettings};
use landbridge_bpf_loader::maps::Exemption;
use landbridge_bpf_loader::{ConnectedSockets, Datapath, Kernel};
use landbridge_daemon::heap;
use landbridge_daemon::metrics::metrics::histogram::{Histogram, exponential_buckets};
use landbridge_daemon::metrics::{Registry, Unit};
use tokio::sync::{mpsc, watch};
use tokio::task::block_in_place;
use tracing::{info, warn};

use super::DatapathSettings;
use super::endpoints::{EndpointClient, EndpointTable, Endpoints};
use super::faults::FaultClient;
use super::proxy::ProxyKeeper;
use super::reconciler::{AddressStatus, Inputs, NewWireGuard, Outputs, Reconciler, RestoredNode};
use super::state_dir::StateDir;
use super::view::{NodeView, ServiceHealth};
use super::writer::DatapathWriter;
use crate::health::Health;
use crate::host::firewall::log_dropping_chains;
use crate::host::local_ports::warn_about_conflicts;
use crate::host::netlink::{Netlink, Notifications};
use crate::host::node_network::Routing;
use crate::host::pod_namespaces;
use crate::host::sysctl;
use crate::node::{NodeContext, NodeSettings};
use crate::store::feeds::StoreEvent;

/// The default ports of WireGuard and Tailscale. A host firewall that closed them would cut a node
/// behind a VPN off from its store.
const VPN_PORTS: [u16; 2] = [51_820, 41_641];

/// The loaded BPF programs, and the channels to a reconciler that has not started yet.
pub(crate) struct OpenDatapath {
    /// The loaded BPF programs and maps. Each agent component takes the maps that it owns, and the
    /// reconciler receives the rest.
    pub(crate) maps: Datapath,
    pub(crate) sockets: Arc<ConnectedSockets>,
    pub(crate) view: NodeView,
    pub(crate) endpoints: EndpointClient,
    pub(crate) faults: FaultClient,
    pub(crate) new_wireguard: mpsc::Sender<NewWireGuard>,
    pub(crate) forwarded_routes: watch::Sender<Arc<ForwardedRoutes>>,
    pub(crate) address_status: watch::Sender<AddressStatus>,
    pub(crate) service_health: watch::Sender<Arc<ServiceHealth>>,
    /// Triggers a search for pod sockets to close because their service backend is gone or drained.
    pub(crate) socket_checks: watch::Sender<()>,
    netlink: Netlink,
    proxy: Option<ProxyKeeper>,
    inputs: Inputs,
    outputs: Outputs,
}

impl OpenDatapath {
    /// Loads the BPF programs, sets up the proxy's network namespace, and creates the channels
    /// between the reconciler and the agent's other components. The reconciler itself is started
    /// later.
    ///
    /// # Errors
    /// If the kernel rejects the programs, or if a netlink request fails.
    pub(crate) async fn open(
        node: &mut NodeContext<'_>,
        settings: &DatapathSettings,
        netlink: Netlink,
        store_events: mpsc::Receiver<StoreEvent>,
        health: watch::Receiver<Health>,
    ) -> anyhow::Result<Self> {
        let mut maps = block_in_place(|| Datapath::open_growing(&settings.loader_options(node)))?;
        log_environment(&maps, node.settings);

        let sockets = maps
            .take_sockets()
            .context("bug: the socket map was already taken")?;
        let proxy = set_up_proxy(node, settings, &netlink, &mut maps).await;
        report_network(node, &netlink).await?;

        let outputs = Outputs {
            status: watch::Sender::default(),
            socket_checks: watch::Sender::default(),
            pass_duration: register_pass_duration(&mut node.metrics),
        };
        let service_health = watch::Sender::default();
        let address_status = watch::Sender::default();
        let forwarded_routes = watch::Sender::default();
        let namespaces = watch::Sender::default();
        let (view, queries) = NodeView::new(outputs.status.subscribe(), service_health.subscribe());
        let (endpoints, endpoint_requests) = EndpointClient::new();
        let (faults, fault_requests) = FaultClient::new();
        let (new_wireguard, wireguard) = mpsc::channel(1);

        let inputs = Inputs {
            store_events,
            endpoint_requests,
            fault_requests,
            queries,
            health,
            network_changes: Notifications::subscribe()?,
            pod_namespaces: namespaces.subscribe(),
            announced: address_status.subscribe(),
            wireguard,
            forwarded_routes: forwarded_routes.subscribe(),
        };

        // A separate task inspects the pods' network namespaces, and reports them to the
        // reconciler.
        let paths = node.plan.namespace_paths.subscribe();
        node.tasks
            .add("pod namespaces", pod_namespaces::follow(paths, namespaces));

        Ok(Self {
            maps,
            sockets: Arc::new(sockets),
            view: view.with_proxy(node.settings.proxy_folder()),
            endpoints,
            faults,
            new_wireguard,
            forwarded_routes,
            address_status,
            service_health,
            socket_checks: outputs.socket_checks.clone(),
            netlink,
            proxy,
            inputs,
            outputs,
        })
    }

    /// Takes over the maps, routes and endpoints of the previous agent, and adds the reconciler's task.
    ///
    /// # Errors
    /// If the maps, routes or endpoints cannot be read.
    pub(crate) async fn start_reconciler(
        self,
        node: &mut NodeContext<'_>,
        settings: &DatapathSettings,
        state: StateDir,
    ) -> anyhow::Result<()> {
        let endpoint_table = EndpointTable::load(node.pods, state)?;
        heap::configure();

        let netlink = Arc::new(self.netlink);
        let mut writer = Box::pin(DatapathWriter::new(
            self.maps,
            Arc::clone(&netlink),
            node.network,
            node.uplinks.clone(),
            settings.has_pacing,
        ))
        .await?;
        let took_over_maps = !writer.maps().nodes.is_empty() || !writer.maps().services.is_empty();

        let audit_mode = node.settings.policies.policy_audit_mode;
        let endpoints =
            Endpoints::restore(endpoint_table, netlink, audit_mode, &mut writer).await?;
        writer.check_queues(endpoints.is_any_paced()).await;

        let restored_node = RestoredNode {
            mesh: new_mesh(node, settings.mesh.clone(), &writer),
            endpoints,
            writer,
            proxy: self.proxy,
            took_over_maps,
        };
        let reconciler = Box::pin(Reconciler::start(
            restored_node,
            self.inputs,
            self.outputs,
            node.plan.clone(),
        ))
        .await?;
        info!(node = %node.settings.local.node, router = %node.pods.router(), "datapath ready");

        node.tasks.add_graceful("reconciler", |stop| async move {
            Ok(Box::pin(reconciler.run(stop)).await?)
        });
        Ok(())
    }
}

/// Prepares the L7 proxy's network namespace. Returns `None` if that fails, for example on a kernel
/// that cannot run the proxy. Traffic without L7 features still works in that case.
async fn set_up_proxy(
    node: &mut NodeContext<'_>,
    settings: &DatapathSettings,
    netlink: &Netlink,
    maps: &mut Datapath,
) -> Option<ProxyKeeper> {
    let setup = ProxyKeeper::set_up(
        node.settings.proxy_folder(),
        settings.proxy.clone(),
        netlink,
        maps,
        node.network.pod_mtu,
        node.pods.has_ipv6(),
    );

    match setup.await {
        Ok((proxy, handover)) => {
            node.tasks
                .add("proxy handover", async move { Ok(handover.run().await?) });
            Some(proxy)
        }
        Err(error) => {
            warn!(
                error = format!("{error:#}"),
                "cannot set up the proxy; L7 policies need it"
            );
            None
        }
    }
}

/// Reports the node's subnets, and the tunnel settings on which all connected clusters must agree.
async fn report_network(node: &mut NodeContext<'_>, netlink: &Netlink) -> anyhow::Result<()> {
    let subnets = node.uplinks.subnets(&netlink.host_addresses().await?);
    let ports = node.settings.ports;
    let has_tunnels = node.settings.routing == Routing::Overlay;
    let lacks_ipv6 = !sysctl::kernel_has_ipv6();

    node.report.add(move |report| {
        report.network.subnets.clone_from(&subnets);
        report.network.tunnel_port = has_tunnels.then_some(ports.tunnel);
        report.network.tunnel_protocol = ports.tunnel_protocol;
        report.network.lacks_ipv6 = lacks_ipv6;
    });
    Ok(())
}

/// Creates the `Mesh`, which computes the contents of the BPF maps. First adds the node's map
/// limits, link MTU and VPN firewall exemptions to `settings`.
fn new_mesh(node: &NodeContext<'_>, mut settings: MeshSettings, writer: &DatapathWriter) -> Mesh {
    settings.limits = writer.limits();
    settings.link_mtu = node.network.link_mtu();
    if node.uplinks.vpn().is_some() {
        let vpn_exemptions = VPN_PORTS.map(Exemption::to_any);
        settings.host_firewall.exemptions.extend(vpn_exemptions);
    }

    let mut mesh = Mesh::new(node.settings.local.clone(), settings, writer.maps());
    mesh.resume_slow_starts(node.plan.slow_starts.borrow().clone());
    mesh.resume_record_selection(Arc::clone(&node.plan.record_selection.borrow()));
    mesh
}

/// Registers the histogram that measures how long each reconciliation takes.
pub(crate) fn register_pass_duration(registry: &mut Registry) -> Histogram {
    // The histogram buckets cover reconciliation times from 1 ms to 16 s.
    let duration = Histogram::new(exponential_buckets(0.001, 4.0, 8));
    registry.register_with_unit(
        "landbridge_agent_reconciler_pass_duration",
        "Duration of BPF map and route reconciliation",
        Unit::Seconds,
        duration.clone(),
    );
    duration
}

/// Logs port and firewall conflicts, missing kernel features, the memory use of the BPF maps, and
/// whether policy audit mode is on.
fn log_environment(datapath: &Datapath, settings: &NodeSettings) {
    warn_about_conflicts(
        &settings.masquerade_ports,
        &settings.ports.node_ports.ports(),
    );
    log_dropping_chains(settings.masquerade, settings.ports.tunnel);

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

    let empty_bytes = datapath.reserved().memory().empty;
    let full_bytes = datapath.sizes().memory().full;
    info!(
        now_mib = empty_bytes >> 20,
        full_mib = full_bytes >> 20,
        "memory of the BPF maps"
    );

    if settings.policies.policy_audit_mode {
        warn!("policy audit mode: packets that policies deny are forwarded (--policy-audit-mode)");
    }
}
