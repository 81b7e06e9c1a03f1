# The apiserver validates these objects, and reports errors in their status. See docs/load-balancer.md.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  labels:
    app.kubernetes.io/part-of: landbridge
  name: ciliuml2announcementpolicies.cilium.io
spec:
  group: cilium.io
  names:
    kind: CiliumL2AnnouncementPolicy
    plural: ciliuml2announcementpolicies
    shortNames:
    - l2announcement
    singular: ciliuml2announcementpolicy
  scope: Cluster
  versions:
  - name: v2alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="landbridge.io/Accepted")].status'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
