//! Turns the events of the BPF programs into flows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use landbridge_agent_mesh::{AddressName, PolicyExplanation};
use landbridge_bpf_loader::DatapathEvent;
use landbridge_kvstore_schema::NodePortRange;
use landbridge_proxy_contract::control::Request;
use landbridge_proxy_contract::dns::{DnsEvent, DnsEvents};
use landbridge_proxy_contract::events::Events;

use super::host_names::HostNames;
use super::shared::Shared;
use super::socket_owners::{SocketOwner, SocketOwners};
use super::{
    EventClock, Flow, FlowEndpoint, FlowNames, RequestCounts, is_refused_call, policy_lookup,
};
use crate::datapath::view::{EndpointStatus, NameQuery, Names, NodeView};

/// The timeout for fetching the proxy's events. BPF events are not processed during that time.
const PROXY_TIMEOUT: Duration = Duration::from_millis(500);

/// The DNS and L7 traffic that the proxy has observed since the agent last polled it.
pub(crate) struct ProxyFlows {
    pub(crate) flows: Vec<Flow>,
    /// The number of events that the proxy had to discard.
    pub(crate) lost_events: u64,
    pub(crate) request_counts: Option<RequestCounts>,
}

pub(crate) struct FlowResolver {
    view: NodeView,
    /// The source addresses of this node's own packets to pods, one for each IP family.
    routers: Vec<IpAddr>,
    node_ports: NodePortRange,
    owners: SocketOwners,
    hosts: HostNames,
    names: Shared<AddressName>,
    policies: Shared<PolicyExplanation>,
}

impl FlowResolver {
    pub(crate) fn new(view: NodeView, routers: Vec<IpAddr>, node_ports: NodePortRange) -> Self {
        Self {
            view,
            routers,
            node_ports,
            owners: SocketOwners::default(),
            hosts: HostNames::default(),
            names: Shared::new(),
            policies: Shared::new(),
        }
    }

    /// Builds the query for all addresses, identities, node ports and policies that a batch of events
    /// refers to. `owners` contains the pods and nodes whose sockets caused events.
    fn name_query(
        &self,
        events: &[DatapathEvent],
        owners: &BTreeMap<u64, SocketOwner>,
    ) -> NameQuery {
        let node_port = |port: [u8; 2], protocol: u8| {
            Some((u16::from_be_bytes(port), protocol))
                .filter(|(port, _)| self.node_ports.contains(*port))
        };

        let mut query = NameQuery::default();
        for owner in owners.values() {
            query.addresses.extend(&owner.addresses);
            query.identities.insert(owner.identity);
        }

        for event in events {
            let addresses = match event {
                DatapathEvent::Packet(event) => {
                    query.policies.extend(policy_lookup(event));
                    query
                        .identities
                        .extend([event.source_identity, event.destination_identity]);
                    if is_refused_call(event) {
                        query
                            .node_ports
                            .extend(node_port(event.destination_port, event.protocol));
                    }
                    [event.source, event.destination]
                }
                DatapathEvent::Socket(event) => {
                    // Socket events carry no security identities, so look up the identities of the
                    // client and the backend by IP address.
                    if !event.client.is_none() {
                        query.unidentified.insert(IpAddr::from(event.client));
                        query.addresses.insert(IpAddr::from(event.client));
                    }
                    query
                        .unidentified
                        .insert(IpAddr::from(event.translation.backend));
                    query
                        .node_ports
                        .extend(node_port(event.translation.service_port, event.protocol));
                    [event.translation.service, event.translation.backend]
                }
            };
            query.addresses.extend(addresses.map(IpAddr::from));
        }
        query
    }

    /// Converts a batch of datapath events to flows, with a single name query for the whole batch.
    pub(crate) async fn resolve(&mut self, events: &[DatapathEvent]) -> Vec<Flow> {
        let owners = self.socket_owners(events).await;
        let query = self.name_query(events, &owners);

        // Looking up the pod and service names fails only while the agent is stopping. In that
        // case, report the flows without names.
        let names = self.view.names(query).await.unwrap_or_default();
        let names = self.share(names);

        let clock = EventClock::now();
        let flows = events.iter().filter_map(|event| match event {
            DatapathEvent::Packet(event) => Flow::of_packet(event, &names, clock),
            DatapathEvent::Socket(event) => {
                let owner = owners.get(&event.namespace);
                Some(Flow::of_socket(event, owner, &names, clock))
            }
        });
        let mut flows: Vec<Flow> = flows.collect();
        for flow in &mut flows {
            self.hosts.apply(flow);
        }
        flows
    }

