# From docs/request-balancing.md#l7-load-balancing
apiVersion: v1
kind: Service
metadata:
  name: payments
  namespace: shop
  annotations:
    service.cilium.io/global: "true"
    service.cilium.io/lb-l7: enabled
    landbridge.io/weights: a=90, b=10
spec:
  selector: {app: payments}
  ports:
    - {name: grpc, port: 8080}
    - {name: database, port: 5432, appProtocol: postgresql}   # not HTTP: balanced per connection
