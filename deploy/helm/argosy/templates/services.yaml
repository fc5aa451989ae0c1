apiVersion: v1
kind: Service
metadata:
  name: {{ include "argosy.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "argosy.selector" . | nindent 4 }}
  ports:
    - name: registry
      port: {{ .Values.service.port }}
      targetPort: registry
      appProtocol: {{ include "argosy.scheme" . }}
  {{- with .Values.service.spec }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "argosy.name" . }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
    argosy-job: {{ include "argosy.job" . }}
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "argosy.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: 5100, targetPort: peer, appProtocol: tcp}
    - {name: metrics, port: 9090, targetPort: metrics, appProtocol: http}
