# From docs/admin-policies.md#pods-of-other-clusters
# In cluster b
apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: cart}
spec:
  tier: Admin
  priority: 10
  subject:
    pods:
      namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: shop}
      podSelector:
        matchLabels: {app: cart}
  ingress:
    - name: web
      action: Pass
      from:
        - pods:
            podSelector:
              matchLabels: {app: web}
              matchExpressions:
                - {key: io.cilium.k8s.policy.cluster, operator: In, values: [a, b]}
    - name: other-pods
      action: Deny
      from:
        - namespaces: {}
