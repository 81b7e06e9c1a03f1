//! Entries of the BPF maps in plain terms, for `clusterctl bpf`.
//!
//! The agent knows the keys, because it writes the maps. It reads the values from the kernel, but only those that it returns: a
//! map may have half a million entries.

mod names;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use landbridge_api::maps::{
    Address as AddressEntry, Backend, Connection, ListResponse, Map, NamedAddress, PodPolicy, Rule,
    Service,
};
use landbridge_bpf_loader::{MapError, ProxyMaps};
use landbridge_bpf_maps::{
    Address, Algorithm, ConnectionEntry, ConnectionKey, Direction, Endpoint, IpcacheEntry,
    PolicyKey, PolicySet, PolicyVerdict, ServiceKey, ServiceSettings, identity,
};
use landbridge_bpf_verdict::conntrack::to_nanoseconds;
use landbridge_kvstore_schema::{IpPrefix, NamespacedName};
use landbridge_proxy_contract::dns::LearnedAddress;

use self::names::{CidrNames, Names, peers, ports};
use super::{NodeState, QueryError};
use crate::datapath::view::protocol::protocol_name;

/// Which entries of a map to return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MapQuery {
    pub(crate) map: Map,
    /// Only entries about this.
    pub(crate) about: Option<About>,
    /// Maximum number of entries.
    pub(crate) limit: usize,
    /// For [`Map::Names`]: what the proxy knows.
    pub(crate) learned: Vec<LearnedAddress>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum About {
    Addresses(IpPrefix),
    /// A pod of this node.
    Pod(NamespacedName),
    /// Pods or a service, here or elsewhere.
    Name(NamespacedName),
}

/// The addresses that entries are about; `None` for all.
struct Wanted(Option<Vec<IpPrefix>>);

impl Wanted {
    fn has(&self, address: Address) -> bool {
        let address = IpAddr::from(address);
        self.0
            .as_ref()
            .is_none_or(|wanted| wanted.iter().any(|range| range.contains(address)))
    }
}

/// Entries up to a limit, and the number of others.
struct Limited<T> {
    entries: Vec<T>,
    limit: usize,
    omitted: u64,
}

impl<T> Limited<T> {
    const fn new(limit: usize) -> Self {
        Self {
            entries: Vec::new(),
            limit,
            omitted: 0,
        }
    }

    fn add(&mut self, entry: impl FnOnce() -> T) {
        if self.entries.len() < self.limit {
            self.entries.push(entry());
        } else {
            self.omitted += 1;
        }
    }
}

