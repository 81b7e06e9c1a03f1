apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: prefilters.landbridge.io
spec:
  group: landbridge.io
  names:
    kind: Prefilter
    plural: prefilters
    singular: prefilter
  scope: Cluster
  versions:
  - name: v1alpha1
    schema:
      openAPIV3Schema:
        description: All nodes drop packets from these CIDRs at their uplinks.
        properties:
          spec:
            description: The sources to drop.
            properties:
              cidrs:
                description: "CIDRs or IPs to block. Entries that cover nodes, connected clusters or the Kubernetes API are rejected."
                items:
                  pattern: ^[0-9A-Fa-f.:]+(/[0-9]+)?$
                  type: string
                maxItems: 20000
                type: array
            required:
            - cidrs
            type: object
        required:
        - spec
        title: PrefilterObject
        type: object
    served: true
    storage: true
