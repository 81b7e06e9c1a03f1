//! Announces load balancer addresses in the networks of the node.
//!
//! ```text
//! reconciler ── wanted ──► AddressClaims (pure) ── Take, Release ──► kernel: proxy neighbours
//!     ▲                      ▲   │ └── Ask, Announce ──► sockets ──► other hosts
//!     │                      └───┼────── answers ◄──────────┘
//!     └── held: routes ◄─────────┘
//! ```
//!
//! The kernel answers ARP requests and neighbour solicitations for its proxy neighbour entries
//! (`ip neighbour show proxy`), even while no agent runs. For IPv4, the kernel also needs a route
//! for the address through another interface. The reconciler adds that route only once this node
//! owns the address, because the route would cut the node off from any other owner.
//!
//! A Gateway needs the proxy, so the datapath drops ARP requests and neighbour solicitations for
//! Gateway addresses while no proxy is running.

mod arp;
mod interface_filter;
mod ndp;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::task::Poll;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use landbridge_agent_mesh::{AddressClaims, AddressConflict, ClaimAction, ClaimKind, MacAddress};
use landbridge_bpf_loader::GatewayAddressMap;
use landbridge_bpf_maps::Address;
use landbridge_daemon::chain;
use landbridge_kvstore_client::Backoff;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep, sleep_until};
use tracing::{debug, info, warn};

use self::arp::ArpSocket;
use self::interface_filter::InterfaceFilter;
use self::ndp::NdpSocket;
use crate::datapath::OpenDatapath;
use crate::datapath::reconciler::AddressStatus;
use crate::host::netlink::{Netlink, NetlinkError};
use crate::host::node_network::{Uplink, Uplinks};
use crate::host::sysctl;
use crate::node::NodeContext;
use crate::node::plan::WantedAddresses;

/// The maximum number of ARP or NDP packets that are read from a socket at once, so that a flood
/// does not delay other work.
const BATCH_LEN: usize = 64;
/// How often the agent checks that its load balancer addresses still have proxy neighbour entries.
/// Polling is needed because the kernel sends no notification when such an entry is removed.
const REPAIR_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct AddressAnnouncer {
    netlink: Netlink,
    uplinks: Uplinks,
    gateway_addresses: GatewayAddressMap,
    wanted: watch::Receiver<WantedAddresses>,
    filter: InterfaceFilter,
    status: watch::Sender<AddressStatus>,
}

/// An uplink interface, with the ARP and NDP sockets that announce addresses on it.
struct Link {
    index: u32,
    arp: Option<ArpSocket>,
    ndp: Option<NdpSocket>,
}

/// Adds the task that announces this node's load balancer addresses.
///
/// # Errors
/// If a netlink socket cannot be opened.
pub(super) fn start(node: &mut NodeContext<'_>, datapath: &mut OpenDatapath) -> anyhow::Result<()> {
    let gateway_addresses = datapath
        .maps
        .take_gateway_addresses()
        .context("bug: the map of Gateway addresses was already taken")?;
    let announcer = AddressAnnouncer {
        netlink: Netlink::connect()?,
        uplinks: node.uplinks.clone(),
        gateway_addresses,
        wanted: node.plan.announced_addresses.subscribe(),
        filter: InterfaceFilter::default(),
        status: datapath.address_status.clone(),
    };

    node.report
        .follow(announcer.status.subscribe(), |report, status| {
            report.taken_over_addresses = status.taken_over;
        });
    node.tasks.add("load balancer addresses", announcer.run());
    Ok(())
}

impl AddressAnnouncer {
    /// Announces load balancer addresses forever. Errors are retried instead of stopping the agent,
    /// because pod networking does not depend on the announcements.
    pub(crate) async fn run(mut self) -> anyhow::Result<()> {
        let mut backoff = Backoff::default();
        loop {
            let Err(error) = self.announce().await;
            let error = chain(&*error);
            warn!(error, "cannot announce load balancer addresses");
            sleep(backoff.failed()).await;
        }
    }

