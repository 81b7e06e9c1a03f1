//! Decides which BGP sessions this node has, and which routes it announces in them.
//!
//! | route | announced |
//! |---|---|
//! | the node's pod CIDRs, and the addresses of its interfaces | always, also while the node is drained |
//! | an address of a service | always, because every node can forward to every backend |
//! | the same, with the traffic policy `Local`, or of a Gateway | while the node has a backend |
//!
//! A service's route is only a last resort if the node is drained, cordoned or shutting down, or has
//! only terminating backends. It is not withdrawn, so that it works if no other node is left.
//! The same holds for a shared address if the node cannot serve all of its services.
//!
//! A node that is excluded from load balancers is a fallback: it gets the traffic before a drained node does.
//! Health and weights can [lower the preference](super::anycast) of global services and Gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use landbridge_bgp::{
    AdvertisedInterface, BgpPlan, Families, PeerId, PlannedSession, Preference, Route, RouteOrigin,
    Routes, SessionSettings, merge_route,
};
use landbridge_kvstore_schema::{
    AdvertisedAddresses, BgpAdvertisement, BgpAdvertisementEntry, BgpClusterConfig, BgpInstance,
    BgpInstanceOverride, BgpNodeOverride, BgpPeer, BgpPeerConfig, BgpRecordKind, IpPrefix,
    LandbridgeRecord, LocalService, NamespacedName, ObjectName, RecordError, RoutableService,
    Selector, TrafficPolicy,
};

use super::announcing_node::Gateways;
use super::anycast::{AddressHealth, ServiceHealth};
use crate::names::NodeRef;
use crate::policy::hash;
use crate::services::Services;

/// The records of the cluster's BGP configuration, by name.
#[derive(Clone, Debug, Default)]
pub(crate) struct BgpConfig {
    cluster_configs: BTreeMap<ObjectName, BgpClusterConfig>,
    peer_configs: BTreeMap<ObjectName, BgpPeerConfig>,
    advertisements: BTreeMap<ObjectName, BgpAdvertisement>,
    node_overrides: BTreeMap<ObjectName, BgpNodeOverride>,
}

/// What the choice of sessions and routes depends on, apart from the configuration.
pub(crate) struct Speaker<'a> {
    pub(crate) name: &'a NodeRef,
    pub(crate) labels: &'a BTreeMap<String, String>,
    pub(crate) ipv4: Option<Ipv4Addr>,
    pub(crate) pod_cidrs: Vec<IpPrefix>,
    pub(crate) services: Vec<ServedService<'a>>,
}

/// A service with addresses that BGP may announce.
pub(crate) struct ServedService<'a> {
    name: &'a NamespacedName,
    routable: &'a RoutableService,
    at_external_addresses: Serving,
    /// Cluster IPs have their own traffic policy.
    at_cluster_ips: Serving,
    health: ServiceHealth,
}

/// How a node serves some addresses of a service.
#[derive(Clone, Copy)]
struct Serving {
    /// `None` if the node cannot serve the addresses.
    preference: Option<Preference>,
    traffic: TrafficPolicy,
}

/// How well a node serves all services of an address.
#[derive(Clone, Copy)]
struct ServedAddress {
    /// What the state of the node allows.
    preference: Preference,
    health: AddressHealth,
}

impl BgpConfig {
    /// Applies a change of a record. An unreadable record leaves the previous version in use.
    pub(crate) fn apply(
        &mut self,
        kind: BgpRecordKind,
        name: ObjectName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        match kind {
            BgpRecordKind::ClusterConfig => set(&mut self.cluster_configs, name, key, value),
            BgpRecordKind::PeerConfig => set(&mut self.peer_configs, name, key, value),
            BgpRecordKind::Advertisement => set(&mut self.advertisements, name, key, value),
            BgpRecordKind::NodeOverride => set(&mut self.node_overrides, name, key, value),
        }
    }

    pub(crate) fn has_sessions(&self) -> bool {
        !self.cluster_configs.is_empty()
    }

    pub(crate) fn selects_node(&self, labels: &BTreeMap<String, String>) -> bool {
        self.instances_of(labels).next().is_some()
    }

