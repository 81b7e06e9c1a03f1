# From docs/policies.md#allow-other-clusters
# In cluster b
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: cart, namespace: shop}
spec:
  podSelector:
    matchLabels: {app: cart}
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: web}
            matchExpressions:
              - {key: io.cilium.k8s.policy.cluster, operator: In, values: [a, b]}
      ports:
        - {port: 8080}
