# From docs/admin-policies.md#defaults-that-tenants-can-override
# In cluster b
apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: closed-to-a}
spec:
  tier: Baseline
  priority: 100
  subject:
    pods:
      podSelector:
        matchLabels: {app: web}
  ingress:
    - action: Deny
      from:
        - namespaces:
            matchLabels: {io.cilium.k8s.policy.cluster: a}
