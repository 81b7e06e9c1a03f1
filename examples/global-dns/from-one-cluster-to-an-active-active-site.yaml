# From docs/global-dns.md#from-one-cluster-to-an-active-active-site
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: www, namespace: shop}
spec:
  gatewayClassName: landbridge
  listeners:
    - {name: http, protocol: HTTP, port: 80}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: www, namespace: shop}
spec:
  parentRefs: [{name: www}]
  hostnames: [www.mesh.example.com]
  rules:
    - backendRefs: [{name: web, port: 80}]
