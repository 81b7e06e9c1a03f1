# The apiserver validates these objects, and reports errors in their status. See docs/load-balancer.md.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  labels:
    app.kubernetes.io/part-of: landbridge
  name: ciliumloadbalancerippools.cilium.io
spec:
  group: cilium.io
  names:
    kind: CiliumLoadBalancerIPPool
    plural: ciliumloadbalancerippools
    shortNames:
    - ippools
    - ippool
    - lbippools
    - lbippool
    singular: ciliumloadbalancerippool
  scope: Cluster
  versions:
  - name: v2
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="landbridge.io/Accepted")].status'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
  - name: v2alpha1
    served: true
    storage: false
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="landbridge.io/Accepted")].status'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
