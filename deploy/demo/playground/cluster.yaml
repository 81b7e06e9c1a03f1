# A cluster of `clusterctl demo up`: a shop whose web server calls the service cart, which calls the service db.
# $CLUSTER is replaced by the name of the cluster, and $NUMBER by the number of its node subnet. The Node objects are generated.
---
apiVersion: v1
kind: Namespace
metadata:
  name: shop
---
apiVersion: v1
kind: Service
metadata:
  name: db
  namespace: shop
  annotations:
    service.cilium.io/global: "true"
spec:
  # The programs of the demo use addresses, because it has no DNS.
  clusterIP: 10.96.0.30
  selector:
    app: db
  ports:
    - name: db
      port: 5432
---
apiVersion: v1
kind: Service
metadata:
  name: cart
  namespace: shop
  annotations:
    service.cilium.io/global: "true"
spec:
  clusterIP: 10.96.0.20
  selector:
    app: cart
  ports:
    - name: http
      port: 80
      targetPort: http
---
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: shop
spec:
  clusterIP: 10.96.0.10
  selector:
    app: web
  ports:
    - name: http
      port: 80
      targetPort: http
---
# Entry point for external traffic: clusterctl demo exec wan -- curl 172.30.$NUMBER.239/cart
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: door
  namespace: shop
spec:
  gatewayClassName: landbridge
  addresses:
    - value: 172.30.$NUMBER.239
  listeners:
    - {name: http, protocol: HTTP, port: 80}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: shop
  namespace: shop
spec:
  parentRefs:
    - name: door
  rules:
    - matches:
        - path: {value: /cart}
      backendRefs:
        - {name: cart, port: 80}
    - backendRefs:
        - {name: web, port: 80}
---
# Only cart, in both clusters, may connect to db.
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata:
  name: db
  namespace: shop
spec:
  endpointSelector:
    matchLabels:
      app: db
  ingress:
    - fromEndpoints:
        - matchLabels: {app: cart, io.cilium.k8s.policy.cluster: a}
        - matchLabels: {app: cart, io.cilium.k8s.policy.cluster: b}
      toPorts:
        - ports:
            - {port: "5432", protocol: TCP}
---
apiVersion: v1
kind: Pod
metadata:
  name: db-1
  namespace: shop
  labels:
    app: db
spec:
  nodeName: $CLUSTER2
  containers:
    - name: db
      image: landbridge.io/demo
      command: [clusterctl, demo, serve, --port, "5432"]
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: CLUSTER
          value: $CLUSTER
      ports:
        - name: db
          containerPort: 5432
---
apiVersion: v1
kind: Pod
metadata:
  name: cart-1
  namespace: shop
  labels:
    app: cart
spec:
  nodeName: $CLUSTER1
  containers:
    - name: cart
      image: landbridge.io/demo
      command: [clusterctl, demo, serve, --calls, "10.96.0.30:5432"]
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: CLUSTER
          value: $CLUSTER
      ports:
        - name: http
          containerPort: 8080
---
apiVersion: v1
kind: Pod
metadata:
  name: cart-2
  namespace: shop
  labels:
    app: cart
spec:
  nodeName: $CLUSTER2
  containers:
    - name: cart
      image: landbridge.io/demo
      command: [clusterctl, demo, serve, --calls, "10.96.0.30:5432"]
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: CLUSTER
          value: $CLUSTER
      ports:
        - name: http
          containerPort: 8080
---
apiVersion: v1
kind: Pod
metadata:
  name: web-1
  namespace: shop
  labels:
    app: web
spec:
  nodeName: $CLUSTER1
  containers:
    - name: web
      image: landbridge.io/demo
      # Also calls cart without a request, so that there is always some traffic.
      command: [clusterctl, demo, serve, --calls, "10.96.0.20:80", --every, 200ms]
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: CLUSTER
          value: $CLUSTER
      ports:
        - name: http
          containerPort: 8080
