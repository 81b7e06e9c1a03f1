//! The only writer of the node's BPF maps, of the programs at pod interfaces, and of this agent's routes.
//!
//! The writer compares the desired state with the kernel's state, and writes only the differences.
//! A failed write is logged once, and is retried by the next reconciliation.

mod edge;
mod faults;
mod filters;
mod maps;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use landbridge_agent_mesh::{MapContents, MapLimits, MapWrite, pack};
use landbridge_bpf_loader::{Datapath, DatapathError, DatapathMaps, TrafficCounter};
use landbridge_bpf_maps::{Address, Endpoint, Reason};
use landbridge_checks::{self as checks, Problem};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{EdgeReport, IpPrefix, MapUsage};
use tokio::task::block_in_place;
use tracing::{info, warn};

use self::edge::Queues;
use self::filters::FilterDamage;
use self::maps::Maps;
use crate::datapath::endpoints::record::{Attachment, EndpointRecord};
use crate::datapath::faults::{DELAY_INTERFACE, DelayLine, FaultError, FaultMaps};
use crate::host::netlink::{HostAddress, Netlink, NetlinkError};
use crate::host::node_network::{
    NodeNetwork, OVERLAY_INTERFACE, UnservedInterface, Uplinks, WIREGUARD_INTERFACE,
};
use crate::host::pod_network::PodNetwork;
use crate::host::proxy_namespace::PROXY_INTERFACE;
use crate::host::routes::{self, AttachedNetwork, Route, RouteTable};
use crate::host::sysctl::set_ipv6;

/// The first reason code for dropped packets. Lower codes describe forwarded packets (Cilium,
/// `bpf/lib/drop_reasons.h`).
const FIRST_DROP_REASON: u8 = 130;
/// How long the agent remembers that an IP's security identity has changed. The task that closes
/// the UDP sockets connected to that IP needs this information until it has run.
const RELABEL_MEMORY: Duration = Duration::from_secs(30);
/// The minimum time between two scans for expired identity changes. A scan in every reconciliation
/// would make a burst of changes take quadratic time.
const RELABEL_PRUNE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct DatapathWriter {
    maps: Maps,
    /// The current contents of the fault injection BPF maps.
    faults: FaultMaps,
    /// The task that delays packets, which runs only while an injected fault adds latency.
    delay: Option<DelayLine>,
    netlink: Arc<Netlink>,
    network: NodeNetwork,
    uplinks: Uplinks,
    unserved_interfaces: Vec<UnservedInterface>,
    filter_damage: FilterDamage,
    /// This agent's routes in the kernel.
    routes: RouteTable,
    attached_networks: Vec<AttachedNetwork>,
    /// The routes whose last update the kernel rejected, each with the error.
    refused_routes: BTreeMap<IpPrefix, (Route, String)>,
    /// The IPs whose security identity has changed recently, each with the time of the change.
    relabelled: BTreeMap<Address, Instant>,
    /// When old identity changes were last removed from `relabelled`.
    relabelled_pruned_at: Instant,
    /// The number of BPF map writes that failed in the last reconciliation.
    failed_writes: usize,
    /// Whether the last reconciliation blocked plaintext packets to all nodes that require
    /// encryption.
    is_guarded: bool,
    queues: Queues,
    /// Whether the program that answers BFD packets is attached, or `None` if that is unknown.
    has_bfd_program: Option<bool>,
}

/// Statistics about the BPF datapath, such as the number of dropped packets and how full the maps
/// are.
#[derive(Clone, Debug)]
pub(crate) struct DatapathStats {
    /// Dropped packets since the maps were created, by reason and direction.
    pub(crate) drops: Vec<TrafficCounter>,
    pub(crate) maps: Vec<MapUsage>,
    /// The state of the uplinks, and the number of packets that XDP has accelerated.
    pub(crate) edge: EdgeReport,
}

