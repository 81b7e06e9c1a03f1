# From docs/request-policies.md#l7-policies-for-http-grpc-tls-and-kafka
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: payments, namespace: shop}
spec:
  endpointSelector:
    matchLabels: {app: payments}
  ingress:
    - fromEndpoints:
        - matchLabels: {app: billing}
          matchExpressions:
            - {key: io.cilium.k8s.policy.cluster, operator: Exists}
      toPorts:
        - ports: [{port: "8080", protocol: TCP}]
          rules:
            http:
              - {method: POST, path: /charge}
