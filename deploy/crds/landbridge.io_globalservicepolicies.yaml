apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: globalservicepolicies.landbridge.io
spec:
  group: landbridge.io
  names:
    kind: GlobalServicePolicy
    plural: globalservicepolicies
    singular: globalservicepolicy
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.order
      name: Order
      type: string
    - jsonPath: .spec.minHealthy
      name: Min healthy
      type: string
    - jsonPath: .spec.slowStart
      name: Slow start
      type: string
    - jsonPath: .status.conditions[?(@.type=='Accepted')].status
      name: Accepted
      type: string
    - jsonPath: .status.conditions[?(@.type=='Accepted')].message
      name: Message
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Failover between clusters for the global services of a namespace.
        properties:
          spec:
            description: |-
              Failover between clusters for the global services of a namespace.

              It wins over the annotations of services.
            properties:
              connectTries:
                description: "How many backends a TCP connection tries if they refuse it or do not answer. Default: 3."
                format: int32
                maximum: 3.0
                minimum: 1.0
                nullable: true
                type: integer
              ejectAfter:
                description: "After how many failures a backend is ejected for a client. 0 ejects none. Default: 5."
                format: int32
                minimum: 0.0
                nullable: true
                type: integer
              ejectionTime:
                description: "How long the first ejection of a backend takes. Default: `10s`."
                nullable: true
                type: string
              maxConnections:
                description: "The limit of open TCP connections from one node to one backend. Default: 0, no limit."
                format: int32
                minimum: 0.0
                nullable: true
                type: integer
              maxEjected:
                description: "The largest share of backends that is ejected for a client. Default: `50%`."
                nullable: true
                pattern: ^([0-9]{1,2}|100)%$
                type: string
              maxErrors:
                description: "The status shows a problem if a larger share of tries is refused or unanswered. Default: `5%`."
                nullable: true
                pattern: ^([0-9]{1,2}|100)%$
                type: string
              minHealthy:
                description: >-
                  A cluster gets fewer connections if a smaller part of its backends is healthy,
                  such as `70%`.
                nullable: true
                pattern: ^([0-9]{1,2}|100)%$
                type: string
              order:
                description: >-
                  Preferred clusters, the best one first. `local` is the cluster of the client.
                  Others come last.
                items:
                  type: string
                nullable: true
                type: array
              selector:
                description: >-
                  Labels of the selected services; `{}` selects all. Without names and labels,
                  the policy selects the one with its name.
                nullable: true
                properties:
                  matchExpressions:
                    items:
                      properties:
                        key:
                          type: string
                        operator:
                          description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                          type: string
                        values:
                          items:
                            type: string
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                    type: array
                  matchLabels:
                    additionalProperties:
                      type: string
                    type: object
                type: object
              services:
                description: Names of the selected services.
                items:
                  type: string
                type: array
              slowStart:
                description: >-
                  How long a backend that becomes healthy gets fewer connections than others,
                  such as `30s`.
                nullable: true
                type: string
              weights:
                additionalProperties:
                  format: int32
                  type: integer
                description: Share of each cluster in new connections, from 0 to 1000.
                nullable: true
                type: object
            type: object
          status:
            description: Whether the policy is valid, and which services use it.
            nullable: true
            properties:
              conditions:
                default: []
                description: The condition `Accepted` tells whether the policy is valid.
                items:
                  description: A condition as in Kubernetes' API conventions.
                  properties:
                    lastTransitionTime:
                      description: When `status` changed, in the format of RFC 3339.
                      format: date-time
                      type: string
                    message:
                      default: ""
                      type: string
                    observedGeneration:
                      default: 0
                      description: The generation of the object that this describes.
                      format: int64
                      type: integer
                    reason:
                      description: "`Accepted`, `NoService` or `Invalid`."
                      type: string
                    status:
                      description: "`True` or `False`."
                      type: string
                    type:
                      type: string
                  required:
                  - lastTransitionTime
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
            type: object
        required:
        - spec
        title: GlobalServicePolicy
        type: object
    served: true
    storage: true
    subresources:
      status: {}