/// A change to the node's network that invalidates the configuration of the loaded BPF programs.
/// The agent reacts by repeating its setup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NetworkChanged {
    #[error("interface {OVERLAY_INTERFACE} is gone")]
    Overlay,
    #[error("interface {PROXY_INTERFACE} is gone")]
    Proxy,
    #[error("the uplinks of the node are {0} now")]
    Uplinks(Uplinks),
    #[error("the PodCIDR of the node is {0} now")]
    PodCidr(IpPrefix),
}

impl DatapathWriter {
    /// Creates the writer from the BPF maps and routes that the previous agent left in the kernel.
    ///
    /// # Errors
    /// Fails if the maps or routes cannot be read, or if old injected faults cannot be cleared.
    pub(crate) async fn new(
        datapath: Datapath,
        netlink: Arc<Netlink>,
        network: NodeNetwork,
        uplinks: Uplinks,
        has_pacing: bool,
    ) -> anyhow::Result<Self> {
        let (maps, faults) = block_in_place(|| {
            let mut maps = Maps::read(datapath)?;
            // Clear the previous agent's faults. A drill that is still running injects them again.
            let mut faults = faults::read(&mut maps.datapath)?;
            faults::write(&mut maps.datapath, &mut faults, &FaultMaps::default())?;
            Ok::<_, DatapathError>((maps, faults))
        })?;

        Ok(Self {
            maps,
            faults,
            delay: None,
            routes: routes::read(&netlink, routes::MAIN_TABLE).await?,
            attached_networks: read_attached_networks(&netlink, network, &uplinks).await?,
            netlink,
            network,
            uplinks,
            unserved_interfaces: Vec::new(),
            filter_damage: FilterDamage::default(),
            refused_routes: BTreeMap::new(),
            relabelled: BTreeMap::new(),
            relabelled_pruned_at: Instant::now(),
            failed_writes: 0,
            is_guarded: false,
            has_bfd_program: None,
            queues: Queues::new(has_pacing),
        })
    }

    pub(crate) const fn network(&self) -> NodeNetwork {
        self.network
    }

    /// Gives direct access to the BPF maps of which the agent keeps no copy in [`MapContents`].
    pub(crate) fn small_maps(&mut self) -> &mut DatapathMaps {
        &mut self.maps.datapath
    }

    /// Returns the agent's in-memory copy of the BPF map contents.
    pub(crate) fn maps(&self) -> &MapContents {
        self.maps.actual()
    }

    /// Returns the maps in the kernel, to look up what the BPF programs see.
    pub(crate) fn live_maps(&self) -> &DatapathMaps {
        &self.maps.datapath
    }

    /// Returns the capacities of the BPF maps that grow with the users' policies and services.
    pub(crate) fn limits(&self) -> MapLimits {
        let sizes = self.maps.datapath.sizes();
        let to_usize = |size: u32| usize::try_from(size).unwrap_or(usize::MAX);
        MapLimits {
            ipcache: to_usize(sizes.ipcache),
            cidrs: to_usize(sizes.cidrs),
            nodes: to_usize(sizes.nodes),
            extra_node_cidrs: to_usize(sizes.all_cidrs() - sizes.cidrs),
            policy: to_usize(sizes.policy),
            services: to_usize(sizes.services),
            backends: to_usize(sizes.backends),
            tables: to_usize(sizes.tables),
            sources: to_usize(sizes.sources),
        }
    }

    /// Returns this agent's routes in the kernel.
    pub(crate) const fn routes(&self) -> &RouteTable {
        &self.routes
    }

    /// Returns whether any BPF map write failed in the last reconciliation.
    pub(crate) const fn has_failed_writes(&self) -> bool {
        self.failed_writes > 0
    }

    pub(crate) const fn is_guarded(&self) -> bool {
        self.is_guarded
    }

    /// Returns the IP addresses whose security identity has changed recently.
    pub(crate) fn relabelled_addresses(&self) -> BTreeSet<Address> {
        self.relabelled.keys().copied().collect()
    }

