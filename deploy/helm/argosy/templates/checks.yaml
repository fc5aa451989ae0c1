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

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $handsOver := hasKey .spec.template.spec "serviceAccountName" }}
  {{- if and (lt $replicas (int .spec.replicas)) (not $handsOver) (ne $replicas (int $.Values.scaleDownTo)) }}
    {{- fail "the pods of chart 0.2.0 cannot hand over; upgrade first, and lower replicas after the rollout" }}
  {{- end }}
  {{- $secret := include "argosy.clusterSecret" $ }}
  {{- if and .status.readyReplicas (not $.Values.cluster.existingSecret) (not (lookup "v1" "Secret" $.Release.Namespace $secret)) }}
    {{- fail (printf "Secret %s is missing, and a new cluster secret would split the cluster; restore it or set cluster.existingSecret" $secret) }}
  {{- end }}
{{- end }}
