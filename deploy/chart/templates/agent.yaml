{{- if and .Values.autoDirectNodeRoutes (ne .Values.routingMode "native") }}
{{- fail "autoDirectNodeRoutes: also set routingMode=native, because tunnels need no such routes" }}
{{- end }}
{{- if and .Values.migration.enabled (or (ne .Values.ipam.mode "cluster-pool") (eq (include "landbridge.replacesKubeProxy" .) "true")) }}
{{- fail "migration.enabled: also set kubeProxyReplacement=false, ipam.mode=cluster-pool and a second range for pods" }}
{{- end }}
{{- if and (eq (include "landbridge.isChained" .) "true") (or .Values.migration.enabled .Values.encryption.enabled) }}
{{- fail "cni.chainingMode: it works with neither migration.enabled nor encryption.enabled" }}
{{- end }}
{{- if and (eq (include "landbridge.isChained" .) "true") (or .Values.bandwidthManager.enabled (ne .Values.loadBalancer.acceleration "disabled")) }}
{{- fail "cni.chainingMode: it works with neither loadBalancer.acceleration nor bandwidthManager.enabled" }}
{{- end }}
{{- if and (ne .Values.loadBalancer.mode "snat") (or .Values.migration.enabled (eq (include "landbridge.isChained" .) "true")) }}
{{- fail "loadBalancer.mode: beside another CNI, use snat" }}
{{- end }}
{{- if and .Values.cluster.previousName (not .Values.cluster.name) }}
{{- fail "cluster.previousName: also set cluster.name to the new name" }}
{{- end }}
{{- if gt (int .Values.cluster.id) (int .Values.clustermesh.maxConnectedClusters) }}
{{- fail "cluster.id: it is above clustermesh.maxConnectedClusters" }}
{{- end }}
{{- if and .Values.etcd.endpoints (not .Values.etcd.enabled) (not (has "https://CHANGE-ME:2379" .Values.etcd.endpoints)) }}
{{- fail "etcd.endpoints: also set etcd.enabled=true, or remove them" }}
{{- end }}
{{- if not .Values.cleanup }}
{{- $podCIDRs := include "landbridge.podCIDRs" . }}
{{- if and (.Values.ipv6).enabled (not (contains ":" $podCIDRs)) }}
{{- fail "ipam.operator.clusterPoolIPv6PodCIDRList: ipv6.enabled is true, so set it to the range of your cluster's IPv6 pod addresses, such as {fd10:1::/48}" }}
{{- end }}
{{- if or (not $podCIDRs) (and (.Values.ipv4).enabled (not (contains "." $podCIDRs))) }}
{{- fail "ipam.operator.clusterPoolIPv4PodCIDRList: set it to the range of your cluster's pod addresses, such as {10.1.0.0/16}" }}
{{- end }}
{{- if and (eq .Values.ipam.mode "cluster-pool") (eq (include "landbridge.isChained" .) "false") }}
{{- range splitList "," $podCIDRs }}
{{- $nodeLength := 24 }}
{{- if contains ":" . }}{{ $nodeLength = 64 }}{{ end }}
{{- if gt (int (index (splitList "/" .) 1)) $nodeLength }}
{{- fail (printf "ipam.operator: the pod CIDR %s is too small, because each node gets a /%d; use a larger range" . $nodeLength) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and (contains "." $podCIDRs) (contains ":" $podCIDRs) (ne (include "landbridge.masqueradesIPv4" .) (include "landbridge.masqueradesIPv6" .)) }}
{{- fail "enableIPv6Masquerade: Landbridge masquerades both IP families or neither; remove the value, or make it equal to enableIPv4Masquerade" }}
{{- end }}
{{- end }}
{{- if and .Values.encryption.enabled (ne .Values.encryption.type "wireguard") }}
{{- fail "encryption.type: Landbridge does not support IPsec; set it to wireguard" }}
{{- end }}
{{- if hasSuffix "/cilium" .Values.image.repository }}
{{- fail "image.repository: this is Cilium's image; remove the values under image, or name the image of Landbridge" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: landbridge-agent
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: landbridge}
# Agents read the store and not the Kubernetes API.
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: landbridge-agent
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/name: landbridge-agent, app.kubernetes.io/part-of: landbridge}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: landbridge-agent}}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: {{ if .Values.cleanup }}"100%"{{ else }}{{ toJson .Values.maxUnavailable }}{{ end }}}
  template:
    metadata:
      labels: {{ include "landbridge.labels" (merge (dict "app.kubernetes.io/name" "landbridge-agent") .Values.podLabels) }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      serviceAccountName: landbridge-agent
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" | toJson }}
      hostNetwork: true
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") .Values.nodeSelector | toJson }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      tolerations:
        {{- if .Values.cleanup }}
        # A node may have been tainted after its agent started.
        - {operator: Exists}
        {{- else }}
        # A node is not Ready until its agent runs, and an unreachable node must keep its agent.
        - {key: node.kubernetes.io/not-ready, operator: Exists}
        - {key: node.kubernetes.io/unreachable, operator: Exists}
        {{- range .Values.tolerations }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
      terminationGracePeriodSeconds: 10
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        # The default runtime profiles forbid changing sysctls and entering network namespaces.
        appArmorProfile: {type: Unconfined}
        # With SELinux, only this type may write to host paths.
        seLinuxOptions: {type: spc_t}
      {{- if .Values.bpf.autoMount.enabled }}
      initContainers:
        - name: mount-bpffs
          image: {{ include "landbridge.image" . | quote }}
          imagePullPolicy: {{ toJson .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          command: [/usr/bin/landbridge-agent, mount-bpffs]
          # Kubernetes lets only privileged containers propagate a mount to the node.
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          volumeMounts:
            - {name: bpf, mountPath: /sys/fs/bpf, mountPropagation: Bidirectional}
      {{- end }}
      containers:
        - name: agent
          image: {{ include "landbridge.image" . | quote }}
          imagePullPolicy: {{ toJson .Values.image.pullPolicy }}
          # `kubectl describe` and `clusterctl install` show the last lines of the log.
          terminationMessagePolicy: FallbackToLogsOnError
          {{- if .Values.cleanup }}
          command: [/usr/bin/landbridge-agent, cleanup, --status-address, "127.0.0.1:9879"]
          args: [--delete, /run/landbridge, --delete, /var/lib/landbridge]
          {{- else }}
          command: [/usr/bin/landbridge-agent]
          {{- end }}
          env:
            - {name: LANDBRIDGE_AGENT_CNI_BIN_DIR, value: /host/cni/bin}
            - {name: LANDBRIDGE_AGENT_CNI_CONF_DIR, value: /host/cni/net.d}
            {{- if not .Values.cleanup }}
            # Messages then name chart values instead of flags.
            - {name: LANDBRIDGE_INSTALLED_BY, value: chart}
            - {name: LANDBRIDGE_AGENT_KUBE_PROXY_PORTS, value: "true"}
            - {name: LANDBRIDGE_AGENT_KUBE_PROXY_REPLACEMENT, value: {{ include "landbridge.replacesKubeProxy" . | quote }}}
            - {name: LANDBRIDGE_AGENT_CHAINED, value: {{ include "landbridge.isChained" . | quote }}}
            - {name: LANDBRIDGE_AGENT_DIRECT_PEERS, value: {{ not .Values.clustermesh.apiserver.kvstoremesh.enabled | quote }}}
            - {name: LANDBRIDGE_AGENT_MIGRATION, value: {{ .Values.migration.enabled | quote }}}
            {{- if .Values.cluster.name }}
            - {name: LANDBRIDGE_AGENT_CLUSTER, value: {{ toJson .Values.cluster.name }}}
            {{- else }}
            - {name: LANDBRIDGE_AGENT_CLUSTER, valueFrom: {configMapKeyRef: {name: landbridge-ca-certificate, key: cluster}}}
            {{- end }}
            {{- if .Values.cluster.id }}
            - {name: LANDBRIDGE_AGENT_CLUSTER_ID, value: {{ .Values.cluster.id | quote }}}
            {{- else }}
            - {name: LANDBRIDGE_AGENT_CLUSTER_ID, valueFrom: {configMapKeyRef: {name: landbridge-ca-certificate, key: cluster-id}}}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_MAX_CLUSTERS, value: {{ .Values.clustermesh.maxConnectedClusters | quote }}}
            - {name: LANDBRIDGE_AGENT_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: LANDBRIDGE_AGENT_APISERVERS_FILE, value: /etc/landbridge/urls}
            - {name: LANDBRIDGE_AGENT_TLS_CA, value: /etc/landbridge/ca.crt}
            - {name: LANDBRIDGE_AGENT_TOKEN, value: /run/secrets/landbridge.io/token}
            {{- if contains "!" (include "landbridge.devices" .) }}
            # Exclusions alone do not say which interface leads to the other nodes.
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: LANDBRIDGE_AGENT_UPLINK, value: "{{ include "landbridge.devices" . }},$(NODE_IP)"}
            {{- else if .Values.devices }}
            - {name: LANDBRIDGE_AGENT_UPLINK, value: {{ include "landbridge.devices" . | toJson }}}
            {{- else }}
            - {name: LANDBRIDGE_AGENT_UPLINK, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_KEY_LIFETIME, value: {{ quote .Values.encryption.keyLifetime }}}
            {{- with .Values.clustermesh.podRecords }}
            - {name: LANDBRIDGE_AGENT_POD_RECORDS, value: {{ quote . }}}
            {{- end }}
            {{- if .Values.encryption.keepAllSessions }}
            - {name: LANDBRIDGE_AGENT_KEEP_ALL_SESSIONS, value: "true"}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_MAX_ROUND_TRIP, value: {{ quote .Values.maxRoundTrip }}}
            {{- with .Values.MTU }}
            - {name: LANDBRIDGE_AGENT_MTU, value: {{ quote . }}}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_ROUTING, value: {{ if eq .Values.routingMode "native" }}direct{{ else }}overlay{{ end }}}
            {{- if .Values.autoDirectNodeRoutes }}
            - {name: LANDBRIDGE_AGENT_DIRECT_NODE_ROUTES, value: "true"}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_TUNNEL_PROTOCOL, value: {{ .Values.tunnelProtocol | default "vxlan" | quote }}}
            {{- if .Values.tunnelPort }}
            - {name: LANDBRIDGE_AGENT_TUNNEL_PORT, value: {{ .Values.tunnelPort | quote }}}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_NODE_PORT_RANGE, value: {{ quote .Values.nodePort.range }}}
            {{- if contains "." (include "landbridge.podCIDRs" .) }}
            - {name: LANDBRIDGE_AGENT_MASQUERADE, value: {{ include "landbridge.masqueradesIPv4" . | quote }}}
            {{- else }}
            - {name: LANDBRIDGE_AGENT_MASQUERADE, value: {{ include "landbridge.masqueradesIPv6" . | quote }}}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_HOST_SOCKETS_ONLY, value: {{ .Values.socketLB.hostNamespaceOnly | quote }}}
            - {name: LANDBRIDGE_AGENT_LOCALHOST_NODE_PORTS, value: {{ .Values.nodePort.localhost | quote }}}
            - {name: LANDBRIDGE_AGENT_ACCELERATION, value: {{ .Values.loadBalancer.acceleration | quote }}}
            - {name: LANDBRIDGE_AGENT_FORWARDING_MODE, value: {{ .Values.loadBalancer.mode | quote }}}
            {{- with .Values.loadBalancer.dsrClusters }}
            - {name: LANDBRIDGE_AGENT_DSR_CLUSTERS, value: {{ join "," . | quote }}}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_BANDWIDTH_MANAGER, value: {{ .Values.bandwidthManager.enabled | quote }}}
            - {name: LANDBRIDGE_AGENT_POLICY_AUDIT_MODE, value: {{ .Values.policyAuditMode | quote }}}
            - {name: LANDBRIDGE_AGENT_HOST_POLICY_AUDIT_MODE, value: {{ .Values.hostFirewall.auditMode | quote }}}
            {{- if and .Values.k8sServiceHost (ne .Values.k8sServiceHost "hostIP") }}
            - {name: LANDBRIDGE_AGENT_HOST_POLICY_EXEMPT, value: "{{ include "landbridge.apiHost" . }}:{{ include "landbridge.apiPort" . }}"}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_DNS_DENIAL, value: {{ if eq .Values.dnsProxy.dnsRejectResponseCode "refused" }}refused{{ else }}nxdomain{{ end }}}
            - {name: LANDBRIDGE_AGENT_HUBBLE, value: {{ .Values.hubble.enabled | quote }}}
            - {name: LANDBRIDGE_AGENT_HUBBLE_SOCKET, value: /run/landbridge/hubble.sock}
            - {name: LANDBRIDGE_AGENT_HUBBLE_REDACT_HTTP_URLQUERY, value: {{ .Values.hubble.redact.http.urlQuery | quote }}}
            {{- with .Values.hubble.redact.http.headers.allow }}
            - {name: LANDBRIDGE_AGENT_HUBBLE_REDACT_HTTP_HEADERS_ALLOW, value: {{ join "," . | quote }}}
            {{- end }}
            - {name: LANDBRIDGE_AGENT_CGROUP, value: /host/cgroup}
            - {name: LANDBRIDGE_AGENT_STATUS_ADDRESS, value: "127.0.0.1:9879,{{ include "landbridge.anyAddress" . }}:9962"}
            {{- with include "landbridge.mapSizes" . }}
            - {name: LANDBRIDGE_AGENT_MAP_SIZE, value: {{ quote . }}}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
            {{- end }}
          # In Cilium's values, `agent` is `true`.
          {{- $resources := and (kindIs "map" .Values.agent) .Values.agent.resources }}
          resources: {{ $resources | default .Values.resources | default (dict) | toJson }}
          # On a new node, the port only opens once a pod CIDR has been allocated.
          startupProbe: {httpGet: {host: 127.0.0.1, port: 9879, path: /healthz}, periodSeconds: 1, failureThreshold: 300}
          readinessProbe: {httpGet: {host: 127.0.0.1, port: 9879, path: /readyz}, periodSeconds: 2}
          livenessProbe: {httpGet: {host: 127.0.0.1, port: 9879, path: /healthz}, periodSeconds: 10, timeoutSeconds: 5}
          securityContext:
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # DAC_OVERRIDE is needed because the CNI plugin directory may belong to another user,
              # as with Kubespray. SYS_ADMIN is needed to enter pod network namespaces.
              add: [BPF, DAC_OVERRIDE, NET_ADMIN, NET_RAW, PERFMON, SYS_ADMIN]
          volumeMounts:
            - {name: bpf, mountPath: /sys/fs/bpf}
            - {name: cni-bin, mountPath: /host/cni/bin}
            - {name: cni-conf, mountPath: /host/cni/net.d}
            {{- if .Values.cleanup }}
            - {name: run, mountPath: /run}
            - {name: lib, mountPath: /var/lib}
            {{- else }}
            - {name: cgroup, mountPath: /host/cgroup}
            - {name: run, mountPath: /run/landbridge}
            - {name: lib, mountPath: /var/lib/landbridge/agent}
            - {name: network-namespaces, mountPath: /run/netns, mountPropagation: HostToContainer}
            - {name: tun, mountPath: /dev/net, readOnly: true}
            - {name: ca, mountPath: /etc/landbridge}
            - {name: token, mountPath: /run/secrets/landbridge.io}
            {{- end }}
      volumes:
        - {name: bpf, hostPath: {path: /sys/fs/bpf, type: Directory}}
        - {name: cni-bin, hostPath: {path: {{ toJson .Values.cni.binPath }}, type: DirectoryOrCreate}}
        - {name: cni-conf, hostPath: {path: {{ toJson .Values.cni.confPath }}, type: DirectoryOrCreate}}
        {{- if .Values.cleanup }}
        - {name: run, hostPath: {path: /run, type: Directory}}
        - {name: lib, hostPath: {path: /var/lib, type: Directory}}
        {{- else }}
        # Only Cilium's agent mounts the cgroups at the default path of its chart.
        - {name: cgroup, hostPath: {path: {{ toJson .Values.cgroup.hostRoot | replace "\"/run/cilium/cgroupv2\"" "\"/sys/fs/cgroup\"" }}, type: Directory}}
        - {name: run, hostPath: {path: /run/landbridge, type: DirectoryOrCreate}}
        - {name: lib, hostPath: {path: /var/lib/landbridge/agent, type: DirectoryOrCreate}}
        - {name: network-namespaces, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
        # Used by delay drills and user-space WireGuard. Mounting the directory lets the agent start
        # on nodes without /dev/net/tun.
        - {name: tun, hostPath: {path: /dev/net, type: DirectoryOrCreate}}
        # The apiserver creates both when it has started. Until then, this pod waits.
        - name: ca
          projected:
            sources: [{configMap: {name: landbridge-ca-certificate}}, {configMap: {name: landbridge-members}}]
        - name: token
          projected:
            sources: [{serviceAccountToken: {audience: landbridge.io, path: token, expirationSeconds: 3600}}]
        {{- end }}
{{- if .Values.hubble.enabled }}
---
# Hubble Relay asks an agent for the addresses of all nodes.
apiVersion: v1
kind: Service
metadata:
  name: hubble-peer
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: landbridge}
spec:
  selector: {app.kubernetes.io/name: landbridge-agent}
  ports: [{name: peer-service, port: 443, targetPort: 4244}]
{{- end }}
