# From docs/dns-policies.md#dns-policies
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: github, namespace: shop}
spec:
  endpointSelector:
    matchLabels: {app: web}
  egress:
    # Which names the pods may ask for. The node sees the answers only with this rule.
    - toEndpoints:
        - matchLabels: {io.kubernetes.pod.namespace: kube-system, k8s-app: kube-dns}
      toPorts:
        - ports: [{port: "53", protocol: ANY}]
          rules:
            dns:
              - matchPattern: "**.cluster.local"
              - matchName: api.github.com
    # Which of the addresses they may connect to.
    - toFQDNs:
        - matchName: api.github.com
      toPorts:
        - ports: [{port: "443", protocol: TCP}]