    /// Returns the sessions of all cluster configs that select the node.
    pub(crate) fn plan(&self, speaker: &Speaker<'_>) -> BgpPlan {
        let node_override = self.node_overrides.get(&speaker.name.node);
        let no_override = BgpInstanceOverride::default();

        let mut plan = BgpPlan {
            movable: speaker.movable_addresses(),
            ..BgpPlan::default()
        };

        for instance in self.instances_of(speaker.labels) {
            let overrides = node_override
                .and_then(|node| node.instances.get(&instance.name))
                .unwrap_or(&no_override);

            for peer in &instance.peers {
                let router = peer.address;
                if plan.sessions.keys().any(|id| id.router == router) {
                    plan.problems.push(format!(
                        "router {router} is configured twice, and only the first entry is used; let only one \
                         CiliumBGPClusterConfig or the chart's values list it for this node"
                    ));
                    continue;
                }

                match self.plan_session(speaker, instance, overrides, peer) {
                    Ok((id, session)) => {
                        if !self.has_advertisement(peer) {
                            plan.problems.push(format!(
                                "nothing is announced to router {router}, because the families of its \
                                 CiliumBGPPeerConfig select no CiliumBGPAdvertisement; compare their labels"
                            ));
                        }
                        plan.sessions.insert(id, session);
                    }
                    Err(reason) => plan
                        .problems
                        .push(format!("there is no BGP session with {router}: {reason}")),
                }
            }
        }
        plan
    }

    fn instances_of<'a>(
        &'a self,
        node_labels: &'a BTreeMap<String, String>,
    ) -> impl Iterator<Item = &'a BgpInstance> {
        self.cluster_configs
            .values()
            .filter(|config| config.node_selector.selects_object(node_labels))
            .flat_map(|config| &config.instances)
    }

    fn has_advertisement(&self, peer: &BgpPeer) -> bool {
        let config = peer
            .config
            .as_ref()
            .and_then(|name| self.peer_configs.get(name));
        let mut selectors = config
            .into_iter()
            .flat_map(|config| [&config.ipv4_advertisements, &config.ipv6_advertisements])
            .flatten();

        selectors.any(|selector| {
            let mut advertisements = self.advertisements.values();
            advertisements.any(|advertisement| selector.selects_object(&advertisement.labels))
        })
    }

    /// Returns the session with one router, or the reason why there can be none.
    fn plan_session(
        &self,
        speaker: &Speaker<'_>,
        instance: &BgpInstance,
        overrides: &BgpInstanceOverride,
        peer: &BgpPeer,
    ) -> Result<(PeerId, PlannedSession), String> {
        let local_asn = overrides.local_asn.or(instance.local_asn).ok_or_else(|| {
            format!(
                "instance {:?} has no AS number; set its localASN",
                instance.name
            )
        })?;

        let default_config = BgpPeerConfig::default();
        let config = match &peer.config {
            None => &default_config,
            Some(name) => self.peer_configs.get(name).ok_or_else(|| {
                format!(
                    "its CiliumBGPPeerConfig {name} is missing, is invalid or lacks its password"
                )
            })?,
        };

        let advertised_families = Families {
            ipv4: config.ipv4_advertisements.is_some(),
            ipv6: config.ipv6_advertisements.is_some(),
        };
        let settings = SessionSettings {
            local_asn,
            router_asn: peer.asn,
            router_id: overrides
                .router_id
                .unwrap_or_else(|| speaker.default_router_id()),
            families: if advertised_families.is_empty() {
                Families::BOTH
            } else {
                advertised_families
            },
            transport: config.transport.clone(),
        };

        let id = PeerId {
            router: peer.address,
            local_address: overrides.local_addresses.get(&peer.name).copied(),
            source_interface: config.transport.source_interface.clone(),
        };
        let session = PlannedSession {
            settings,
            bfd_interval: config
                .bfd_interval_ms
                .map(|millis| Duration::from_millis(millis.into())),
            routes: Arc::new(self.routes(speaker, config)),
            interfaces: self.interfaces(config),
        };
        Ok((id, session))
    }

    /// Returns the entries of all advertisements that `config` selects, with the families for which it does.
    fn entries<'a>(
        &'a self,
        config: &'a BgpPeerConfig,
    ) -> impl Iterator<Item = (&'a BgpAdvertisementEntry, Families)> {
        self.advertisements.values().flat_map(|advertisement| {
            let selects = |selector: &Option<Selector>| {
                selector
                    .as_ref()
                    .is_some_and(|selector| selector.selects_object(&advertisement.labels))
            };
            let families = Families {
                ipv4: selects(&config.ipv4_advertisements),
                ipv6: selects(&config.ipv6_advertisements),
            };

            let entries = advertisement.entries.iter();
            entries
                .filter(move |_| !families.is_empty())
                .map(move |entry| (entry, families))
        })
    }

    fn routes(&self, speaker: &Speaker<'_>, config: &BgpPeerConfig) -> Routes {
        let mut routes = Routes::new();
        for (entry, families) in self.entries(config) {
            for (prefix, route) in speaker.routes_of(entry) {
                if families.contains(&prefix) {
                    merge_route(&mut routes, prefix, route);
                }
            }
        }
        routes
    }

    fn interfaces(&self, config: &BgpPeerConfig) -> Vec<AdvertisedInterface> {
        let mut interfaces = Vec::new();
        for (entry, families) in self.entries(config) {
            if let AdvertisedAddresses::Interface(name) = &entry.addresses {
                interfaces.push(AdvertisedInterface {
                    name: name.clone(),
                    families,
                    attributes: entry.attributes.clone(),
                });
            }
        }
        interfaces
    }
}

