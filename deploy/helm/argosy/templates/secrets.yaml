{{- /*
A Job creates the missing Secrets, so that every rendering gives the same manifests. They outlive the release, as the
volumes do.
*/ -}}
{{- $name := include "argosy.name" . }}
{{- $wanted := dict }}
{{- if not .Values.cluster.existingSecret }}
  {{- $_ := set $wanted "--cluster" (include "argosy.clusterSecret" .) }}
{{- end }}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
  {{- $_ := set $wanted "--admin" (include "argosy.adminSecret" .) }}
{{- end }}
{{- $flags := list }}
{{- range $flag, $secret := $wanted }}
{{- $found := lookup "v1" "Secret" $.Release.Namespace $secret }}
{{- if not $found }}
  {{- $flags = concat $flags (list $flag $secret) }}
{{- else if dig "metadata" "annotations" "meta.helm.sh/release-name" "" $found }}
---
# Chart 0.2.0 rendered it, and a rollback needs it in the release.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "argosy.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
immutable: true
data: {{- toYaml $found.data | nindent 2 }}
{{- end }}
{{- end }}
{{- if $flags }}
{{- $create := dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "create") }}
{{- $get := dict "apiGroups" (list "apps") "resources" (list "statefulsets") "resourceNames" (list $name) "verbs" (list "get") }}
{{- $container := dict "name" "secrets" "image" (include "argosy.image" .) "imagePullPolicy" .Values.image.pullPolicy "args" (concat (list "kubernetes-secrets" $name) $flags) }}
{{- $pod := dict "restartPolicy" "OnFailure" "serviceAccountName" (printf "%s-secrets" $name) "affinity" (pick .Values "nodeAffinity") }}
{{- $_ := set $pod "containers" (list (merge $container (pick .Values "resources" "securityContext"))) }}
{{- $pod = merge $pod (include "argosy.pod" . | fromYaml) }}
{{- /* With the selector's labels, the Services would send clients to the Job. */}}
{{- $metadata := dict "labels" (omit (.Values.podLabels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance") "annotations" (.Values.podAnnotations | default dict) }}
{{- $template := dict "spec" $pod "metadata" $metadata }}
---
{{ include "argosy.account" (list . $pod.serviceAccountName dict $create $get) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod cannot change.
  name: {{ $name }}-secrets-{{ toJson $template | sha256sum | trunc 7 }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "argosy.labels" . | nindent 4 }}
spec:
  template: {{- toYaml $template | nindent 4 }}
{{- end }}
