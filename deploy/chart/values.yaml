# Settings of Landbridge on a Kubernetes cluster. Names are those of Cilium's chart where they mean the same.
# Its other common values are accepted, and named as having no effect: see without-effect.txt.

cluster:
  # Name of this cluster, unique among connected clusters. You cannot change it later.
  name: ""
  # ID of this cluster, unique among connected clusters: 1 to 255. You cannot change it later.
  id: 0

clustermesh:
  # 255 or 511, the same in every connected cluster. You cannot change it later.
  maxConnectedClusters: 255
  mcsapi:
    # Export services with a `ServiceExport`, and import those of connected clusters: docs/multi-cluster-services.md. The apiserver
    # may then write Services and EndpointSlices
    enabled: false
  # Write EndpointSlices with the pods of other clusters, for services with `service.cilium.io/global-sync-endpoint-slices`
  enableEndpointSliceSynchronization: false
  apiserver:
    service:
      # `NodePort` or `LoadBalancer` lets other clusters reach the store at these addresses, which stay the same if
      # the apiserver moves to another node. With `ClusterIP` they follow the addresses of its nodes, while one of these stays.
      type: ClusterIP
      # The node port of the store; 0 for any
      nodePort: 0
      # Of the Service, for example to ask a cloud for an internal load balancer
      annotations: {}
    # Where other clusters reach the store through NAT, such as `https://203.0.113.7:2479`. It replaces the addresses above
    publicURLs: []
    kvstoremesh:
      # `false`: each agent reads the stores of connected clusters itself, also while the apiservers are down
      enabled: true

etcd:
  # Keep the records in your own etcd instead of the embedded store. You cannot change it later
  enabled: false
  # Its members, as `https://<host>:<port>`. The nodes have to reach them without Landbridge
  endpoints: []
  # A Secret in this namespace with `etcd-client-ca.crt`, `etcd-client.crt` and `etcd-client.key`
  secretName: landbridge-etcd-secrets
  # Only `true` is supported
  ssl: true

ipam:
  # `kubernetes`: nodes use their range in `spec.podCIDRs`, if they have one. `cluster-pool`: never. You cannot change it later
  mode: kubernetes
  operator:
    # IPv4 ranges for pods. Nodes without a range get a part of the first one.
    clusterPoolIPv4PodCIDRList: []
    # The same for IPv6. A cluster needs one of the two lists, or both.
    clusterPoolIPv6PodCIDRList: []

image:
  # `cargo xtask images` writes an archive with this name. With a registry, push the image there.
  repository: localhost/landbridge
  # Default: the version of the chart
  tag: ""
  # Such as `sha256:…`. It decides instead of the tag
  digest: ""
  # With false, the digest is left out, as for a mirror that has changed it
  useDigest: true
  # As in a pod
  pullPolicy: IfNotPresent
# Secrets for the registry, such as `[{name: registry}]`
imagePullSecrets: []

# Address or name of the Kubernetes API server. Without kube-proxy, its service address works only after Landbridge has started. With
# `hostIP`, each apiserver of Landbridge runs on a node of the control plane, and uses the API server there. `auto` finds the
# address of an API server, except with `helm template`.
k8sServiceHost: ""
# Its port
k8sServicePort: 6443

# With false, kube-proxy may run, too. Landbridge still serves all services. `strict` and `probe` mean true
kubeProxyReplacement: true
migration:
  # Run beside the former CNI, and take over the nodes that `clusterctl migrate` moves: docs/migration.md
  enabled: false
# `tunnel` sends packets to other nodes through tunnels. `native` needs a network that routes pod addresses.
routingMode: tunnel
# `vxlan` or `geneve`, the same in all connected clusters. While it changes, old and new nodes do not reach each other
tunnelProtocol: vxlan
# Likewise their UDP port. 0 means 8472, or 6081 for Geneve
tunnelPort: 0
# Has to be false: Landbridge adds no routes for `native`
autoDirectNodeRoutes: false
# Network interfaces to other nodes and to the outside, the same on all nodes, such as `eth0,eth1` or `eth+`. `!wg0` excludes one. Default: all that have a route
devices: ""
# Largest packet that the network between all nodes forwards, in bytes. Default: the smallest MTU of `devices`
MTU: 0
# New connections avoid nodes with a longer round trip, while services have other backends
maxRoundTrip: 400ms
externalIPs:
  # Whether services get the addresses in their `externalIPs`. Anyone who may create a service can then take the traffic to
  # a host outside of the mesh
  enabled: false
  # Ranges that these addresses have to be in. Empty allows all
  cidrs: []
loadBalancer:
  # Addresses for services of type `LoadBalancer`, such as `192.0.2.10-192.0.2.20` and `192.0.2.0/28`, in a network of the
  # nodes, which announce them by ARP and NDP. Without any, another load balancer assigns them, such as MetalLB.
  pool: []
  # Whether services without a `loadBalancerClass` get them. If not, only services with `landbridge.io/l2-announcer` do.
  isDefault: true
  # `native` forwards clients of node ports and load balancers in XDP, and reports uplinks without it. `best-effort` accepts those
  acceleration: disabled
  # How such clients reach backends on other nodes: `snat`, `dsr` (direct server return), or `hybrid` (`dsr` for TCP only)
  mode: snat
  # Connected clusters that take part in direct server return. They have to name this one, too
  dsrClusters: []
bandwidthManager:
  # Pace new pods with `kubernetes.io/egress-bandwidth`. The uplinks get the queueing discipline fq
  enabled: false
socketLB:
  # Select backends for pods in packets, and not when they connect. Service meshes with sidecars, such as Istio, need it
  hostNamespaceOnly: false
