//! The datapath of a node: loads and attaches the programs and opens their maps.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};

use aya::{Ebpf, EbpfLoader};
use landbridge_bpf_maps::{Endpoint, MAX_UPLINKS, NodeConfig, Pacing};

use crate::backend_health::BackendHealth;
use crate::bfd_sessions::BfdSessionMap;
use crate::datapath_maps::DatapathMaps;
use crate::error::{DatapathError, MapError};
use crate::events::Events;
use crate::gateway_addresses::GatewayAddressMap;
use crate::growth;
use crate::hooks::{
    self, ALIAS_PROGRAMS, Attachment, BFD_PROGRAMS, DELAY_PROGRAMS, ENDPOINT_PROGRAMS,
    FAULT_PROGRAMS, GUARD_PROGRAMS, HOST_PROGRAMS, InterfaceProgram, OVERLAY_PROGRAMS,
    PACING_PROGRAMS, RAW_IP_PROGRAMS, UPLINK_PROGRAMS, WIREGUARD_PROGRAMS,
};
use crate::kernel_features::{Feature, Kernel};
use crate::map_sizes::MapSizes;
use crate::map_specs::{self, SOCKET_SERVICE};
use crate::map_usage::{MapUsage, ticks_per_second};
use crate::object::Build;
use crate::prefilter::PrefilterMap;
use crate::proxy_maps::ProxyMaps;
use crate::sockets::{ConnectedSockets, SocketMap, namespace_cookie};
use crate::tail_calls;
use crate::typed_map::Entries as _;
use crate::upgrade::{self, MAPS, PinnedVersion};
use crate::xdp::{self, XdpInterfaces};

// The names of the global constants in the BPF programs.
const CONFIG: &str = "CONFIG";
const IPCACHE_LEN: &str = "IPCACHE_LEN";
const CONNECTION_GROUPS: &str = "CONNECTION_GROUPS";
const MASQUERADE_SLOTS: &str = "MASQUERADE_SLOTS";
const FLOW_SLOTS: &str = "FLOW_SLOTS";
// The names of the directories in which BPF links are pinned.
const OVERLAY: &str = "overlay";
const ALIASES: &str = "aliases";
const UPLINK: &str = "uplink";
const RAW_IP: &str = "raw_ip";
const ENDPOINTS: &str = "endpoints";
const HOST: &str = "host";
const GUARDS: &str = "guards";
const WIREGUARD: &str = "wireguard";
const FAULTS: &str = "faults";
const DELAY: &str = "delay";
const PACING: &str = "pacing";
const BFD: &str = "bfd";
const XDP: &str = "xdp";
const PROXY: &str = "proxy/namespace";

/// Each directory of pinned links, with the tc programs whose links it holds. The order is the
/// order in which the programs are attached.
const CLASSIFIERS: [(&str, &[InterfaceProgram]); 12] = [
    (RAW_IP, &RAW_IP_PROGRAMS),
    (GUARDS, &GUARD_PROGRAMS),
    (WIREGUARD, &WIREGUARD_PROGRAMS),
    (ENDPOINTS, &ENDPOINT_PROGRAMS),
    (ALIASES, &ALIAS_PROGRAMS),
    (OVERLAY, &OVERLAY_PROGRAMS),
    (UPLINK, &UPLINK_PROGRAMS),
    (HOST, &HOST_PROGRAMS),
    (BFD, &BFD_PROGRAMS),
    (PACING, &PACING_PROGRAMS),
    (FAULTS, &FAULT_PROGRAMS),
    (DELAY, &DELAY_PROGRAMS),
];

/// Settings of a [`Datapath`]. Interface names refer to the calling thread's network namespace.
#[derive(Clone, Debug)]
pub struct DatapathOptions {
    /// The directory on a bpf filesystem in which BPF maps and links are pinned. Each version of
    /// the map layout has its own subdirectory.
    pub pins: PathBuf,
    /// The cgroup v2 directory to which the socket programs are attached. On a real node, this is
    /// the root cgroup.
    pub cgroup: PathBuf,
    /// The tunnel interface, a VXLAN device with the option `external`.
    pub overlay_interface: String,
    /// The interfaces to other nodes and to the world, at most [`MAX_UPLINKS`], in the order of
    /// [`NodeConfig::uplinks`].
    ///
    /// If the list is empty, masquerading and direct routing are disabled regardless of `config`.
    pub uplink_interfaces: Vec<String>,
    /// The load-time constants of the BPF programs. The datapath itself fills in the interface
    /// indexes, the kernel's `HZ` and the network namespace cookie.
    pub config: NodeConfig,
    pub sizes: MapSizes,
    /// Whether to attach programs with tcx links or with clsact filters. `None` selects tcx links if
    /// the kernel supports them.
    pub attachment: Option<Attachment>,
}

/// The BPF programs of a node and their maps.
///
/// Programs, links and maps are pinned. They keep working after this value is dropped or the process ends,
/// until [`Datapath::remove`].
pub struct Datapath {
    object: Ebpf,
    /// The directory in which this version pins its BPF maps and links.
    pins: PathBuf,
    maps: DatapathMaps,
    unclaimed: UnclaimedMaps,
    kernel: Kernel,
    attachment: Attachment,
    options: DatapathOptions,
    /// The previous Landbridge versions whose BPF programs are still attached.
    older: Vec<PinnedVersion>,
    /// The reason why the kernel rejected the fault injection programs, if it did.
    rejected_faults: Option<String>,
    /// The object file from which the programs are reloaded when maps grow.
    build: Build,
    config: NodeConfig,
    /// The current map sizes. The maps can grow up to `options.sizes`.
    reserved: MapSizes,
    socket_map: SocketMap,
    /// The map resize in progress. It is set from when the entries have been copied to the larger
    /// maps until all programs that use those maps are attached.
    growth: Option<Growth>,
    /// Whether the host firewall programs are attached to all interfaces (`true`) or to none
    /// (`false`). `None` means that the state is unknown.
    has_host_programs: Option<bool>,
    /// Whether the programs that drop unencrypted packets are attached, or `None` if unknown.
    has_guards: Option<bool>,
    /// Whether the programs that translate aliases are attached, or `None` if unknown.
    has_alias_programs: Option<bool>,
    /// Whether the fault injection programs are attached.
    has_faults: bool,
    xdp: XdpInterfaces,
}

