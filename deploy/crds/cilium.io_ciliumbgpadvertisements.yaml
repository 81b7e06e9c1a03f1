# The apiserver validates these objects, and reports errors in their status. See docs/bgp.md.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  labels:
    app.kubernetes.io/part-of: landbridge
  name: ciliumbgpadvertisements.cilium.io
spec:
  group: cilium.io
  names:
    kind: CiliumBGPAdvertisement
    plural: ciliumbgpadvertisements
    shortNames:
    - cbgpadvert
    singular: ciliumbgpadvertisement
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
