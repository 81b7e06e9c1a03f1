apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  labels:
    app.kubernetes.io/part-of: landbridge
  name: ciliumnetworkpolicies.cilium.io
spec:
  group: cilium.io
  names:
    kind: CiliumNetworkPolicy
    plural: ciliumnetworkpolicies
    shortNames:
    - cnp
    singular: ciliumnetworkpolicy
  scope: Namespaced
  versions:
  - name: v2
    schema:
      openAPIV3Schema:
        properties:
          spec:
            properties:
              egress:
                items:
                  properties:
                    authentication:
                      properties:
                        mode:
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    icmps:
                      items:
                        properties:
                          fields:
                            items:
                              properties:
                                family:
                                  type: string
                                type:
                                  x-kubernetes-int-or-string: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toCIDR:
                      items:
                        type: string
                      type: array
                    toCIDRSet:
                      items:
                        properties:
                          cidr:
                            type: string
                          cidrGroupRef:
                            type: string
                          cidrGroupSelector:
                            properties:
                              matchExpressions:
                                items:
                                  properties:
                                    key:
                                      type: string
                                    operator:
                                      type: string
                                    values:
                                      items:
                                        type: string
                                      type: array
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              matchLabels:
                                additionalProperties:
                                  type: string
                                type: object
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          except:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toEndpoints:
                      items:
                        properties:
                          matchExpressions:
                            items:
                              properties:
                                key:
                                  type: string
                                operator:
                                  type: string
                                values:
                                  items:
                                    type: string
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toEntities:
                      items:
                        type: string
                      type: array
                    toFQDNs:
                      items:
                        properties:
                          matchName:
                            type: string
                          matchPattern:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toNodes:
                      items:
                        properties:
                          matchExpressions:
                            items:
                              properties:
                                key:
                                  type: string
                                operator:
                                  type: string
                                values:
                                  items:
                                    type: string
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toPorts:
                      items:
                        properties:
                          ports:
                            items:
                              properties:
                                endPort:
                                  type: integer
                                port:
                                  x-kubernetes-int-or-string: true
                                protocol:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          rules:
                            properties:
                              dns:
                                items:
                                  properties:
                                    matchName:
                                      type: string
                                    matchPattern:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              http:
                                items:
                                  properties:
                                    headerMatches:
                                      items:
                                        properties:
                                          mismatch:
                                            type: string
                                          name:
                                            type: string
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    headers:
                                      items:
                                        type: string
                                      type: array
                                    host:
                                      type: string
                                    method:
                                      type: string
                                    path:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              kafka:
                                items:
                                  properties:
                                    apiKey:
                                      type: string
                                    apiVersion:
                                      x-kubernetes-int-or-string: true
                                    clientID:
                                      type: string
                                    role:
                                      type: string
                                    topic:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          serverNames:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toServices:
                      items:
                        properties:
                          k8sService:
                            properties:
                              namespace:
                                type: string
                              serviceName:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          k8sServiceSelector:
                            properties:
                              namespace:
                                type: string
                              selector:
                                properties:
                                  matchExpressions:
                                    items:
                                      properties:
                                        key:
                                          type: string
                                        operator:
                                          type: string
                                        values:
                                          items:
                                            type: string
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  matchLabels:
                                    additionalProperties:
                                      type: string
                                    type: object
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              egressDeny:
                items:
                  properties:
                    authentication:
                      properties:
                        mode:
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    icmps:
                      items:
                        properties:
                          fields:
                            items:
                              properties:
                                family:
                                  type: string
                                type:
                                  x-kubernetes-int-or-string: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toCIDR:
                      items:
                        type: string
                      type: array
                    toCIDRSet:
                      items:
                        properties:
                          cidr:
                            type: string
                          cidrGroupRef:
                            type: string
                          cidrGroupSelector:
                            properties:
                              matchExpressions:
                                items:
                                  properties:
                                    key:
                                      type: string
                                    operator:
                                      type: string
                                    values:
                                      items:
                                        type: string
                                      type: array
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              matchLabels:
                                additionalProperties:
                                  type: string
                                type: object
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          except:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toEndpoints:
                      items:
                        properties:
                          matchExpressions:
                            items:
                              properties:
                                key:
                                  type: string
                                operator:
                                  type: string
                                values:
                                  items:
                                    type: string
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toEntities:
                      items:
                        type: string
                      type: array
                    toFQDNs:
                      items:
                        properties:
                          matchName:
                            type: string
                          matchPattern:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toNodes:
                      items:
                        properties:
                          matchExpressions:
                            items:
                              properties:
                                key:
                                  type: string
                                operator:
                                  type: string
                                values:
                                  items:
                                    type: string
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toPorts:
                      items:
                        properties:
                          ports:
                            items:
                              properties:
                                endPort:
                                  type: integer
                                port:
                                  x-kubernetes-int-or-string: true
                                protocol:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          rules:
                            properties:
                              dns:
                                items:
                                  properties:
                                    matchName:
                                      type: string
                                    matchPattern:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              http:
                                items:
                                  properties:
                                    headerMatches:
                                      items:
                                        properties:
                                          mismatch:
                                            type: string
                                          name:
                                            type: string
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    headers:
                                      items:
                                        type: string
                                      type: array
                                    host:
                                      type: string
                                    method:
                                      type: string
                                    path:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              kafka:
                                items:
                                  properties:
                                    apiKey:
                                      type: string
                                    apiVersion:
                                      x-kubernetes-int-or-string: true
                                    clientID:
                                      type: string
                                    role:
                                      type: string
                                    topic:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          serverNames:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toServices:
                      items:
                        properties:
                          k8sService:
                            properties:
                              namespace:
                                type: string
                              serviceName:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          k8sServiceSelector:
                            properties:
                              namespace:
                                type: string
                              selector:
                                properties:
                                  matchExpressions:
                                    items:
                                      properties:
                                        key:
                                          type: string
                                        operator:
                                          type: string
                                        values:
                                          items:
                                            type: string
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  matchLabels:
                                    additionalProperties:
                                      type: string
                                    type: object
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              enableDefaultDeny:
                properties:
                  egress:
                    type: boolean
                  ingress:
                    type: boolean
                type: object
                x-kubernetes-preserve-unknown-fields: true
              endpointSelector:
                properties:
                  matchExpressions:
                    items:
                      properties:
                        key:
                          type: string
                        operator:
                          type: string
                        values:
                          items:
                            type: string
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  matchLabels:
                    additionalProperties:
                      type: string
                    type: object
                type: object
                x-kubernetes-preserve-unknown-fields: true
              ingress:
                items:
                  properties:
                    authentication:
                      properties:
                        mode:
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    fromCIDR:
                      items:
                        type: string
                      type: array
                    fromCIDRSet:
                      items:
                        properties:
                          cidr:
                            type: string
                          cidrGroupRef:
                            type: string
                          cidrGroupSelector:
                            properties:
                              matchExpressions:
                                items:
                                  properties:
                                    key:
                                      type: string
                                    operator:
                                      type: string
                                    values:
                                      items:
                                        type: string
                                      type: array
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              matchLabels:
                                additionalProperties:
                                  type: string
                                type: object
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          except:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    fromEndpoints:
                      items:
                        properties:
                          matchExpressions:
                            items:
                              properties:
                                key:
                                  type: string
                                operator:
                                  type: string
                                values:
                                  items:
                                    type: string
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    fromEntities:
                      items:
                        type: string
                      type: array
                    fromNodes:
                      items:
                        properties:
                          matchExpressions:
                            items:
                              properties:
                                key:
                                  type: string
                                operator:
                                  type: string
                                values:
                                  items:
                                    type: string
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    icmps:
                      items:
                        properties:
                          fields:
                            items:
                              properties:
                                family:
                                  type: string
                                type:
                                  x-kubernetes-int-or-string: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toPorts:
                      items:
                        properties:
                          ports:
                            items:
                              properties:
                                endPort:
                                  type: integer
                                port:
                                  x-kubernetes-int-or-string: true
                                protocol:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          rules:
                            properties:
                              dns:
                                items:
                                  properties:
                                    matchName:
                                      type: string
                                    matchPattern:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              http:
                                items:
                                  properties:
                                    headerMatches:
                                      items:
                                        properties:
                                          mismatch:
                                            type: string
                                          name:
                                            type: string
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    headers:
                                      items:
                                        type: string
                                      type: array
                                    host:
                                      type: string
                                    method:
                                      type: string
                                    path:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              kafka:
                                items:
                                  properties:
                                    apiKey:
                                      type: string
                                    apiVersion:
                                      x-kubernetes-int-or-string: true
                                    clientID:
                                      type: string
                                    role:
                                      type: string
                                    topic:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          serverNames:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              ingressDeny:
                items:
                  properties:
                    authentication:
                      properties:
                        mode:
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    fromCIDR:
                      items:
                        type: string
                      type: array
                    fromCIDRSet:
                      items:
                        properties:
                          cidr:
                            type: string
                          cidrGroupRef:
                            type: string
                          cidrGroupSelector:
                            properties:
                              matchExpressions:
                                items:
                                  properties:
                                    key:
                                      type: string
                                    operator:
                                      type: string
                                    values:
                                      items:
                                        type: string
                                      type: array
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              matchLabels:
                                additionalProperties:
                                  type: string
                                type: object
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          except:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    fromEndpoints:
                      items:
                        properties:
                          matchExpressions:
                            items:
                              properties:
                                key:
                                  type: string
                                operator:
                                  type: string
                                values:
                                  items:
                                    type: string
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    fromEntities:
                      items:
                        type: string
                      type: array
                    fromNodes:
                      items:
                        properties:
                          matchExpressions:
                            items:
                              properties:
                                key:
                                  type: string
                                operator:
                                  type: string
                                values:
                                  items:
                                    type: string
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    icmps:
                      items:
                        properties:
                          fields:
                            items:
                              properties:
                                family:
                                  type: string
                                type:
                                  x-kubernetes-int-or-string: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    toPorts:
                      items:
                        properties:
                          ports:
                            items:
                              properties:
                                endPort:
                                  type: integer
                                port:
                                  x-kubernetes-int-or-string: true
                                protocol:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          rules:
                            properties:
                              dns:
                                items:
                                  properties:
                                    matchName:
                                      type: string
                                    matchPattern:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              http:
                                items:
                                  properties:
                                    headerMatches:
                                      items:
                                        properties:
                                          mismatch:
                                            type: string
                                          name:
                                            type: string
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    headers:
                                      items:
                                        type: string
                                      type: array
                                    host:
                                      type: string
                                    method:
                                      type: string
                                    path:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              kafka:
                                items:
                                  properties:
                                    apiKey:
                                      type: string
                                    apiVersion:
                                      x-kubernetes-int-or-string: true
                                    clientID:
                                      type: string
                                    role:
                                      type: string
                                    topic:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          serverNames:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              nodeSelector:
                properties:
                  matchExpressions:
                    items:
                      properties:
                        key:
                          type: string
                        operator:
                          type: string
                        values:
                          items:
                            type: string
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  matchLabels:
                    additionalProperties:
                      type: string
                    type: object
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          specs:
            items:
              properties:
                egress:
                  items:
                    properties:
                      authentication:
                        properties:
                          mode:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      icmps:
                        items:
                          properties:
                            fields:
                              items:
                                properties:
                                  family:
                                    type: string
                                  type:
                                    x-kubernetes-int-or-string: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toCIDR:
                        items:
                          type: string
                        type: array
                      toCIDRSet:
                        items:
                          properties:
                            cidr:
                              type: string
                            cidrGroupRef:
                              type: string
                            cidrGroupSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            except:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toEndpoints:
                        items:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toEntities:
                        items:
                          type: string
                        type: array
                      toFQDNs:
                        items:
                          properties:
                            matchName:
                              type: string
                            matchPattern:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toNodes:
                        items:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toPorts:
                        items:
                          properties:
                            ports:
                              items:
                                properties:
                                  endPort:
                                    type: integer
                                  port:
                                    x-kubernetes-int-or-string: true
                                  protocol:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            rules:
                              properties:
                                dns:
                                  items:
                                    properties:
                                      matchName:
                                        type: string
                                      matchPattern:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                http:
                                  items:
                                    properties:
                                      headerMatches:
                                        items:
                                          properties:
                                            mismatch:
                                              type: string
                                            name:
                                              type: string
                                            value:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      headers:
                                        items:
                                          type: string
                                        type: array
                                      host:
                                        type: string
                                      method:
                                        type: string
                                      path:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                kafka:
                                  items:
                                    properties:
                                      apiKey:
                                        type: string
                                      apiVersion:
                                        x-kubernetes-int-or-string: true
                                      clientID:
                                        type: string
                                      role:
                                        type: string
                                      topic:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            serverNames:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toServices:
                        items:
                          properties:
                            k8sService:
                              properties:
                                namespace:
                                  type: string
                                serviceName:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            k8sServiceSelector:
                              properties:
                                namespace:
                                  type: string
                                selector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                egressDeny:
                  items:
                    properties:
                      authentication:
                        properties:
                          mode:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      icmps:
                        items:
                          properties:
                            fields:
                              items:
                                properties:
                                  family:
                                    type: string
                                  type:
                                    x-kubernetes-int-or-string: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toCIDR:
                        items:
                          type: string
                        type: array
                      toCIDRSet:
                        items:
                          properties:
                            cidr:
                              type: string
                            cidrGroupRef:
                              type: string
                            cidrGroupSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            except:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toEndpoints:
                        items:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toEntities:
                        items:
                          type: string
                        type: array
                      toFQDNs:
                        items:
                          properties:
                            matchName:
                              type: string
                            matchPattern:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toNodes:
                        items:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toPorts:
                        items:
                          properties:
                            ports:
                              items:
                                properties:
                                  endPort:
                                    type: integer
                                  port:
                                    x-kubernetes-int-or-string: true
                                  protocol:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            rules:
                              properties:
                                dns:
                                  items:
                                    properties:
                                      matchName:
                                        type: string
                                      matchPattern:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                http:
                                  items:
                                    properties:
                                      headerMatches:
                                        items:
                                          properties:
                                            mismatch:
                                              type: string
                                            name:
                                              type: string
                                            value:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      headers:
                                        items:
                                          type: string
                                        type: array
                                      host:
                                        type: string
                                      method:
                                        type: string
                                      path:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                kafka:
                                  items:
                                    properties:
                                      apiKey:
                                        type: string
                                      apiVersion:
                                        x-kubernetes-int-or-string: true
                                      clientID:
                                        type: string
                                      role:
                                        type: string
                                      topic:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            serverNames:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toServices:
                        items:
                          properties:
                            k8sService:
                              properties:
                                namespace:
                                  type: string
                                serviceName:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            k8sServiceSelector:
                              properties:
                                namespace:
                                  type: string
                                selector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                enableDefaultDeny:
                  properties:
                    egress:
                      type: boolean
                    ingress:
                      type: boolean
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                endpointSelector:
                  properties:
                    matchExpressions:
                      items:
                        properties:
                          key:
                            type: string
                          operator:
                            type: string
                          values:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    matchLabels:
                      additionalProperties:
                        type: string
                      type: object
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                ingress:
                  items:
                    properties:
                      authentication:
                        properties:
                          mode:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      fromCIDR:
                        items:
                          type: string
                        type: array
                      fromCIDRSet:
                        items:
                          properties:
                            cidr:
                              type: string
                            cidrGroupRef:
                              type: string
                            cidrGroupSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            except:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      fromEndpoints:
                        items:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      fromEntities:
                        items:
                          type: string
                        type: array
                      fromNodes:
                        items:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      icmps:
                        items:
                          properties:
                            fields:
                              items:
                                properties:
                                  family:
                                    type: string
                                  type:
                                    x-kubernetes-int-or-string: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toPorts:
                        items:
                          properties:
                            ports:
                              items:
                                properties:
                                  endPort:
                                    type: integer
                                  port:
                                    x-kubernetes-int-or-string: true
                                  protocol:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            rules:
                              properties:
                                dns:
                                  items:
                                    properties:
                                      matchName:
                                        type: string
                                      matchPattern:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                http:
                                  items:
                                    properties:
                                      headerMatches:
                                        items:
                                          properties:
                                            mismatch:
                                              type: string
                                            name:
                                              type: string
                                            value:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      headers:
                                        items:
                                          type: string
                                        type: array
                                      host:
                                        type: string
                                      method:
                                        type: string
                                      path:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                kafka:
                                  items:
                                    properties:
                                      apiKey:
                                        type: string
                                      apiVersion:
                                        x-kubernetes-int-or-string: true
                                      clientID:
                                        type: string
                                      role:
                                        type: string
                                      topic:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            serverNames:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                ingressDeny:
                  items:
                    properties:
                      authentication:
                        properties:
                          mode:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      fromCIDR:
                        items:
                          type: string
                        type: array
                      fromCIDRSet:
                        items:
                          properties:
                            cidr:
                              type: string
                            cidrGroupRef:
                              type: string
                            cidrGroupSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            except:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      fromEndpoints:
                        items:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      fromEntities:
                        items:
                          type: string
                        type: array
                      fromNodes:
                        items:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      icmps:
                        items:
                          properties:
                            fields:
                              items:
                                properties:
                                  family:
                                    type: string
                                  type:
                                    x-kubernetes-int-or-string: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      toPorts:
                        items:
                          properties:
                            ports:
                              items:
                                properties:
                                  endPort:
                                    type: integer
                                  port:
                                    x-kubernetes-int-or-string: true
                                  protocol:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            rules:
                              properties:
                                dns:
                                  items:
                                    properties:
                                      matchName:
                                        type: string
                                      matchPattern:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                http:
                                  items:
                                    properties:
                                      headerMatches:
                                        items:
                                          properties:
                                            mismatch:
                                              type: string
                                            name:
                                              type: string
                                            value:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      headers:
                                        items:
                                          type: string
                                        type: array
                                      host:
                                        type: string
                                      method:
                                        type: string
                                      path:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                kafka:
                                  items:
                                    properties:
                                      apiKey:
                                        type: string
                                      apiVersion:
                                        x-kubernetes-int-or-string: true
                                      clientID:
                                        type: string
                                      role:
                                        type: string
                                      topic:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            serverNames:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                nodeSelector:
                  properties:
                    matchExpressions:
                      items:
                        properties:
                          key:
                            type: string
                          operator:
                            type: string
                          values:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    matchLabels:
                      additionalProperties:
                        type: string
                      type: object
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
              type: object
              x-kubernetes-preserve-unknown-fields: true
            type: array
        type: object
        x-kubernetes-preserve-unknown-fields: true
    served: true
    storage: true
    subresources:
      status: {}
