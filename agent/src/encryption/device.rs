//! The WireGuard interface, implemented by the kernel or in user space by `landbridge-wireguard`.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use landbridge_agent_mesh::{PeerChange, PeerListing};
use landbridge_bpf_maps::WIREGUARD_PORT;
use landbridge_kvstore_schema::{WireGuardKind, is_tunnel_address};
use landbridge_wireguard::PrivateKey;
use landbridge_wireguard::control::{Reply, Request};
use tracing::info;

use super::process::{NO_REPLY, WireGuardProcess, encrypted_socket, send_or_kill};
use crate::host::netlink::{Interface, InterfaceKind, KernelWireGuard, Netlink, NetlinkError};
use crate::host::node_network::WIREGUARD_INTERFACE;
use crate::host::{sysctl, tun};

/// A placeholder address for the WireGuard interface. With `rp_filter` enabled, the kernel drops
/// packets that arrive on an interface without any address.
const UNUSED_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 76, 66);

/// The maximum number of peer changes in one request to the userspace process, which forwards no
/// packets while it handles a request.
const CHANGES_PER_REQUEST: usize = 512;

/// What may run WireGuard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum WireGuardMode {
    /// Use kernel WireGuard if available, otherwise user space
    Auto,
    Kernel,
    /// Use `landbridge-wireguard`, which requires /dev/net/tun and uses more CPU
    UserSpace,
}

#[derive(Clone, Debug)]
pub(crate) struct DeviceSettings {
    pub(crate) mode: WireGuardMode,
    pub(crate) tunnel_port: u16,
    pub(crate) mtu: u32,
    pub(crate) has_ipv6: bool,
}

pub(super) struct Device {
    index: u32,
    key: PrivateKey,
    backend: Backend,
    /// Whether the device can have peers without keepalives.
    has_idle_peers: bool,
    /// Whether all peers have been read through this handle.
    has_listed_peers: bool,
}

enum Backend {
    Kernel(KernelWireGuard),
    /// WireGuard runs in the userspace process `landbridge-wireguard`. The path is the directory
    /// through which the agent controls that process.
    UserSpace(PathBuf),
}

impl Device {
    pub(super) const fn index(&self) -> u32 {
        self.index
    }

    pub(super) const fn kind(&self) -> WireGuardKind {
        match self.backend {
            Backend::Kernel(_) => WireGuardKind::Kernel,
            Backend::UserSpace(_) => WireGuardKind::UserSpace,
        }
    }

    pub(super) const fn has_idle_peers(&self) -> bool {
        self.has_idle_peers
    }

    /// Assigns [`UNUSED_ADDRESS`] to the WireGuard interface if the address is missing. Without any
    /// address, reverse path filtering drops the packets that arrive on the interface.
    pub(super) async fn ensure_address(&self, netlink: &Netlink) -> Result<(), NetlinkError> {
        netlink.add_unused_address(self.index, UNUSED_ADDRESS).await
    }

    /// Makes `wanted` the only tunnel address of the WireGuard interface.
    pub(super) async fn set_tunnel_address(
        &self,
        netlink: &Netlink,
        wanted: Option<IpAddr>,
    ) -> Result<(), NetlinkError> {
        let mut missing = wanted;
        for (address, prefix_len) in netlink.addresses(self.index).await? {
            if Some(address) == wanted {
                missing = None;
            } else if is_tunnel_address(address) {
                netlink
                    .remove_address(self.index, address, prefix_len)
                    .await?;
            }
        }

        match missing {
            Some(address) => netlink.add_address(self.index, address, 128).await,
            None => Ok(()),
        }
    }

    /// Sets the private key of the device. Returns whether the key changed.
    pub(super) async fn set_key(&mut self, key: &PrivateKey) -> anyhow::Result<bool> {
        let is_new = *key != self.key;
        if is_new {
            self.key = key.clone();
            self.write_key().await?;
        }
        Ok(is_new)
    }

    async fn write_key(&mut self) -> anyhow::Result<()> {
        match &mut self.backend {
            Backend::Kernel(kernel) => kernel.set_key(&self.key).await.with_context(port_advice),
            Backend::UserSpace(_) => {
                let reply = self.ask(&Request::SetKey(self.key.clone()))?;
                self.has_idle_peers = reply.has_idle_peers;
                Ok(())
            }
        }
    }

    /// Reads the peers. After the first call, a userspace device lists only its active peers, unless
    /// `needs_all` is set. The kernel always lists all.
    pub(super) async fn peers(&mut self, needs_all: bool) -> anyhow::Result<PeerListing> {
        let is_first_listing = !std::mem::replace(&mut self.has_listed_peers, true);

        match &mut self.backend {
            Backend::Kernel(kernel) => {
                let peers = kernel.peers().await;
                Ok(PeerListing::All(
                    peers.context("cannot read the peers of WireGuard")?,
                ))
            }
            Backend::UserSpace(_) if needs_all || is_first_listing || !self.has_idle_peers => {
                Ok(PeerListing::All(self.ask(&Request::Read)?.peers))
            }
            Backend::UserSpace(_) => Ok(PeerListing::Active(self.ask(&Request::ReadActive)?.peers)),
        }
    }

    pub(super) async fn change(&mut self, changes: &[PeerChange]) -> anyhow::Result<()> {
        match &mut self.backend {
            _ if changes.is_empty() => Ok(()),
            Backend::Kernel(kernel) => kernel
                .change(changes)
                .await
                .context("cannot change the peers of WireGuard"),
            Backend::UserSpace(_) => {
                for chunk in changes.chunks(CHANGES_PER_REQUEST) {
                    self.ask(&Request::Change(chunk.to_vec()))?;
                }
                Ok(())
            }
        }
    }

