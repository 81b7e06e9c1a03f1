# Default values for Landbridge. Values have the same names as their equivalents in Cilium's chart.
# Other common Cilium values are accepted and reported as having no effect; see without-effect.txt
# and fixed-values.txt.

cluster:
  # Name of this cluster, unique among connected clusters. Defaults to a name such as
  # `cluster-3fa85f64`, which is derived from the UID of the namespace kube-system
  name: ""
  # To rename a cluster that has no peers, set this to its old name for one upgrade.
  # `clusterctl upgrade` does not need it
  previousName: ""
  # ID of this cluster: 1 to 255. Only Cilium peers need it to differ from theirs. Defaults to a hash
  # of the name. You cannot change it later.
  id: 0

clustermesh:
  # 255 or 511, the same in every connected cluster. You cannot change it later.
  maxConnectedClusters: 255
  # CIDRs from which this cluster takes the aliases for peers whose addresses overlap with others.
  # Nothing that its pods or nodes need to reach may use them. Defaults to the ranges in
  # docs/any-network.md
  aliasCIDRs: []
  mcsapi:
    # Export services with a `ServiceExport` and import services from connected clusters; see
    # docs/multi-cluster-services.md. Grants the apiserver write access to Services and
    # EndpointSlices
    enabled: false
  # Create EndpointSlices for remote pods of services annotated with
  # `service.cilium.io/global-sync-endpoint-slices`
  enableEndpointSliceSynchronization: false
  # Which pods, identities and services of other clusters the cluster copies and each node reads:
  # `all`, only those that policies, services and traffic need (`needed`), or `auto`, which means
  # `needed` in a large mesh. See docs/scale.md
  podRecords: auto
  apiserver:
    service:
      # Type of the Service that exposes the store. `NodePort` and `LoadBalancer` give other
      # clusters addresses that remain stable when the apiserver moves to another node. With
      # `ClusterIP`, they track the apiserver's node IPs, which works as long as one of those nodes
      # remains.
      type: ClusterIP
      # Node port of the store; 0 assigns a port automatically
      nodePort: 0
      # Service annotations, for example to request an internal cloud load balancer
      annotations: {}
      # Service labels, for example to select a pool of load balancer addresses
      labels: {}
      # Class of the load balancer. Only for the type `LoadBalancer`, like the next two values
      loadBalancerClass: ""
      # Address to request for the load balancer
      loadBalancerIP: ""
      # CIDRs from which the load balancer accepts connections. An empty list allows all sources
      loadBalancerSourceRanges: []
    # URLs at which other clusters reach the store through NAT, such as `https://203.0.113.7:2479`.
    # Overrides the addresses above
    publicURLs: []
    kvstoremesh:
      # If `false`, each agent watches the stores of connected clusters directly, even while the
      # local apiservers are down
      enabled: true

etcd:
  # Use an external etcd instead of the embedded store. You cannot change this later
  enabled: false
  # etcd endpoints, as `https://<host>:<port>`. They must be reachable from the nodes without
  # Landbridge
  endpoints: []
  # A Secret in this namespace with `etcd-client-ca.crt`, `etcd-client.crt` and `etcd-client.key`
  secretName: landbridge-etcd-secrets
  # Only `true` is supported
  ssl: true

ipam:
  # IPAM mode. `kubernetes` uses a node's `spec.podCIDRs` if set; `cluster-pool` ignores that field.
  # You cannot change this later
  mode: kubernetes
  operator:
    # IPv4 pod CIDRs. Nodes without a pod CIDR are allocated a subnet of the first entry.
    clusterPoolIPv4PodCIDRList: []
    # IPv6 pod CIDRs. If both lists are empty, the chart reads the flag `--cluster-cidr` of
    # kube-controller-manager. `helm template` cannot read that flag.
    clusterPoolIPv6PodCIDRList: []
ipv4:
  # Whether pods get IPv4 addresses. By default, they do if there is an IPv4 pod CIDR
  enabled: null
ipv6:
  # Whether pods get IPv6 addresses. By default, they do if there is an IPv6 pod CIDR
  enabled: null

