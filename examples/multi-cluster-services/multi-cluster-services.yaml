# From docs/multi-cluster-services.md#serviceexport-and-serviceimport
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: cart, namespace: shop}   # as the Service
