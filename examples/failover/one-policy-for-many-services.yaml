# From docs/failover.md#one-policy-for-many-services
apiVersion: landbridge.io/v1alpha1
kind: GlobalServicePolicy
metadata:
  name: default
  namespace: shop
spec:
  selector: {}                       # all services of the namespace
  # selector: {matchLabels: {tier: backend}}
  # services: [cart, web]
  order: [local, b, c]
  minHealthy: 70%
  slowStart: 30s
  maxConnections: 500
