//! Keys and values of the BPF maps, shared by the BPF programs and user space.
//!
//! ```text
//! connect() ─► SERVICES ─► AFFINITY, MAGLEV ─► BACKENDS     a socket program selects a backend
//! packet ────► SERVICES ─► AFFINITY, MAGLEV ─► BACKENDS     the same for packets without a socket program
//!                 ├─► SOURCES                               client ranges that may use the service
//!                 └─► SERVICE_FLOWS                         backend of each connection
//! SYN ───────► ALLOWANCES, HANDSHAKES ─► CONNECT_STATS      ejected backends, connection retries, and their results
//!
//! packet ─► KNOWN_FLOWS, GENERATION   flow cache: forwards at once while the maps stay the same
//!    │ not cached
//!    ├─► FRAGMENTS                    ports of a fragment that has none
//!    │     └─► HELD_FRAGMENTS         fragments that wait for the first one
//!    ├─► ENDPOINTS                    pod of this node
//!    ├─► IPCACHE, CIDRS               security identity and node of an address
//!    ├─► FENCES, STALE_NODES          the other node may not know that the pod's address was reused
//!    ├─► POLICY, CONNECTIONS          allowed by a policy, or part of an allowed connection
//!    │     ├─► IP_BLOCKS, ROUTERS     the policy CIDR that contains an address
//!    │     ├─► NAMED_ADDRESSES        addresses that DNS policies allow
//!    │     └─► PROXY, PROXY_BUDGETS, HELD_BUDGETS   redirection to the proxy, for L7 policies
//!    ├─► MASQUERADE                   address and port of the node for traffic that leaves the cluster
//!    └─► NODES                        tunnel endpoint of another node
//!
//! EXEMPTIONS, NODE_ADDRESSES   ports exempt from the host firewall; nodes with a host policy
//! ENCRYPTED                    nodes and pod CIDRs whose traffic must be encrypted
//! ALIASES, ALIASED_NODES       address translation for peers whose addresses overlap others
//! PREFILTER                    sources that are dropped at the uplinks
//! DSR_SENDERS, TUNNEL_SOURCES  nodes that may request direct server return; XDP's tunnel source IPs
//! EXTERNAL_RANGES              load balancer addresses, whose other ports are refused
//! SOCKET_BYPASS                pods that bypass socket-level load balancing
//! POD_NAMESPACES               the network namespace of each pod, for session affinity
//! ROUTE_CONSUMERS              pods with routes of their own for a service
//! BFD_SESSIONS                 how to answer routers while the agent is away
//! GATEWAY_ADDRESSES            addresses that are announced only while the proxy runs
//! PACING                       bandwidth limits of pods, and when their next packet may leave
//! FAULT_TARGETS, FAULTS        faults that drills inject into the traffic with other nodes
//!
//! METRICS     packets and bytes by drop reason and direction
//! UNWRITTEN   entries that found no room in a full map
//! EVENTS      drops, traces and policy verdicts, while they are read (EVENT_CONTROL, EVENT_BUDGET)
//! STEPS       programs for tail calls
//! ```
//!
//! - Every type is `repr(C)` without padding, and its size is asserted: padding would become part of a key.
//! - Addresses and ports are in network byte order, all other numbers in the byte order of the machine.
//! - `bpftool map dump` shows the field names of these types to users.
//!
//! To add a map, see `bpf/loader/src/map_specs.rs`.
#![no_std]

mod address;
mod alias;
mod bfd;
mod connection;
mod edge;
mod encryption;
mod endpoint;
mod event;
mod fault;
mod fence;
mod fragment;
mod handshake;
mod host;
#[cfg(feature = "trial")]
mod injected_fault;
mod ipcache;
mod known_flow;
mod lru_map;
mod masquerade;
mod metrics;
mod node_config;
mod owner;
mod policy;
mod proxy;
mod reason;
mod service;
mod service_flow;
mod step;

