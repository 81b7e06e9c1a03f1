//! The forwarder, which carries WireGuard's datagrams through border nodes and transit clusters
//! (`docs/decisions/0015-forwarding.md`).
//!
//! ```text
//! WireGuard ─► 127.76.x.y ─► forwarder ─► own border node ═► peer's border node ─► forwarder ─► WireGuard
//! ```
//!
//! - The forwarder cannot read what it carries, and keeps no state for connections or sessions. So
//!   any border node can take over from any other at any time.
//! - It sends data only to neighbours that have proven their address, and only in the directions
//!   that the agent's plan allows. For each datagram that it receives, it sends at most one.
//! - `Forwarder` is pure: it gets the time, a random seed and a way to send as arguments. `thread`
//!   and `socket` do the I/O.

mod directory;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod link;
mod replay;
mod routing;
#[cfg(any(test, fuzzing))]
mod simulation;
mod socket;
#[cfg(test)]
mod tests;
mod thread;
mod wire;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use landbridge_agent_mesh::{
    ForwardedRoutes, ForwarderStatus, ForwardingPlan, LinkCut, NodeRef, PairTraffic, PathCost,
};
use landbridge_kvstore_schema::WIREGUARD_PORT;
use ring::hmac;
use serde::{Deserialize, Serialize};

use self::directory::{Action, Directory, Origin};
use self::link::{Link, Secrets};
use self::routing::{Announcement, Router};
pub(crate) use self::thread::ForwarderThread;
use self::wire::{Data, Datagram, DropReason, Id, LinkIndex, Packet, SealedMessage};
use crate::link_keys::LinkKeys;

/// How often [`Forwarder::tick`] has to be called.
const TICK: Duration = Duration::from_millis(50);

/// In a mesh with more nodes than this, routes are computed less often than at each tick. That bounds
/// the work that a neighbour can cause by changing its costs all the time.
const ROUTES_PER_TICK: usize = 2000;

/// The address at which the WireGuard device of this node receives.
const WIREGUARD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), WIREGUARD_PORT);

/// Everything that the agent tells the forwarder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ForwarderConfig {
    pub plan: ForwardingPlan,
    /// The keys of the links in `plan`. A link that is left out keeps the keys that it has.
    pub keys: Vec<LinkKeys>,
    /// The name of a network interface. The forwarder stops when that interface is gone, because
    /// Landbridge has then been removed from the node.
    pub interface: String,
}

/// What a forwarder passes to the process that replaces it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Handover {
    config: ForwarderConfig,
    /// The last address of each neighbour. A neighbour behind NAT cannot be called at any other.
    routes: Vec<(NodeRef, Route)>,
}

/// The two ends of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Route {
    remote: SocketAddr,
    /// The address of this node, or `None` to let the kernel choose one. Replies have to come from
    /// the address that was called, or they would not pass the caller's NAT.
    local: Option<IpAddr>,
}

/// Sends datagrams. A datagram that cannot be sent is lost, as it could be in the network.
trait Transmit {
    fn send(&mut self, route: Route, header: &[u8], payload: &[u8]);
}

struct Forwarder {
    config: ForwarderConfig,
    directory: Directory,
    links: BTreeMap<Id, Link>,
    neighbours_by_index: BTreeMap<LinkIndex, Id>,

    /// What this node announces, by the cluster of the neighbours.
    announcements: BTreeMap<Id, Announcement>,
    own_routes: ForwardedRoutes,
    /// Whether `announcements` and `own_routes` are outdated. Packets never depend on them.
    have_routes_changed: bool,
    next_route_update: Instant,

    seed: hmac::Key,
    seed_uses: u64,
    last_tick: Instant,

    /// The bytes that have entered or left this cluster here, by source and destination cluster.
    traffic: BTreeMap<(Id, Id), u64>,
    drops: BTreeMap<DropReason, u64>,
}

