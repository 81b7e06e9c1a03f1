# From docs/gateway.md#routes-between-pods
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: cart, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: cart, port: 80}]
  rules:
    - matches: [{headers: [{name: x-canary, value: "true"}]}]
      backendRefs: [{name: cart-next, port: 80}]
    - backendRefs: [{name: cart, port: 80, weight: 90}, {name: cart-next, port: 80, weight: 10}]
