# The nodes of cluster a. A node assigns addresses from its podCIDRs to its pods. The podCIDRs of all nodes in
# a cluster must be distinct. The first address of each podCIDR is the gateway of the pods, the second one
# answers health probes.
---
apiVersion: v1
kind: Node
metadata:
  name: a1
  labels:
    topology.kubernetes.io/zone: zone-a
spec:
  podCIDRs: ["10.1.1.0/24", "fd10:1:1::/64"]
status:
  addresses:
    # The addresses for traffic from the other nodes of both clusters. Tunnels use the first IPv4 address.
    - type: InternalIP
      address: 172.30.1.1
    - type: InternalIP
      address: fd30:1::1
---
apiVersion: v1
kind: Node
metadata:
  name: a2
  labels:
    topology.kubernetes.io/zone: zone-a
spec:
  podCIDRs: ["10.1.2.0/24", "fd10:1:2::/64"]
status:
  addresses:
    - type: InternalIP
      address: 172.30.1.2
    - type: InternalIP
      address: fd30:1::2
---
apiVersion: v1
kind: Node
metadata:
  name: a3
  labels:
    topology.kubernetes.io/zone: zone-a
spec:
  podCIDRs: ["10.1.3.0/24", "fd10:1:3::/64"]
status:
  addresses:
    - type: InternalIP
      address: 172.30.1.3
    - type: InternalIP
      address: fd30:1::3