image:
  # Image repository. The image archive of a release has this name. If you use your own registry,
  # push the image there.
  repository: localhost/landbridge
  # Image tag. Defaults to the chart version
  tag: ""
  # Image digest, such as `sha256:…`. Takes precedence over the tag
  digest: ""
  # Set to false to omit the digest, for example if a mirror has changed it
  useDigest: true
  # Image pull policy
  pullPolicy: IfNotPresent
# Image pull secrets, such as `[{name: registry}]`
imagePullSecrets: []

# IP address or host name of the Kubernetes API server. Without kube-proxy, its service IP only
# works once Landbridge is running. With `hostIP`, each Landbridge apiserver runs on a control plane
# node and uses the local API server. `auto` discovers an API server address, but does not work with
# `helm template`.
k8sServiceHost: ""
# Port of the Kubernetes API server
k8sServicePort: 6443

# Set to false to run alongside kube-proxy. Landbridge still handles all services. `strict` and
# `probe` are treated as true
kubeProxyReplacement: true
migration:
  # Run alongside the previous CNI, and take over nodes as `clusterctl migrate` moves them; see
  # docs/migration.md
  enabled: false
# `tunnel` encapsulates traffic between nodes. `native` requires a network that routes pod IPs.
routingMode: tunnel
# `vxlan` or `geneve`. Must match in all connected clusters. During a change, updated nodes and old
# nodes cannot reach each other
tunnelProtocol: vxlan
# UDP port for tunnels, with the same constraints as `tunnelProtocol`. 0 selects 8472, or 6081 for
# Geneve
tunnelPort: 0
# In `native` mode, add a route to the pods of each node in the same layer 2 network. Your routers
# still need routes to the pods of other nodes
autoDirectNodeRoutes: false
# Interfaces that connect to other nodes and external networks, such as `eth0,eth1` or `eth+`.
# Applies to all nodes. `!wg0` excludes an interface. Defaults to all interfaces with a route
devices: ""
# MTU of the network between nodes, in bytes. Defaults to the smallest MTU of `devices`
MTU: 0
# Round-trip time above which new connections avoid a node, as long as the service has other
# backends
maxRoundTrip: 400ms
externalIPs:
  # Honour the `externalIPs` of services. Anyone who can create a service can then intercept traffic
  # to hosts outside the mesh
  enabled: false
  # CIDRs allowed for external IPs. An empty list allows all addresses
  cidrs: []
loadBalancer:
  # IP pool for `LoadBalancer` services, such as `192.0.2.10-192.0.2.20` or `192.0.2.0/28`. Without
  # BGP, the addresses must be in a node subnet, where nodes announce them with ARP and NDP. Leave
  # empty to use only `CiliumLoadBalancerIPPool` objects, or another implementation such as MetalLB.
  pool: []
  # Assign pool addresses to services without a `loadBalancerClass`. If false, only services of
  # class `landbridge.io/l2-announcer` or `landbridge.io/bgp` get an address.
  isDefault: true
  # Load balancing algorithm of the services without the annotation
  # `service.cilium.io/lb-algorithm`: `random`, `round-robin` or `maglev`
  algorithm: random
  # XDP acceleration for NodePort and LoadBalancer traffic. `native` reports uplinks without XDP
  # support as a problem; `best-effort` tolerates them
  acceleration: disabled
  # How external traffic is forwarded to backends on other nodes: `snat`, `dsr` (direct server
  # return), or `hybrid` (`dsr` for TCP only)
  mode: snat
  # Connected clusters that take part in direct server return. They must also list this cluster
  dsrClusters: []
bgp:
  # Routers to which nodes announce the load balancer addresses, such as
  # `{address: 192.0.2.1, asn: 65000}`. The address `gateway` or `gateway6` stands for each node's
  # default gateway
  peers: []
  # AS number of the nodes. If it equals a router's number, the session uses iBGP
  localASN: 0
  # Labels that a node needs to connect to the routers
  nodeSelector: {}
  # Also announce the pod CIDRs of each node
  podCIDRs: false
  # Communities for all routes, such as `65000:100` or `no-export`
  communities: []
  # Secret in `bgpControlPlane.secretsNamespace.name` whose key `password` has the TCP MD5 password
  passwordSecret: ""
  # Time after which a router removes the routes of a silent node
  holdTimeSeconds: 9
  # Time for which a router keeps the routes of a node whose agent restarts
  restartTimeSeconds: 120
  bfd:
    # Run BFD, with which a router notices a dead node after three intervals
    enabled: false
    # Interval of BFD packets
    intervalMilliseconds: 300
