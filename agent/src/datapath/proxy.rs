//! Provides the node's [proxy](landbridge_proxy_contract) with its network namespace and its rules,
//! and starts the proxy if it is not running.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use landbridge_agent_mesh::{BalancedServices, MapContents, Mesh, ProxyRules, Routing};
use landbridge_bpf_loader::{Datapath, ProxyMaps};
use landbridge_bpf_maps::{NameEntry, NameKey, Proxy};
use landbridge_daemon::{CrashLog, Helper, files};
use landbridge_kvstore_schema::{NamespacedName, ProxyState};
use landbridge_proxy_contract::control::{Folder, Handover, Options, Request, Sender, Settings};
use landbridge_proxy_contract::dns;
use landbridge_proxy_contract::listeners::{self, LISTENER_PORT};
use serde::Serialize;
use tokio::net::UnixListener;
use tokio::task::block_in_place;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::host::netlink::Netlink;
use crate::host::proxy_namespace::{self, PROXY_INTERFACE};
use crate::host::sysctl;

/// How often the agent checks the L7 proxy's heartbeat while any pod needs the proxy.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time between two attempts to start the proxy.
const START_INTERVAL: Duration = Duration::from_secs(5);
/// How long a proxy with an overdue heartbeat may stay silent before it is killed. The proxy may
/// only have been short of CPU time.
const SILENT_PROXY_GRACE: Duration = Duration::from_millis(750);
/// How long a proxy that missed its heartbeat has to begin draining before it is killed, if a
/// replacement proxy is already sending heartbeats.
const REPLACED_PROXY_GRACE: Duration = Duration::from_secs(4);
/// The minimum time for which a pod stays in the file that notifies the proxy of changed security
/// identities. The proxy reads the file ten times a second.
const RELABELLING_MEMORY: Duration = Duration::from_secs(2);
/// How long the reconciler blocks while the proxy applies the deletion of a backend. If the proxy
/// needs longer, it is asked again after [`CHECK_INTERVAL`].
const RELOAD_TIMEOUT: Duration = Duration::from_millis(50);

/// Supervises the node's L7 proxy process, and writes the files from which it reads its
/// configuration.
pub(crate) struct ProxyKeeper {
    folder: Folder,
    maps: ProxyMaps,
    options: Options,
    namespace: OwnedFd,
    /// Whether this agent created the proxy's network namespace instead of taking it over.
    is_namespace_new: bool,
    /// The rules in the proxy's rules file, or `None` until the file is written.
    rules: Option<Arc<ProxyRules>>,
    /// Whether the BPF maps contain the rules that were published to the proxy. See
    /// [`Settings::are_in_maps`].
    are_in_maps: bool,
    /// The host interface index for each pod IP, as last written to the proxy's rules file.
    pod_interfaces: BTreeMap<IpAddr, u32>,
    /// The IPs of pods whose security identity changed recently, with the time of each change.
    relabelled_pods: BTreeMap<IpAddr, Instant>,
    /// The L7 load-balanced services last published to the proxy, or `None` before the first write.
    services: Option<BalancedServices>,
    /// The services that the previous agent has published. The proxy uses them until the first write.
    inherited_services: BalancedServices,
    /// The deleted backend pods, by IP, that have left `services` but that the proxy may still use.
    retired_backends: BTreeMap<IpAddr, NamespacedName>,
    /// The earliest time at which the proxy is asked again to apply the retired backends.
    next_reload: Instant,
    /// The routes and Gateways last published to the proxy, or `None` before the first write.
    routing: Option<Arc<Routing>>,
    /// The proxy processes that this agent has started.
    helper: Helper,
    /// The PID of the proxy process that is still starting up. It is cleared when a heartbeat
    /// arrives.
    starting_child: Option<u32>,
    /// When the proxy's heartbeat was found overdue, which starts the grace period before a hanging
    /// proxy is killed. `None` if no grace period is running.
    late_since: Option<Instant>,
    /// When this agent last tried to start a proxy, or `None` before the first attempt.
    last_start: Option<Instant>,
    next_check: Instant,
    /// Whether the running proxy was started by an agent of another version and must be replaced.
    is_outdated: bool,
}

/// Hands the network namespace and the sockets to a proxy that has no predecessor. The server keeps
/// the sockets open, so that no DNS query is lost while the proxy restarts.
pub(crate) struct HandoverServer {
    listener: UnixListener,
    handover: Handover,
}

