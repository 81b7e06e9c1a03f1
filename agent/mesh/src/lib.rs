//! Computes the contents of a node's BPF maps from the records of all clusters.
//!
//! ```text
//! records from the store ─► Mesh ─ pass(MapContents) ─► MapWrite, MapWrite, …
//! pods of this node ──────►  ▲
//!                            │ Reachability
//! replies to probes ─────► Prober ─ due(now) ─► Probe, Probe, …
//! ```
//!
//! - The crate is pure: no I/O, no clock, no randomness. The [`Prober`] gets the time as an argument.
//! - The desired contents depend on the present records, not on the order in which they arrived. The crate
//!   remembers only the numbers of nodes, rule sets and CIDR identities, so that maps do not change without
//!   need, and when backends became healthy.
//! - Other clusters are not trusted. Their records cannot claim addresses of this cluster, or of a cluster
//!   whose name sorts before theirs. [`Mesh::problems`] reports rejected records.
//! - The desired contents are empty until the store has been read completely for the first time: with half of
//!   the policies, pods could reach what the other half denies. For the same reason, a policy that cannot be
//!   read blocks the pods that it may select.
//! - [`MapContents::writes`] orders the writes so that every step between two states forwards the same
//!   packets, and allows no others.

// Layers, from the top. A module uses only lower layers, and `cargo xtask check` enforces that.

#[cfg(test)]
mod tests;

mod mesh;

mod announcement;

mod services;

mod encryption;

mod forwarding;
mod health;
mod policy;
mod prefilter;

mod nodes;

mod node_lookup;
mod problem;

mod maps;
mod records;
mod routing;

mod node_table;

mod address_ranges;
mod names;
mod policy_name;

mod packing;

pub use announcement::address_claims::{
    AddressClaims, AddressConflict, ClaimAction, ClaimKind, MacAddress,
};
pub use announcement::announcing_node::Announcements;
pub use encryption::{
    DevicePeer, EncryptedNode, EncryptedNodes, Encryption, EncryptionPlan, EpochProgress,
    KEEPALIVE_SECONDS, NextAttempt, PeerChange, PeerEndpoints, PeerInputs, PeerListing,
    PeerSettings, Peers, RollCallInputs, Rotation, RotationStep, wireguard_mtu,
};
pub use forwarding::{
    ClusterRoutes, FORWARDING_OVERHEAD, ForwardedCluster, ForwardedNode, ForwardedRoutes,
    ForwarderStatus, ForwardingPlan, LinkCut, LinkHealth, LinkStatus, PairTraffic, PathCost,
    PlannedLink,
};
pub use health::{
    Delivery, Excused, HealthOptions, Interest, NodePath, Notice, PathMtus, PathQuality, Probe,
    ProbeTarget, ProbeTargets, Prober, Reachability,
};
pub use maps::limits::{FullMap, MapLimits};
pub use maps::{MapContents, MapWrite, ServiceSpec};
pub use mesh::PolicyFinding;
pub use mesh::{
    AddressName, Arrival, AwaitedRecords, ChangedVerdict, ClusterPart, Departure, Destination,
    Effect, Fences, FirstPacket, HostSettings, LiveMaps, Mesh, MeshSettings, MissingPeer,
    MissingRule, NextHop, NodeChange, Obstacle, OtherCni, Part, Pass, PassScope, PodRecords,
    Preview, Question, ReturnProbe, SeenConnection, SeenEndpoint, Sender, ServiceAddressError,
    Step, StepKind, UnknownPart, WantedCertificates, Way,
};
pub use names::{AddressOwner, NodeRef};
pub use names::{LocalEndpoint, LocalNode};
pub use node_table::{EntryChange, Named, NodeTable};
pub use packing::pack;
pub use policy::{
    Allowed, DecidingRule, HttpMatcher, NameSelector, NearestRule, PolicyExplanation, PolicyLookup,
    PolicyMatch, ProxiedPod, ProxyRuleSet, ProxyRules, Request, RequestTarget, RuleList,
    TrustDomain,
};
pub use policy_name::PolicyName;
pub use prefilter::Prefilter;
pub use problem::{ApplyError, Problem};
pub use records::MeshNode;
pub use routing::{
    ListenerPort, RouteEntry, RouteTable, RouteTables, RoutedListener, RoutedRequest, Routing,
    changed_path, routed_host,
};
pub use services::drains::{DrainedBackend, DrainedBackends};
pub use services::dsr::DsrSettings;
pub use services::outliers::inquiries::{
    DatagramCounts, Inquiry, InquiryAnswer, InquiryClient, InquiryMessage,
};
pub use services::outliers::{
    BackendId, BackendResults, CalledService, ConnectTotals, EjectionDetails, EjectionKey, Outliers,
};
pub use services::per_request::{
    BalancedBackend, BalancedFrontend, BalancedServices, GatewayEndpoint, RouteTarget,
};
pub use services::reserved_ports::PortSettings;
pub use services::slow_start::SlowStarts;
pub use services::stale_connections::BackendEvents;
pub use services::{BackendCount, FrontendRoom, HealthCheck, ServiceSummary};
