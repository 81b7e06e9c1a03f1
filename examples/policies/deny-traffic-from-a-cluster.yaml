# From docs/policies.md#deny-traffic-from-a-cluster
# In cluster b
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: not-from-a}
spec:
  endpointSelector: {}
  enableDefaultDeny: {ingress: false}
  ingressDeny:
    - fromEndpoints:
        - matchLabels: {io.cilium.k8s.policy.cluster: a}
