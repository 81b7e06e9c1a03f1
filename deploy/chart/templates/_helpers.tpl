{{- define "landbridge.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{- /* The labels of an object, with further ones. */ -}}
{{- define "landbridge.labels" -}}
{{ merge (dict "app.kubernetes.io/part-of" "landbridge") . | toJson }}
{{- end -}}

{{- /* All addresses of a node, to listen on. */ -}}
{{- define "landbridge.anyAddress" -}}
{{ if .Values.ipam.operator.clusterPoolIPv4PodCIDRList }}0.0.0.0{{ else }}[::]{{ end }}
{{- end -}}

{{- /* The URLs of all apiservers at `port`, separated by commas. With `named`, each begins with "<node>=". */ -}}
{{- define "landbridge.apiserverURLs" -}}
{{- $address := required "apiserver.address: set the IP address of the node" .apiserver.address }}
{{- $first := dict "name" .apiserver.node "address" $address }}
{{- range $index, $node := prepend .apiserver.otherNodes $first }}
{{- if $index }},{{ end }}
{{- if $.named }}{{ .name }}={{ end -}}
https://{{ if contains ":" .address }}[{{ .address }}]{{ else }}{{ .address }}{{ end }}:{{ $.port }}
{{- end }}
{{- end -}}
