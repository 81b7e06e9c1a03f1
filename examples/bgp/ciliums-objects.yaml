# From docs/bgp.md#ciliums-objects
apiVersion: cilium.io/v2
kind: CiliumBGPClusterConfig
metadata:
  name: rack-1
spec:
  bgpInstances:
    - name: main
      localASN: 64512
      peers:
        - name: router-ipv4
          peerASN: 65000
          peerAddress: 192.0.2.1
          peerConfigRef: {name: router}
        - name: router-ipv6
          peerASN: 65000
          peerAddress: 2001:db8::1
          peerConfigRef: {name: router}
---
apiVersion: cilium.io/v2
kind: CiliumBGPPeerConfig
metadata:
  name: router
  annotations:
    landbridge.io/bfd: "true"      # or the interval, such as 100ms
spec:
  authSecretRef: bgp-password
  families:
    - afi: ipv4
      safi: unicast
      advertisements: {matchLabels: {advertise: bgp}}
    - afi: ipv6
      safi: unicast
      advertisements: {matchLabels: {advertise: bgp}}
---
apiVersion: cilium.io/v2
kind: CiliumBGPAdvertisement
metadata:
  name: shop
  labels: {advertise: bgp}
spec:
  advertisements:
    - advertisementType: Service
      service: {addresses: [LoadBalancerIP]}
      selector: {matchLabels: {io.kubernetes.service.namespace: shop}}
      attributes:
        communities: {standard: ["65000:100"]}
