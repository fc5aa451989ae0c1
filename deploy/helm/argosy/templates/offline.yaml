{{- /* Runs a command that needs the data directory of a stopped node. The StatefulSet has no replicas meanwhile. */ -}}
{{- $offline := .Values.offline | default dict }}
{{- if or $offline.pod $offline.command }}
{{- $name := include "argosy.name" . }}
{{- if not (and $offline.pod $offline.command) }}
  {{- fail "offline.pod and offline.command must both be set, or both be empty" }}
{{- end }}
{{- $pods := list }}
{{- range until (int .Values.replicas) }}{{ $pods = append $pods (printf "%s-%d" $name .) }}{{ end }}
{{- if not (has $offline.pod $pods) }}
  {{- fail (printf "offline.pod must be one of %s" (join ", " $pods)) }}
{{- end }}
{{- $spec := include "argosy.offline" . }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod template is immutable, so a changed template needs a new name.
  name: {{ $name }}-offline-{{ sha256sum $spec | trunc 7 }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
    argosy-offline: {{ $name }}
spec:
  backoffLimit: 0
  template:
    metadata:
      {{- /* Leaves out the selector's labels, because the Services would otherwise send clients to the Job. */}}
      {{- $labels := omit (.Values.podLabels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance" }}
      labels: {{ merge (dict "argosy-offline" $name) $labels | toJson }}
      annotations: {{ .Values.podAnnotations | default dict | toJson }}
    spec: {{- $spec | nindent 6 }}
{{- end }}

{{- define "argosy.offline" -}}
restartPolicy: Never
serviceAccountName: {{ include "argosy.serviceAccount" . | quote }}
{{ include "argosy.pod" . }}
affinity:
  {{- with .Values.nodeAffinity }}
  nodeAffinity: {{- toYaml . | nindent 4 }}
  {{- end }}
  # All machines have the same kubernetes.io/os, so the Job stays pending until every pod of the registry is gone.
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/os
        labelSelector:
          matchLabels: {{- include "argosy.selector" . | nindent 12 }}
containers:
  - name: argosy
    image: {{ include "argosy.image" . | quote }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    args: {{ splitList " " .Values.offline.command | compact | toJson }}
    env:
      - {name: POD_NAME, value: {{ .Values.offline.pod }}}
      {{- include "argosy.env" . | nindent 6 }}
    {{- pick .Values "resources" "securityContext" | toYaml | nindent 4 }}
    volumeMounts: {{- include "argosy.mounts" . | nindent 6 }}
volumes:
  - name: data
    persistentVolumeClaim: {claimName: data-{{ .Values.offline.pod }}}
  {{- include "argosy.volumes" . | nindent 2 }}
{{- end }}