    /// Records the addresses whose identity is about to change, and forgets old changes.
    pub(crate) fn remember_relabelled(&mut self, addresses: &[IpAddr]) {
        let now = Instant::now();
        if now - self.relabelled_pruned_at >= RELABEL_PRUNE_INTERVAL {
            self.relabelled
                .retain(|_, since| now - *since < RELABEL_MEMORY);
            self.relabelled_pruned_at = now;
        }

        self.relabelled
            .extend(addresses.iter().map(|ip| (Address::from(*ip), now)));
    }

    /// Applies writes to the BPF maps. Returns false if a step failed, so that the next
    /// reconciliation must retry it.
    ///
    /// Once all writes have succeeded, the BPF programs of an older agent version are replaced.
    pub(crate) fn write_maps(&mut self, writes: &[MapWrite]) -> bool {
        // First block unencrypted packets to nodes that require encryption. If that fails, skip the
        // other map writes, which could let such packets out.
        let guarded = block_in_place(|| self.maps.guard(writes));
        self.is_guarded = guarded.is_ok();
        let maps::Outcome { failed, error, .. } = match guarded {
            Ok(()) => block_in_place(|| self.maps.write(writes)),
            // Count at least one failed write even if there was nothing to write, so that the next
            // reconciliation tries again to block unencrypted packets.
            Err(error) => maps::Outcome::of_error(writes.len().max(1), &error),
        };

        // Log only when the number of failed writes changes, so that retries do not flood the log.
        if failed != self.failed_writes {
            if failed > 0 {
                let error = error.unwrap_or_default();
                warn!(
                    failed_writes = failed,
                    error, "cannot update the BPF maps, retrying"
                );
            } else {
                info!("the BPF maps are up to date again");
            }
        }
        self.failed_writes = failed;
        if failed > 0 {
            return false;
        }

        let replaced = block_in_place(|| self.maps.datapath.take_over());
        if let Err(error) = &replaced {
            warn!(
                error = chain(error),
                "cannot replace the BPF programs of an older version, retrying"
            );
        }
        replaced.is_ok() && self.follow_optional_programs()
    }

    /// Attaches the host firewall and encryption programs while they are needed, and detaches them
    /// otherwise. Returns whether this succeeded.
    fn follow_optional_programs(&mut self) -> bool {
        let has_host_firewall = self.maps().endpoints.contains_key(&Endpoint::HOST_KEY);
        let has_guards = !self.maps().encrypted.is_empty();
        let has_aliases = !self.maps().aliases.is_empty();

        let datapath = &mut self.maps.datapath;
        let attached = block_in_place(|| {
            datapath
                .set_host_programs(has_host_firewall)
                .and(datapath.set_guards(has_guards))
                .and(datapath.set_alias_programs(has_aliases))
        });
        if let Err(error) = &attached {
            warn!(
                error = chain(error),
                "cannot update the BPF programs for the host firewall, encryption or aliases, retrying"
            );
        }
        attached.is_ok()
    }

    /// Attaches or detaches the program that answers BFD packets while the agent is away. Returns
    /// whether this succeeded.
    pub(crate) fn set_bfd_program(&mut self, is_needed: bool) -> bool {
        if self.has_bfd_program == Some(is_needed) {
            return true;
        }

        let mut interfaces = Vec::new();
        if is_needed {
            let ethernet_uplinks = self.uplinks.iter().filter(|uplink| uplink.is_ethernet);
            interfaces.extend(ethernet_uplinks.map(|uplink| uplink.name.clone()));
        }

        let attached = block_in_place(|| self.maps.datapath.set_bfd_interfaces(&interfaces));
        if let Err(error) = &attached {
            warn!(
                error = chain(error),
                "cannot update the BPF program for BFD, retrying"
            );
        }
        self.has_bfd_program = attached.is_ok().then_some(is_needed);
        attached.is_ok()
    }

    /// Returns whether BPF maps are being resized in the background. While they are, the caller
    /// must poll [`DatapathWriter::use_larger_maps`].
    pub(crate) const fn is_growing(&self) -> bool {
        self.maps.is_growing()
    }

    /// Switches to the resized BPF maps if the background resize has finished, and returns whether
    /// it has.
    pub(crate) fn use_larger_maps(&mut self) -> bool {
        let is_ready = self.maps.has_larger_maps();
        if is_ready {
            block_in_place(|| self.maps.complete_growth());
        }
        is_ready
    }

