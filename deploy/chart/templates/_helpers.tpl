{{- define "landbridge.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ if and .Values.image.useDigest .Values.image.digest }}@{{ .Values.image.digest }}{{ end }}
{{- end -}}

{{- /* The labels of an object, with further ones. */ -}}
{{- define "landbridge.labels" -}}
{{ merge (dict "app.kubernetes.io/part-of" "landbridge") . | toJson }}
{{- end -}}

{{- /*
The pod CIDRs of the IP families that are not switched off, separated by commas. Cilium also accepts a string in place of
each list, and needs no list if the control plane allocates the pod CIDRs.
*/ -}}
{{- define "landbridge.podCIDRs" -}}
{{- $cidrs := "" }}
{{- with .Values.ipam.operator }}
{{- $ipv4 := join "," .clusterPoolIPv4PodCIDRList }}
{{- $ipv6 := join "," .clusterPoolIPv6PodCIDRList }}
{{- $cidrs = printf "%s,%s" $ipv4 $ipv6 | replace " " "," }}
{{- end }}
{{- /* Beside another CNI, the control plane's CIDRs are not the ones that Landbridge needs. */}}
{{- if and (eq $cidrs ",") (not .Values.migration.enabled) (eq (include "landbridge.isChained" .) "false") }}
{{- $cidrs = include "landbridge.controlPlanePodCIDRs" . }}
{{- end }}
{{- $separator := "" }}
{{- range splitList "," $cidrs }}
{{- /* After `helm upgrade --reuse-values`, these sections may be missing. */}}
{{- $isEnabled := ($.Values.ipv4).enabled }}
{{- if contains ":" . }}{{ $isEnabled = ($.Values.ipv6).enabled }}{{ end }}
{{- if and . (ne (toJson $isEnabled) "false") }}{{ $separator }}{{ . }}{{ $separator = "," }}{{ end }}
{{- end }}
{{- end -}}

{{- /* The pod CIDRs of kube-controller-manager. Empty if it does not run in a pod, and with `helm template`. */ -}}
{{- define "landbridge.controlPlanePodCIDRs" -}}
{{- $cidrs := "" }}
{{- range (lookup "v1" "Pod" "kube-system" "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- /* Older versions of Talos set only the second label. */}}
{{- if has "kube-controller-manager" (list (index $labels "component") (index $labels "k8s-app")) }}
{{- range .spec.containers }}
{{- range concat (.command | default list) (.args | default list) }}
{{- if hasPrefix "--cluster-cidr=" . }}{{ $cidrs = replace "--cluster-cidr=" "" . | replace " " "" }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $cidrs }}
{{- end -}}

{{- /* Whether IPv4 traffic is masqueraded: true or false. */ -}}
{{- define "landbridge.masqueradesIPv4" -}}
{{ ne (toJson .Values.enableIPv4Masquerade) "false" }}
{{- end -}}

{{- /* Whether IPv6 traffic is masqueraded: true or false. */ -}}
{{- define "landbridge.masqueradesIPv6" -}}
{{- if eq (toJson .Values.enableIPv6Masquerade) "null" }}
{{- include "landbridge.masqueradesIPv4" . }}
{{- else }}
{{- .Values.enableIPv6Masquerade }}
{{- end }}
{{- end -}}

{{- /* All addresses of a node, to listen on. */ -}}
{{- define "landbridge.anyAddress" -}}
{{ if contains "." (include "landbridge.podCIDRs" .) }}0.0.0.0{{ else }}[::]{{ end }}
{{- end -}}

{{- /* The number of apiservers. `helm template` sees no nodes, and expects at least three. */ -}}
{{- define "landbridge.replicas" -}}
{{- if .Values.apiserver.replicas }}
{{- .Values.apiserver.replicas }}
{{- else }}
{{- $usable := 0 }}
{{- range (lookup "v1" "Node" "" "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $fits := or (ne $.Values.k8sServiceHost "hostIP") (hasKey $labels "node-role.kubernetes.io/control-plane") }}
{{- range $name, $value := merge (dict "kubernetes.io/os" "linux") $.Values.apiserver.nodeSelector }}
{{- $fits = and $fits (eq (index $labels $name | default "") $value) }}
{{- end }}
{{- if $fits }}{{ $usable = add1 $usable }}{{ end }}
{{- end }}
{{- if has (int $usable) (list 1 2) }}1{{ else }}3{{ end }}
{{- end }}
{{- end -}}

{{- /* The host of the Kubernetes API. Empty if `auto` finds none. */ -}}
{{- define "landbridge.apiHost" -}}
{{- if eq .Values.k8sServiceHost "auto" }}
{{- with (lookup "discovery.k8s.io/v1" "EndpointSlice" "default" "kubernetes").endpoints }}{{ index (index . 0).addresses 0 }}{{ end }}
{{- else }}
{{- .Values.k8sServiceHost | default "" }}
{{- end }}
{{- end -}}

{{- define "landbridge.apiPort" -}}
{{- if eq .Values.k8sServiceHost "auto" }}
{{- with (lookup "discovery.k8s.io/v1" "EndpointSlice" "default" "kubernetes").ports }}{{ (index . 0).port }}{{ end }}
{{- else }}
{{- .Values.k8sServicePort | default 6443 }}
{{- end }}
{{- end -}}

{{- /* The value of --map-size. */ -}}
{{- define "landbridge.mapSizes" -}}
{{- with .Values.bpf }}
{{- $separator := "" }}
{{- $named := dict "services" .lbMapMax "backends" .lbMapMax "connections" .ctTcpMax "masquerade" .natMax }}
{{- range $name, $size := merge (dict) .mapSizes $named }}
{{- if $size }}{{ $separator }}{{ $name }}={{ int $size }}{{ $separator = "," }}{{ end }}
{{- end }}
{{- end }}
{{- end -}}

{{- /* Whether there is no kube-proxy: true or false. */ -}}
{{- define "landbridge.replacesKubeProxy" -}}
{{ and (has .Values.kubeProxyReplacement (list true "true" "strict" "probe")) (eq (include "landbridge.isChained" .) "false") }}
{{- end -}}

{{- /* Whether another CNI has the addresses and routes of pods: true or false. */ -}}
{{- define "landbridge.isChained" -}}
{{ has .Values.cni.chainingMode (list "generic-veth" "aws-cni") }}
{{- end -}}

{{- /* The devices, separated by commas. Cilium also accepts a list, or spaces between them. */ -}}
{{- define "landbridge.devices" -}}
{{ join "," .Values.devices | replace ", " "," | replace " " "," }}
{{- end -}}