    fn ask(&self, request: &Request) -> anyhow::Result<Reply> {
        let Backend::UserSpace(folder) = &self.backend else {
            bail!("bug: kernel WireGuard has no userspace process")
        };
        let reply = send_or_kill(request, folder, &[]).context(NO_REPLY)?;
        ensure!(
            reply.interface == Some(self.index),
            "landbridge-wireguard was restarted and needs a new interface"
        );
        Ok(reply)
    }
}

fn port_advice() -> String {
    format!(
        "cannot open UDP port {WIREGUARD_PORT} for WireGuard: remove what else uses it, such as cilium_wg0"
    )
}

/// Takes over or creates the WireGuard device. For a userspace device, it starts
/// `landbridge-wireguard` unless that is already running.
pub(super) struct DeviceOpener {
    settings: DeviceSettings,
    /// Whether the device has a tunnel address, for which it needs IPv6 even if nothing else does.
    pub(super) has_tunnel_address: bool,
}

impl DeviceOpener {
    pub(super) const fn new(settings: DeviceSettings) -> Self {
        Self {
            settings,
            has_tunnel_address: false,
        }
    }

    /// Returns a WireGuard device that is up and uses `key`. A suitable existing interface is reused
    /// with its peers and sessions. Otherwise, the interface is created from scratch.
    pub(super) async fn open(
        &self,
        netlink: &Netlink,
        process: &mut WireGuardProcess,
        key: &PrivateKey,
    ) -> anyhow::Result<Device> {
        let link = match netlink.interface(WIREGUARD_INTERFACE).await? {
            Some(link) if self.can_keep(&link, process)? => link,
            _ => {
                netlink.remove_link(WIREGUARD_INTERFACE).await?;
                self.create(netlink, process, key).await?
            }
        };

        let backend = match link.kind {
            InterfaceKind::WireGuard => Backend::Kernel(KernelWireGuard::connect(link.index)?),
            _ => Backend::UserSpace(process.folder().to_owned()),
        };
        let mut device = Device {
            index: link.index,
            key: key.clone(),
            backend,
            has_idle_peers: true,
            has_listed_peers: false,
        };
        device.write_key().await?;

        self.set_kernel_parameters()?;
        if !link.up || link.mtu != self.settings.mtu {
            // Kernel WireGuard binds its UDP port when the link comes up, so a port conflict fails here.
            netlink
                .set_up(link.index, Some(self.settings.mtu))
                .await
                .with_context(port_advice)?;
        }

        // Flush the path MTU cache. The kernel may have cached a smaller MTU of this interface for
        // the node's own routes, and would fragment packets for ten minutes.
        let _ = sysctl::forget_path_mtus();
        Ok(device)
    }

    pub(super) const fn mtu(&self) -> u32 {
        self.settings.mtu
    }

    pub(super) fn set_kernel_parameters(&self) -> Result<(), sysctl::SysctlError> {
        let has_ipv6 = self.settings.has_ipv6 || self.has_tunnel_address;
        if has_ipv6 {
            sysctl::disable_link_local_address(WIREGUARD_INTERFACE)?;
        }
        sysctl::set_ipv6(WIREGUARD_INTERFACE, has_ipv6)?;
        // Relax reverse path filtering: packets from other nodes arrive through WireGuard, but only
        // tunnel packets are routed back through it.
        sysctl::accept_asymmetric_routes(WIREGUARD_INTERFACE)
    }

    fn can_keep(&self, link: &Interface, process: &mut WireGuardProcess) -> anyhow::Result<bool> {
        Ok(match (link.kind, self.settings.mode) {
            (InterfaceKind::WireGuard, mode) => mode != WireGuardMode::UserSpace,
            (_, WireGuardMode::Kernel) => false,
            _ => {
                link.mtu == self.settings.mtu
                    && process
                        .state()?
                        .is_some_and(|reply| reply.interface == Some(link.index))
            }
        })
    }

    /// Creates the WireGuard interface, in the kernel if that is possible and allowed. Otherwise, opens
    /// a TUN device and a UDP socket, and passes both to the `landbridge-wireguard` process.
    async fn create(
        &self,
        netlink: &Netlink,
        process: &mut WireGuardProcess,
        key: &PrivateKey,
    ) -> anyhow::Result<Interface> {
        let mode = self.settings.mode;
        if mode != WireGuardMode::UserSpace && netlink.add_wireguard(WIREGUARD_INTERFACE).await? {
            info!(
                interface = WIREGUARD_INTERFACE,
                "WireGuard runs in the kernel"
            );
            return Ok(netlink.existing(WIREGUARD_INTERFACE).await?);
        }

        ensure!(
            mode != WireGuardMode::Kernel,
            "the kernel has no WireGuard: load its module, or use --wireguard auto"
        );

        let socket = encrypted_socket(WIREGUARD_PORT).with_context(port_advice)?;
        let tun_file = tun::open(WIREGUARD_INTERFACE, tun::Kind::Ip).context(
            "the kernel has no WireGuard, and /dev/net/tun cannot be used: load the module wireguard or tun",
        )?;

        process.ensure_running().await?;
        let link = netlink.existing(WIREGUARD_INTERFACE).await?;
        let start = Request::Start {
            interface: link.index,
            mtu: self.settings.mtu.try_into()?,
            key: key.clone(),
        };
        let fds = [tun_file.as_fd(), socket.as_fd()];
        send_or_kill(&start, process.folder(), &fds).context(NO_REPLY)?;
        Ok(link)
    }
}