    /// Returns the load balancer addresses for which the kernel already answers ARP and NDP
    /// requests, for example after an agent restart. If there are none, first waits until this node
    /// has an address to announce.
    async fn adopt_addresses_and_wait(&mut self) -> anyhow::Result<BTreeSet<IpAddr>> {
        let held = self.netlink.proxy_neighbours().await?;
        let held: BTreeSet<IpAddr> = held.into_iter().map(|(_, address)| address).collect();
        self.publish(AddressStatus {
            held: Some(held.clone()),
            ..AddressStatus::default()
        });

        // Rewrite the BPF map of Gateway addresses, in which an earlier agent may have left stale IPs.
        if self.wanted.wait_for(Option::is_some).await.is_ok() {
            self.write_gateway_addresses();
        }

        let is_needed = |wanted: &WantedAddresses| {
            wanted
                .as_ref()
                .is_some_and(|wanted| !(wanted.claims.is_empty() && held.is_empty()))
        };
        if self.wanted.wait_for(is_needed).await.is_err() {
            return std::future::pending().await;
        }
        Ok(held)
    }

    /// Claims, announces and releases load balancer addresses until an error occurs.
    ///
    /// The [`AddressClaims`] state machine makes the decisions. This loop passes it the desired
    /// addresses, received ARP and NDP packets and timeouts, and executes the resulting actions.
    ///
    /// # Errors
    /// If sockets or kernel parameters cannot be set up, or a socket fails.
    async fn announce(&mut self) -> anyhow::Result<Infallible> {
        // Most clusters have no load balancer addresses, so wait before opening any sockets.
        let held_addresses = self.adopt_addresses_and_wait().await?;
        let mut macs = self.uplink_macs().await?;
        let mut links = self.open_links(&macs)?;
        let mut claims = AddressClaims::new(
            Instant::now(),
            macs.values().copied().collect(),
            held_addresses,
        );
        self.set_wanted(&mut claims, &links).await;

        let mut repairs = interval(REPAIR_INTERVAL);
        repairs.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let deadline = claims.next_deadline();
            tokio::select! {
                changed = self.wanted.changed() => {
                    if changed.is_err() {
                        // The reconciler has ended. Wait forever, so that the agent reports the
                        // reconciler's error.
                        return std::future::pending().await;
                    }
                    self.set_wanted(&mut claims, &links).await;
                }
                _ = repairs.tick() => {
                    // The MAC address of a bond or bridge changes with its ports. Reopen the sockets
                    // then, or neighbours would learn the old MAC and send the node's packets to it.
                    let current_macs = self.uplink_macs().await?;
                    if current_macs != macs {
                        macs = current_macs;
                        links = self.open_links(&macs)?;
                        claims.set_own(Instant::now(), macs.values().copied().collect());
                    }

                    if let Err(error) = self.repair(&claims.held()).await {
                        // Log the failed repair of the proxy neighbours at debug level only. The
                        // next periodic check of each load balancer address hits the same error and
                        // logs a warning.
                        debug!(error = chain(&*error), "proxy neighbours not repaired");
                    }
                }
                readable = any_readable(&links) => {
                    readable.context("cannot read ARP and NDP packets")?;
                    self.read_answers(&mut claims, &links).await;
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now).into()), if deadline.is_some() => {
                    let due = claims.due(Instant::now());
                    self.execute(due, &links).await;
                }
            }

