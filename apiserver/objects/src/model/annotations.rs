//! The annotations that Landbridge reads. Names with `cilium.io` are those of Cilium (`pkg/annotation`).
//!
//! `docs/reference/annotations.md` is generated from this file. So each comment is for users, and begins with the kind of object.

/// Service: `"true"` makes it a global service. Its clients use the backends of all connected clusters.
pub const GLOBAL: [&str; 2] = ["service.cilium.io/global", "io.cilium/global-service"];
/// Service: `"false"` keeps the backends of this cluster from other clusters. Its own clients still use theirs.
pub const SHARED: [&str; 2] = ["service.cilium.io/shared", "io.cilium/shared-service"];
/// Service: `"true"` adds the pods of other clusters to the `EndpointSlice` objects of a global service, for DNS and ingress controllers.
pub const SYNC_SLICES: &str = "service.cilium.io/global-sync-endpoint-slices";
/// Service: `local` or `remote` prefers the backends of the client's cluster, or those of the others. Default: `none`.
pub const AFFINITY: [&str; 2] = ["service.cilium.io/affinity", "io.cilium/service-affinity"];
/// Service: how a backend is selected, `random` (the default), `round-robin` or `maglev`.
pub const ALGORITHM: &str = "service.cilium.io/lb-algorithm";
/// Service: `enabled` selects a backend for each HTTP or gRPC request of a pod, instead of each connection.
pub const PER_REQUEST: &str = "service.cilium.io/lb-l7";
/// Service: how the backend of a request is selected, `round_robin` (the default), `least_request` or `random`.
pub const REQUEST_ALGORITHM: &str = "service.cilium.io/lb-l7-algorithm";
/// Service: with `lb-l7`, the longest time until a response begins, such as `2s`. Default: no limit.
pub const REQUEST_TIMEOUT: &str = "landbridge.io/request-timeout";
/// Service: with `lb-l7`, the time after which an idempotent request goes to another backend. Default: no limit.
pub const TRY_TIMEOUT: &str = "landbridge.io/try-timeout";
/// Service: with `lb-l7`, the statuses after which an idempotent request goes to another backend, such as `502, 503`.
pub const RETRY_CODES: &str = "landbridge.io/retry-codes";
/// Service: with `lb-l7`, the limit for the open requests of one pod. Further ones get the status 503. Default: `1024`.
pub const MAX_REQUESTS: &str = "landbridge.io/max-requests";
/// Service: how clients outside reach backends on other nodes, `snat`, `dsr` or `hybrid`. Default: `loadBalancer.mode` of the chart.
pub const FORWARDING_MODE: &str = "service.cilium.io/forwarding-mode";
/// Service: the weight of each cluster, such as `a=90, b=10`.
pub const WEIGHTS: &str = "landbridge.io/weights";
/// Service: the order in which clients prefer clusters, such as `local, b, c`.
pub const ORDER: &str = "landbridge.io/order";
/// Service: if fewer backends of a cluster are healthy, such as `70%`, the next cluster gets a part of its connections.
pub const MIN_HEALTHY: &str = "landbridge.io/min-healthy";
/// Service: how long a new backend gets fewer connections, such as `30s`.
pub const SLOW_START: &str = "landbridge.io/slow-start";
/// Service: how many backends a TCP connection, or a request with `lb-l7`, tries if they refuse it or do not answer, `1` to `3`. Default: `3`.
pub const CONNECT_TRIES: &str = "landbridge.io/connect-tries";
/// Service: after how many failures a backend is ejected for a client. `0` ejects none. Default: `5`.
pub const EJECT_AFTER: &str = "landbridge.io/eject-after";
/// Service: how long the first ejection of a backend takes. The second takes twice as long, and so on. Default: `10s`.
pub const EJECTION_TIME: &str = "landbridge.io/ejection-time";
/// Service: the largest share of its backends that is ejected for a client. Default: `50%`.
pub const MAX_EJECTED: &str = "landbridge.io/max-ejected";
/// Service: the limit of open TCP connections from one node to one backend. Default: `0`, no limit.
pub const MAX_CONNECTIONS: &str = "landbridge.io/max-connections";
/// Service: `clusterctl status` shows a problem if a larger share of tries is refused or unanswered. Default: `5%`.
pub const MAX_ERRORS: &str = "landbridge.io/max-errors";
/// Service: the addresses that it wants from the load balancer pool, separated by commas.
pub const REQUESTED_ADDRESSES: [&str; 5] = [
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "kube-vip.io/loadbalancerIPs",
];
/// Service: the older form of `spec.loadBalancerSourceRanges`, separated by commas.
pub const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Namespace: `"false"` hides its services, identities and pod addresses from other clusters.
pub const GLOBAL_NAMESPACE: &str = "clustermesh.cilium.io/global";

/// Pod: the highest rate of traffic to it, in bits per second, such as `10M`.
pub const INGRESS_BANDWIDTH: &str = "kubernetes.io/ingress-bandwidth";
/// Pod: the highest rate of traffic from it, in bits per second.
pub const EGRESS_BANDWIDTH: &str = "kubernetes.io/egress-bandwidth";

/// Node: the pod CIDRs that Landbridge has assigned to a node without `spec.podCIDRs`. Do not change it.
pub const POD_CIDRS: &str = "landbridge.io/pod-cidrs";
/// Node: where other clusters reach its WireGuard, such as `203.0.113.7` or `203.0.113.7:40001`. Default: its own addresses.
pub const PUBLIC_ADDRESS: &str = "landbridge.io/public-address";
