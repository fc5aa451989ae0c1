{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "argosy.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "argosy.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "argosy.selector" . | nindent 14 }}
    - ports: [{port: 5000}]
      {{- with .Values.networkPolicy.registryFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports: [{port: 9090}]
      {{- with .Values.networkPolicy.metricsFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