    /// Enlarges the BPF map that tracks connected sockets if necessary, well before the map is
    /// full.
    pub(crate) fn make_room_for_sockets(&mut self) {
        block_in_place(|| self.maps.make_room_for_sockets());
    }

    /// Changes the faults that the BPF programs inject.
    ///
    /// # Errors
    /// Returns a [`FaultError`], in which case the BPF maps may be partially updated.
    pub(crate) async fn write_faults(&mut self, mut desired: FaultMaps) -> Result<(), FaultError> {
        let has_delay = desired.faults.values().any(|fault| fault.delay_millis > 0);
        if has_delay {
            let hold_interface = self.start_delay().await?;
            desired
                .faults
                .values_mut()
                .for_each(|fault| fault.hold_interface = hold_interface);
        }

        let written =
            block_in_place(|| faults::write(&mut self.maps.datapath, &mut self.faults, &desired));

        // Stop the latency injection task only after the BPF maps are written. Its TAP interface
        // disappears with it, so no packet may be redirected there any more.
        if !has_delay && let Some(delay) = self.delay.take() {
            delay.stop().await;
        }
        // Detach the fault injection programs last, because they must still forward the packets
        // that were held back to simulate latency.
        if desired.targets.is_empty() {
            block_in_place(|| self.maps.datapath.detach_faults())?;
        }
        Ok(written?)
    }

    /// Starts the task that holds packets back to simulate latency in a failure drill, unless it is
    /// running. Returns the index of the TAP interface on which the task receives the packets.
    async fn start_delay(&mut self) -> Result<u32, FaultError> {
        if self.delay.as_ref().is_none_or(|delay| !delay.is_running()) {
            // Each latency injection task creates its own TAP interface, which has to be configured
            // anew.
            self.delay = Some(DelayLine::start().map_err(FaultError::Delay)?);
            set_ipv6(DELAY_INTERFACE, false)?;
            let interface = self.netlink.existing(DELAY_INTERFACE).await?;
            self.netlink.set_up(interface.index, None).await?;
        }
        Ok(block_in_place(|| {
            self.maps.datapath.attach_delay(DELAY_INTERFACE)
        })?)
    }

    /// Deletes endpoints from the maps whose interface is not one of `interfaces`.
    pub(crate) fn delete_unknown_endpoints(&mut self, interfaces: &BTreeMap<Attachment, u32>) {
        let known: BTreeSet<u32> = interfaces
            .values()
            .copied()
            .chain([Endpoint::HOST_INTERFACE])
            .collect();
        let entries = self.maps().endpoints.iter();
        let unknown = entries.filter(|(_, endpoint)| !known.contains(&endpoint.interface));
        let writes: Vec<_> = unknown
            .map(|(address, _)| MapWrite::DeleteEndpoint(*address))
            .collect();
        if !writes.is_empty() {
            block_in_place(|| self.maps.write(&writes));
        }
    }

    /// Installs the `desired` routes. Any other route of this agent is removed only if
    /// `may_be_gone` returns true for it.
    pub(crate) async fn write_routes(
        &mut self,
        desired: &RouteTable,
        may_be_gone: impl Fn(&IpPrefix, &Route) -> bool,
    ) {
        self.refused_routes.retain(|prefix, (route, _)| {
            let is_planned = desired.contains_key(prefix) || may_be_gone(prefix, route);
            !is_planned || desired.get(prefix) != self.routes.get(prefix)
        });

        for change in routes::plan(desired, &self.routes, may_be_gone) {
            let (prefix, route) = change.route();
            match routes::apply(&self.netlink, routes::MAIN_TABLE, change).await {
                Ok(()) => {
                    change.record(&mut self.routes);
                    self.refused_routes.remove(&prefix);
                }
                // Only log a failed route change, because the next route check retries it.
                Err(error) => {
                    let error = chain(&error);
                    if !self.refused_routes.contains_key(&prefix) {
                        warn!(error, "route not changed, retrying");
                    }
                    self.refused_routes.insert(prefix, (route, error));
                }
            }
        }
    }