impl Forwarder {
    /// Creates a forwarder whose links are all down. `seed` must be random and secret.
    fn new(now: Instant, seed: [u8; 32], config: ForwarderConfig) -> Self {
        let mut forwarder = Self {
            directory: Directory::new(&config.plan),
            config,
            links: BTreeMap::new(),
            neighbours_by_index: BTreeMap::new(),
            announcements: BTreeMap::new(),
            own_routes: ForwardedRoutes::default(),
            have_routes_changed: true,
            next_route_update: now,
            seed: hmac::Key::new(hmac::HMAC_SHA512, &seed),
            seed_uses: 0,
            last_tick: now,
            traffic: BTreeMap::new(),
            drops: BTreeMap::new(),
        };
        forwarder.update_links(now);
        forwarder
    }

    /// Continues the work of another process. Its neighbours see a restart, which takes them a few
    /// round trips.
    fn take_over(now: Instant, seed: [u8; 32], handover: Handover) -> Self {
        let mut forwarder = Self::new(now, seed, handover.config);
        for (neighbour, route) in handover.routes {
            if let Some(link) = forwarder.links.get_mut(&Id::of_node(&neighbour)) {
                link.resume(route);
            }
        }
        forwarder
    }

    fn hand_over(self) -> Handover {
        let links = || self.links.values();
        let routes = links().filter_map(|link| Some((link.neighbour.clone(), link.route()?)));

        Handover {
            routes: routes.collect(),
            config: ForwarderConfig {
                keys: links().filter_map(Link::derived_keys).cloned().collect(),
                ..self.config
            },
        }
    }

    /// Applies a new configuration. Links that stay in the plan are not interrupted.
    fn configure(&mut self, now: Instant, config: ForwarderConfig) {
        self.directory = Directory::new(&config.plan);
        self.config = config;
        self.update_links(now);

        let clusters = &self.directory.clusters;
        self.traffic
            .retain(|(from, to), _| clusters.contains_key(from) && clusters.contains_key(to));
        self.have_routes_changed = true;
    }

    fn update_links(&mut self, now: Instant) {
        let planned: Vec<_> = self
            .config
            .plan
            .links()
            .map(|(neighbour, link)| (neighbour, link.endpoints.clone()))
            .collect();

        let mut old_links = std::mem::take(&mut self.links);
        for (neighbour, endpoints) in planned {
            // The directory has given the ID to another cluster if two hashes collide.
            let id = Id::of_node(&neighbour);
            if self.directory.cluster_of(id) != Some(Id::of_cluster(&neighbour.cluster)) {
                continue;
            }

            let mut link = match old_links.remove(&id) {
                Some(link) => link,
                None => Link::new(neighbour, self.new_secrets(now), now),
            };
            link.set_endpoints(&endpoints);
            self.neighbours_by_index.insert(link.index(), id);
            self.links.insert(id, link);
        }

        for link in old_links.values() {
            self.neighbours_by_index.remove(&link.index());
        }
        for keys in &self.config.keys {
            if let Some(link) = self.links.get_mut(&Id::of_node(&keys.neighbour)) {
                link.set_keys(keys);
            }
        }
    }

    /// Returns the random values for a new link, with an index that no other link has.
    fn new_secrets(&mut self, now: Instant) -> Secrets {
        loop {
            self.seed_uses += 1;
            let random = hmac::sign(&self.seed, &self.seed_uses.to_be_bytes());

            let secrets = Secrets::new(self.directory.own_id, random.as_ref(), now);
            if !self.neighbours_by_index.contains_key(&secrets.index()) {
                return secrets;
            }
        }
    }

    /// Replaces the cuts of a drill. A cut link drops everything, and has to time out like a real one.
    fn cut_links(&mut self, now: Instant, cuts: &[LinkCut]) {
        for link in self.links.values_mut() {
            let NodeRef { cluster, node } = &link.neighbour;
            let applies = |cut: &&LinkCut| {
                cut.cluster == *cluster && cut.node.as_ref().is_none_or(|name| name == node)
            };

            let duration = cuts.iter().filter(applies).map(|cut| cut.duration).max();
            link.cut_until = duration.and_then(|duration| now.checked_add(duration));
        }
    }

