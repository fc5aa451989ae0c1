{{/* The parts of a pod that a node and an offline command share, as YAML. */}}

{{/* The environment variables. The caller must define POD_NAME before them, because ARGOSY_CONFIG refers to it. */}}
{{- define "argosy.env" -}}
- name: NODE_NAME
  valueFrom:
    fieldRef: {fieldPath: spec.nodeName}
- name: ARGOSY_CONFIG
  value: /etc/argosy/config/$(POD_NAME).toml
{{- range $key, $value := include "argosy.settings" . | fromYaml }}
- name: ARGOSY__{{ $key | replace "." "__" | upper }}
  value: {{ quote $value }}
{{- end }}
{{- with (include "argosy.storage" . | fromJson).env }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}

{{- define "argosy.mounts" -}}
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
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}

{{/* All volumes but `data`. */}}
{{- define "argosy.volumes" -}}
- name: run
  emptyDir: {}
- name: tmp
  emptyDir: {}
- name: config
  configMap: {name: {{ include "argosy.name" . }}}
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
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}
