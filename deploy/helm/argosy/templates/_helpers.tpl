{{/* 47 characters leave room for suffixes, such as the revision hash in a pod's labels. */}}
{{- define "argosy.name" -}}
{{- $name := contains "argosy" .Release.Name | ternary .Release.Name (printf "%s-argosy" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 47 | trimSuffix "-" -}}
{{- end }}

{{- define "argosy.selector" -}}
app.kubernetes.io/name: argosy
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "argosy.labels" -}}
{{ include "argosy.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/*
The release's Prometheus job. The alert rules group by job, and expect it to start with "argosy". A label's value has at
most 63 characters, so a longer name ends in its hash.
*/}}
{{- define "argosy.job" -}}
{{- $job := printf "argosy.%s.%s" .Release.Namespace .Release.Name -}}
{{ if gt (len $job) 63 }}{{ trunc 55 $job }}-{{ sha256sum $job | trunc 7 }}{{ else }}{{ $job }}{{ end }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "argosy.domain" -}}
{{ include "argosy.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "argosy.clusterSecret" -}}
{{ .Values.cluster.existingSecret | default (printf "%s-cluster" (include "argosy.name" .)) }}
{{- end }}

{{- define "argosy.adminSecret" -}}
{{ .Values.auth.existingSecret | default (printf "%s-admin" (include "argosy.name" .)) }}
{{- end }}

{{- define "argosy.storageSecret" -}}
{{ include "argosy.name" . }}-storage-env
{{- end }}

{{/*
Moves secrets out of `config` and `extraEnv`. Returns JSON: the `moved` keys of `config` as "section.key", the pods'
additional `env` entries, and the `data` of the Secret that those entries refer to.
*/}}
{{- define "argosy.storage" -}}
{{- /* `bucket.options` may hold a session token, and a webhook's URL or headers may hold a token. */}}
{{- $secret := list "bucket.access_key_id" "bucket.secret_access_key" "bucket.options" "mirror.username" "mirror.password" "notifications.endpoints" }}
{{- $secretName := "(?i)KEY|SECRET|TOKEN|PASSWORD|OPTIONS|HEADERS|ENDPOINTS|CONNECTION_STRING|CREDENTIAL|USERNAME|^REGISTRY_[A-Z]+$" }}
{{- /* A URL with a login or a signature, an argument such as --password=VALUE, or a private key. */}}
{{- $secretValue := `(?i):[^/"\s]*@|://[^/"\s]*@|://[^"\s]*\?|--[a-z-]*(password|token)|private.key` }}
{{- $moved := dict }}
{{- range $section, $keys := .Values.config }}
  {{- range $key, $value := $keys }}
    {{- $path := printf "%s.%s" $section $key }}
    {{- if or (has $path $secret) (regexMatch $secretValue (toJson $value)) }}
      {{- $_ := set $moved $path $value }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $given := .Values.extraEnv | default list }}
{{- $names := list }}
{{- range $given }}{{ $names = append $names .name }}{{ end }}
{{- $data := dict }}
{{- $env := list }}
{{- range $path, $value := $moved }}
  {{- $name := printf "ARGOSY__%s" ($path | replace "." "__" | upper) }}
  {{- if and $value (not (has $name $names)) }}
    {{- $_ := set $data $name (include "argosy.toml" $value | b64enc) }}
    {{- $env = append $env (dict "name" $name) }}
  {{- end }}
{{- end }}
{{- range $given }}
  {{- $value := .value | default "" | toString }}
  {{- $isKey := or (and (regexMatch $secretName .name) (not (regexMatch "_(MS|FILE)$" .name))) (regexMatch $secretValue $value) }}
  {{- /* Kubernetes expands $(NAME) and $$ only in a pod spec. */}}
  {{- if and $isKey $value (not (regexMatch `\$\([\w.-]+\)` (replace "$$" "" $value))) }}
    {{- $_ := set $data .name (replace "$$" "$" $value | b64enc) }}
    {{- $env = append $env (dict "name" .name) }}
  {{- else }}
    {{- $env = append $env (deepCopy .) }}
  {{- end }}
{{- end }}
{{- range $env }}
  {{- if and (hasKey $data .name) (eq (len .) 1) }}
    {{- /* Optional, because a rollback deletes the Secret while pods that name it may still restart. */}}
    {{- $_ := set . "valueFrom" (dict "secretKeyRef" (dict "name" (include "argosy.storageSecret" $) "key" .name "optional" true)) }}
  {{- end }}
{{- end }}
{{- dict "moved" (keys $moved) "env" $env "data" $data | toJson }}
{{- end }}

{{- define "argosy.image" -}}
{{- $image := .Values.image -}}
{{ required "image.repository is required" $image.repository }}{{ if $image.digest }}@{{ $image.digest }}{{ else }}:{{ $image.tag | default .Chart.AppVersion }}{{ end }}
{{- end }}

{{/* The fields that all pods share, as YAML. */}}
{{- define "argosy.pod" -}}
enableServiceLinks: false
{{- $context := .Values.podSecurityContext }}
{{- if .Values.openshift }}
{{- $context = omit $context "runAsUser" "runAsGroup" "fsGroup" }}
{{- end }}
securityContext: {{- toYaml $context | nindent 2 }}
{{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "priorityClassName" "tolerations" }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The nodes' ServiceAccount. An upgrade with --reuse-values has no `serviceAccount`. */}}
{{- define "argosy.serviceAccount" -}}
{{ (.Values.serviceAccount | default dict).name | default (include "argosy.name" .) }}
{{- end }}

{{/* A Role for a ServiceAccount, which it creates unless that is named. Takes the root context, a name, the account's values and rules. */}}
{{- define "argosy.account" -}}
{{- $root := index . 0 }}
{{- $account := index . 2 | default dict }}
{{- $metadata := dict "name" (index . 1) "namespace" $root.Release.Namespace }}
{{- $labelled := merge (dict "labels" (include "argosy.labels" $root | fromYaml)) $metadata | toJson -}}
{{- if not $account.name -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{ if $account.annotations }}{{ merge (pick $account "annotations") (fromJson $labelled) | toJson }}{{ else }}{{ $labelled }}{{ end }}
---
{{ end -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $labelled }}
rules: {{ slice . 3 | toJson }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $labelled }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $metadata.name }}}
subjects: [{{ merge (dict "kind" "ServiceAccount" "name" ($account.name | default $metadata.name)) $metadata | toJson }}]
{{- end }}