    /// Fetches the proxy's new DNS events, L7 events and request counts, and adds pod and service names.
    /// Also remembers the DNS responses, so that later flows show host names.
    pub(crate) async fn flows_of_proxy(&mut self) -> ProxyFlows {
        // Treat a failure to fetch the proxy's events as an empty batch, because the node status
        // already reports a proxy that is not running.
        let Events {
            dns: DnsEvents {
                events: dns_events,
                lost,
            },
            streams,
        } = self
            .view
            .ask_proxy(Request::Events, PROXY_TIMEOUT)
            .await
            .unwrap_or_default();
        let lost_events = lost + streams.lost;

        let connections = streams
            .events
            .iter()
            .map(|event| &event.connection)
            .chain(streams.counts.iter().map(|count| &count.connection));
        let mut addresses = BTreeSet::new();
        for event in &dns_events {
            addresses.extend([event.client.ip(), event.server.ip()]);
        }
        for connection in connections.clone() {
            addresses.extend([connection.client.ip(), connection.server.ip()]);
        }
        if addresses.is_empty() {
            return ProxyFlows {
                flows: Vec::new(),
                lost_events,
                request_counts: None,
            };
        }

        // Resolve the names and identities of all clients and servers with a single query.
        let identities = connections.map(|connection| connection.peer).collect();
        let query = NameQuery {
            unidentified: addresses.clone(),
            addresses,
            identities,
            ..NameQuery::default()
        };
        let names = self.view.names(query).await.unwrap_or_default();
        let names = self.share(names);

        // Process the DNS responses first, so that L7 requests in the same batch of events can be
        // labelled with the host names that were just resolved.
        let endpoints = self.view.endpoints().await.unwrap_or_default();
        self.learn_host_names(&dns_events, &endpoints);

        let mut requests: Vec<_> = streams
            .events
            .into_iter()
            .map(|event| Flow::of_request(event, &names))
            .collect();
        for flow in &mut requests {
            self.hosts.apply(flow);
        }

        let counts = streams.counts.into_iter().map(|count| {
            let mut ends = FlowEndpoint::of_connection(&count.connection, &names);
            self.hosts.name(ends.client.address, &mut ends.server);
            (ends, count)
        });
        let request_counts = RequestCounts {
            time: SystemTime::now(),
            counts: counts.collect(),
        };
        let has_counts = !request_counts.counts.is_empty();

        let dns_flows = dns_events
            .into_iter()
            .map(|event| Flow::of_dns(event, &names));
        ProxyFlows {
            flows: dns_flows.chain(requests).collect(),
            lost_events,
            request_counts: has_counts.then_some(request_counts),
        }
    }

    /// Records DNS responses for every IP of the pod that asked. A dual-stack pod may send its
    /// query over one IP family and then connect over the other.
    fn learn_host_names(&mut self, events: &[DnsEvent], endpoints: &[EndpointStatus]) {
        let pod_ips_by_address: BTreeMap<_, _> = endpoints
            .iter()
            .map(|endpoint| &endpoint.addresses)
            .flat_map(|pod_ips| pod_ips.iter().map(move |address| (*address, pod_ips)))
            .collect();

        for event in events {
            self.hosts.learn(event, |address| {
                let pod_ips = pod_ips_by_address.get(&address).copied();
                pod_ips.into_iter().flatten().copied()
            });
        }
    }

    fn share(&mut self, names: Names) -> FlowNames {
        let Names {
            real_addresses,
            addresses,
            node_ports,
            identities,
            unread_pods,
            labels,
            policies,
            encrypted,
        } = names;
        let node_ports = node_ports
            .into_iter()
            .map(|(port, name)| (port, self.names.share(name)))
            .collect();
        let addresses = addresses
            .into_iter()
            .map(|(address, name)| (address, self.names.share(name)));
        let policies = policies
            .into_iter()
            .map(|(lookup, answer)| (lookup, self.policies.share(answer)));
        let real_addresses = real_addresses
            .into_iter()
            .map(|(alias, real)| (alias, real.into()));
        FlowNames {
            real_addresses: real_addresses.collect(),
            addresses: addresses.collect(),
            node_ports,
            identities,
            unread_pods,
            labels,
            encrypted,
            policies: policies.collect(),
        }
    }

    /// Finds the pod or node that caused each socket event, by network namespace cookie.
    async fn socket_owners(&mut self, events: &[DatapathEvent]) -> BTreeMap<u64, SocketOwner> {
        let cookies = events.iter().filter_map(|event| match event {
            DatapathEvent::Socket(event) => event.client.is_none().then_some(event.namespace),
            DatapathEvent::Packet(_) => None,
        });
        let cookies: BTreeSet<u64> = cookies.collect();
        if cookies.is_empty() {
            return BTreeMap::new();
        }
        let endpoints = self.view.endpoints().await.unwrap_or_default();
        self.owners.find(&cookies, &endpoints, &self.routers)
    }
}
