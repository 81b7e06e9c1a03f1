{{- /*
The CRDs of Cilium and the MCS API, unless the cluster has them from somebody else. `clusterctl install` does the same without this file.
They cannot be in crds/: Helm 4 applies those on the server even if they exist, and fails with a conflict (4.3.2, `installCRDs`).
*/}}
{{- if .Values.sharedCRDs.enabled }}
{{- range $path, $file := .Files.Glob "shared-crds/*" }}
{{- $crd := toString $file | fromYaml }}
{{- $found := lookup $crd.apiVersion $crd.kind "" $crd.metadata.name }}
{{- if or (not $found) (eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $found) $.Release.Name) }}
{{- /* Deleting a CRD would delete its objects. */}}
{{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
---
{{ merge $crd (dict "metadata" (dict "annotations" $keep)) | toYaml }}
{{- end }}
{{- end }}
{{- end }}