    /// Handles a datagram from WireGuard, from a neighbour, or from anyone else.
    fn receive(&mut self, now: Instant, route: Route, datagram: &[u8], out: &mut impl Transmit) {
        let outcome = if route.remote.ip().is_loopback() {
            self.receive_from_wireguard(now, route, datagram, out)
        } else {
            Datagram::parse(datagram).and_then(|datagram| match datagram {
                Datagram::Data(data) => self.receive_data(now, route, &data, out),
                Datagram::Control(message) => self.receive_control(now, route, &message, out),
            })
        };

        if let Err(reason) = outcome {
            *self.drops.entry(reason).or_default() += 1;
        }
    }

    fn receive_from_wireguard(
        &mut self,
        now: Instant,
        route: Route,
        payload: &[u8],
        out: &mut impl Transmit,
    ) -> Result<(), DropReason> {
        // Other programs on this node cannot send from WireGuard's port.
        if route.remote.port() != WIREGUARD_PORT {
            return Err(DropReason::Unauthenticated);
        }
        let Some(IpAddr::V4(address)) = route.local else {
            return Err(DropReason::Unauthenticated);
        };

        let destination = self.directory.node_at(address).ok_or(DropReason::NoRoute)?;
        let packet = Packet::new(self.directory.own_id, destination, payload)?;
        self.forward(now, Origin::ThisNode, None, &packet, out)
    }

    fn receive_data(
        &mut self,
        now: Instant,
        route: Route,
        data: &Data<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), DropReason> {
        let neighbour = self.neighbours_by_index.get(&data.index).copied();
        let neighbour = neighbour.ok_or(DropReason::Unauthenticated)?;
        let link = self.links.get_mut(&neighbour);
        let link = link.expect("only links have an index");
        if link.is_cut(now) {
            return Ok(());
        }
        link.verify_data(route.remote, data)?;

        let packet = &data.packet;
        match self.directory.admit(neighbour, packet) {
            Ok(Action::Forward(origin)) => self.forward(now, origin, Some(neighbour), packet, out),
            Ok(Action::Deliver(source)) => {
                let route = Route {
                    remote: WIREGUARD,
                    local: Some(source.into()),
                };
                out.send(route, &[], packet.payload);

                let sender_cluster = link.cluster;
                if sender_cluster != self.directory.own_cluster {
                    self.count_traffic(sender_cluster, packet);
                }
                Ok(())
            }
            Err(reason) => {
                if reason == DropReason::NoRoute && packet.destination != self.directory.own_id {
                    link.refuse(packet.destination);
                }
                Err(reason)
            }
        }
    }

    /// Sends a packet to the next hop. `previous` is the neighbour from which it has arrived.
    fn forward(
        &mut self,
        now: Instant,
        origin: Origin,
        previous: Option<Id>,
        packet: &Packet<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), DropReason> {
        let hop = self
            .router()
            .next_hop(now, origin, packet.source, packet.destination);

        let own_cluster = self.directory.own_cluster;
        let mut sender_cluster = own_cluster;
        if let Some(link) = previous.and_then(|neighbour| self.links.get_mut(&neighbour)) {
            sender_cluster = link.cluster;
            if hop.is_none_or(|hop| !hop.cost.is_reachable()) {
                link.refuse(packet.destination);
            }
        }

        let link = hop.and_then(|hop| self.links.get_mut(&hop.neighbour));
        let link = link.ok_or(DropReason::NoRoute)?;
        link.send_data(now, packet, out);

        if sender_cluster != own_cluster || link.cluster != own_cluster {
            self.count_traffic(sender_cluster, packet);
        }
        Ok(())
    }

    fn count_traffic(&mut self, sender_cluster: Id, packet: &Packet<'_>) {
        let directory = &self.directory;
        let from = directory.cluster_of(packet.source);
        let to = directory.cluster_of(packet.destination);

        let pair = (
            from.unwrap_or(sender_cluster),
            to.unwrap_or(directory.own_cluster),
        );
        *self.traffic.entry(pair).or_default() += packet.payload.len() as u64;
    }

