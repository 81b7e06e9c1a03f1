//! The annotations that Landbridge reads. Names with `cilium.io` are those of Cilium (`pkg/annotation`).
//!
//! `docs/reference/annotations.md` is generated from this file. So each comment is for users, and begins with the kind of object.

/// Service: `"true"` makes it a global service. Its clients use the backends of all connected clusters.
pub const GLOBAL: [&str; 2] = ["service.cilium.io/global", "io.cilium/global-service"];
/// Service: `"false"` stops sharing this cluster's backends with other clusters. Local clients still use remote backends.
pub const SHARED: [&str; 2] = ["service.cilium.io/shared", "io.cilium/shared-service"];
/// Service: `"true"` adds the pods of other clusters to the `EndpointSlice` objects of a global service, for DNS and ingress controllers.
pub const SYNC_SLICES: &str = "service.cilium.io/global-sync-endpoint-slices";
/// Service: `local` prefers backends in the client's cluster, and `remote` prefers backends in other clusters. Default: `none`.
pub const AFFINITY: [&str; 2] = ["service.cilium.io/affinity", "io.cilium/service-affinity"];
/// Service: the load balancing algorithm, `random`, `round-robin` or `maglev`. Default: the chart's `loadBalancer.algorithm`, which is `random`.
pub const ALGORITHM: &str = "service.cilium.io/lb-algorithm";
/// Service: `enabled` turns on L7 load balancing, which selects a backend for each HTTP or gRPC request from a pod instead of each connection.
pub const PER_REQUEST: &str = "service.cilium.io/lb-l7";
/// Service: the L7 load balancing algorithm, `round_robin` (the default), `least_request` or `random`.
pub const REQUEST_ALGORITHM: &str = "service.cilium.io/lb-l7-algorithm";
/// Service: with `lb-l7`, the timeout for the response to begin, such as `2s`. Default: no limit.
pub const REQUEST_TIMEOUT: &str = "landbridge.io/request-timeout";
/// Service: with `lb-l7`, the per-attempt timeout after which an idempotent request is retried on another backend. Default: no limit.
pub const TRY_TIMEOUT: &str = "landbridge.io/try-timeout";
/// Service: with `lb-l7`, the status codes for which an idempotent request is retried on another backend, such as `502, 503`.
pub const RETRY_CODES: &str = "landbridge.io/retry-codes";
/// Service: with `lb-l7`, the maximum number of concurrent requests from one pod. Excess requests get status 503. Default: `1024`.
pub const MAX_REQUESTS: &str = "landbridge.io/max-requests";
/// Service: how external traffic is forwarded to backends on other nodes, `snat`, `dsr` or `hybrid`. Default: the chart's `loadBalancer.mode`.
pub const FORWARDING_MODE: &str = "service.cilium.io/forwarding-mode";
/// Service: the weight of each cluster, such as `a=90, b=10`.
pub const WEIGHTS: &str = "landbridge.io/weights";
/// Service: the order in which clients prefer clusters, such as `local, b, c`.
pub const ORDER: &str = "landbridge.io/order";
/// Service: the percentage of healthy backends, such as `70%`, below which some of a cluster's connections spill over to the next cluster.
pub const MIN_HEALTHY: &str = "landbridge.io/min-healthy";
/// Service: the slow start window, during which a new backend receives fewer connections, such as `30s`.
pub const SLOW_START: &str = "landbridge.io/slow-start";
/// Service: the maximum number of backends to try per TCP connection, or per request with `lb-l7`, if backends refuse or do not answer, `1` to `3`. Default: `3`.
pub const CONNECT_TRIES: &str = "landbridge.io/connect-tries";
/// Service: the number of failures after which a client ejects a backend. `0` disables ejection. Default: `5`.
pub const EJECT_AFTER: &str = "landbridge.io/eject-after";
/// Service: the duration of a backend's first ejection. The second lasts twice as long, and so on. Default: `10s`.
pub const EJECTION_TIME: &str = "landbridge.io/ejection-time";
/// Service: the maximum percentage of backends that a client ejects. Default: `50%`.
pub const MAX_EJECTED: &str = "landbridge.io/max-ejected";
/// Service: the maximum number of open TCP connections from one node to one backend. Default: `0`, no limit.
pub const MAX_CONNECTIONS: &str = "landbridge.io/max-connections";
/// Service: the percentage of refused or unanswered attempts above which `clusterctl status` reports a problem. Default: `5%`.
pub const MAX_ERRORS: &str = "landbridge.io/max-errors";
/// Service: the IPs to request from the load balancer pool, separated by commas.
pub const REQUESTED_ADDRESSES: [&str; 5] = [
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "kube-vip.io/loadbalancerIPs",
];
/// Service: services with the same key get the same load balancer IP, if their ports differ.
pub const SHARING_KEY: [&str; 2] = [
    "lbipam.cilium.io/sharing-key",
    "io.cilium/lb-ipam-sharing-key",
];
/// Service: the other namespaces whose services may share its load balancer IP, separated by commas, or `*` for all. Both services need it.
pub const SHARING_NAMESPACES: [&str; 2] = [
    "lbipam.cilium.io/sharing-cross-namespace",
    "io.cilium/lb-ipam-sharing-cross-namespace",
];
/// Service: its names in the cluster's [DNS zone](../global-dns.md), separated by commas.
pub const DNS_NAMES: &str = "landbridge.io/dns-names";
/// Service: what its DNS names point to, either IP addresses that are separated by commas, or one host name. Default: its load balancer.
pub const DNS_TARGET: &str = "landbridge.io/dns-target";
/// Service: the older form of `spec.loadBalancerSourceRanges`, separated by commas.
pub const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Gateway: in `spec.infrastructure`, the number of proxies in front of it whose `X-Forwarded-For` and `X-Forwarded-Proto` it trusts. Default: the chart's `gatewayAPI.xffNumTrustedHops`, which is `0`.
pub const TRUSTED_HOPS: &str = "landbridge.io/trusted-hops";
/// Gateway: in `spec.infrastructure`, `"true"` expects a PROXY protocol header on each TCP connection. Default: the chart's `gatewayAPI.enableProxyProtocol`.
pub const PROXY_PROTOCOL: &str = "landbridge.io/proxy-protocol";
/// Gateway: in `spec.infrastructure`, the CIDRs from which it accepts forwarded headers and the PROXY protocol, separated by commas. Default: all addresses.
pub const TRUSTED_PROXIES: &str = "landbridge.io/trusted-proxies";
/// Gateway: in `spec.infrastructure`, `"true"` writes a line for each request or connection to the proxy's log.
pub const ACCESS_LOG: &str = "landbridge.io/access-log";
/// Gateway: in `spec.infrastructure`, how long an HTTP connection may have no request, such as `10m`. Default: `1m`.
pub const IDLE_TIMEOUT: &str = "landbridge.io/idle-timeout";
/// Gateway: in `spec.infrastructure`, how long a connection with an open request or tunnel may carry no data, such as `5m`. Default: no limit.
pub const STREAM_TIMEOUT: &str = "landbridge.io/stream-timeout";

/// Namespace: `"false"` hides its services, identities and pod addresses from other clusters.
pub const GLOBAL_NAMESPACE: &str = "clustermesh.cilium.io/global";

/// Pod: the ingress bandwidth limit, in bits per second, such as `10M`.
pub const INGRESS_BANDWIDTH: &str = "kubernetes.io/ingress-bandwidth";
/// Pod: the egress bandwidth limit, in bits per second.
pub const EGRESS_BANDWIDTH: &str = "kubernetes.io/egress-bandwidth";

/// Node: the pod CIDRs that Landbridge has assigned to a node without `spec.podCIDRs`. Do not change it.
pub const POD_CIDRS: &str = "landbridge.io/pod-cidrs";
/// Node: the address at which other clusters reach its WireGuard port, or the border port of a border node, such as `203.0.113.7` or `203.0.113.7:40001`. Default: the node IPs.
pub const PUBLIC_ADDRESS: &str = "landbridge.io/public-address";

#[expect(clippy::doc_markdown, reason = "the comment is for users")]
/// CiliumBGPPeerConfig: `"true"` turns on BFD with an interval of 300 ms. The value can also be another interval, such as `100ms`.
pub const BFD: &str = "landbridge.io/bfd";
