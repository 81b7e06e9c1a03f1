# From docs/install.md#on-hosts-without-kubernetes
apiVersion: v1
kind: Node
metadata: {name: node-1}
spec: {podCIDR: 10.1.1.0/24}
status: {addresses: [{type: InternalIP, address: 192.0.2.7}]}
