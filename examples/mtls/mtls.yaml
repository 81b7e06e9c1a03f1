# From docs/mtls.md#mtls-between-workloads
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata:
  name: cart-mtls
  namespace: shop
spec:
  endpointSelector:
    matchLabels: {app: cart}
  ingress:
    - fromEndpoints:
        - matchLabels: {app: web}
          matchExpressions:
            - {key: io.cilium.k8s.policy.cluster, operator: Exists}   # in all clusters
      authentication:
        mode: required
      toPorts:
        - ports:
            - {port: "8080", protocol: TCP}