            self.publish(AddressStatus {
                held: Some(claims.held()),
                taken_over: claims.taken_over(),
                conflicts: self.conflicts(&claims),
            });
        }
    }

    async fn read_answers(&self, claims: &mut AddressClaims, links: &[Link]) {
        for link in links {
            for (address, owner) in link.answers() {
                if self.filter.allows(link.index, address) {
                    let action = claims.on_answer(Instant::now(), address, owner);
                    self.execute(action, links).await;
                }
            }
        }
    }

    fn conflicts(&self, claims: &AddressClaims) -> BTreeMap<IpAddr, AddressConflict> {
        let mut conflicts = BTreeMap::new();
        for (address, mac) in claims.conflicts(Instant::now()) {
            conflicts.insert(address, AddressConflict::InUse(mac));
        }

        for address in self.filter.addresses_without_uplink() {
            let names = self.ethernet_uplinks().map(|uplink| uplink.name.clone());
            conflicts.insert(address, AddressConflict::NoInterface(names.collect()));
        }
        conflicts
    }

    fn ethernet_uplinks(&self) -> impl Iterator<Item = &Uplink> {
        self.uplinks.iter().filter(|uplink| uplink.is_ethernet)
    }

    /// Restores the kernel parameters and proxy neighbours that another program has removed, as systemd-networkd does.
    /// Removes the proxy neighbours of uplinks that an address may no longer use.
    async fn repair(&self, held: &BTreeSet<IpAddr>) -> anyhow::Result<()> {
        if held.is_empty() {
            return Ok(());
        }
        let entries: BTreeSet<_> = self.netlink.proxy_neighbours().await?.into_iter().collect();

        for uplink in self
            .ethernet_uplinks()
            .filter(|uplink| sysctl::has_interface(&uplink.name))
        {
            sysctl::answer_for_proxy_neighbours(&uplink.name)?;

            for &address in held {
                let is_wanted = self.filter.allows(uplink.index, address);
                let exists = entries.contains(&(uplink.index, address));

                if is_wanted && !exists {
                    self.netlink
                        .add_proxy_neighbour(uplink.index, address)
                        .await?;
                } else if exists && !is_wanted {
                    self.netlink
                        .remove_proxy_neighbour(uplink.index, address)
                        .await?;
                }
            }
        }
        Ok(())
    }

    fn publish(&self, status: AddressStatus) {
        self.status.send_if_modified(|known| {
            let is_new = *known != status;
            *known = status;
            is_new
        });
    }

    async fn set_wanted(&mut self, claims: &mut AddressClaims, links: &[Link]) {
        let mut wanted = self.wanted.borrow_and_update().clone().unwrap_or_default();
        self.filter = InterfaceFilter::new(&wanted.interfaces, &self.uplinks);
        for address in self.filter.addresses_without_uplink() {
            wanted.claims.remove(&address);
        }

        let released = claims.set_wanted(Instant::now(), &wanted.claims);
        self.execute(released, links).await;
        self.write_gateway_addresses();
    }

    fn write_gateway_addresses(&mut self) {
        let addresses: BTreeSet<Address> = self
            .wanted
            .borrow()
            .iter()
            .flat_map(|wanted| &wanted.claims)
            .filter(|(_, kind)| **kind != ClaimKind::Service)
            .map(|(address, _)| Address::from(*address))
            .collect();
        if let Err(error) = self.gateway_addresses.replace(&addresses) {
            warn!(
                error = chain(&error),
                "Gateway addresses may stay on this node if its agent and proxy fail"
            );
        }
    }

    /// Returns the MAC address of each Ethernet uplink that still exists, by interface index.
    async fn uplink_macs(&self) -> Result<BTreeMap<u32, MacAddress>, NetlinkError> {
        let mut macs = BTreeMap::new();
        for uplink in self.ethernet_uplinks() {
            if let Some(interface) = self.netlink.interface(&uplink.name).await? {
                macs.insert(interface.index, interface.mac);
            }
        }
        Ok(macs)
    }

    /// Opens ARP and NDP sockets on each uplink whose interface index is in `macs`.
    fn open_links(&self, macs: &BTreeMap<u32, MacAddress>) -> anyhow::Result<Vec<Link>> {
        let mut links = Vec::new();
        for uplink in self.uplinks.iter() {
            let Some(&mac) = macs.get(&uplink.index) else {
                continue;
            };

            sysctl::answer_for_proxy_neighbours(&uplink.name)?;
            let arp = match uplink.ipv4 {
                Some(IpAddr::V4(address)) => Some(ArpSocket::open(uplink.index, mac, address)?),
                _ => None,
            };
            let ndp = uplink
                .ipv6
                .map(|_| NdpSocket::open(&uplink.name, uplink.index, mac))
                .transpose()?;
            links.push(Link {
                index: uplink.index,
                arp,
                ndp,
            });
        }
        Ok(links)
    }

    async fn execute(&self, actions: impl IntoIterator<Item = ClaimAction>, links: &[Link]) {
        for action in actions {
            for link in links {
                if let Err(error) = self.execute_at(link, action).await {
                    // Only log a failure to announce a load balancer address, because the
                    // announcement is retried periodically.
                    warn!(
                        ?action,
                        error = chain(&*error),
                        "cannot announce a load balancer address, retrying"
                    );
                }
            }

            match action {
                ClaimAction::Take(address) => info!(%address, "load balancer address taken"),
                ClaimAction::Release(address) => info!(%address, "load balancer address released"),
                ClaimAction::Ask(_) | ClaimAction::Confirm(_) | ClaimAction::Announce(_) => {}
            }
        }
    }

    async fn execute_at(&self, link: &Link, action: ClaimAction) -> anyhow::Result<()> {
        match action {
            ClaimAction::Take(address)
            | ClaimAction::Confirm(address)
            | ClaimAction::Ask(address)
            | ClaimAction::Announce(address)
                if !self.filter.allows(link.index, address) => {}
            ClaimAction::Take(address) | ClaimAction::Confirm(address) => {
                self.netlink
                    .add_proxy_neighbour(link.index, address)
                    .await?;
            }
            ClaimAction::Release(address) => {
                self.netlink
                    .remove_proxy_neighbour(link.index, address)
                    .await?;
            }
            ClaimAction::Ask(address) => link.send(address, ArpSocket::ask, NdpSocket::ask)?,
            ClaimAction::Announce(address) => {
                link.send(address, ArpSocket::announce, NdpSocket::announce)?;
            }
        }
        Ok(())
    }
}

