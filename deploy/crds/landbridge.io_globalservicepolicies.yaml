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

              The policy takes precedence over service annotations.
            properties:
              connectTries:
                description: "Maximum backends to try per TCP connection if they refuse or do not answer. Default: 3."
                format: int32
                maximum: 3.0
                minimum: 1.0
                nullable: true
                type: integer
              ejectAfter:
                description: "Number of failures after which a client ejects a backend. 0 disables ejection. Default: 5."
                format: int32
                minimum: 0.0
                nullable: true
                type: integer
              ejectionTime:
                description: "Duration of a backend's first ejection. Default: `10s`."
                nullable: true
                type: string
              maxConnections:
                description: "Maximum open TCP connections from one node to one backend. Default: 0, no limit."
                format: int32
                minimum: 0.0
                nullable: true
                type: integer
              maxEjected:
                description: "Maximum percentage of backends that a client ejects. Default: `50%`."
                nullable: true
                pattern: ^([0-9]{1,2}|100)%$
                type: string
              maxErrors:
                description: "Rate of refused or unanswered attempts above which a problem is reported. Default: `5%`."
                nullable: true
                pattern: ^([0-9]{1,2}|100)%$
                type: string
              minHealthy:
                description: "Percentage of healthy backends, such as `70%`, below which a cluster gets fewer connections."
                nullable: true
                pattern: ^([0-9]{1,2}|100)%$
                type: string
              order:
                description: "Clusters in order of preference. `local` is the client's cluster. Unlisted clusters come last."
                items:
                  type: string
                nullable: true
                type: array
              selector:
                description: "Label selector for services; `{}` selects all. If neither `services` nor `selector` is set, the policy selects the service with the same name."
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
                description: "Slow start window, such as `30s`, in which a newly healthy backend gets fewer connections."
                nullable: true
                type: string
              weights:
                additionalProperties:
                  format: int32
                  type: integer
                description: "Weight of each cluster for new connections, from 0 to 1000."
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