impl NodeState<'_> {
    /// Returns entries of a map as the programs see them now.
    pub(crate) fn map_entries(self, query: &MapQuery) -> Result<ListResponse, QueryError> {
        let MapQuery {
            map,
            about,
            limit,
            learned,
        } = query;
        let wanted = Wanted(about.as_ref().map(|about| {
            match about {
                About::Addresses(range) => vec![*range],
                About::Pod(name) | About::Name(name) => self
                    .mesh
                    .addresses_of(name)
                    .into_iter()
                    .map(IpPrefix::host)
                    .collect(),
            }
        }));
        let listed = match map {
            Map::Services => self.service_entries(&wanted, *limit),
            Map::Policy => self.policy_entries(&wanted, *limit),
            Map::Ipcache => self.address_entries(&wanted, *limit),
            Map::Names => Ok(self.name_entries(&wanted, learned, *limit)),
            Map::Connections => {
                let is_of_pod = matches!(about, Some(About::Pod(_)));
                Ok(self.connection_entries(wanted, is_of_pod, *limit))
            }
        };
        Ok(listed.map_err(landbridge_bpf_loader::DatapathError::from)?)
    }

    fn service_entries(self, wanted: &Wanted, limit: usize) -> Result<ListResponse, MapError> {
        let known = &self.datapath.maps().services;
        let mut found = Limited::new(limit);
        for (key, spec) in known
            .iter()
            .filter(|(key, _)| key.scope != ServiceKey::NODE_ADDRESS)
        {
            if wanted.has(key.address)
                || spec
                    .backends
                    .iter()
                    .any(|backend| wanted.has(backend.address))
            {
                found.add(|| *key);
            }
        }
        // A NodePort has no address of its own, but the ID of its service.
        let names = Names::of(self.mesh, known.keys().map(|key| key.address));
        let names = known
            .iter()
            .filter_map(|(key, spec)| Some((spec.settings.service, names.get(key.address)?)));
        let names: BTreeMap<u32, String> = names.collect();
        let mut services = Vec::new();
        for key in found.entries {
            // It may be gone by now.
            let Some((settings, backends)) = self.datapath.live_maps().find_service(&key)? else {
                continue;
            };
            let name = names.get(&settings.service).cloned().unwrap_or_default();
            services.push(self.service(&key, name, settings, &backends));
        }
        Ok(ListResponse {
            services,
            omitted: found.omitted,
            ..ListResponse::default()
        })
    }

    fn service(
        self,
        key: &ServiceKey,
        name: String,
        settings: ServiceSettings,
        backends: &[landbridge_bpf_maps::Backend],
    ) -> Service {
        // With session affinity, a backend that has gone leaves a gap.
        let backends = backends.iter().filter(|backend| !backend.address.is_none());
        let names = Names::of(self.mesh, backends.clone().map(|backend| backend.address));
        let backends = backends.map(|backend| Backend {
            address: IpAddr::from(backend.address).to_string(),
            port: u16::from_be_bytes(backend.port).into(),
            name: names.get(backend.address).unwrap_or_default(),
            weight: backend.weight.into(),
        });
        let algorithm = match settings.algorithm {
            Algorithm::Random => "random",
            Algorithm::RoundRobin => "round robin",
            Algorithm::Maglev => "maglev",
            Algorithm::TupleHash => "hash",
        };
        Service {
            name,
            address: if key.is_node_port() {
                String::new()
            } else {
                IpAddr::from(key.address).to_string()
            },
            port: u16::from_be_bytes(key.port).into(),
            protocol: protocol_name(key.protocol),
            external: key.scope == ServiceKey::EXTERNAL,
            backends: backends.collect(),
            affinity_seconds: settings.affinity_seconds,
            algorithm: algorithm.to_owned(),
        }
    }

    fn policy_entries(self, wanted: &Wanted, limit: usize) -> Result<ListResponse, MapError> {
        let (maps, live) = (self.datapath.maps(), self.datapath.live_maps());
        let ranges = CidrNames::of(maps);
        let (mut policies, mut left, mut omitted) = (Vec::new(), limit, 0);
        let pods = self
            .endpoints
            .iter()
            .map(|record| (record.address.into(), record.pod().to_string()));
        let subjects = [(Endpoint::HOST_KEY, "(node)".to_owned())]
            .into_iter()
            .chain(pods);
        for (address, name) in subjects.filter(|(address, _)| wanted.has(*address)) {
            let Some(endpoint) = live.find_endpoint(&address)? else {
                continue;
            };
            for (direction, set) in [("ingress", endpoint.ingress), ("egress", endpoint.egress)] {
                let mut rules = Limited::new(left);
                let first = PolicyKey {
                    set,
                    ..PolicyKey::default()
                };
                for (key, _) in maps
                    .policy
                    .range(first..)
                    .take_while(|(key, _)| key.set == set && set != PolicySet::NOT_ENFORCED)
                {
                    let Some(rule) = live.find_rule(key)? else {
                        continue;
                    };
                    let verdict = match rule.verdict {
                        verdict if verdict == PolicyVerdict::Deny as u8 => "deny",
                        verdict if verdict == PolicyVerdict::Allow as u8 => "allow",
                        _ => "proxy",
                    };
                    for peer in peers(self.mesh, &ranges, key) {
                        rules.add(|| Rule {
                            verdict: verdict.to_owned(),
                            peer,
                            peer_id: key.peer,
                            ports: ports(key),
                        });
                    }
                }
                left -= rules.entries.len();
                omitted += rules.omitted;
                policies.push(PodPolicy {
                    pod: name.clone(),
                    direction: direction.to_owned(),
                    enforced: set != PolicySet::NOT_ENFORCED,
                    rules: rules.entries,
                    audit: endpoint.flags & Endpoint::AUDIT != 0,
                });
            }
        }
        Ok(ListResponse {
            policies,
            omitted,
            ..ListResponse::default()
        })
    }

    fn address_entries(self, wanted: &Wanted, limit: usize) -> Result<ListResponse, MapError> {
        let (maps, live) = (self.datapath.maps(), self.datapath.live_maps());
        let mut found = Limited::new(limit);
        maps.ipcache
            .keys()
            .filter(|address| wanted.has(**address))
            .for_each(|address| found.add(|| *address));
        let names = Names::of(self.mesh, found.entries.iter().copied());
        let mut ranges = Limited::new(limit - found.entries.len());
        // Those of policies belong to their rules.
        let of_mesh = maps
            .cidrs
            .iter()
            .filter(|(_, entry)| entry.identity < identity::FIRST_LOCAL);
        for (range, entry) in of_mesh.filter(|(range, _)| wanted.has(range.address)) {
            ranges.add(|| (*range, *entry));
        }
        let mut addresses = Vec::new();
        for address in found.entries {
            let Some(entry) = live.find_address(&address)? else {
                continue;
            };
            let name = names.get(address).unwrap_or_default();
            addresses.push(self.address_entry(IpAddr::from(address).to_string(), name, entry)?);
        }
        for (range, entry) in ranges.entries {
            addresses.push(self.address_entry(names::range(&range), String::new(), entry)?);
        }
        Ok(ListResponse {
            addresses,
            omitted: found.omitted + ranges.omitted,
            ..ListResponse::default()
        })
    }

    fn address_entry(
        self,
        address: String,
        name: String,
        IpcacheEntry { identity, node }: IpcacheEntry,
    ) -> Result<AddressEntry, MapError> {
        let node = self.datapath.live_maps().find_node(node)?;
        let tunnel_endpoint = node
            .map(|node| node.underlay)
            .filter(|underlay| !underlay.is_none());
        Ok(AddressEntry {
            address,
            identity,
            labels: names::labels(self.mesh, identity),
            name,
            tunnel_endpoint: tunnel_endpoint
                .map(|underlay| IpAddr::from(underlay).to_string())
                .unwrap_or_default(),
        })
    }

    /// The latest ones first.
    fn name_entries(
        self,
        wanted: &Wanted,
        learned: &[LearnedAddress],
        limit: usize,
    ) -> ListResponse {
        let (mut found, now) = (Limited::new(limit), ProxyMaps::now());
        let endpoints = &self.datapath.maps().endpoints;
        let names = Names::of(self.mesh, endpoints.keys().copied());
        // A pod has an entry for each of its addresses.
        let mut pods = BTreeMap::new();
        for (address, endpoint) in endpoints {
            pods.entry(endpoint.tag())
                .or_insert((false, *address, endpoint.egress))
                .0 |= wanted.has(*address);
        }
        for learned in learned.iter().rev() {
            let Some(&(is_wanted, pod, rules)) = pods.get(&learned.tag) else {
                continue;
            };
            if !is_wanted && !wanted.has(learned.address.into()) {
                continue;
            }
            found.add(|| {
                let entry = self
                    .proxy
                    .and_then(|proxy| proxy.address(&learned.key()))
                    .unwrap_or_default();
                let selectors = entry
                    .selectors
                    .iter()
                    .filter_map(|number| self.mesh.name_selector(rules, *number));
                let left = entry.expires_at.max(learned.expires_at).saturating_sub(now);
                NamedAddress {
                    pod: names.get(pod).unwrap_or_default(),
                    address: learned.address.to_string(),
                    names: learned.names.clone(),
                    selectors: selectors.filter(|_| left > 0).map(str::to_owned).collect(),
                    expires_seconds: Duration::from_nanos(to_nanoseconds(left)).as_secs(),
                }
            });
        }
        ListResponse {
            names: found.entries,
            omitted: found.omitted,
            ..ListResponse::default()
        }
    }

    /// A connection between two pods of this node has an entry for each. `is_of_pod`: only those of the wanted pod.
    fn connection_entries(self, mut wanted: Wanted, is_of_pod: bool, limit: usize) -> ListResponse {
        if let Some(ranges) = wanted.0.as_mut().filter(|_| !is_of_pod) {
            // Sockets replace the address of a service by that of a backend.
            let services = self.datapath.maps().services.iter();
            let services =
                services.filter(|(key, _)| ranges.contains(&IpPrefix::host(key.address.into())));
            let backends = services
                .flat_map(|(_, spec)| &spec.backends)
                .map(|backend| backend.address);
            let backends: Vec<_> = backends
                .map(|address| IpPrefix::host(address.into()))
                .collect();
            ranges.extend(backends);
        }
        let mut found = Limited::new(limit);
        self.datapath
            .live_maps()
            .each_connection(|key, entry, seconds_left| {
                let is_ingress = key.direction == Direction::Ingress as u8;
                let (pod, peer) = if is_ingress {
                    (key.destination, key.source)
                } else {
                    (key.source, key.destination)
                };
                if wanted.has(pod) || (!is_of_pod && wanted.has(peer)) {
                    found.add(|| (key, entry, seconds_left));
                }
            });
        // Open ones first.
        found
            .entries
            .sort_unstable_by_key(|(key, entry, _)| (entry.flags & ConnectionEntry::CLOSED, *key));
        let sides = found
            .entries
            .iter()
            .flat_map(|(key, ..)| [key.source, key.destination]);
        let names = Names::of(self.mesh, sides);
        let connections = found
            .entries
            .iter()
            .map(|(key, entry, seconds)| connection(&names, key, entry, *seconds));
        ListResponse {
            connections: connections.collect(),
            omitted: found.omitted,
            ..ListResponse::default()
        }
    }
}

fn connection(
    names: &Names,
    key: &ConnectionKey,
    entry: &ConnectionEntry,
    expires_seconds: u32,
) -> Connection {
    let side = |address: Address, port| {
        std::net::SocketAddr::new(address.into(), u16::from_be_bytes(port)).to_string()
    };
    let state = match (
        entry.flags & ConnectionEntry::CLOSED,
        entry.flags & ConnectionEntry::REPLIED,
    ) {
        (0, 0) => "unanswered",
        (0, _) => "open",
        _ => "closed",
    };
    let is_ingress = key.direction == Direction::Ingress as u8;
    Connection {
        source: side(key.source, key.source_port),
        source_name: names.get(key.source).unwrap_or_default(),
        destination: side(key.destination, key.destination_port),
        destination_name: names.get(key.destination).unwrap_or_default(),
        protocol: protocol_name(key.protocol),
        direction: if is_ingress { "ingress" } else { "egress" }.to_owned(),
        state: state.to_owned(),
        expires_seconds,
    }
}