fn set<T: LandbridgeRecord>(
    records: &mut BTreeMap<ObjectName, T>,
    name: ObjectName,
    key: &str,
    value: Option<&[u8]>,
) -> Result<(), RecordError> {
    match value {
        Some(value) => records.insert(name, T::decode(key, value)?),
        None => records.remove(&name),
    };
    Ok(())
}

impl Speaker<'_> {
    /// Returns the node's IPv4 address. A node without one gets a stable ID from its name.
    fn default_router_id(&self) -> Ipv4Addr {
        self.ipv4.unwrap_or_else(|| {
            // Some routers require an ID that looks like a unicast address.
            let [_, second, third, fourth] = hash(self.name.to_string().as_bytes()).to_be_bytes();
            Ipv4Addr::new(10, second, third, fourth)
        })
    }

    /// Returns the routes that one entry of an advertisement asks this node to announce.
    fn routes_of(&self, entry: &BgpAdvertisementEntry) -> Vec<(IpPrefix, Route)> {
        let route = |origin, preference, weight| Route {
            attributes: entry.attributes.clone(),
            preference,
            weight,
            origin,
        };

        if entry.addresses == AdvertisedAddresses::PodCidrs {
            let cidrs = self.pod_cidrs.iter();
            return cidrs
                .map(|cidr| (*cidr, route(RouteOrigin::PodCidr, Preference::Normal, None)))
                .collect();
        }

        let served_addresses = self.served_addresses();
        let mut routes = Vec::new();
        for service in &self.services {
            for address in service.selected_by(&entry.addresses) {
                let ServedAddress { preference, health } = served_addresses[&address];
                let Some(by_health) = health.preference() else {
                    continue;
                };

                let preference = preference.min(by_health);

                // As in Cilium, an address that only some nodes serve keeps its own route.
                let is_served_everywhere = service.at(address).traffic == TrafficPolicy::Cluster;
                if is_served_everywhere && let Some(prefix) = entry.aggregation.prefix_of(address) {
                    routes.push((prefix, route(RouteOrigin::Aggregate, preference, None)));
                } else {
                    let origin = RouteOrigin::Service(service.name.clone());
                    let route = route(origin, preference, health.weight());
                    routes.push((IpPrefix::host(address), route));
                }
            }
        }
        routes
    }

    fn movable_addresses(&self) -> BTreeSet<IpPrefix> {
        let addresses = self.served_addresses().into_iter();
        addresses
            .filter(|(_, served)| served.health.can_move)
            .map(|(address, _)| IpPrefix::host(address))
            .collect()
    }

    /// Combines the services of each address. It gets the worst of their preferences.
    fn served_addresses(&self) -> BTreeMap<IpAddr, ServedAddress> {
        let mut addresses = BTreeMap::new();
        for service in &self.services {
            for address in service.routable.addresses() {
                let preference = service.at(address).preference;
                let preference = preference.unwrap_or(Preference::LastResort);
                let health = service.health.at(address);
                let served = addresses
                    .entry(address)
                    .or_insert(ServedAddress { preference, health });
                served.preference = served.preference.min(preference);
                served.health = served.health.shared_with(health);
            }
        }
        addresses
    }
}

