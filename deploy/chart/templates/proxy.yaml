{{- if .Values.proxy.enabled }}
# The proxy enforces DNS, HTTP, TLS and Kafka policies. It receives its rules and network namespace
# from the agent, and keeps working while the agent restarts.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: landbridge-proxy
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: landbridge-proxy, app.kubernetes.io/part-of: landbridge}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: landbridge-proxy}}
  # The new pod takes the sockets over from the old one.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: "10%", maxUnavailable: 0}
  minReadySeconds: 3
  template:
    metadata:
      labels: {app.kubernetes.io/name: landbridge-proxy, app.kubernetes.io/part-of: landbridge}
      annotations: {kubectl.kubernetes.io/default-container: proxy}
    spec:
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" | toJson }}
      # The proxy needs no pod IP, and leaves the host network namespace at startup.
      hostNetwork: true
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") .Values.nodeSelector | toJson }}
      {{- with .Values.affinity }}
      {{- with index . "nodeAffinity" }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      {{- end }}
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists}
        - {key: node.kubernetes.io/unreachable, operator: Exists}
        {{- range .Values.tolerations }}
        - {{ toJson . }}
        {{- end }}
      # The old proxy exits when its last connection closes, or resets the remaining connections at
      # the drain timeout. Kubernetes must not kill it earlier.
      terminationGracePeriodSeconds: {{ add (int .Values.proxy.drainTimeoutSeconds) 10 }}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        # With SELinux, only this type may write to host paths.
        seLinuxOptions: {type: spc_t}
      containers:
        - name: proxy
          image: {{ include "landbridge.image" . | quote }}
          imagePullPolicy: {{ toJson .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          command: [/usr/bin/landbridge-proxy, --supervised]
          env:
            - {name: LANDBRIDGE_PROXY_DRAIN_TIMEOUT, value: "{{ int .Values.proxy.drainTimeoutSeconds }}s"}
          # The old pod must not be stopped before this one has taken over. Without a successor, it would reset its connections.
          startupProbe:
            exec: {command: [/usr/bin/landbridge-proxy, --startup-probe]}
            periodSeconds: 2
            timeoutSeconds: 60
            failureThreshold: 30
          # The agent notices if a program of this pod hangs, but cannot kill it.
          livenessProbe:
            exec: {command: [/usr/bin/landbridge-proxy, --liveness-probe]}
            periodSeconds: 5
            # A hung process fails the probe immediately. A slow probe on a busy node must not fail.
            timeoutSeconds: 60
            failureThreshold: 2
            terminationGracePeriodSeconds: 1
          resources: {{ toJson .Values.proxy.resources }}
          securityContext:
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # The proxy drops SYS_ADMIN after entering its network namespace.
              add: [NET_RAW, SYS_ADMIN]
          volumeMounts:
            - {name: run, mountPath: /run/landbridge/proxy}
        # Encrypts traffic on nodes without kernel WireGuard, and forwards it through border nodes.
        # It receives its interface and sockets from the agent.
        - name: wireguard
          image: {{ include "landbridge.image" . | quote }}
          imagePullPolicy: {{ toJson .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          command: [/usr/bin/landbridge-wireguard, --supervised]
          livenessProbe:
            exec: {command: [/usr/bin/landbridge-wireguard, --liveness-probe]}
            periodSeconds: 5
            # A hung process fails the probe immediately. A slow probe on a busy node must not fail.
            timeoutSeconds: 60
            failureThreshold: 2
            terminationGracePeriodSeconds: 1
          resources: {{ toJson .Values.encryption.userSpaceResources }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: wireguard, mountPath: /run/landbridge/wireguard}
      volumes:
        - {name: wireguard, hostPath: {path: /run/landbridge/wireguard, type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/landbridge/proxy, type: DirectoryOrCreate}}
{{- end }}