/// The handles of BPF maps that are meant to be owned by other tasks. A handle becomes `None` once
/// a task has claimed it with a method such as [`Datapath::take_events`].
struct UnclaimedMaps {
    events: Option<Events>,
    sockets: Option<ConnectedSockets>,
    usage: Option<MapUsage>,
    backend_health: Option<BackendHealth>,
    proxy_maps: Option<ProxyMaps>,
    prefilter: Option<PrefilterMap>,
    gateway_addresses: Option<GatewayAddressMap>,
    bfd_sessions: Option<BfdSessionMap>,
}

/// A plan to replace some maps with larger maps, returned by [`Datapath::plan_growth`].
#[derive(Debug)]
pub struct PlannedGrowth {
    build: Build,
    config: NodeConfig,
    sizes: MapSizes,
    /// The directory in which the maps are pinned.
    directory: PathBuf,
    /// The names of the maps that grow.
    names: Vec<&'static str>,
    has_faults: bool,
}

/// Newly created larger BPF maps that are still empty, and reloaded programs that use them. Pass
/// this value to [`Datapath::complete_growth`].
#[derive(Debug)]
pub struct LargerMaps {
    object: Ebpf,
    planned: PlannedGrowth,
}

impl PlannedGrowth {
    /// Creates the larger maps and reloads all programs. This can take seconds, during which
    /// another thread may keep writing to the current maps.
    ///
    /// # Errors
    /// [`DatapathError`], for example for lack of memory.
    pub fn prepare(self) -> Result<LargerMaps, DatapathError> {
        let Self {
            directory, names, ..
        } = &self;
        growth::remove_unfinished(directory)?;

        let pin = |name| {
            if names.contains(&name) {
                growth::next_pin(directory, name)
            } else {
                directory.join(name)
            }
        };
        let pins = map_specs::all(&self.sizes).map(|(name, _)| (name, pin(name)));
        let pins: Vec<_> = pins
            .iter()
            .map(|(name, path)| (*name, path.as_path()))
            .collect();

        let mut object = load(self.build, &pins, self.config, &self.sizes)?;
        hooks::load_programs(&mut object, &self.config)?;
        if self.has_faults {
            hooks::load_faults(&mut object)?;
        }

        Ok(LargerMaps {
            object,
            planned: self,
        })
    }
}

/// An unfinished resize of BPF maps. The entries have been copied to the larger maps, but some
/// attached programs may still use the old maps.
struct Growth {
    names: Vec<&'static str>,
    socket_map: Option<SocketMap>,
}

impl Datapath {
    /// Loads the programs and attaches them to the cgroup and to the interfaces.
    ///
    /// The maps that an earlier agent process has pinned are reused, and its programs are replaced
    /// one by one, including on pod interfaces. If the pinned maps have a different layout or size,
    /// the old programs keep running with the old maps until [`Datapath::take_over`].
    ///
    /// # Errors
    /// [`DatapathError`]. Programs are attached only after all of them have been loaded.
    pub fn open(options: &DatapathOptions) -> Result<Self, DatapathError> {
        Self::open_with(options, Build::Released, options.sizes)
    }

    /// Loads and attaches the programs like [`Datapath::open`], but creates the large maps with a
    /// small initial size. Call [`Datapath::grow`] before they fill up.
    ///
    /// # Errors
    /// See [`Datapath::open`].
    pub fn open_growing(options: &DatapathOptions) -> Result<Self, DatapathError> {
        Self::open_with(
            options,
            Build::Released,
            growth::first_sizes(&options.pins, &options.sizes)?,
        )
    }

    /// Like [`Datapath::open`], but loads the BPF programs from the object file that `build`
    /// selects.
    ///
    /// # Errors
    /// See [`Datapath::open`].
    #[cfg(feature = "trial")]
    pub fn open_build(options: &DatapathOptions, build: Build) -> Result<Self, DatapathError> {
        Self::open_with(options, build, options.sizes)
    }

