# From docs/mtls.md#mtls-for-all-pods
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata:
  name: mtls-everywhere
spec:
  endpointSelector: {}
  enableDefaultDeny: {ingress: false}
  ingress:
    - fromEndpoints:
        - matchExpressions:
            - {key: io.cilium.k8s.policy.cluster, operator: Exists}
      authentication:
        mode: required
