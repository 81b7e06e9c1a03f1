# From docs/load-balancer.md#how-an-address-is-announced
apiVersion: cilium.io/v2alpha1
kind: CiliumL2AnnouncementPolicy
metadata:
  name: edge
spec:
  loadBalancerIPs: true
  serviceSelector: {}                          # all services
  nodeSelector: {matchLabels: {role: edge}}
  interfaces: ["^eth[0-9]+"]                   # regular expressions; by default all uplinks