    /// Loads the programs of `build` with maps of the `reserved` sizes. The programs are attached
    /// immediately, unless a previous version has to keep running until [`Datapath::take_over`].
    fn open_with(
        options: &DatapathOptions,
        build: Build,
        reserved: MapSizes,
    ) -> Result<Self, DatapathError> {
        let kernel = Kernel::probe()?;
        let attachment = match options.attachment {
            Some(attachment) => attachment,
            None if kernel.has(Feature::TcxLinks) => Attachment::Tcx,
            None => Attachment::Clsact,
        };
        let config = node_config(options, &kernel)?;

        let pins = upgrade::directory(&options.pins);
        let previous_versions = adopt_pins(&options.pins, &reserved)?;

        let mut object = load_pinned(build, &pins.join(MAPS), config, &reserved)?;
        hooks::load_programs(&mut object, &config)?;
        // Continue if the kernel rejects the fault injection programs, because the datapath works
        // without them.
        let rejected_faults = hooks::load_faults(&mut object)
            .err()
            .map(|error| error.to_string());

        // Move the maps out of the loaded object into typed handles. Create the handles for map
        // usage and backend health first, because they need maps that `DatapathMaps::take` removes
        // from the object.
        let usage = MapUsage::take(&mut object, &config, &options.sizes)?;
        let socket_map = usage.sockets.clone();
        let backend_health = Some(BackendHealth::take(&mut object, &reserved)?);
        let proxy_maps = Some(ProxyMaps::take(&mut object)?);
        let prefilter = Some(PrefilterMap::take(&mut object)?);
        let gateway_addresses = Some(GatewayAddressMap::take(&mut object)?);
        let bfd_sessions = Some(BfdSessionMap::take(&mut object)?);
        let maps = DatapathMaps::take(&mut object, &reserved)?
            .ok_or_else(|| DatapathError::DamagedServices(options.pins.clone()))?;
        let events = Some(Events::take(&mut object)?);
        let sockets = Some(ConnectedSockets::take(
            &mut object,
            &pins.join(MAPS),
            socket_map.clone(),
        )?);

        let options = options.clone();
        let mut datapath = Self {
            object,
            pins,
            maps,
            unclaimed: UnclaimedMaps {
                events,
                sockets,
                usage: Some(usage),
                backend_health,
                proxy_maps,
                prefilter,
                gateway_addresses,
                bfd_sessions,
            },
            kernel,
            attachment,
            options,
            older: previous_versions,
            rejected_faults,
            build,
            config,
            reserved,
            socket_map,
            growth: None,
            has_host_programs: None,
            has_guards: None,
            has_alias_programs: None,
            has_faults: false,
            xdp: Vec::new(),
        };

        if datapath.older.is_empty() {
            datapath.attach()?;
        } else {
            // The previous version's programs stay attached for now. Attach only the programs that
            // add an Ethernet header on raw IP uplinks, because the encryption checks and the host
            // firewall need that header and may be enabled before the upgrade completes.
            datapath.attach_raw_ip()?;
        }
        Ok(datapath)
    }

    /// Returns the maximum sizes to which the BPF maps can grow.
    pub fn sizes(&self) -> &MapSizes {
        &self.options.sizes
    }

    /// Returns the current map sizes.
    pub fn reserved(&self) -> &MapSizes {
        &self.reserved
    }

