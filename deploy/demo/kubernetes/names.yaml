# The clients may ask CoreDNS for one name.
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: names}
spec:
  endpointSelector: {matchLabels: {app: client}}
  egress:
    - toServices: [{k8sService: {serviceName: kube-dns, namespace: kube-system}}]
      toPorts:
        - ports: [{port: "53", protocol: ANY}]
          rules: {dns: [{matchName: web.default.svc.cluster.local}]}
