# From docs/global-services.md#make-a-service-global
# In every cluster
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: shop
  annotations:
    service.cilium.io/global: "true"
spec:
  selector: {app: web}
  ports:
    - {name: http, port: 80, targetPort: http}
