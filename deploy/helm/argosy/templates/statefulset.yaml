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
  replicas: {{ .Values.replicas }}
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
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: ARGOSY_CONFIG
              value: /etc/argosy/config/$(POD_NAME).toml
            {{- range $key, $value := include "argosy.settings" . | fromYaml }}
            - name: ARGOSY__{{ $key | replace "." "__" | upper }}
              value: {{ quote $value }}
            {{- end }}
            {{- if eq (dig "registry" "read_level" "" .Values.config) "tags" }}
            - name: ARGOSY__REGISTRY__READ_LEVEL
              value: tags
            {{- end }}
            {{- with $storage.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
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
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: run, mountPath: /run/argosy}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/argosy/config, readOnly: true}
            - {name: cluster, mountPath: /etc/argosy/cluster, readOnly: true}
            {{- if .Values.auth.enabled }}
            - {name: admin, mountPath: /etc/argosy/admin, readOnly: true}
            {{- end }}
            {{- if .Values.tls.existingSecret }}
            - {name: tls, mountPath: /etc/argosy/tls, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: run
          emptyDir: {}
        - name: tmp
          emptyDir: {}
        - name: config
          configMap: {name: {{ $name }}}
        # 288 is mode 0440, the only one with group access that a node accepts.
        - name: cluster
          secret: {secretName: {{ include "argosy.clusterSecret" . | quote }}, defaultMode: 288}
        {{- if .Values.auth.enabled }}
        - name: admin
          secret: {secretName: {{ include "argosy.adminSecret" . | quote }}, defaultMode: 288}
        {{- end }}
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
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