pub use address::{Address, IPV4_PREFIX_BITS};
pub use alias::{ALIASED_NODES_LEN, ALIASES_LEN, AliasKey, AliasedNode};
pub use bfd::{BFD_SESSIONS_LEN, BfdKey, BfdStandIn};
pub use connection::{
    CONNECTIONS_PER_GROUP, Connection, ConnectionEntry, ConnectionGroup, ConnectionKey,
    ConnectionState, Progress,
};
pub use edge::{
    DSR_SENDERS_LEN, EXTERNAL_RANGES_LEN, PACING_LEN, PREFILTER_LEN, Pacing, PrefilterKey,
    TUNNEL_SOURCES_LEN, VersionedAddress,
};
pub use encryption::{BORDER_PORT, ENCRYPTED_LEN, KEY_CHECK_PORT, WIREGUARD_MARK, WIREGUARD_PORT};
pub use endpoint::{Endpoint, POD_NAMESPACES_LEN, SOCKET_BYPASS_LEN};
pub use event::{
    Event, EventBudget, EventControl, EventKind, SocketEvent, SocketPoint, TracePoint,
};
pub use fault::{FAULT_TARGETS_LEN, FAULTS_LEN, Fault, FaultTarget, HeldPacket};
pub use fence::{FENCES_LEN, NOT_WITHDRAWN, STALE_NODES_LEN};
pub use fragment::{
    FragmentKey, FragmentPorts, HELD_FRAGMENTS_PER_HOOK, HOLDING_HOOKS, HeldFragment, HeldSlots,
    MAX_HELD_LEN,
};
pub use handshake::{
    Allowance, BACKEND_KEYS_LEN, BackendKey, CALLS_LEN, Call, ConnectResult, ConnectStats,
    EXTERNAL_STATS_LEN, HANDSHAKES_LEN, Handshake, HandshakeKey, MAX_TRIES, OBSERVED_LEN,
    ObservedBackend, TriedBackend,
};
pub use host::{EXEMPTIONS_LEN, Exemption, NODE_ADDRESSES_LEN, NodeAddress};
#[cfg(feature = "trial")]
pub use injected_fault::{InjectedFault, TRIAL_ADDRESSES};
pub use ipcache::{
    CidrKey, IpcacheEntry, IpcacheLine, IpcacheSlot, NODES_LEN, NodeEntry, NodeNumber, identity,
};
pub use known_flow::{CachedFlow, FlowKey, ForwardTo, GENERATION_LEN, Hook, KNOWN_FLOWS_LEN};
pub use lru_map::{LruMap, UNWRITTEN_LEN};
pub use masquerade::{MASQUERADE_PORTS, MasqueradeEntry, MasqueradeKey};
pub use metrics::{Direction, METRICS_LEN, TrafficCount, metrics_index};
pub use node_config::{MAX_UPLINKS, NodeConfig, Uplink};
pub use owner::Owner;
pub use policy::{
    BlockEntry, BlockKey, KeyForms, PeerKind, PolicyEntry, PolicyKey, PolicySet, PolicyVerdict,
    RankedAction, RankedRule, RuleMatches,
};
pub use proxy::{
    GATEWAY_ADDRESSES_LEN, NAMED_ADDRESSES_LEN, NameEntry, NameKey, PROXY_BUDGETS_LEN, Proxy,
    ProxyBudget, ROUTE_CONSUMERS_LEN, RouteConsumer,
};
pub use reason::Reason;
pub use service::{
    AffinityEntry, AffinityKey, Algorithm, BACKENDS_LEN, Backend, BackendRole, CONNECTED_LEN,
    ConnectedSocket, MAGLEV_LEN, SLOTS_PER_GROUP, ServiceEntry, ServiceKey, ServiceSettings,
    SlotGroup, SocketTranslation, Source, SourceKey, UdpPeerKey,
};
pub use service_flow::{ServiceFlow, ServiceFlowKey};
pub use step::Step;

/// The version of the BPF map layout. It is part of the pin path, `<bpffs>/landbridge/v<schema>/`.
///
/// Increase the version when the size, layout or meaning of a map type changes. Renaming a field
/// needs no new version, because neither the kernel nor the loader compares field names.
pub const SCHEMA: u32 = 17;

/// Asserts the size of each type and implements `aya::Pod` for it.
macro_rules! map_element {
    ($($element:ty => $size:literal),+ $(,)?) => {$(
        const _: () = assert!(size_of::<$element>() == $size);
        #[cfg(feature = "user")]
        #[expect(unsafe_code, reason = "aya reads and writes only types that are `Pod`")]
        // SAFETY: the type is `repr(C)` or `repr(transparent)`, has only number fields and, by its size, no
        // padding.
        unsafe impl aya::Pod for $element {}
    )+};
}

map_element! {
    Address => 16,
    AffinityEntry => 32,
    AffinityKey => 24,
    AliasedNode => 8,
    AliasKey => 24,
    Allowance => 16,
    Backend => 24,
    BackendKey => 40,
    BfdKey => 32,
    BfdStandIn => 48,
    BlockEntry => 8,
    BlockKey => 24,
    Call => 16,
    CidrKey => 20,
    ConnectStats => 56,
    ConnectedSocket => 48,
    Connection => 64,
    ConnectionEntry => 12,
    ConnectionGroup => 128,
    ConnectionKey => 40,
    ConnectionState => 8,
    Endpoint => 40,
    Event => 64,
    EventBudget => 32,
    EventControl => 16,
    Exemption => 20,
    Fault => 24,
    FaultTarget => 24,
    FragmentKey => 40,
    FragmentPorts => 8,
    Handshake => 144,
    HandshakeKey => 20,
    HeldFragment => 9240,
    HeldPacket => 12,
    HeldSlots => 1032,
    IpcacheEntry => 8,
    IpcacheLine => 64,
    CachedFlow => 96,
    MasqueradeEntry => 20,
    MasqueradeKey => 40,
    NameEntry => 32,
    NameKey => 20,
    NodeAddress => 8,
    NodeConfig => 256,
    NodeEntry => 24,
    ObservedBackend => 12,
    Owner => 48,
    Pacing => 16,
    PolicyEntry => 4,
    PolicyKey => 16,
    PrefilterKey => 24,
    Proxy => 8,
    ProxyBudget => 8,
    RouteConsumer => 8,
    ServiceEntry => 36,
    ServiceFlow => 24,
    ServiceFlowKey => 40,
    ServiceKey => 20,
    SlotGroup => 64,
    SocketEvent => 88,
    SocketTranslation => 36,
    SourceKey => 24,
    TrafficCount => 16,
    UdpPeerKey => 32,
}
