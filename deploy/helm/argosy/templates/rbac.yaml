{{- /* The leader and stopping pods read `replicas`, to tell a scale-down from a restart. */ -}}
{{- $name := include "argosy.name" . }}
{{- $rule := dict "apiGroups" (list "apps") "resources" (list "statefulsets/scale") "resourceNames" (list $name) "verbs" (list "get") }}
{{ include "argosy.account" (list . $name .Values.serviceAccount $rule) }}
{{- if .Values.zoneFromNode }}
{{- $global := printf "%s:%s" .Release.Namespace $name | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "argosy.serviceAccount" . | quote }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
