# From docs/load-balancer.md#pools-for-some-services
apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata:
  name: shop
spec:
  blocks:
    - {start: 192.0.2.100, stop: 192.0.2.119}
    - {cidr: "2001:db8::100/120"}
  serviceSelector:
    matchLabels: {io.kubernetes.service.namespace: shop}