nodePort:
  # Serve node ports at 127.0.0.1 and ::1, too, for programs on the node
  localhost: false
  # The first and the last node port, as `--service-node-port-range` of kube-apiserver
  range: 30000-32767
# Masquerade pod traffic that leaves all connected clusters
enableIPv4Masquerade: true
# Report traffic that policies deny, but forward it
policyAuditMode: false
hostFirewall:
  # The same only for the policies of nodes (`nodeSelector`)
  auditMode: false
encryption:
  # Encrypt the traffic of pods between the nodes of this cluster. Between clusters, `clusterctl connect` decides
  enabled: false
  # Only wireguard
  type: wireguard
  # Each node replaces its key after this time; 0s for never
  keyLifetime: 30d
  # Requests and limits of the container that runs WireGuard on nodes whose kernel has none
  userSpaceResources: {requests: {cpu: 10m, memory: 8Mi}}
proxy:
  # Run the proxy for DNS, HTTP, TLS and Kafka, and WireGuard in user space, in pods of its own. Otherwise each agent starts them when
  # needed, and they end with the agent's pod
  enabled: true
  # How long an old proxy keeps its open connections after an upgrade, up to 604800 (a week). `helm --wait` and `kubectl rollout status`
  # wait for it, so raise their timeout with this value
  drainTimeoutSeconds: 180
  # Requests and limits of each proxy
  resources: {requests: {cpu: 10m, memory: 16Mi}}
gatewayAPI:
  # Serve Gateways and routes. Install the CRDs of Gateway API 1.6 first. The apiserver may then read the Secrets of all namespaces
  enabled: false
dnsProxy:
  # The answer to a query that no policy allows: nameError (NXDOMAIN) or refused. With refused, musl and c-ares give up early
  dnsRejectResponseCode: nameError
# Labels of pods that define their identity, as with `--identity-labels`
labels: ""
bpf:
  # Largest sizes of maps by their names, such as `{policy: 524288}`. See `--map-size` of the agent
  mapSizes: {}
  # That of `services` and of `backends`; 0 for the default
  lbMapMax: 0
  # That of `connections`
  ctTcpMax: 0
  # That of `masquerade`
  natMax: 0
hubble:
  # Keep recent flows on each node, for `clusterctl observe`, `top` and `ui`, and the metrics `hubble_*`. `why`, `bpf` and drills work
  # without it. Cilium's own Hubble Relay works, too: it connects to the service `hubble-peer`.
  enabled: true
  redact:
    http:
      # Leave the queries of URLs out of flows
      urlQuery: true
      headers:
        # Show the values of these headers in flows, such as `[User-Agent, traceparent]`
        allow: []
  relay:
    # Serve the flows of all nodes to `hubble` and other clients: TCP port 4245 of the apiservers, and the service `hubble-relay`.
    # Clients need certificates. Connected clusters use the port as well, if they may read flows.
    enabled: false
  ui:
    # Run the map beside each apiserver, with the role that only reads. Open it with `kubectl port-forward`: see docs/map.md
    enabled: false

# How to use the metrics: docs/monitoring.md
prometheus:
  serviceMonitor:
    # Let the Prometheus Operator collect the metrics of agents and apiservers
    enabled: false
    # Time between two scrapes
    interval: 30s
    # Labels by which your Prometheus selects it, such as `release: kube-prometheus-stack`
    labels: {}
  prometheusRule:
    # Create alerts for the Prometheus Operator
    enabled: false
    # Labels by which your Prometheus selects them
    labels: {}
dashboards:
  # Create a ConfigMap with dashboards, for the sidecar of Grafana
  enabled: false
  # Label by which the sidecar selects it
  label: grafana_dashboard
  # Its value
  labelValue: "1"
  # Of the ConfigMap, for example to select a folder in Grafana
  annotations: {}

cni:
  # `generic-veth` or `aws-cni`: run behind a CNI that keeps the addresses and routes of pods, and beside kube-proxy
  chainingMode: none
  # Where the container runtime of the nodes looks for CNI plugins
  binPath: /opt/cni/bin
  # Where it looks for their configuration
  confPath: /etc/cni/net.d
cgroup:
  # Where cgroup v2 is mounted on the nodes
  hostRoot: /sys/fs/cgroup

# Of the agent, which runs on every node
resources: {requests: {cpu: 50m, memory: 150Mi}}
agent:
  # Replaces `resources` if it is set
  resources: {}
# Further variables of the agent, such as `[{name: LANDBRIDGE_AGENT_MASQUERADE_PORTS, value: 20000-29999}]`
extraEnv: []
# Of the pods of the agent
podAnnotations: {}
# The same
podLabels: {}
# Labels of the nodes that get an agent
nodeSelector: {}
# A further condition for these nodes, as in a pod
affinity: {}
# Nodes with other taints get no agent, and their pods no network. `clusterctl status` reports them as problems
tolerations: [{operator: Exists}]
# Of the agent
priorityClassName: system-node-critical
# How many agents an upgrade replaces at the same time, at least one
maxUnavailable: 10%

# The apiserver, which runs the store of this cluster
apiserver:
  # 1, 3 or 5, each on another node, and in different zones if possible. With 0, there are three if the cluster has as many nodes
  replicas: 0
  # Labels of the nodes that may run it
  nodeSelector: {}
  # Besides those for control planes, and for nodes without a network
  tolerations: []
  # Further variables
  extraEnv: []
  # Of each replica
  resources: {requests: {cpu: 100m, memory: 200Mi}}

sharedCRDs:
  # Add the CRDs of Cilium's policies and of the MCS API, unless the cluster has them. `helm template` cannot see whether it has
  enabled: true

# Removes everything from the nodes, before the chart is uninstalled
cleanup: false