bgpControlPlane:
  # Read Cilium's BGP objects. The apiserver may then read all Secrets in the namespace below
  enabled: false
  secretsNamespace:
    # Namespace of the Secrets that have BGP passwords
    name: kube-system
globalDNS:
  # Zone for which the apiservers answer, such as `mesh.example.com`. Empty turns the DNS server off
  zone: ""
  # Name servers of the zone, as in its delegation, such as `{name: ns-a.example.com}`. A name inside
  # the zone also needs `addresses`
  nameServers: []
  # Who may serve which names, such as `{name: "*.shop.mesh.example.com", namespace: shop, clusters: [a, b]}`.
  # Use the same list in all clusters
  owners: []
  # Time for which resolvers may cache an answer
  ttlSeconds: 5
  service:
    # Annotations of the Service `landbridge-dns`, for example to request its address
    annotations: {}
bandwidthManager:
  # Pace traffic from new pods annotated with `kubernetes.io/egress-bandwidth`. Installs the fq
  # qdisc on the uplinks
  enabled: false
socketLB:
  # Balance pod traffic at the packet level instead of the socket level. Required for sidecar
  # service meshes such as Istio
  hostNamespaceOnly: false
nodePort:
  # Also serve node ports on 127.0.0.1 and ::1, for processes on the node
  localhost: false
  # First and last node port. Must match `--service-node-port-range` of kube-apiserver
  range: 30000-32767
# Masquerade pod traffic that leaves all connected clusters
enableIPv4Masquerade: true
# The same for IPv6. Defaults to `enableIPv4Masquerade`, and must equal it in a dual-stack cluster
enableIPv6Masquerade: null
# Report traffic that policies deny, but forward it
policyAuditMode: false
hostFirewall:
  # Like `policyAuditMode`, but only for the host firewall (policies with a `nodeSelector`)
  auditMode: false
encryption:
  # Encrypt pod traffic between the nodes of this cluster. Encryption between clusters is configured
  # with `clusterctl connect`
  enabled: false
  # Encryption type. Only `wireguard` is supported
  type: wireguard
  # Rotation interval for each node's key; 0s disables rotation
  keyLifetime: 30d
  # Keep a session with every node, also in a mesh of more than 256 nodes. Needed only if a firewall
  # without NAT blocks WireGuard handshakes from other clusters
  keepAllSessions: false
  # Resource requests and limits for the container that encrypts on nodes without kernel support,
  # and that forwards the traffic through border nodes. Request more CPU for busy border nodes
  userSpaceResources: {requests: {cpu: 50m, memory: 8Mi}}
proxy:
  # Run the proxy (DNS, HTTP, TLS and Kafka), user-space WireGuard and the forwarder for border nodes
  # in a separate DaemonSet. If false, each agent starts them on demand, and they stop with the agent pod
  enabled: true
  # Time for an old proxy to drain its connections after an upgrade, up to 604800 (a week).
  # `helm --wait` and `kubectl rollout status` wait for the drain, so increase their timeouts
  # accordingly
  drainTimeoutSeconds: 180
  # Resource requests and limits for the proxy
  resources: {requests: {cpu: 10m, memory: 16Mi}}
gatewayAPI:
  # Serve Gateways and routes. Install the Gateway API 1.6 CRDs first. Grants the apiserver read
  # access to Secrets in all namespaces
  enabled: false
  # Number of proxies in front of the Gateways whose `X-Forwarded-For` and `X-Forwarded-Proto` are trusted
  xffNumTrustedHops: 0
  # Expect a PROXY protocol header on each TCP connection to a Gateway
  enableProxyProtocol: false
dnsProxy:
  # Response code for DNS queries denied by policy: nameError (NXDOMAIN) or refused. With refused,
  # musl and c-ares skip the remaining search domains
  dnsRejectResponseCode: nameError
