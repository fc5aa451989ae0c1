{{- with (include "argosy.storage" . | fromJson).data }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "argosy.storageSecret" $ }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "argosy.labels" $ | nindent 4 }}
data: {{- toYaml . | nindent 2 }}
{{- end }}