impl ProxyKeeper {
    /// Takes over the network namespace of the running proxy, or creates a new namespace, and
    /// connects it to the datapath. Returns the proxy's supervisor, and the server from which a new
    /// proxy process obtains the namespace and its sockets.
    ///
    /// # Errors
    /// Fails if a netlink or BPF operation fails, or if `folder` is not writable.
    pub(crate) async fn set_up(
        folder: Folder,
        options: Options,
        netlink: &Netlink,
        datapath: &mut Datapath,
        mtu: u32,
        has_ipv6: bool,
    ) -> anyhow::Result<(Self, HandoverServer)> {
        let mut maps = datapath
            .take_proxy_maps()
            .context("bug: the proxy maps were already taken")?;

        let running = find_reusable_proxy(&folder, netlink, maps.proxy()?.interface, mtu).await?;
        let is_supervised = false;
        let this_version = Sender::this_version(is_supervised);

        // This version's datapath holds back packets such as SYNs until the proxy releases them. An
        // older proxy that never releases them is incompatible, because its connections would hang.
        let is_incompatible = running
            .as_ref()
            .is_some_and(|running| !running.sender.releases_held_packets);
        // If Kubernetes or systemd supervises the proxy, upgrading it is not the agent's job.
        let is_outdated = running
            .as_ref()
            .is_some_and(|running| !running.sender.is_supervised && running.sender != this_version);

        let is_namespace_new = running.is_none();
        let (namespace, listeners) = if let Some(mut running) = running {
            // Of the sockets received from the running proxy, keep only those that are needed
            // whatever the L7 rules are. Holding the others would keep their ports open after the
            // last rule for them is removed.
            running.listeners.retain(is_permanent_socket);
            (running.namespace, running.listeners)
        } else {
            disconnect_old_namespace(&folder, netlink, datapath, &mut maps).await?;
            block_in_place(|| proxy_namespace::create(mtu, has_ipv6))?
        };
        connect_namespace(&namespace, &listeners, netlink, datapath, &mut maps).await?;

        let handover = Handover {
            sender: this_version,
            namespace,
            proxy_map: maps.proxy_fd().try_clone_to_owned()?,
            addresses_map: maps.addresses_fd().try_clone_to_owned()?,
            listeners,
        };

        // New proxy processes fetch the namespace, maps and sockets through this Unix socket.
        let path = folder.agent_socket();
        let listener = landbridge_daemon::take_over_socket(&path)
            .with_context(|| format!("cannot listen at {}", path.display()))?;

        let helper = Helper::new("landbridge-proxy", folder.0.clone());
        let inherited_services = services_of_previous_agent(&folder);
        let mut keeper = Self {
            folder,
            maps,
            options,
            namespace: handover.namespace.try_clone()?,
            is_namespace_new,
            rules: None,
            are_in_maps: false,
            pod_interfaces: BTreeMap::new(),
            relabelled_pods: BTreeMap::new(),
            services: None,
            inherited_services,
            retired_backends: BTreeMap::new(),
            next_reload: Instant::now(),
            routing: None,
            helper,
            starting_child: None,
            // Schedule a check for hanging proxies, because the previous agent may have stopped
            // before it could kill them.
            late_since: Some(Instant::now()),
            last_start: None,
            next_check: Instant::now(),
            is_outdated,
        };

        // An incompatible proxy gets no new connections from this version's BPF programs, so it
        // must be replaced immediately.
        if is_incompatible {
            keeper
                .start()
                .context("cannot replace the proxy of an older version")?;
            keeper.last_start = Some(Instant::now());
            keeper.is_outdated = false;
        }
        Ok((keeper, HandoverServer { listener, handover }))
    }

    /// Writes changed L7 rules and local pod addresses to the proxy's rules file. Call this before
    /// writing them to the BPF maps. Returns false if the write failed and must be retried.
    pub(crate) fn publish(&mut self, mesh: &Mesh) -> bool {
        let rules = mesh.proxy_rules();
        let has_same_rules = self
            .rules
            .as_ref()
            .is_some_and(|known| Arc::ptr_eq(known, rules) || known == rules);
        let known_pods = self.pod_interfaces.iter();
        let has_same_pods = known_pods
            .map(|(address, interface)| (*address, *interface))
            .eq(mesh.pod_interfaces());

        if !has_same_rules || !has_same_pods {
            let are_in_maps = has_same_rules && self.are_in_maps;
            if !self.write(rules, mesh.pod_interfaces().collect(), are_in_maps) {
                return false;
            }
        }

        self.rules = Some(Arc::clone(rules));
        if !has_same_rules {
            self.next_check = Instant::now();
            self.check();
        }
        true
    }