impl Link {
    /// Sends an ARP packet for an IPv4 address, or an NDP packet for an IPv6 address. Does nothing
    /// if the uplink has no IP of that family.
    fn send(
        &self,
        address: IpAddr,
        by_arp: impl Fn(&ArpSocket, Ipv4Addr) -> io::Result<()>,
        by_ndp: impl Fn(&NdpSocket, Ipv6Addr) -> io::Result<()>,
    ) -> io::Result<()> {
        let sent = match address {
            IpAddr::V4(address) => self.arp.as_ref().map(|socket| by_arp(socket, address)),
            IpAddr::V6(address) => self.ndp.as_ref().map(|socket| by_ndp(socket, address)),
        };
        sent.unwrap_or(Ok(()))
    }

    /// Reads pending ARP and NDP packets, and returns each IP address with its owner's MAC address.
    fn answers(&self) -> Vec<(IpAddr, MacAddress)> {
        let arp = self.arp.iter().flat_map(|socket| {
            let packets = std::iter::repeat_with(|| socket.receive()).take(BATCH_LEN);
            packets
                .map_while(Result::ok)
                .flatten()
                .map(|(address, mac)| (address.into(), mac))
        });
        let ndp = self.ndp.iter().flat_map(|socket| {
            let packets = std::iter::repeat_with(|| socket.receive()).take(BATCH_LEN);
            packets
                .map_while(Result::ok)
                .flatten()
                .map(|(address, mac)| (address.into(), mac))
        });
        arp.chain(ndp).collect()
    }
}

/// Waits until the ARP or NDP socket of any uplink has a packet to read.
async fn any_readable(links: &[Link]) -> io::Result<()> {
    poll_fn(|context| {
        for link in links {
            let arp = link
                .arp
                .as_ref()
                .map(|socket| socket.poll_readable(context));
            let ndp = link
                .ndp
                .as_ref()
                .map(|socket| socket.poll_readable(context));
            if let Some(ready) = arp.into_iter().chain(ndp).find(Poll::is_ready) {
                return ready;
            }
        }
        Poll::Pending
    })
    .await
}

/// Removes the proxy neighbour entries, so that the kernel stops answering for their addresses.
pub(crate) async fn clean_up(netlink: &Netlink) -> Result<(), NetlinkError> {
    for (interface, address) in netlink.proxy_neighbours().await? {
        netlink.remove_proxy_neighbour(interface, address).await?;
    }
    Ok(())
}
