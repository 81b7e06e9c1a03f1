# From docs/multi-cluster-services.md#headless-services
apiVersion: v1
kind: Service
metadata:
  name: db
  namespace: shop
  annotations:
    service.cilium.io/global: "true"
    service.cilium.io/global-sync-endpoint-slices: "true"
spec:
  clusterIP: None
  selector: {app: db}
  ports: [{port: 5432}]
