{{- /*
One file per pod. Only pod 0 may bootstrap, and only when all other pods report empty volumes, so no
scale-up can form a second cluster. Later, an empty pod asks the others for a node ID.
*/ -}}
{{- $name := include "argosy.name" . }}
{{- $config := deepCopy .Values.config }}
{{- range (include "argosy.storage" . | fromJson).moved }}
  {{- $path := splitList "." . }}
  {{- $_ := unset (get $config (first $path)) (last $path) }}
{{- end }}
{{- $members := list }}
{{- range until (int .Values.replicas) }}
  {{- $pod := printf "%s-%d" $name . }}
  {{- $id := get $.Values.nodeIds $pod | default (add1 .) }}
  {{- $members = append $members (dict "id" $id "grpc" (printf "%s.%s:5100" $pod (include "argosy.domain" $))) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
data:
  {{- range $ordinal, $member := $members }}
  {{- $pod := printf "%s-%d" $name $ordinal }}
  {{- $node := hasKey $.Values.nodeIds $pod | ternary (dict "id" $member.id) (dict "pod_name" $pod) }}
  {{- $own := dict "node" $node "cluster" (dict "members" $members "wait_for_init" (or (gt $ordinal 0) (not (empty $.Values.awaitRestore)))) }}
  {{ $pod }}.toml: |
    {{- range $section, $keys := mergeOverwrite (deepCopy $config) $own }}
    [{{ $section }}]
    {{- range $key, $value := $keys }}
    {{ $key }} = {{ include "argosy.toml" $value }}
    {{- end }}
    {{- end }}
  {{- end }}