    /// Tells the proxy through a file which pods have a new security identity. If the file cannot
    /// be written, the proxy still learns a pod's new identity when it next sends a TCP keep-alive
    /// probe on a connection with that pod.
    pub(crate) fn publish_relabelled_pods(&mut self, addresses: &[IpAddr]) {
        if addresses.is_empty() || !self.has_pod_rules() {
            return;
        }

        let now = Instant::now();
        self.relabelled_pods
            .retain(|_, changed_at| now < *changed_at + RELABELLING_MEMORY);
        self.relabelled_pods
            .extend(addresses.iter().map(|address| (*address, now)));

        let recent: Vec<_> = self.relabelled_pods.keys().collect();
        write_json(&self.folder.relabelled_pods(), &recent);
    }

    /// Returns the proxy's network namespace.
    pub(crate) const fn namespace(&self) -> &OwnedFd {
        &self.namespace
    }

    /// Returns whether this agent created the network namespace instead of taking it over.
    pub(crate) const fn is_namespace_new(&self) -> bool {
        self.is_namespace_new
    }

    /// Writes the proxy's files for L7 load balancing: first the routes, and then the services with
    /// the backends that the BPF maps currently list. Returns false if a write failed and must be
    /// retried.
    pub(crate) fn publish_services(&mut self, mesh: &Mesh, maps: &MapContents) -> bool {
        let services = mesh.balanced_services(maps, self.services_in_file());

        // A node without L7 services or Gateways does not need the TLS keys on its disk.
        let routing = if services.frontends.is_empty() && services.gateways.is_empty() {
            &Arc::default()
        } else {
            mesh.routing()
        };
        if self.routing.as_ref() != Some(routing) && !write_json(&self.folder.routing(), routing) {
            return false;
        }
        self.routing = Some(Arc::clone(routing));
        if self.services() == Some(&services) {
            return true;
        }
        if !write_json(&self.folder.services(), &services) {
            return false;
        }

        let inherited_services = std::mem::take(&mut self.inherited_services);
        let previous = self.services.take().unwrap_or(inherited_services);
        for (address, pod) in previous.backend_pods {
            if services.backend_pods.get(&address) != Some(&pod) {
                self.retired_backends.entry(address).or_insert(pod);
            }
        }

        self.services = Some(services);
        self.check();
        true
    }

    /// Returns the services that this agent last published to the proxy.
    pub(crate) const fn services(&self) -> Option<&BalancedServices> {
        self.services.as_ref()
    }

    fn services_in_file(&self) -> &BalancedServices {
        self.services().unwrap_or(&self.inherited_services)
    }

    /// Returns the pods that the proxy may expect to reach when it connects to `address`.
    pub(crate) fn backends_at(&self, address: IpAddr) -> impl Iterator<Item = &NamespacedName> {
        let published = self.services_in_file().backend_pods.get(&address);
        let retired = self.retired_backends.get(&address);
        published.into_iter().chain(retired)
    }

    /// Whether the proxy may still connect to a backend that the agent knows to be deleted.
    pub(crate) fn has_retired_backends(&self) -> bool {
        !self.retired_backends.is_empty()
    }

    /// Makes the proxy leave the backends that were deleted, if there are any. Returns true if the
    /// proxy has just left them.
    pub(crate) fn leave_retired_backends(&mut self) -> bool {
        if !self.has_retired_backends() || Instant::now() < self.next_reload {
            return false;
        }

        if !block_in_place(|| self.folder.reload_services(RELOAD_TIMEOUT)) {
            self.next_reload = Instant::now() + CHECK_INTERVAL;
            return false;
        }
        self.retired_backends.clear();
        true
    }

    /// Tells the proxy that the BPF maps now enforce the published rules. Returns false if the
    /// write failed and must be retried.
    pub(crate) fn confirm(&mut self) -> bool {
        self.are_in_maps
            || self
                .rules
                .clone()
                .is_none_or(|rules| self.write(&rules, self.pod_interfaces.clone(), true))
    }

    fn write(
        &mut self,
        rules: &Arc<ProxyRules>,
        pod_interfaces: BTreeMap<IpAddr, u32>,
        are_in_maps: bool,
    ) -> bool {
        let settings = Settings {
            rules: Arc::clone(rules),
            are_in_maps,
            pod_interfaces: Some(pod_interfaces.clone()),
            options: self.options.clone(),
        };
        let is_written = write_json(&self.folder.rules(), &settings);
        if is_written {
            self.are_in_maps = are_in_maps;
            self.pod_interfaces = pod_interfaces;
        }
        is_written
    }