    fn receive_control(
        &mut self,
        now: Instant,
        route: Route,
        message: &SealedMessage<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), DropReason> {
        let link = self.links.get_mut(&message.sender);
        let link = link.ok_or(DropReason::Unauthenticated)?;
        if link.is_cut(now) {
            return Ok(());
        }

        let reaction = link.receive_control(now, route, message, out)?;
        self.have_routes_changed |= reaction.affects_routes;
        if reaction.needs_hello {
            link.send_hello(now, announced(&self.announcements, link.cluster), out);
        }
        Ok(())
    }

    /// Applies the timeouts of all links, and sends the hellos that are due.
    fn tick(&mut self, now: Instant, out: &mut impl Transmit) {
        let since_last_tick = now.saturating_duration_since(self.last_tick);
        let pause = since_last_tick.saturating_sub(2 * TICK);
        self.last_tick = now;

        for link in self.links.values_mut() {
            link.excuse_silence(now, pause);
            self.have_routes_changed |= link.expire(now);
        }
        self.update_routes(now);

        for link in self.links.values_mut() {
            if link.is_hello_due(now) {
                link.send_hello(now, announced(&self.announcements, link.cluster), out);
                link.call(now, out);
            }
        }
    }

    /// Computes the announcements again if necessary, and tells the neighbours about changes at once.
    fn update_routes(&mut self, now: Instant) {
        if !self.have_routes_changed || now < self.next_route_update {
            return;
        }
        self.have_routes_changed = false;

        let ticks = self.directory.nodes.len() / ROUTES_PER_TICK;
        self.next_route_update = now + TICK * u32::try_from(ticks).unwrap_or(u32::MAX);

        self.own_routes = self.router().own_routes();
        let announcements = self.router().announcements();
        for link in self.links.values_mut() {
            if announcements.get(&link.cluster) != self.announcements.get(&link.cluster) {
                link.request_hello();
            }
        }
        self.announcements = announcements;

        self.withdraw_refusals();
    }

    /// Stops telling neighbours that a destination is unreachable once it has a route again.
    fn withdraw_refusals(&mut self) {
        let mut withdrawn = Vec::new();
        for (neighbour, link) in &self.links {
            let origin = if link.cluster == self.directory.own_cluster {
                Origin::ThisCluster
            } else {
                Origin::Peer
            };

            for destination in &link.refused {
                if self.router().cost(origin, *destination).is_reachable() {
                    withdrawn.push((*neighbour, *destination));
                }
            }
        }

        for (neighbour, destination) in withdrawn {
            if let Some(link) = self.links.get_mut(&neighbour) {
                link.refused.retain(|refused| *refused != destination);
                link.request_hello();
            }
        }
    }

    const fn router(&self) -> Router<'_> {
        Router {
            directory: &self.directory,
            links: &self.links,
        }
    }

    fn status(&mut self, now: Instant) -> ForwarderStatus {
        self.update_routes(now);

        let name = |cluster: &Id| Some(self.directory.clusters.get(cluster)?.name.clone());
        let traffic = self.traffic.iter().filter_map(|((from, to), bytes)| {
            Some(PairTraffic {
                from: name(from)?,
                to: name(to)?,
                bytes: *bytes,
            })
        });
        let drops = self.drops.iter();
        let drops = drops.map(|(reason, count)| (reason.name().to_owned(), *count));

        ForwarderStatus {
            routes: self.own_routes.clone(),
            links: self.links.values().map(|link| link.status(now)).collect(),
            traffic: traffic.collect(),
            drops: drops.collect(),
        }
    }
}

fn announced(announcements: &BTreeMap<Id, Announcement>, cluster: Id) -> &[(Id, PathCost)] {
    announcements.get(&cluster).map_or(&[], Vec::as_slice)
}
