# From docs/anycast.md#gateways
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: site, namespace: shop}
spec:
  gatewayClassName: landbridge
  addresses: [{value: 203.0.113.8}]
  infrastructure:
    labels: {pool: anycast}
    annotations:
      service.cilium.io/global: "true"
      service.cilium.io/forwarding-mode: dsr
      service.cilium.io/lb-algorithm: maglev
  listeners:
    - {name: http, protocol: HTTP, port: 80}
