{{- /* Refuses values that the schema cannot check. Renders nothing. */ -}}
{{- $name := include "argosy.name" . }}
{{- $replicas := int .Values.replicas }}

{{- $managed := include "argosy.settings" . | fromYaml | keys }}
{{- range concat $managed (list "node.id" "node.pod_name" "grpc.advertise" "cluster.members" "cluster.wait_for_init") }}
  {{- $path := splitList "." . }}
  {{- if hasKey (get $.Values.config (first $path) | default dict) (last $path) }}
    {{- fail (printf "config.%s is set by the chart; see values.yaml" .) }}
  {{- end }}
{{- end }}

{{- range $pod, $id := .Values.nodeIds }}
  {{- if not (regexMatch (printf "^%s-[0-8]$" $name) $pod) }}
    {{- fail (printf "nodeIds.%s is not a pod of this release, such as %s-0" $pod $name) }}
  {{- end }}
{{- end }}
{{- if ne (len .Values.nodeIds) (values .Values.nodeIds | toStrings | uniq | len) }}
  {{- fail "nodeIds gives two pods the same ID" }}
{{- end }}

{{- if not (has (int .Values.scaleDownTo) (list 0 $replicas)) }}
  {{- fail "scaleDownTo differs from replicas; reset it to 0" }}
{{- end }}

{{- with lookup "v1" "ConfigMap" .Release.Namespace $name }}
  {{- if and (lt $replicas (len .data)) (ne $replicas (int $.Values.scaleDownTo)) }}
    {{- fail (printf "lowering replicas from %d to %d can lose the quorum; run `clusterctl member drain` and `member remove` for the surplus nodes, then set scaleDownTo=%d" (len .data) $replicas $replicas) }}
  {{- end }}
  {{- $secret := include "argosy.clusterSecret" $ }}
  {{- if not (or $.Values.cluster.existingSecret (lookup "v1" "Secret" $.Release.Namespace $secret)) }}
    {{- fail (printf "Secret %s is missing, and a new cluster secret would split the cluster; restore it or set cluster.existingSecret" $secret) }}
  {{- end }}
{{- end }}
