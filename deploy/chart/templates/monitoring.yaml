{{- if .Values.prometheus.serviceMonitor.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: landbridge-agent-metrics
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: landbridge-agent, app.kubernetes.io/part-of: landbridge}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: landbridge-agent}
  ports: [{name: metrics, port: 9962, targetPort: 9962}]
---
apiVersion: v1
kind: Service
metadata:
  name: landbridge-apiserver-metrics
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: landbridge-apiserver, app.kubernetes.io/part-of: landbridge}
spec:
  clusterIP: None
  # An apiserver that is not ready has metrics, too.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: landbridge-apiserver}
  ports: [{name: metrics, port: 9880, targetPort: 9880}]
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: landbridge
  namespace: {{ .Release.Namespace }}
  labels: {{ include "landbridge.labels" .Values.prometheus.serviceMonitor.labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/part-of: landbridge}
    matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [landbridge-agent, landbridge-apiserver]}]
  # The alerts expect these jobs.
  jobLabel: app.kubernetes.io/name
  endpoints:
    - port: metrics
      interval: {{ toJson .Values.prometheus.serviceMonitor.interval }}
      honorLabels: true
      relabelings:
        {{- with .Values.cluster.name }}
        - {targetLabel: cluster, replacement: {{ toJson . }}}
        {{- end }}
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
{{- end }}
{{- if .Values.prometheus.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: landbridge
  namespace: {{ .Release.Namespace }}
  labels: {{ include "landbridge.labels" .Values.prometheus.prometheusRule.labels }}
spec:
  {{- .Files.Get "monitoring/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.dashboards.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: landbridge-dashboards
  namespace: {{ .Release.Namespace }}
  labels: {{ include "landbridge.labels" (dict .Values.dashboards.label .Values.dashboards.labelValue) }}
  annotations: {{ toJson .Values.dashboards.annotations }}
data:
  landbridge-mesh.json: {{ .Files.Get "monitoring/mesh.json" | toJson }}
  landbridge-flows.json: {{ .Files.Get "monitoring/flows.json" | toJson }}
{{- end }}