# Identity-relevant pod labels; see `--identity-labels`
labels: ""
bpf:
  autoMount:
    # Mount the BPF filesystem on nodes that lack it, with a privileged init container. systemd and
    # Talos mount it themselves, but the nodes of kind do not
    enabled: false
  # Let external clients reach all services at their cluster IPs, which BGP can then announce
  lbExternalClusterIP: false
  # Maximum BPF map sizes by map name, such as `{policy: 524288}`. See the agent's `--map-size`
  mapSizes: {}
  # Maximum size of the `services` and `backends` maps; 0 uses the default
  lbMapMax: 0
  # Maximum size of the `connections` map
  ctTcpMax: 0
  # Maximum size of the `masquerade` map
  natMax: 0
hubble:
  # Record recent flows on each node, for `clusterctl observe`, `top`, `ui` and the `hubble_*`
  # metrics. Not required for `why`, `bpf` or drills. Cilium's Hubble Relay is also supported,
  # through the `hubble-peer` Service.
  enabled: true
  redact:
    http:
      # Redact URL query strings in flows
      urlQuery: true
      headers:
        # Show the values of these headers in flows, such as `[User-Agent, traceparent]`
        allow: []
  relay:
    # Serve flows from all nodes to `hubble` and other clients, on apiserver TCP port 4245 and
    # through the `hubble-relay` Service. Client certificates are required. Connected clusters that
    # are allowed to read flows also use this port.
    enabled: false
  ui:
    # Run the map UI as a read-only sidecar of each apiserver. Access it with
    # `kubectl port-forward`; see docs/map.md
    enabled: false

# Prometheus integration; see docs/monitoring.md
prometheus:
  serviceMonitor:
    # Configure the Prometheus Operator to scrape agents and apiservers
    enabled: false
    # Scrape interval
    interval: 30s
    # Labels that match your Prometheus's monitor selector, such as `release: kube-prometheus-stack`
    labels: {}
  prometheusRule:
    # Create alerts for the Prometheus Operator
    enabled: false
    # Labels that match your Prometheus's rule selector
    labels: {}
dashboards:
  # Create a ConfigMap with dashboards for the Grafana sidecar
  enabled: false
  # Label that the sidecar uses to discover the ConfigMap
  label: grafana_dashboard
  # Value of the discovery label
  labelValue: "1"
  # ConfigMap annotations, for example to select a Grafana folder
  annotations: {}

cni:
  # CNI chaining mode: `generic-veth` or `aws-cni`. The primary CNI manages pod IPs and routes, and
  # kube-proxy keeps running
  chainingMode: none
  # Host directory for CNI plugin binaries
  binPath: /opt/cni/bin
  # Host directory for CNI configuration files
  confPath: /etc/cni/net.d
cgroup:
  # Where cgroup v2 is mounted on the nodes. On nodes that also have cgroup v1, the agent uses the
  # subdirectory `unified`
  hostRoot: /sys/fs/cgroup

# Resource requests and limits for the agent, which runs on every node
resources: {requests: {cpu: 50m, memory: 150Mi}}
agent:
  # Overrides the top-level `resources` if set
  resources: {}
# Additional environment variables for the agent, such as
# `[{name: LANDBRIDGE_AGENT_MASQUERADE_PORTS, value: 20000-29999}]`
extraEnv: []
# Annotations for agent pods
podAnnotations: {}
# Labels for agent pods
podLabels: {}
# Node selector for agent pods
nodeSelector: {}
# Affinity for agent pods
affinity: {}
# Tolerations for agent pods. Nodes with other taints run no agent, so their pods have no network.
# `clusterctl status` reports such nodes as problems
tolerations: [{operator: Exists}]
# Priority class for agent pods
priorityClassName: system-node-critical
# Number of agents replaced at a time during a rolling update; at least 1
maxUnavailable: 10%

# The apiserver, which runs the store of this cluster
apiserver:
  # Number of replicas: 1, 3 or 5. They run on separate nodes, in different zones if possible. 0
  # selects three replicas if the cluster has at least three nodes
  replicas: 0
  # Node selector for apiserver pods
  nodeSelector: {}
  # Additional tolerations. Control plane nodes and nodes without a network are always tolerated
  tolerations: []
  # Additional environment variables for the apiserver
  extraEnv: []
  # Resource requests and limits for each replica
  resources: {requests: {cpu: 100m, memory: 200Mi}}

sharedCRDs:
  # Install the Cilium policy and MCS API CRDs unless they already exist. `helm template` cannot
  # detect existing CRDs
  enabled: true

# Remove all Landbridge state from the nodes. Enable this before uninstalling the chart
cleanup: false