    /// Returns a problem if the kernel refuses a route through another node.
    pub(crate) fn node_route_problem(&self) -> Option<Problem> {
        let mut refusals = self.refused_routes.values();
        let (_, error) = refusals.find(|(route, _)| route.gateway.is_some())?;

        let text = format!("the pods of another node may be unreachable: {error}");
        Some(Problem::new(&checks::NODE_OBJECTS, text))
    }

    /// Frees the memory that a large change has left unused in the copies of the maps and the routes.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.maps.shrink_to_fit();
        pack(&mut self.routes);
    }

    /// Reads this agent's routes from the kernel again, in case another program has changed them.
    pub(crate) async fn reload_routes(&mut self) -> Result<(), NetlinkError> {
        self.routes = routes::read(&self.netlink, routes::MAIN_TABLE).await?;
        self.attached_networks =
            read_attached_networks(&self.netlink, self.network, &self.uplinks).await?;
        Ok(())
    }

    /// Returns the networks of the uplinks in which other nodes get a route as the next hop.
    pub(crate) fn attached_networks(&self) -> &[AttachedNetwork] {
        &self.attached_networks
    }

    /// Restores the kernel parameters and the settings of the overlay interface, if another program
    /// has changed them. If the interface was deleted, the agent must repeat its setup instead.
    ///
    /// # Errors
    /// [`NetworkChanged::Overlay`]: only a new setup creates that interface again.
    pub(crate) async fn repair_network(&self, pods: PodNetwork) -> Result<(), NetworkChanged> {
        let repaired = match self.netlink.interface(OVERLAY_INTERFACE).await {
            Ok(Some(overlay)) if overlay.index == self.network.overlay => {
                self.network
                    .repair(&self.netlink, &overlay, &self.uplinks, pods)
                    .await
            }
            Ok(_) => return Err(NetworkChanged::Overlay),
            Err(error) => Err(error.into()),
        };
        if let Err(error) = repaired {
            warn!(error = chain(&error), "node network not repaired");
        }
        Ok(())
    }

    /// Brings the network interface that leads to the proxy back up, if another program has taken
    /// it down. If the interface was deleted, the agent must repeat its setup instead. Call this
    /// only if the node has a proxy.
    ///
    /// # Errors
    /// [`NetworkChanged::Proxy`]: only a new setup creates that interface again.
    pub(crate) async fn repair_proxy_interface(&self) -> Result<(), NetworkChanged> {
        let repaired = match self.netlink.interface(PROXY_INTERFACE).await {
            Ok(Some(interface)) if interface.up => Ok(()),
            Ok(Some(interface)) => {
                warn!(
                    interface = PROXY_INTERFACE,
                    "interface was down, setting it up again"
                );
                self.netlink.set_up(interface.index, None).await
            }
            Ok(None) => return Err(NetworkChanged::Proxy),
            Err(error) => Err(error),
        };
        if let Err(error) = repaired {
            warn!(
                error = chain(&error),
                "cannot repair the interface to the proxy"
            );
        }
        Ok(())
    }

    /// Returns the node IPs, without loopback addresses and the addresses of the overlay interface.
    /// Returns `None` if the addresses cannot be read.
    ///
    /// # Errors
    /// [`NetworkChanged::Uplinks`] if an uplink or its address has changed.
    pub(crate) async fn check_addresses(
        &mut self,
        has_ipv6: bool,
    ) -> Result<Option<BTreeSet<IpAddr>>, NetworkChanged> {
        match self.uplinks.find_again(&self.netlink).await {
            Ok(uplinks) if uplinks.replace(&self.uplinks, has_ipv6) => {
                return Err(NetworkChanged::Uplinks(uplinks));
            }
            Ok(uplinks) => self.unserved_interfaces = uplinks.unserved(&self.uplinks),
            Err(error) => warn!(error = chain(&error), "uplinks not checked"),
        }

        match self.netlink.host_addresses().await {
            Ok(addresses) => {
                let is_node_ip = |entry: &&HostAddress| {
                    entry.interface != self.network.overlay && !entry.address.is_loopback()
                };
                Ok(Some(
                    addresses
                        .iter()
                        .filter(is_node_ip)
                        .map(|entry| entry.address)
                        .collect(),
                ))
            }
            Err(error) => {
                warn!(error = chain(&error), "addresses not checked");
                Ok(None)
            }
        }
    }

    /// Returns a problem for each interface that carries external traffic, but is not an uplink.
    pub(crate) fn interface_problems(&self, has_prefilter: bool) -> impl Iterator<Item = Problem> {
        let has_filters = has_prefilter || self.maps().endpoints.contains_key(&Endpoint::HOST_KEY);
        let is_list_explicit = self.uplinks.is_list_explicit();

        self.unserved_interfaces
            .iter()
            .filter_map(move |interface| interface.problem(is_list_explicit, has_filters))
            .map(|text| Problem::new(&checks::NODE_OBJECTS, text))
    }

    /// Ends the service connections that this node still forwards to an earlier pod with these addresses.
    pub(crate) fn forget_earlier_pod(&self, addresses: &[IpAddr]) -> Result<(), DatapathError> {
        let addresses: Vec<_> = addresses.iter().copied().map(Address::from).collect();
        Ok(block_in_place(|| {
            self.live_maps().forget_backend(&addresses)
        })?)
    }

    /// Attaches the BPF programs to a pod's host interface, and applies the pod's egress rate
    /// limit.
    pub(crate) fn attach_endpoint(&mut self, record: &EndpointRecord) -> Result<(), DatapathError> {
        let datapath = &mut self.maps.datapath;
        let EndpointRecord {
            host_interface,
            paced_rate,
            ..
        } = record;

        block_in_place(|| {
            datapath.attach_endpoint(host_interface)?;
            if *paced_rate > 0 {
                datapath.pace_endpoint(host_interface, *paced_rate)
            } else {
                Ok(())
            }
        })
    }

    pub(crate) fn attach_wireguard(&mut self) -> Result<(), DatapathError> {
        block_in_place(|| self.maps.datapath.attach_wireguard(WIREGUARD_INTERFACE))
    }

    /// Removes the programs of a host interface that is gone.
    pub(crate) fn detach_endpoint(&mut self, host_interface: &str) -> Result<(), DatapathError> {
        block_in_place(|| self.maps.datapath.detach_endpoint(host_interface))
    }

    /// Returns the names of the host interfaces to which the endpoint BPF programs are attached.
    pub(crate) fn attached_endpoints(&self) -> Result<Vec<String>, DatapathError> {
        self.maps.datapath.attached_endpoints()
    }

    /// Reads the counters of the datapath. The nodes in the maps have `pod_cidr_count` pod CIDRs.
    pub(crate) fn stats(&self, pod_cidr_count: usize) -> Result<DatapathStats, DatapathError> {
        let counts = block_in_place(|| self.maps.datapath.counts())?;
        let accelerated = counts
            .iter()
            .filter(|counter| counter.reason == Reason::ACCELERATED)
            .map(|counter| counter.count.packets)
            .sum();
        let edge = EdgeReport {
            uplinks: self.uplink_reports(),
            accelerated,
            ..EdgeReport::default()
        };
        let drops = counts
            .into_iter()
            .filter(|counter| counter.reason.0 >= FIRST_DROP_REASON)
            .collect();
        Ok(DatapathStats {
            drops,
            maps: self.maps.usage(pod_cidr_count),
            edge,
        })
    }
}

async fn read_attached_networks(
    netlink: &Netlink,
    network: NodeNetwork,
    uplinks: &Uplinks,
) -> Result<Vec<AttachedNetwork>, NetlinkError> {
    if !network.has_node_routes {
        return Ok(Vec::new());
    }

    let mut networks = routes::attached_networks(netlink).await?;
    networks.retain(|network| {
        uplinks
            .iter()
            .any(|uplink| uplink.index == network.interface)
    });
    Ok(networks)
}
