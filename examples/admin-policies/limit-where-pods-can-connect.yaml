# From docs/admin-policies.md#limit-where-pods-can-connect
# In cluster b
apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: db}
spec:
  tier: Admin
  priority: 20
  subject:
    pods:
      podSelector:
        matchLabels: {app: db}
  egress:
    - name: dns
      action: Accept
      to:
        - namespaces:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
      protocols:
        - udp: {destinationPort: {number: 53}}
        - tcp: {destinationPort: {number: 53}}
    - name: everything-else
      action: Deny
      to:
        - networks: [0.0.0.0/0, "::/0"]
