# From docs/host-policies.md#host-firewall
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: nodes}
spec:
  nodeSelector: {}
  ingress:
    - fromCIDR: [192.0.2.0/24]
      toPorts:
        - ports: [{port: "22", protocol: TCP}]
    - fromEndpoints:
        - matchLabels: {app: prometheus}
      toPorts:
        - ports: [{port: "9100", protocol: TCP}, {port: "9962", protocol: TCP}]
    - fromNodes: [{}]
    # Pods call the Kubernetes API. Add the addresses of kubectl, and of a load balancer before the API.
    - fromEntities: [cluster]
      toPorts:
        - ports: [{port: "6443", protocol: TCP}]
