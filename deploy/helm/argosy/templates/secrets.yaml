{{- /*
Generated secrets outlive the release, as the volumes do. They are immutable, so that a tool that renders without
`lookup` fails instead of replacing them.
*/ -}}
{{- $generated := dict }}
{{- if not .Values.cluster.existingSecret }}
  {{- $random := randBytes 32 | replace "+" "-" | replace "/" "_" | trimSuffix "=" }}
  {{- $_ := set $generated (include "argosy.clusterSecret" .) (dict "secret" (printf "argosy-secret-%s\n" $random | b64enc)) }}
{{- end }}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
  {{- $_ := set $generated (include "argosy.adminSecret" .) (dict "password" (randAlphaNum 32 | b64enc)) }}
{{- end }}
{{- range $name, $data := $generated }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "argosy.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
immutable: true
data: {{- (lookup "v1" "Secret" $.Release.Namespace $name).data | default $data | toYaml | nindent 2 }}
{{- end }}
