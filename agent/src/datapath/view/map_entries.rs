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
    PolicyKey, PolicySet, PolicyVerdict, RankedAction, RankedRule, RuleMatches, ServiceKey,
    ServiceSettings, identity,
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
    /// Restricts the listing to the BPF map entries that concern these addresses, pods or services.
    pub(crate) about: Option<About>,
    /// The maximum number of BPF map entries to return.
    pub(crate) limit: usize,
    /// The addresses that the proxy has learned from DNS responses. Used for [`Map::Names`].
    pub(crate) learned: Vec<LearnedAddress>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum About {
    Addresses(IpPrefix),
    /// Selects the BPF map entries of a pod on this node.
    Pod(NamespacedName),
    /// Selects the BPF map entries of the pods or the service with this name, on any node.
    Name(NamespacedName),
}

/// The address ranges whose entries are listed. `None` matches every address.
struct AddressFilter(Option<Vec<IpPrefix>>);

impl AddressFilter {
    fn has(&self, address: Address) -> bool {
        let address = IpAddr::from(address);
        self.0
            .as_ref()
            .is_none_or(|filter| filter.iter().any(|range| range.contains(address)))
    }
}

/// A local pod, with the data needed to list the IPs that it has resolved through DNS.
struct DnsClient {
    address: Address,
    egress_rules: PolicySet,
    /// Whether the user's address filter matches any IP of the pod.
    is_selected: bool,
}

