# From docs/admin-policies.md#rules-that-tenants-cannot-override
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
    - name: other-pods
      action: Deny
      from:
        - namespaces: {}
