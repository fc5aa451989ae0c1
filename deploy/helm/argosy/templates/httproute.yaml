{{- /* An upgrade with --reuse-values has none of the defaults of `httpRoute`. */ -}}
{{- $route := .Values.httpRoute | default dict }}
{{- if $route.enabled }}
{{- $name := include "argosy.name" . }}
{{- $host := required "httpRoute.host is required" $route.host }}
{{- if not $route.parentRefs }}
  {{- fail "httpRoute.parentRefs must name a Gateway" }}
{{- end }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
  {{- with $route.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- /* The API server's defaults are written out, so that Argo CD sees no difference. */}}
  parentRefs:
    {{- range $route.parentRefs }}
    - {{ merge (deepCopy .) (dict "group" "gateway.networking.k8s.io" "kind" "Gateway") | toJson }}
    {{- end }}
  hostnames: [{{ quote $host }}]
  rules:
    - matches:
        - path: {type: PathPrefix, value: /}
      {{- with dig "timeout" "0s" $route }}
      timeouts: {request: {{ quote . }}}
      {{- end }}
      backendRefs:
        - {group: "", kind: Service, name: {{ $name }}, port: {{ .Values.service.port }}, weight: 1}
{{- if eq (include "argosy.scheme" .) "https" }}
{{- $backend := $route.backendTLS | default dict }}
{{- if hasPrefix "*" ($backend.hostname | default $host) }}
{{- fail "httpRoute.backendTLS.hostname must be a name without a wildcard; set it if httpRoute.host has one" }}
{{- end }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
spec:
  targetRefs:
    - {group: "", kind: Service, name: {{ $name }}, sectionName: registry}
  validation:
    hostname: {{ $backend.hostname | default $host | quote }}
    {{- with $backend.caConfigMap }}
    caCertificateRefs:
      - {group: "", kind: ConfigMap, name: {{ quote . }}}
    {{- else }}
    wellKnownCACertificates: System
    {{- end }}
{{- end }}
{{- end }}
