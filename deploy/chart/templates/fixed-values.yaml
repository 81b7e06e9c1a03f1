{{- /*
Refuses the values of Cilium's chart that switch on a feature that Landbridge lacks. The schema could do that, too, but
its errors cannot say what to do. `clusterctl` has its own check, and does not use this file.
*/}}
{{- $problems := list }}
{{- range $line := .Files.Lines "fixed-values.txt" }}
{{- $path := splitList "=" $line | first }}
{{- $accepted := splitList "=" $line | last }}
{{- $value := $.Values.AsMap }}
{{- range splitList "." $path }}
{{- if kindIs "map" $value }}{{ $value = index $value . }}{{ else }}{{ $value = index (dict) . }}{{ end }}
{{- end }}
{{- $spellings := list "null" $accepted }}
{{- if has $accepted (list "\"\"" "[]" "{}") }}{{ $spellings = list "null" "\"\"" "[]" "{}" }}{{ end }}
{{- if not (has (toJson $value) $spellings) }}
{{- /* A list or a map may hold private keys, so only other values are repeated. */}}
{{- $given := has (kindOf $value) (list "slice" "map") | ternary "" (printf ", and not %s" (toJson $value)) }}
{{- $problems = append $problems (printf "%s: Landbridge supports only %s%s" $path $accepted $given) }}
{{- end }}
{{- end }}
{{- with $problems }}
{{- fail (printf "%s; remove these values, or keep Cilium if the cluster needs one of the features" (join "; " .)) }}
{{- end }}