    /// Returns when [`ProxyKeeper::check`] or [`ProxyKeeper::leave_retired_backends`] is next due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let next_reload = self.has_retired_backends().then_some(self.next_reload);
        self.next_check().into_iter().chain(next_reload).min()
    }

    /// Returns when the proxy's heartbeat should next be checked, or `None` while no pod needs the
    /// proxy.
    fn next_check(&self) -> Option<Instant> {
        let is_needed = self.has_pod_rules() || self.has_services();
        is_needed.then_some(self.next_check)
    }

    fn has_pod_rules(&self) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|rules| !rules.pods.is_empty())
    }

    fn has_services(&self) -> bool {
        self.services()
            .is_some_and(|services| !services.frontends.is_empty() || !services.gateways.is_empty())
    }

    /// Checks the proxy's heartbeat if a check is due. Starts a new proxy if the running proxy is
    /// outdated or has been silent for a second, at most once per [`START_INTERVAL`].
    ///
    /// The datapath treats a silent proxy as alive for one more second, so DNS queries in that time
    /// wait for the new proxy.
    pub(crate) fn check(&mut self) {
        let now = Instant::now();
        if self.next_check().is_none_or(|next| now < next) {
            return;
        }

        self.next_check = now + CHECK_INTERVAL;
        self.helper.reap();

        // Each heartbeat extends the proxy's liveness deadline in the BPF map. The heartbeat is
        // overdue if less than a second remains.
        let is_late = self
            .maps
            .proxy()
            .is_ok_and(|proxy| proxy.alive_until < ProxyMaps::now() + ProxyMaps::time(1));
        if !is_late {
            self.starting_child = None;
        }
        self.kill_hanging_proxy(is_late, now);

        let needs_start = is_late || self.is_outdated;
        let started_recently = self
            .last_start
            .is_some_and(|last_start| now < last_start + START_INTERVAL);
        if !needs_start || started_recently {
            return;
        }

        if is_late {
            self.give_up_unresponsive_proxy(now);
        }
        if let Err(error) = self.start() {
            warn!(
                error = format!("{error:#}"),
                "cannot start the proxy; L7 policies need it"
            );
        }
        self.last_start = Some(now);
        self.is_outdated = false;
    }

    /// Records that the active proxy is unresponsive. A proxy process that never finished starting
    /// has no connections, so it is killed immediately.
    fn give_up_unresponsive_proxy(&mut self, now: Instant) {
        CrashLog::new(&self.folder.0).record_hang();
        self.late_since = Some(now);

        if let Some(pid) = self.starting_child.take()
            && let Err(error) = self.helper.kill(pid)
        {
            warn!(pid, %error, "cannot kill a proxy that does not start");
        }
    }

    /// Kills a proxy that missed its heartbeat and has not begun to drain within the grace period,
    /// so that its clients do not wait forever.
    fn kill_hanging_proxy(&mut self, is_late: bool, now: Instant) {
        let grace = if is_late {
            SILENT_PROXY_GRACE
        } else {
            REPLACED_PROXY_GRACE
        };

        if self
            .late_since
            .take_if(|since| now >= *since + grace)
            .is_none()
        {
            return;
        }

        let crash_log = CrashLog::new(&self.folder.0);
        if !is_late {
            // Heartbeats have resumed. Unless a successor has taken over, the unresponsive proxy
            // has recovered, so clear the record of its hang.
            crash_log.clear_hang();
        }
        crash_log.kill_hanging_processes();
    }

    fn start(&mut self) -> anyhow::Result<()> {
        let pid = self.helper.start()?;
        info!(pid, "started the proxy");
        self.starting_child = Some(pid);

        // On the first start, write a heartbeat on the proxy's behalf, so that DNS queries wait
        // while it starts. Skip this on restarts, so that queries do not wait for a proxy that
        // keeps failing.
        if self.last_start.is_none() {
            self.maps.keep_alive()?;
        }
        Ok(())
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.maps.is_alive()
    }

    pub(crate) fn address(&self, key: &NameKey) -> Option<NameEntry> {
        self.maps.address(key)
    }
}

