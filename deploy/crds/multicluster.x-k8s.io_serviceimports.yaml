# The fields are those of KEP-1645. The CRD of sigs.k8s.io/mcs-api v0.5 works, too.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serviceimports.multicluster.x-k8s.io
  labels: {app.kubernetes.io/part-of: landbridge}
spec:
  group: multicluster.x-k8s.io
  scope: Namespaced
  names: {kind: ServiceImport, plural: serviceimports, singular: serviceimport, shortNames: [svcim]}
  versions:
    - name: v1beta1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns: &columns
        - {name: Type, type: string, jsonPath: .spec.type}
        - {name: IP, type: string, jsonPath: .spec.ips}
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema: &schema
        openAPIV3Schema:
          type: object
          description: A service that this cluster or a connected one exports. Landbridge writes it.
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [ports, type]
              properties:
                type: {type: string, enum: [ClusterSetIP, Headless]}
                ips: {type: array, maxItems: 2, items: {type: string}}
                ipFamilies: {type: array, maxItems: 2, items: {type: string}}
                ports:
                  type: array
                  items:
                    type: object
                    required: [port]
                    properties:
                      name: {type: string}
                      protocol: {type: string}
                      appProtocol: {type: string}
                      port: {type: integer, format: int32}
                sessionAffinity: {type: string}
                sessionAffinityConfig:
                  type: object
                  properties:
                    clientIP: {type: object, properties: {timeoutSeconds: {type: integer, format: int32}}}
                internalTrafficPolicy: {type: string}
                trafficDistribution: {type: string}
            status:
              type: object
              properties:
                endpointSliceObjects: {type: string, enum: [Present, Absent]}
                clusters:
                  type: array
                  items: {type: object, required: [cluster], properties: {cluster: {type: string}}}
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: {type: string}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string}
                      message: {type: string}
                      lastTransitionTime: {type: string, format: date-time}
                      observedGeneration: {type: integer, format: int64}
    # CoreDNS reads this version.
    - name: v1alpha1
      served: true
      storage: false
      subresources: {status: {}}
      additionalPrinterColumns: *columns
      schema: *schema
