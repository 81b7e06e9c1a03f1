//! `landbridge/local/`: records for this cluster's own agents. Peers cannot read them.

mod bgp;
mod client_key;
mod direct_peers;
mod dns_pattern;
mod external_access;
mod failover;
mod gateway;
mod kafka_api;
mod layer7;
mod load_balancing;
mod pod;
mod policy;
mod prefilter;
mod route;
mod service;
mod service_cidrs;

pub use bgp::{
    AdvertisedAddresses, Aggregation, BgpAdvertisement, BgpAdvertisementEntry, BgpClusterConfig,
    BgpInstance, BgpInstanceOverride, BgpNodeOverride, BgpPassword, BgpPeer, BgpPeerConfig,
    BgpRecordKind, BgpTransport, Community, InvalidCommunity, InvalidRouterAddress,
    RoutableService, RouteAttributes, RouterAddress,
};
pub use client_key::ClientKey;
pub use direct_peers::{Addresses, DirectPeer};
pub use dns_pattern::{DnsPattern, InvalidDnsPattern};
pub use external_access::{
    ExternalAccess, InterfacePattern, L2Announcer, NodePortRange, TrafficPolicy,
};
pub use failover::{Failover, PassiveHealth, stopped_fault_key};
pub use gateway::{
    Certificates, FrontendSettings, Gateway, GatewayLease, Listener, ListenerProtocol,
    NodeGateways, RoutingKey,
};
pub use kafka_api::KafkaApi;
pub use layer7::{HeaderMatch, HttpRule, KafkaRole, KafkaRule, Layer7Rules, Mismatch};
pub use load_balancing::{
    BalanceAlgorithm, ForwardingMode, LoadBalancing, RequestAlgorithm, RequestBalancing,
};
pub use pod::{HostPort, LocalPod, RateLimits};
pub use policy::{
    DnsRule, Entity, IcmpType, LabelExpression, LabelKey, LabelOperator, PeerReference, Policy,
    PolicyPeer, PolicyPort, PolicyRule, PortName, Selector, ServiceName, Tier, TierAction,
    TieredRule, WholeClusters,
};
pub use prefilter::PrefilterRecord;
pub use route::{
    BackendPort, BackendTls, Cors, Filters, Header, HeaderChanges, MatchKind, Mirror, PathChange,
    PathMatch, Redirect, Rewrite, Route, RouteBackend, RouteMatch, RouteParent, RouteRetry,
    RouteRule, ValueMatch,
};
pub use service::{
    Affinity, LocalBackend, LocalBackendPort, LocalPort, LocalService, TopologyHints,
    count_backends,
};
pub use service_cidrs::ServiceCidrs;

/// The node label that is set to `true` once the node has migrated from another CNI to Landbridge.
pub const MIGRATED_LABEL: &str = "landbridge.io/migrated";
