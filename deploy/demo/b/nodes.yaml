# The nodes of cluster b. A node assigns addresses from its podCIDRs to its pods. The podCIDRs of all nodes in
# a cluster must be distinct. The first address of each podCIDR is the gateway of the pods, the second one
# answers health probes.
---
apiVersion: v1
kind: Node
metadata:
  name: b1
  labels:
    topology.kubernetes.io/zone: zone-b
spec:
  podCIDRs: ["10.2.1.0/24", "fd10:2:1::/64"]
status:
  addresses:
    # The addresses for traffic from the other nodes of both clusters. Tunnels use the first IPv4 address.
    - type: InternalIP
      address: 172.30.2.1
    - type: InternalIP
      address: fd30:2::1
---
apiVersion: v1
kind: Node
metadata:
  name: b2
  labels:
    topology.kubernetes.io/zone: zone-b
spec:
  podCIDRs: ["10.2.2.0/24", "fd10:2:2::/64"]
status:
  addresses:
    - type: InternalIP
      address: 172.30.2.2
    - type: InternalIP
      address: fd30:2::2