impl ServedService<'_> {
    /// Returns the addresses that `advertised` selects, unless this node cannot serve them.
    fn selected_by(&self, advertised: &AdvertisedAddresses) -> Vec<IpAddr> {
        let routable = self.routable;
        let (selector, addresses) = match advertised {
            AdvertisedAddresses::PodCidrs | AdvertisedAddresses::Interface(_) => return Vec::new(),
            AdvertisedAddresses::LoadBalancerIps(selector) => {
                (selector, &routable.load_balancer_ips)
            }
            AdvertisedAddresses::ExternalIps(selector) => (selector, &routable.external_ips),
            AdvertisedAddresses::ClusterIps(selector) => (selector, &routable.cluster_ips),
        };
        if !selector.selects_object(&routable.labels) {
            return Vec::new();
        }

        let addresses = addresses.iter().copied();
        addresses
            .filter(|address| self.at(*address).preference.is_some())
            .collect()
    }

    fn at(&self, address: IpAddr) -> Serving {
        if self.routable.cluster_ips.contains(&address) {
            self.at_cluster_ips
        } else {
            self.at_external_addresses
        }
    }
}

impl Services<'_> {
    /// Returns the services that BGP may announce, with how well `node` serves them. The services
    /// `without_room` are missing from its BPF maps.
    pub(crate) fn served_services<'a>(
        &self,
        node: &NodeRef,
        services: &'a BTreeMap<NamespacedName, LocalService>,
        gateways: &Gateways<'_>,
        without_room: &BTreeSet<&NamespacedName>,
        health_of: impl Fn(&NamespacedName, &LocalService) -> ServiceHealth,
    ) -> Vec<ServedService<'a>> {
        let is_excluded = self.is_excluded_from_load_balancers(node);
        // A reboot closes the BGP sessions like a restart of the agent, so routers keep the node's
        // routes. FRR does so even if BFD fails afterwards. They have to be a last resort by then.
        let is_leaving = self.is_leaving(node);

        let mut served = Vec::new();
        for (name, service) in services {
            let Some(routable) = &service.external.routable else {
                continue;
            };

            let is_missing =
                without_room.contains(name) || gateways.lacks_own_backend(name, service);
            let best_preference = if is_missing {
                None
            } else if is_leaving || self.is_drained_for(name, node) {
                Some(Preference::LastResort)
            } else if is_excluded {
                Some(Preference::Fallback)
            } else {
                Some(Preference::Normal)
            };

            let serving = |traffic| Serving {
                preference: best_preference
                    .min(self.preference_by_backends(node, service, traffic)),
                traffic,
            };
            served.push(ServedService {
                name,
                routable,
                at_external_addresses: serving(service.external.traffic),
                at_cluster_ips: serving(service.traffic),
                health: health_of(name, service),
            });
        }
        served
    }

    /// Counts the nodes of this cluster whose routes routers use while all is well.
    pub(crate) fn count_entry_nodes(&self, config: &BgpConfig) -> usize {
        let is_entry = |node: &&NodeRef| {
            let record = self.own.original_node(&node.node);
            record.is_some_and(|record| config.selects_node(&record.labels))
                && !self.is_leaving(node)
                && !self.is_excluded_from_load_balancers(node)
                && self.traffic.node_share(&node.cluster, &node.node) > 0
        };

        let nodes = self.topology.local_nodes().map(|node| &node.name);
        nodes.filter(is_entry).count()
    }

    fn preference_by_backends(
        &self,
        node: &NodeRef,
        service: &LocalService,
        policy: TrafficPolicy,
    ) -> Option<Preference> {
        if policy == TrafficPolicy::Cluster {
            return Some(Preference::Normal);
        }

        let has_ready_backend = self.backend_nodes(service).get(node).copied();
        match has_ready_backend {
            Some(true) => Some(Preference::Normal),
            Some(false) => Some(Preference::LastResort),
            None => None,
        }
    }
}
