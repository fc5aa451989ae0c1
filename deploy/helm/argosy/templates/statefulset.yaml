{{- $name := include "argosy.name" . }}
{{- $storage := include "argosy.storage" . | fromJson }}
{{- $stopSeconds := add .Values.shutdown.noticeSeconds .Values.shutdown.drainSeconds 15 }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
spec:
  replicas: {{ if (.Values.offline | default dict).pod }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ $name }}-peers
  # No pod is ready before all have started. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # DNS caches keep a restarted pod's old address for this long.
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "argosy.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "argosy.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- /* Leaves out the member list: scaling, or replacing a node, must not restart the others. */}}
        checksum/config: {{ toJson .Values.config | sha256sum | quote }}
        {{- with $storage.data }}
        checksum/storage: {{ toJson . | sha256sum | quote }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "argosy.serviceAccount" . | quote }}
      terminationGracePeriodSeconds: {{ add $stopSeconds (.Values.shutdown.handoverSeconds | default 3600) }}
      {{- include "argosy.pod" . | nindent 6 }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{- toYaml . | nindent 10 }}
        {{- end }}
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "argosy.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "argosy.selector" . | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zoneSpread }}
          labelSelector:
            matchLabels: {{- include "argosy.selector" . | nindent 14 }}
      containers:
        - name: argosy
          image: {{ include "argosy.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- include "argosy.env" . | nindent 12 }}
          ports:
            - {name: registry, containerPort: 5000}
            - {name: peer, containerPort: 5100}
            - {name: metrics, containerPort: 9090}
          {{- range $key, $probe := pick .Values "startupProbe" "livenessProbe" }}
          {{- if $probe }}
          {{ $key }}: {{- merge (deepCopy $probe) (dict "terminationGracePeriodSeconds" $stopSeconds) | toYaml | nindent 12 }}
          {{- end }}
          {{- end }}
          {{- pick .Values "readinessProbe" "resources" "securityContext" | toYaml | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts: {{- include "argosy.mounts" . | nindent 12 }}
      volumes: {{- include "argosy.volumes" . | nindent 8 }}
  # Immutable, so it carries no version labels.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
