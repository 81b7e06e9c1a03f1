# From docs/multi-cluster-services.md#inspect-exports-and-imports
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: cart, namespace: shop}
spec:
  exportedAnnotations: {landbridge.io/order: local}