/// Collects the rows of a BPF map listing up to a limit, and counts the rows that do not fit.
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
    /// Lists the current entries of one BPF map in readable form, filtered and limited as `query`
    /// asks.
    pub(crate) fn map_entries(self, query: &MapQuery) -> Result<ListResponse, QueryError> {
        let MapQuery {
            map,
            about,
            limit,
            learned,
        } = query;
        let filter = AddressFilter(about.as_ref().map(|about| {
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
            Map::Services => self.service_entries(&filter, *limit),
            Map::Policy => self.policy_entries(&filter, *limit),
            Map::Ipcache => self.address_entries(&filter, *limit),
            Map::Names => Ok(self.name_entries(&filter, learned, *limit)),
            Map::Connections => {
                let is_of_pod = matches!(about, Some(About::Pod(_)));
                Ok(self.connection_entries(filter, is_of_pod, *limit))
            }
        };
        Ok(listed.map_err(landbridge_bpf_loader::DatapathError::from)?)
    }

    /// Lists up to `limit` service frontends whose own IP, or the IP of any backend, matches
    /// `filter`.
    fn service_entries(
        self,
        filter: &AddressFilter,
        limit: usize,
    ) -> Result<ListResponse, MapError> {
        let known_services = &self.datapath.maps().services;
        let mut listing = Limited::new(limit);
        for (key, spec) in known_services
            .iter()
            .filter(|(key, _)| matches!(key.scope, ServiceKey::INTERNAL | ServiceKey::EXTERNAL))
        {
            if filter.has(key.address)
                || spec
                    .backends
                    .iter()
                    .any(|backend| filter.has(backend.address))
            {
                listing.add(|| *key);
            }
        }

        // Look up service names by service ID, because a NodePort frontend has no IP to look up.
        let names_by_ip = Names::of(self.mesh, known_services.keys().map(|key| key.address));
        let names_by_id: BTreeMap<u32, String> = known_services
            .iter()
            .filter_map(|(key, spec)| Some((spec.settings.service, names_by_ip.get(key.address)?)))
            .collect();

        let mut services = Vec::new();
        for key in listing.entries {
            // Skip a service that has been deleted from the kernel's map in the meantime.
            let Some((settings, backends)) = self.datapath.live_maps().find_service(&key)? else {
                continue;
            };
            let name = names_by_id
                .get(&settings.service)
                .cloned()
                .unwrap_or_default();
            services.push(self.service(&key, name, settings, &backends));
        }
        Ok(ListResponse {
            services,
            omitted: listing.omitted,
            ..ListResponse::default()
        })
    }

    /// Converts a service frontend and its backends from their BPF map form to the API message.
    fn service(
        self,
        key: &ServiceKey,
        name: String,
        settings: ServiceSettings,
        backends: &[landbridge_bpf_maps::Backend],
    ) -> Service {
        // Skip the empty entries that removed backends leave in a service with session affinity.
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
            Algorithm::Maglev | Algorithm::MaglevByGroup => "maglev",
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

    /// Lists the ingress and egress policy rules of the node and of each local pod that matches
    /// `filter`. `limit` applies to the total number of rules.
    fn policy_entries(
        self,
        filter: &AddressFilter,
        limit: usize,
    ) -> Result<ListResponse, MapError> {
        let maps = self.datapath.maps();
        let live = self.datapath.live_maps();
        let ranges = CidrNames::of(maps);
        let mut policies = Vec::new();
        let mut remaining_limit = limit;
        let mut omitted = 0;

        let pods = self
            .endpoints
            .iter()
            .filter(|record| {
                let addresses = record.addresses(self.endpoints.network());
                addresses
                    .into_iter()
                    .any(|address| filter.has(address.into()))
            })
            .map(|record| (record.address.into(), record.pod().to_string()));
        let subjects = [(Endpoint::HOST_KEY, "(node)".to_owned())]
            .into_iter()
            .filter(|(address, _)| filter.has(*address))
            .chain(pods);

        for (address, name) in subjects {
            let Some(endpoint) = live.find_endpoint(&address)? else {
                continue;
            };
            for (direction, set) in [("ingress", endpoint.ingress), ("egress", endpoint.egress)] {
                let rules = self.rules_of_set(set, &ranges, remaining_limit)?;
                remaining_limit -= rules.entries.len();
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

    /// Lists up to `limit` rules of one policy rule set, with one row for each source or
    /// destination that a rule matches.
    fn rules_of_set(
        self,
        set: PolicySet,
        ranges: &CidrNames,
        limit: usize,
    ) -> Result<Limited<Rule>, MapError> {
        let mut rules = Limited::new(limit);
        if set == PolicySet::NOT_ENFORCED {
            return Ok(rules);
        }

        // Policy keys sort by rule set first, so the keys of one set are contiguous.
        let first_key = PolicyKey {
            set,
            ..PolicyKey::default()
        };
        let entries = self.datapath.maps().policy.range(first_key..);
        for (key, _) in entries.take_while(|(key, _)| key.set == set) {
            let Some(rule) = self.datapath.live_maps().find_rule(key)? else {
                continue;
            };
            let verdict = verdicts(rule.into());

            for peer in peers(self.mesh, ranges, key) {
                rules.add(|| Rule {
                    verdict: verdict.clone(),
                    peer,
                    peer_id: key.peer,
                    ports: ports(key),
                });
            }
        }
        Ok(rules)
    }

    /// Lists up to `limit` ipcache entries that match `filter`: single IPs first, and then CIDRs.
    fn address_entries(
        self,
        filter: &AddressFilter,
        limit: usize,
    ) -> Result<ListResponse, MapError> {
        let maps = self.datapath.maps();
        let live = self.datapath.live_maps();

        let mut listing = Limited::new(limit);
        maps.ipcache
            .keys()
            .filter(|address| filter.has(**address))
            .for_each(|address| listing.add(|| *address));
        let names = Names::of(self.mesh, listing.entries.iter().copied());

        let mut ranges = Limited::new(limit - listing.entries.len());
        // Leave out the CIDRs that are in the map only because a network policy names them. The
        // listing of policy rules shows those.
        let mesh_cidrs = maps
            .cidrs
            .iter()
            .filter(|(_, entry)| entry.identity < identity::FIRST_LOCAL);
        for (range, entry) in mesh_cidrs.filter(|(range, _)| filter.has(range.address)) {
            ranges.add(|| (*range, *entry));
        }

        let mut addresses = Vec::new();
        for address in listing.entries {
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
            omitted: listing.omitted + ranges.omitted,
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
                .map_or_default(|underlay| IpAddr::from(underlay).to_string()),
        })
    }

    /// Lists the addresses that pods have learned from DNS, newest first.
    fn name_entries(
        self,
        filter: &AddressFilter,
        learned: &[LearnedAddress],
        limit: usize,
    ) -> ListResponse {
        let mut listing = Limited::new(limit);
        let now = ProxyMaps::now();
        let endpoints = &self.datapath.maps().endpoints;
        let names = Names::of(self.mesh, endpoints.keys().copied());

        // Group the endpoint entries by their tag, which identifies a pod, because a dual-stack pod
        // has one entry for each IP.
        let mut pods = BTreeMap::new();
        for (address, endpoint) in endpoints {
            let pod = pods.entry(endpoint.tag()).or_insert(DnsClient {
                address: *address,
                egress_rules: endpoint.egress,
                is_selected: false,
            });
            pod.is_selected |= filter.has(*address);
        }

        for learned in learned.iter().rev() {
            let Some(pod) = pods.get(&learned.tag) else {
                continue;
            };
            if !pod.is_selected && !filter.has(learned.address.into()) {
                continue;
            }

            listing.add(|| self.learned_address_row(learned, pod, &names, now));
        }

        ListResponse {
            names: listing.entries,
            omitted: listing.omitted,
            ..ListResponse::default()
        }
    }

    /// Describes an IP that a pod has learned from DNS: its DNS names, its remaining lifetime, and
    /// the `toFQDNs` selectors that match it until it expires.
    fn learned_address_row(
        self,
        learned: &LearnedAddress,
        pod: &DnsClient,
        names: &Names,
        now: u32,
    ) -> NamedAddress {
        let entry = self
            .proxy
            .and_then(|proxy| proxy.address(&learned.key()))
            .unwrap_or_default();
        let selectors = entry
            .selectors
            .iter()
            .filter_map(|number| self.mesh.name_selector(pod.egress_rules, *number));
        let time_left = entry.expires_at.max(learned.expires_at).saturating_sub(now);

        NamedAddress {
            pod: names.get(pod.address).unwrap_or_default(),
            address: learned.address.to_string(),
            names: learned.names.clone(),
            selectors: if time_left > 0 {
                selectors.map(str::to_owned).collect()
            } else {
                Vec::new()
            },
            expires_seconds: Duration::from_nanos(to_nanoseconds(time_left)).as_secs(),
        }
    }

    /// Returns the backend IPs of the services whose frontend IP is one of `service_ips`.
    fn backend_ips(self, service_ips: &[IpPrefix]) -> Vec<IpPrefix> {
        self.datapath
            .maps()
            .services
            .iter()
            .filter(|(key, _)| service_ips.contains(&IpPrefix::host(key.address.into())))
            .flat_map(|(_, spec)| &spec.backends)
            .map(|backend| IpPrefix::host(backend.address.into()))
            .collect()
    }

    /// Lists tracked connections. A connection between two local pods has an entry for each pod.
    /// If `is_of_pod` is set, only the selected pod's own entries are listed.
    fn connection_entries(
        self,
        mut filter: AddressFilter,
        is_of_pod: bool,
        limit: usize,
    ) -> ListResponse {
        if !is_of_pod && let Some(ranges) = &mut filter.0 {
            // Socket load balancing replaces a service IP with a backend IP before the connection
            // is tracked. A filter for a service must therefore also match its backends.
            let backends = self.backend_ips(ranges);
            ranges.extend(backends);
        }

        let mut listing = Limited::new(limit);
        self.datapath
            .live_maps()
            .each_connection(|key, entry, seconds_left| {
                let is_ingress = key.direction == Direction::Ingress as u8;
                let (pod, peer) = if is_ingress {
                    (key.destination, key.source)
                } else {
                    (key.source, key.destination)
                };
                if filter.has(pod) || (!is_of_pod && filter.has(peer)) {
                    listing.add(|| (key, entry, seconds_left));
                }
            });

        // List open connections first.
        listing
            .entries
            .sort_unstable_by_key(|(key, entry, _)| (entry.flags & ConnectionEntry::CLOSED, *key));

        let sides = listing
            .entries
            .iter()
            .flat_map(|(key, ..)| [key.source, key.destination]);
        let names = Names::of(self.mesh, sides);
        let connections = listing
            .entries
            .iter()
            .map(|(key, entry, seconds)| connection(&names, key, entry, *seconds));
        ListResponse {
            connections: connections.collect(),
            omitted: listing.omitted,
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

/// Describes the rules of one policy map entry in their order of evaluation, such as
/// `admin 2 pass, allow`. The number is the rank within the tier, where the lowest match decides.
fn verdicts(entry: RuleMatches) -> String {
    let of_tier = |tier: &str, rule: RankedRule| {
        let actions = [
            (RankedAction::Accept, "accept"),
            (RankedAction::Deny, "deny"),
            (RankedAction::Pass, "pass"),
        ];
        let (_, action) = actions
            .into_iter()
            .find(|(action, _)| rule.has_action(*action))?;
        Some(format!("{tier} {} {action}", rule.rank()))
    };
    let unordered = match entry.verdict() {
        0 => None,
        verdict if verdict == PolicyVerdict::Deny as u8 => Some("deny"),
        verdict if verdict == PolicyVerdict::Allow as u8 => Some("allow"),
        _ => Some("proxy"),
    };

    let verdicts = [
        of_tier("admin", entry.admin()),
        unordered.map(str::to_owned),
        of_tier("baseline", entry.baseline()),
    ];
    verdicts
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(", ")
}