/// Reads the services that the previous agent published to the proxy. Returns no services if the
/// file is unreadable.
fn services_of_previous_agent(folder: &Folder) -> BalancedServices {
    let text = std::fs::read(folder.services()).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Asks the running proxy for its namespace and sockets. Returns `None` if no proxy answers, or if
/// its namespace cannot be reused.
async fn find_reusable_proxy(
    folder: &Folder,
    netlink: &Netlink,
    interface_index: u32,
    mtu: u32,
) -> anyhow::Result<Option<Handover>> {
    let interface = netlink.interface(PROXY_INTERFACE).await?;
    let is_interface_unchanged = interface
        .is_some_and(|interface| interface.index == interface_index && interface.mtu == mtu);

    let Ok(handover) = block_in_place(|| Handover::request(&folder.proxy_socket())) else {
        return Ok(None);
    };

    // If the running proxy has no socket on `LISTENER_PORT`, an older version set up its network
    // namespace, which therefore cannot be reused.
    let is_reusable = is_interface_unchanged
        && handover
            .listeners
            .iter()
            .any(|socket| has_port(socket, LISTENER_PORT));
    Ok(is_reusable.then_some(handover))
}

/// Disconnects the previous proxy's network namespace from the datapath.
async fn disconnect_old_namespace(
    folder: &Folder,
    netlink: &Netlink,
    datapath: &mut Datapath,
    maps: &mut ProxyMaps,
) -> anyhow::Result<()> {
    maps.set_proxy(Proxy::default())?;

    // Remove the old proxy's socket, so that it cannot hand over its namespace before it exits.
    let _ = std::fs::remove_file(folder.proxy_socket());
    netlink.remove_link(PROXY_INTERFACE).await?;
    block_in_place(|| datapath.detach_endpoint(PROXY_INTERFACE))?;
    Ok(())
}

/// Attaches the BPF programs to the proxy's network namespace and interface, and tells the datapath
/// to redirect proxied traffic to that interface.
async fn connect_namespace(
    namespace: &OwnedFd,
    listeners: &[OwnedFd],
    netlink: &Netlink,
    datapath: &mut Datapath,
    maps: &mut ProxyMaps,
) -> anyhow::Result<()> {
    let listener = listeners
        .iter()
        .find(|socket| has_port(socket, LISTENER_PORT))
        .context("the proxy has no listener")?;
    block_in_place(|| datapath.attach_listener(namespace.as_fd(), listener.as_fd()))?;

    sysctl::set_ipv6(PROXY_INTERFACE, false)?;
    block_in_place(|| datapath.attach_endpoint(PROXY_INTERFACE))?;
    let interface = netlink.existing(PROXY_INTERFACE).await?.index;
    netlink.set_up(interface, None).await?;

    maps.set_proxy(Proxy {
        interface,
        ..maps.proxy()?
    })?;
    Ok(())
}

/// Returns whether `socket` is one that the proxy always needs, rather than one that was opened for
/// the port of a particular L7 rule.
fn is_permanent_socket(socket: &OwnedFd) -> bool {
    has_port(socket, dns::PORT)
        || has_port(socket, LISTENER_PORT)
        || listeners::is_for_held_packets(socket)
}

fn has_port(socket: &OwnedFd, port: u16) -> bool {
    listeners::port_of(socket).is_ok_and(|bound_port| bound_port == port)
}

/// Replaces one of the proxy's settings files. Returns whether the write succeeded.
fn write_json(path: &Path, content: &impl Serialize) -> bool {
    let text = serde_json::to_vec(content).map_err(io::Error::from);
    let written = text.and_then(|text| files::replace(path, &text, 0o600));
    written
        .inspect_err(
            |error| warn!(%error, path = %path.display(), "cannot update the proxy's settings, retrying"),
        )
        .is_ok()
}

/// Returns whether the proxy is unused, running or stopped, for the node's status report.
pub(crate) fn proxy_state(keeper: Option<&ProxyKeeper>, rules: &ProxyRules) -> ProxyState {
    if rules.pods.is_empty() && !keeper.is_some_and(ProxyKeeper::has_services) {
        ProxyState::Unused
    } else if keeper.is_some_and(ProxyKeeper::is_alive) {
        ProxyState::Running
    } else {
        ProxyState::Stopped
    }
}

impl HandoverServer {
    /// Passes the proxy's network namespace and listening sockets to each new proxy process that
    /// requests them. Runs until the future is dropped.
    pub(crate) async fn run(self) -> io::Result<()> {
        loop {
            let (mut stream, _) = self.listener.accept().await?;
            if Request::read(&mut stream).await == Some(Request::Handover) {
                // Ignore a failure to send the namespace and sockets, because the proxy asks for
                // them again.
                let _ = self.handover.send(&stream);
            }
        }
    }
}