{{- define "argosy.scheme" -}}
{{ if or .Values.tls.existingSecret (dig "acme" "domains" "" .Values.config) (dig "tls" "hosts" "" .Values.config) (dig "tls" "certificate_file" "" .Values.config) }}https{{ else }}http{{ end }}
{{- end }}

{{/* The settings that must agree with the pod spec, as YAML. */}}
{{- define "argosy.settings" -}}
node.data_dir: /data
http.listen: "{{ .Values.listenAddress }}:5000"
grpc.listen: "{{ .Values.listenAddress }}:5100"
grpc.socket_file: /run/argosy/admin.sock
telemetry.metrics_listen: "{{ .Values.listenAddress }}:9090"
cluster.secret_file: /etc/argosy/cluster/secret
cluster.enroll: "true"
kubernetes.stateful_set: {{ include "argosy.name" . }}
{{- if .Values.zoneFromNode }}
kubernetes.node_name: $(NODE_NAME)
{{- end }}
limits.stop_notice_ms: "{{ mul .Values.shutdown.noticeSeconds 1000 }}"
limits.drain_ms: "{{ mul .Values.shutdown.drainSeconds 1000 }}"
{{- if .Values.auth.enabled }}
auth.admin_password_file: /etc/argosy/admin/password
{{- else }}
http.open: "true"
{{- end }}
{{- if .Values.tls.existingSecret }}
tls.certificate_file: /etc/argosy/tls/tls.crt
tls.key_file: /etc/argosy/tls/tls.key
{{- end }}
{{- end }}

{{/* One TOML value. Helm's toToml writes the integers of a values file as floats. */}}
{{- define "argosy.toml" -}}
{{- $items := list -}}
{{- if kindIs "map" . -}}
  {{- range $key, $value := . -}}
    {{- $items = append $items (printf "%s = %s" (toJson $key) (include "argosy.toml" $value)) -}}
  {{- end -}}
  { {{ join ", " $items }} }
{{- else if kindIs "slice" . -}}
  {{- range . }}{{ $items = append $items (include "argosy.toml" .) }}{{ end -}}
  [{{ join ", " $items }}]
{{- else -}}
  {{ toJson . }}
{{- end -}}
{{- end }}
