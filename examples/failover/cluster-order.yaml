# From docs/failover.md#cluster-order
apiVersion: v1
kind: Service
metadata:
  name: cart
  namespace: shop
  annotations:
    service.cilium.io/global: "true"
    landbridge.io/order: local, b, c     # preferred clusters; "local" is the cluster of the client
    landbridge.io/min-healthy: 70%       # below this, the next cluster gets a part of the connections
    landbridge.io/slow-start: 30s        # new backends get more connections step by step
spec:
  selector: {app: cart}
  ports:
    - {name: http, port: 80, targetPort: http}
