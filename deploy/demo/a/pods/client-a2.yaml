# Sends requests to the services.
apiVersion: v1
kind: Pod
metadata:
  name: client-a2
  namespace: shop
  labels:
    app: client
    # Identities exclude this label, so both clients share an identity. Policies can still select by it.
    statefulset.kubernetes.io/pod-name: client-a2
spec:
  # There is no scheduler, so the manifest selects the node.
  nodeName: a2
  containers:
    - name: client
      image: landbridge.io/demo-client
