apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "argosy.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "argosy.selector" . | nindent 6 }}
