# From docs/global-services.md#keep-a-namespace-private
apiVersion: v1
kind: Namespace
metadata:
  name: payroll
  annotations:
    clustermesh.cilium.io/global: "false"