    /// Returns the number of sockets that the BPF programs have stored in the `SOCKET_SERVICE` map.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn used_by_sockets(&self) -> Result<u32, MapError> {
        self.socket_map.count()
    }

    /// Grows the maps that are smaller than `needed`, keeping their entries. Returns whether any
    /// map grew.
    ///
    /// This runs [`Datapath::plan_growth`], [`PlannedGrowth::prepare`] and
    /// [`Datapath::complete_growth`]. Packets and connections are not affected.
    ///
    /// # Errors
    /// [`DatapathError`]. The call can be repeated.
    pub fn grow(&mut self, needed: &MapSizes) -> Result<bool, DatapathError> {
        let Some(planned) = self.plan_growth(needed)? else {
            return Ok(false);
        };
        self.complete_growth(planned.prepare()?).map(|()| true)
    }

    /// Plans to grow the maps that are smaller than `needed`. Returns `None` if there is no map to
    /// grow. Only one growth may be in progress at a time.
    ///
    /// # Errors
    /// [`DatapathError`] if an earlier growth failed halfway and still cannot be completed.
    pub fn plan_growth(
        &mut self,
        needed: &MapSizes,
    ) -> Result<Option<PlannedGrowth>, DatapathError> {
        self.finish_growth()?;

        let mut sizes = growth::next_sizes(self.reserved, *needed, self.options.sizes);
        if self.is_preparing() {
            // Do not resize the socket map during an upgrade, because the previous version's
            // programs still write to it.
            sizes.sockets = self.reserved.sockets;
        }

        if sizes == self.reserved {
            return Ok(None);
        }
        Ok(Some(PlannedGrowth {
            build: self.build,
            config: self.config,
            sizes,
            directory: self.pins.join(MAPS),
            names: growth::changed(&self.reserved, &sizes),
            has_faults: self.rejected_faults.is_none(),
        }))
    }

    /// Copies the entries of the current BPF maps to the larger maps, and attaches the programs
    /// that use the larger maps.
    ///
    /// # Errors
    /// [`DatapathError`]. A new growth can be planned then.
    pub fn complete_growth(&mut self, larger: LargerMaps) -> Result<(), DatapathError> {
        let LargerMaps {
            mut object,
            planned,
        } = larger;
        let PlannedGrowth {
            sizes,
            directory,
            names,
            ..
        } = planned;

        for name in &names {
            growth::fill(&directory, name)?;
        }

        let socket_map = if names.contains(&SOCKET_SERVICE) {
            Some(SocketMap::take(&mut object)?)
        } else {
            None
        };
        self.maps = DatapathMaps::take(&mut object, &sizes)?
            .ok_or_else(|| DatapathError::DamagedServices(self.options.pins.clone()))?;

        self.object = object;
        self.reserved = sizes;
        self.growth = Some(Growth { names, socket_map });
        self.finish_growth()
    }

    /// Pins the larger maps in place of the old maps, and attaches the programs that use them.
    fn finish_growth(&mut self) -> Result<(), DatapathError> {
        let Some(Growth { names, socket_map }) = &self.growth else {
            return Ok(());
        };
        let socket_map = socket_map.clone();
        growth::replace_pins(&self.pins.join(MAPS), names)?;

        if !self.is_preparing() {
            self.replace_programs()?;
            self.refresh_links(FAULTS, &FAULT_PROGRAMS)?;
            self.refresh_links(DELAY, &DELAY_PROGRAMS)?;
        }

        if let Some(larger_map) = socket_map {
            self.socket_map.replace(&larger_map)?;
        }
        self.growth = None;
        Ok(())
    }

    /// Whether programs of an older version are still attached. [`Datapath::take_over`] replaces them.
    pub fn is_preparing(&self) -> bool {
        !self.older.is_empty()
    }

    /// Replaces the programs of an older Landbridge version and deletes its pins. If there is no
    /// older version, this only completes a [map resize](Self::grow) that failed halfway.
    ///
    /// Fill the new maps before this call, because they do not inherit the old maps' entries.
    ///
    /// # Errors
    /// [`DatapathError`]. The call can be repeated.
    pub fn take_over(&mut self) -> Result<(), DatapathError> {
        self.finish_growth()?;
        if self.older.is_empty() {
            return Ok(());
        }

        self.attach()?;
        upgrade::delete(&self.older)?;
        self.older.clear();
        Ok(())
    }

    fn attach(&mut self) -> Result<(), DatapathError> {
        // Remove any fault injection programs that an earlier agent process left attached. The user
        // has to restart any failure drill that was in progress.
        self.detach_faults()?;
        self.replace_programs()?;
        upgrade::detach_unknown(&self.pins, |name| self.object.program(name).is_some())
    }

    /// Attaches the loaded programs to all hooks, replacing any programs that are attached there.
    fn replace_programs(&mut self) -> Result<(), DatapathError> {
        // First install what the other programs depend on: the tail call targets, and the programs
        // that add an Ethernet header on raw IP uplinks.
        tail_calls::set_all(&mut self.object)?;
        let raw_ip_uplinks = self.attach_raw_ip()?;
        let options = self.options.clone();

        self.refresh_links(ENDPOINTS, &ENDPOINT_PROGRAMS)?;
        self.refresh_links(WIREGUARD, &WIREGUARD_PROGRAMS)?;
        self.refresh_links(PACING, &PACING_PROGRAMS)?;
        self.refresh_links(BFD, &BFD_PROGRAMS)?;

        // Forget whether the programs that drop unencrypted packets are attached. Otherwise
        // `set_guards` would see no change and leave the old programs in place.
        self.has_guards = None;
        let needs_guards = !self.maps.encrypted().entries()?.is_empty();
        self.set_guards(needs_guards)?;

        // The same goes for the programs that translate aliases.
        self.has_alias_programs = None;
        let has_aliases = !self.maps.aliases().entries()?.is_empty();
        self.set_alias_programs(has_aliases)?;

        let overlay = std::slice::from_ref(&options.overlay_interface);
        // When Landbridge is chained behind another CNI, the uplinks get no programs.
        let is_chained = options.config.flags & NodeConfig::CHAINED != 0;
        let uplinks = if is_chained {
            &[]
        } else {
            &options.uplink_interfaces[..]
        };
        self.attach_only_to(OVERLAY, overlay, &OVERLAY_PROGRAMS)?;
        self.attach_only_to(UPLINK, uplinks, &UPLINK_PROGRAMS)?;

        // Forget whether the host firewall programs are attached. Otherwise `set_host_programs`
        // would see no change and leave the old programs in place.
        self.has_host_programs = None;
        let has_host_policy = self.maps.find_endpoint(&Endpoint::HOST_KEY)?.is_some();
        self.set_host_programs(has_host_policy)?;

        // On interfaces that are no longer uplinks, detach the programs that add an Ethernet header
        // last, because the other programs expect that header.
        hooks::remove_others(&self.pins.join(RAW_IP), &raw_ip_uplinks, &RAW_IP_PROGRAMS)?;
        hooks::attach_cgroup(&mut self.object, &self.pins.join("cgroup"), &options.cgroup)?;
        self.attach_xdp()
    }

    /// Replaces `programs` on every interface that has links in the directory `link_group`.
    fn refresh_links(
        &mut self,
        link_group: &str,
        programs: &[InterfaceProgram],
    ) -> Result<(), DatapathError> {
        let links = self.pins.join(link_group);
        hooks::refresh(&mut self.object, &links, programs, self.attachment)
    }

    /// Attaches `programs` to `interfaces`, and detaches the programs from every other interface
    /// that has links in the directory `link_group`.
    fn attach_only_to(
        &mut self,
        link_group: &str,
        interfaces: &[impl AsRef<str>],
        programs: &[InterfaceProgram],
    ) -> Result<(), DatapathError> {
        let links = self.pins.join(link_group);
        let mut directories = Vec::new();
        for interface in interfaces {
            directories.push(hooks::attach_interface(
                &mut self.object,
                &links,
                interface.as_ref(),
                programs,
                self.attachment,
            )?);
        }

        hooks::remove_others(&links, &directories, programs)
    }

    /// Attaches [`RAW_IP_PROGRAMS`] to the uplinks whose packets have no Ethernet header, and
    /// returns the directories in which the links are pinned.
    ///
    /// These programs must be attached before, and detached after, all other programs of an uplink.
    fn attach_raw_ip(&mut self) -> Result<Vec<PathBuf>, DatapathError> {
        let links = self.pins.join(RAW_IP);
        let mut directories = Vec::new();

        for uplink in &self.options.uplink_interfaces {
            if hooks::is_raw_ip(uplink)? {
                directories.push(hooks::attach_interface(
                    &mut self.object,
                    &links,
                    uplink,
                    &RAW_IP_PROGRAMS,
                    self.attachment,
                )?);
            }
        }
        Ok(directories)
    }

    fn attach_xdp(&mut self) -> Result<(), DatapathError> {
        let uses_xdp =
            self.config.flags & (NodeConfig::XDP | NodeConfig::CHAINED) == NodeConfig::XDP;
        let interfaces = if uses_xdp {
            &self.options.uplink_interfaces[..]
        } else {
            &[]
        };
        let program = if self.has_faults {
            xdp::PAUSED
        } else {
            xdp::ACTIVE
        };

        self.xdp = xdp::attach_all(&mut self.object, program, &self.pins.join(XDP), interfaces)?;
        Ok(())
    }

    /// Pauses XDP while faults are injected, so that the tc programs see all packets.
    fn set_has_faults(&mut self, has_faults: bool) -> Result<(), DatapathError> {
        if has_faults != self.has_faults && !self.xdp.is_empty() {
            self.has_faults = has_faults;
            self.attach_xdp()
                .inspect_err(|_| self.has_faults = !has_faults)?;
        }
        self.has_faults = has_faults;
        Ok(())
    }

    /// Returns, for each uplink, whether the XDP program could be attached. The list is empty if
    /// [`NodeConfig::XDP`] is off or an upgrade is still waiting for [`Datapath::take_over`].
    pub fn xdp(&self) -> &XdpInterfaces {
        &self.xdp
    }

    /// Limits the rate at which a pod sends to other machines, in bits per second.
    /// [`Datapath::detach_endpoint`] removes the limit.
    ///
    /// # Errors
    /// [`DatapathError`], for example [`DatapathError::NoInterface`].
    pub fn pace_endpoint(
        &mut self,
        interface: &str,
        bits_per_second: u64,
    ) -> Result<(), DatapathError> {
        let index = hooks::index_of(interface)?;
        let current_pacing = self.maps.pacing.get(&index)?;
        if current_pacing.is_none_or(|pacing| pacing.bits_per_second != bits_per_second) {
            self.maps.pacing.upsert(
                &index,
                &Pacing {
                    bits_per_second,
                    next_departure: 0,
                },
            )?;
        }

        let links = self.pins.join(PACING);
        hooks::attach_interface(
            &mut self.object,
            &links,
            interface,
            &PACING_PROGRAMS,
            self.attachment,
        )
        .map(drop)
    }

    /// Attaches the host firewall programs to all interfaces of the datapath, or detaches them. The
    /// programs add a cost to every packet, so they should run only while a host policy exists.
    ///
    /// # Errors
    /// [`DatapathError`]. The call can be repeated.
    pub fn set_host_programs(&mut self, are_needed: bool) -> Result<(), DatapathError> {
        if self.has_host_programs == Some(are_needed) {
            return Ok(());
        }

        // Forget whether the host firewall programs are attached, so that the next call starts over
        // if this call fails halfway.
        self.has_host_programs = None;

        let links = self.pins.join(HOST);
        let mut directories = Vec::new();
        if are_needed {
            let mut interfaces = self.attached_endpoints()?;
            interfaces.push(self.options.overlay_interface.clone());
            interfaces.extend_from_slice(&self.options.uplink_interfaces);
            for interface in interfaces {
                match hooks::attach_interface(
                    &mut self.object,
                    &links,
                    &interface,
                    &HOST_PROGRAMS,
                    self.attachment,
                ) {
                    // Skip the interface of a pod that has been deleted in the meantime.
                    Err(DatapathError::NoInterface { .. }) => {}
                    attached => directories.push(attached?),
                }
            }
        }

        // Detach the host firewall programs from every interface to which they were not just
        // attached.
        hooks::remove_others(&links, &directories, &HOST_PROGRAMS)?;
        self.has_host_programs = Some(are_needed);
        Ok(())
    }

    /// Attaches or detaches the encryption guards. These programs drop unencrypted packets to and
    /// from the addresses in the `ENCRYPTED` map.
    ///
    /// # Errors
    /// [`DatapathError`]. The call can be repeated.
    pub fn set_guards(&mut self, are_needed: bool) -> Result<(), DatapathError> {
        if self.has_guards == Some(are_needed) {
            return Ok(());
        }

        // Forget whether the programs that drop unencrypted packets are attached, so that the next
        // call starts over if this call fails halfway.
        self.has_guards = None;

        let links = self.pins.join(GUARDS);
        let mut directories = Vec::new();
        if are_needed {
            let (overlay_guards, uplink_guards) =
                GUARD_PROGRAMS.split_at(hooks::OVERLAY_GUARD_COUNT);
            for uplink in &self.options.uplink_interfaces {
                directories.push(hooks::attach_interface(
                    &mut self.object,
                    &links,
                    uplink,
                    uplink_guards,
                    self.attachment,
                )?);
            }
            directories.push(hooks::attach_interface(
                &mut self.object,
                &links,
                &self.options.overlay_interface,
                overlay_guards,
                self.attachment,
            )?);
        }

        // Detach the programs that drop unencrypted packets from every interface to which they were
        // not just attached.
        hooks::remove_others(&links, &directories, &GUARD_PROGRAMS)?;
        self.has_guards = Some(are_needed);
        Ok(())
    }

    /// Attaches or detaches the programs that translate the addresses in the `ALIASES` map. They
    /// add a cost to every packet in the tunnel, so they should run only while there is an alias.
    ///
    /// # Errors
    /// [`DatapathError`]. The call can be repeated.
    pub fn set_alias_programs(&mut self, are_needed: bool) -> Result<(), DatapathError> {
        if self.has_alias_programs == Some(are_needed) {
            return Ok(());
        }

        // Start over in the next call if this call fails halfway.
        self.has_alias_programs = None;

        let overlay = are_needed.then(|| self.options.overlay_interface.clone());
        self.attach_only_to(ALIASES, overlay.as_slice(), &ALIAS_PROGRAMS)?;

        self.has_alias_programs = Some(are_needed);
        Ok(())
    }

    /// Attaches the program that answers for the sessions in the `BFD_SESSIONS` map to exactly these
    /// Ethernet interfaces. It adds a cost to every packet for the node, so pass none without BFD.
    ///
    /// # Errors
    /// [`DatapathError`]. The call can be repeated.
    pub fn set_bfd_interfaces(&mut self, interfaces: &[String]) -> Result<(), DatapathError> {
        self.attach_only_to(BFD, interfaces, &BFD_PROGRAMS)
    }

    /// Attaches the programs for the WireGuard interface. Without these programs, packets from that
    /// interface are treated as unencrypted.
    ///
    /// # Errors
    /// [`DatapathError`] if the interface does not exist, or the kernel refuses a program.
    pub fn attach_wireguard(&mut self, interface: &str) -> Result<(), DatapathError> {
        self.attach_only_to(WIREGUARD, &[interface], &WIREGUARD_PROGRAMS)
    }

    /// Steers all TCP connections in the proxy's network namespace to `listener`, whatever their
    /// destination address and port.
    ///
    /// # Errors
    /// [`DatapathError`] if the kernel refuses the socket or the program.
    pub fn attach_listener(
        &mut self,
        namespace: BorrowedFd<'_>,
        listener: BorrowedFd<'_>,
    ) -> Result<(), DatapathError> {
        hooks::attach_listener(
            &mut self.object,
            &self.pins.join(PROXY),
            namespace,
            listener,
        )
    }

    /// Attaches the endpoint programs to `interface`, the node's end of a pod's veth pair.
    ///
    /// During an upgrade, an interface that already has the previous version's programs is left
    /// unchanged. While the host firewall is active, its programs are attached too.
    ///
    /// # Errors
    /// [`DatapathError`], for example [`DatapathError::NoInterface`]. No program stays attached then.
    pub fn attach_endpoint(&mut self, interface: &str) -> Result<(), DatapathError> {
        let links = self.endpoint_links();
        if self.is_preparing()
            && self
                .attached_endpoints()?
                .iter()
                .any(|attached| attached == interface)
        {
            return Ok(());
        }

        let attachment = self.attachment;
        hooks::attach_interface(
            &mut self.object,
            &links,
            interface,
            &ENDPOINT_PROGRAMS,
            attachment,
        )?;

        if self.has_host_programs == Some(true) {
            let links = self.pins.join(HOST);
            if let Err(error) = hooks::attach_interface(
                &mut self.object,
                &links,
                interface,
                &HOST_PROGRAMS,
                attachment,
            ) {
                // Report the attach error, even if the cleanup fails too.
                let _ = self.detach_endpoint(interface);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Detaches the endpoint programs from `interface`. Does nothing if there are none.
    ///
    /// # Errors
    /// If the kernel refuses to detach a program, or a pin cannot be deleted.
    pub fn detach_endpoint(&mut self, interface: &str) -> Result<(), DatapathError> {
        for (links, programs) in [
            (ENDPOINTS, &ENDPOINT_PROGRAMS[..]),
            (HOST, &HOST_PROGRAMS),
            (PACING, &PACING_PROGRAMS),
        ] {
            for directory in hooks::directories(&self.pins.join(links))? {
                if let Some((name, index)) = hooks::interface_of(&directory)
                    && name == interface
                {
                    self.maps.pacing.remove(&index)?;
                    hooks::remove_interface(&directory, programs)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the sorted names of the pod interfaces to which the endpoint programs are attached.
    ///
    /// # Errors
    /// [`DatapathError::Directory`] if the directory of pins cannot be read.
    pub fn attached_endpoints(&self) -> Result<Vec<String>, DatapathError> {
        let mut names = Vec::new();
        for directory in hooks::directories(&self.endpoint_links())? {
            let has_all_programs = ENDPOINT_PROGRAMS
                .iter()
                .all(|program| hooks::is_attached(*program, &directory));
            if has_all_programs && let Some(name) = hooks::existing_interface(&directory) {
                names.push(name);
            }
        }

        names.sort();
        Ok(names)
    }

    /// Returns the names of the interfaces that use clsact filters, by interface index. Unlike tcx
    /// links, these filters can be deleted by any software that uses `tc`.
    ///
    /// The result is empty during an upgrade until [`Datapath::take_over`], because the previous
    /// version's programs cannot be reattached.
    ///
    /// # Errors
    /// [`DatapathError::Directory`] if a directory of pins cannot be read.
    pub fn filtered_interfaces(&self) -> Result<BTreeMap<u32, String>, DatapathError> {
        let mut interfaces = BTreeMap::new();
        if self.attachment == Attachment::Tcx || self.is_preparing() {
            return Ok(interfaces);
        }

        for (links, _) in CLASSIFIERS {
            for directory in hooks::directories(&self.pins.join(links))? {
                if let Some((name, index)) = hooks::interface_of(&directory) {
                    interfaces.insert(index, name);
                }
            }
        }
        Ok(interfaces)
    }

    /// Reattaches all programs of an [interface that uses clsact filters](Self::filtered_interfaces).
    /// Filters that still exist are replaced without losing packets.
    ///
    /// # Errors
    /// [`DatapathError`] if the kernel rejects a filter. A deleted interface is not an error.
    pub fn restore_filters(&mut self, interface: &str, index: u32) -> Result<(), DatapathError> {
        for (links, programs) in CLASSIFIERS {
            let directory = self
                .pins
                .join(links)
                .join(hooks::directory_name(interface, index));
            for program in programs {
                hooks::refresh_classifier(&mut self.object, *program, &directory, self.attachment)?;
            }
        }
        Ok(())
    }

    /// Attaches the fault injection programs to the tunnel interface and the uplinks. The programs
    /// apply the faults in the `FAULTS` map.
    ///
    /// The programs add a cost to every packet, so [detach](Self::detach_faults) them when there
    /// are no faults to inject.
    ///
    /// # Errors
    /// [`DatapathError`]. The call can be repeated.
    pub fn attach_faults(&mut self) -> Result<(), DatapathError> {
        if let Some(reason) = self.rejected_faults.clone() {
            return Err(DatapathError::RejectedFaults { reason });
        }

        let links = self.pins.join(FAULTS);
        let interfaces = [&self.options.overlay_interface]
            .into_iter()
            .chain(&self.options.uplink_interfaces);
        for interface in interfaces {
            hooks::attach_interface(
                &mut self.object,
                &links,
                interface,
                &FAULT_PROGRAMS,
                self.attachment,
            )?;
        }

        self.set_has_faults(true)
    }

    /// Attaches a forwarding program to `interface`, through which the agent reinjects the packets
    /// that it has held back to simulate latency. Returns the interface index.
    ///
    /// # Errors
    /// [`DatapathError`] if the interface does not exist, or the kernel refuses the program.
    pub fn attach_delay(&mut self, interface: &str) -> Result<u32, DatapathError> {
        self.attach_only_to(DELAY, &[interface], &DELAY_PROGRAMS)?;
        hooks::index_of(interface)
    }

    /// Detaches the programs that inject faults. Does nothing if there are none.
    ///
    /// # Errors
    /// If the kernel refuses to detach a program, or a pin cannot be deleted.
    pub fn detach_faults(&mut self) -> Result<(), DatapathError> {
        hooks::remove_others(&self.pins.join(FAULTS), &[], &FAULT_PROGRAMS)?;
        hooks::remove_others(&self.pins.join(DELAY), &[], &DELAY_PROGRAMS)?;
        self.set_has_faults(false)
    }

    pub fn kernel(&self) -> &Kernel {
        &self.kernel
    }

    pub fn attachment(&self) -> Attachment {
        self.attachment
    }

    /// Takes the handle that looks up the service and backend of a connected socket, so that
    /// another task can own it. Returns `None` after the first call.
    pub fn take_sockets(&mut self) -> Option<ConnectedSockets> {
        self.unclaimed.sockets.take()
    }

    /// Takes the reader of datapath events, so that another task can own it. Returns `None` after
    /// the first call.
    pub fn take_events(&mut self) -> Option<Events> {
        self.unclaimed.events.take()
    }

    /// Takes the handle that measures how full the BPF maps are, so that another task can own it.
    /// Returns `None` after the first call.
    pub fn take_usage(&mut self) -> Option<MapUsage> {
        self.unclaimed.usage.take()
    }

    /// Takes the BPF maps for backend health, so that another task can own them. Returns `None`
    /// after the first call.
    pub fn take_backend_health(&mut self) -> Option<BackendHealth> {
        self.unclaimed.backend_health.take()
    }

    /// Takes the BPF maps that the proxy writes. Returns `None` after the first call.
    pub fn take_proxy_maps(&mut self) -> Option<ProxyMaps> {
        self.unclaimed.proxy_maps.take()
    }

    /// Takes the BPF map of blocked source CIDRs, so that another task can own it. Returns `None`
    /// after the first call.
    pub fn take_prefilter(&mut self) -> Option<PrefilterMap> {
        self.unclaimed.prefilter.take()
    }

    /// Takes the BPF map of Gateway addresses, so that another task can own it. Returns `None` after
    /// the first call.
    pub fn take_gateway_addresses(&mut self) -> Option<GatewayAddressMap> {
        self.unclaimed.gateway_addresses.take()
    }

    /// Takes the BPF map of BFD sessions, so that another task can own it. Returns `None` after the
    /// first call.
    pub fn take_bfd_sessions(&mut self) -> Option<BfdSessionMap> {
        self.unclaimed.bfd_sessions.take()
    }

    /// Returns how many instructions the verifier processed for each loaded program. The verifier's
    /// limit is one million.
    ///
    /// # Errors
    /// [`DatapathError::Load`] if the kernel does not return the number.
    pub fn verified_instructions(&self) -> Result<Vec<(String, u32)>, DatapathError> {
        let instructions = |(name, program): (&str, &aya::programs::Program)| {
            let info = program.info().map_err(|source| DatapathError::Load {
                program: "of the object",
                source,
            })?;
            Ok((
                name.to_owned(),
                info.verified_instruction_count().unwrap_or_default(),
            ))
        };
        self.object
            .programs()
            .filter(|(_, program)| program.fd().is_ok())
            .map(instructions)
            .collect()
    }

    /// Detaches all programs and deletes all pins in `pins`, of all versions.
    ///
    /// The kernel keeps the maps while a process has them open.
    ///
    /// # Errors
    /// If the kernel refuses to detach a program, or a pin cannot be deleted.
    pub fn remove(pins: &Path) -> Result<(), DatapathError> {
        for version in hooks::directories(pins)? {
            for (links, programs) in [
                (OVERLAY, &OVERLAY_PROGRAMS[..]),
                (ALIASES, &ALIAS_PROGRAMS),
                (UPLINK, &UPLINK_PROGRAMS),
                (ENDPOINTS, &ENDPOINT_PROGRAMS),
                (HOST, &HOST_PROGRAMS),
                (BFD, &BFD_PROGRAMS),
                (WIREGUARD, &WIREGUARD_PROGRAMS),
                (GUARDS, &GUARD_PROGRAMS),
                (FAULTS, &FAULT_PROGRAMS),
                (DELAY, &DELAY_PROGRAMS),
                (PACING, &PACING_PROGRAMS),
                (RAW_IP, &RAW_IP_PROGRAMS),
            ] {
                let directories = hooks::directories(&version.join(links))?;
                directories
                    .iter()
                    .try_for_each(|directory| hooks::remove_interface(directory, programs))?;
            }

            xdp::detach_others(&version.join(XDP), &[])?;
            hooks::remove_directory(&version)?;
        }
        Ok(())
    }

    fn endpoint_links(&self) -> PathBuf {
        self.pins.join(ENDPOINTS)
    }
}

impl Deref for Datapath {
    type Target = DatapathMaps;

    fn deref(&self) -> &DatapathMaps {
        &self.maps
    }
}

impl DerefMut for Datapath {
    fn deref_mut(&mut self) -> &mut DatapathMaps {
        &mut self.maps
    }
}

// Assert that `Datapath` is `Send`, because the task that owns it may move between threads.
const _: () = {
    const fn is_send<T: Send>() {}
    is_send::<Datapath>();
};

impl fmt::Debug for Datapath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Datapath")
            .field("pins", &self.pins)
            .finish_non_exhaustive()
    }
}

/// Moves the links and reusable maps that earlier agent processes have pinned below `root` into
/// this version's directory. Returns the previous versions that still have pins.
fn adopt_pins(root: &Path, sizes: &MapSizes) -> Result<Vec<PinnedVersion>, DatapathError> {
    let current_directory = upgrade::directory(root);
    growth::remove_unfinished(&current_directory.join(MAPS))?;
    upgrade::set_aside_resized(root, sizes)?;
    upgrade::describe(&current_directory)?;

    let older_versions = upgrade::older(root)?;
    for version in &older_versions {
        upgrade::move_pins(version, &current_directory, sizes)?;
    }
    Ok(older_versions)
}

/// Completes the programs' constants in `options` with values from the running system.
fn node_config(options: &DatapathOptions, kernel: &Kernel) -> Result<NodeConfig, DatapathError> {
    let mut uplinks = options.config.uplinks;
    debug_assert!(options.uplink_interfaces.len() <= MAX_UPLINKS);
    for (uplink, name) in uplinks.iter_mut().zip(&options.uplink_interfaces) {
        uplink.interface = hooks::index_of(name)?;
    }

    let mut flags = options.config.flags;
    if options.uplink_interfaces.is_empty() {
        flags &= !(NodeConfig::DIRECT | NodeConfig::MASQUERADE);
    }

    Ok(NodeConfig {
        flags: flags | kernel.node_flags(),
        overlay_interface: hooks::index_of(&options.overlay_interface)?,
        uplinks,
        ticks_per_second: ticks_per_second(),
        netns_cookie: namespace_cookie().map_err(DatapathError::Namespace)?,
        ..options.config
    })
}

/// Opens the maps that are pinned in `directory`, and creates and pins the missing ones.
fn load_pinned(
    build: Build,
    directory: &Path,
    config: NodeConfig,
    sizes: &MapSizes,
) -> Result<Ebpf, DatapathError> {
    hooks::create_directory(directory)?;
    let pins = map_specs::all(sizes).map(|(name, spec)| (name, directory.join(name), spec));
    pins.iter()
        .try_for_each(|(name, path, spec)| map_specs::check_pinned(name, path, *spec))?;

    let paths: Vec<(&str, &Path)> = pins
        .iter()
        .map(|(name, path, _)| (*name, path.as_path()))
        .collect();
    let object = load(build, &paths, config, sizes)?;

    // Loading the object file has created and pinned any missing maps. Verify that they have the
    // types and sizes that the loader expects.
    pins.iter()
        .try_for_each(|(name, path, spec)| map_specs::check_pinned(name, path, *spec))?;
    Ok(object)
}

/// Loads the object file with the given constants and map sizes, without loading its programs into
/// the kernel. Each map listed in `pins` is opened at its path, or created and pinned there.
pub(crate) fn load(
    build: Build,
    pins: &[(&str, &Path)],
    config: NodeConfig,
    sizes: &MapSizes,
) -> Result<Ebpf, DatapathError> {
    load_with(build, pins, config, sizes, |loader, object| {
        loader.load(object)
    })
}

/// Works like [`load`], but leaves the last step to `finish`, which gets the configured loader and
/// the object file.
pub(crate) fn load_with(
    build: Build,
    pins: &[(&str, &Path)],
    config: NodeConfig,
    sizes: &MapSizes,
    finish: impl FnOnce(&mut EbpfLoader<'_>, &[u8]) -> Result<Ebpf, aya::EbpfError>,
) -> Result<Ebpf, DatapathError> {
    let config = [config];
    let ipcache_lines = sizes.ipcache_lines();
    let connection_groups = sizes.connection_groups();
    let masquerade_slots = map_specs::owner_slots(sizes.masquerade);
    let flow_slots = map_specs::owner_slots(sizes.service_flows);

    // Set the programs' global constants. Passing `true` makes a missing constant an error.
    let mut loader = EbpfLoader::new();
    loader
        .override_global(CONFIG, &config[..], true)
        .override_global(IPCACHE_LEN, &ipcache_lines, true)
        .override_global(CONNECTION_GROUPS, &connection_groups, true)
        .override_global(MASQUERADE_SLOTS, &masquerade_slots, true)
        .override_global(FLOW_SLOTS, &flow_slots, true);
    let object = build.prepare(&mut loader);

    for (name, spec) in map_specs::all(sizes) {
        if spec.max_entries > 0 {
            loader.map_max_entries(name, spec.max_entries);
        }
    }
    for (name, path) in pins {
        loader.map_pin_path(name, *path);
    }

    finish(&mut loader, object).map_err(DatapathError::Object)
}
