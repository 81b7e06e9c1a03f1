# From docs/anycast.md#from-one-cluster-to-two
apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata:
  name: anycast
spec:
  blocks: [{cidr: 203.0.113.0/28}]
  serviceSelector: {matchLabels: {pool: anycast}}
---
apiVersion: v1
kind: Service
metadata:
  name: site
  namespace: shop
  labels: {pool: anycast}
  annotations:
    lbipam.cilium.io/ips: 203.0.113.7
    service.cilium.io/global: "true"
    service.cilium.io/forwarding-mode: dsr
    service.cilium.io/lb-algorithm: maglev
spec:
  type: LoadBalancer
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
