{{- /*
Refuses to change the values that identities and certificates depend on, because the apiserver would no longer start.
The apiserver keeps these values next to its CA. `clusterctl upgrade` has its own check, and does not use this file.
*/}}
{{- $secret := lookup "v1" "Secret" .Release.Namespace "landbridge-ca" }}
{{- /* The cleanup runs no apiserver. */}}
{{- with and (not .Values.cleanup) (dig "data" "cluster.json" "" $secret) }}
{{- $installed := b64dec . | fromJson }}
{{- range list
  (dict "key" "cluster.name" "old" $installed.name "new" $.Values.cluster.name)
  (dict "key" "cluster.id" "old" $installed.id "new" $.Values.cluster.id)
  (dict "key" "clustermesh.maxConnectedClusters" "old" $installed.maxClusters "new" $.Values.clustermesh.maxConnectedClusters)
}}
{{- if ne (toString .old) (toString .new) }}
{{- fail (printf "%s: the cluster was installed with %v, which cannot change to %v; keep the value, or first uninstall Landbridge completely, starting with cleanup=true" .key .old .new) }}
{{- end }}
{{- end }}
{{- end }}
