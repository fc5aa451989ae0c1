{{- /* Refuses values that the schema cannot check. Renders nothing. */ -}}
{{- $name := include "argosy.name" . }}
{{- $replicas := int .Values.replicas }}

{{- $managed := include "argosy.settings" . | fromYaml | keys }}
{{- range concat $managed (list "http.open" "node.id" "node.pod_name" "grpc.advertise" "cluster.members" "cluster.wait_for_init") }}
  {{- $path := splitList "." . }}
  {{- if hasKey (get $.Values.config (first $path) | default dict) (last $path) }}
    {{- fail (printf "config.%s is set by the chart; see values.yaml" .) }}
  {{- end }}
{{- end }}

{{- if not .Values.tls.allowPlainHTTP }}
  {{- $spec := .Values.service.spec | default dict }}
  {{- $isExposed := or (has ($spec.type | default .Values.service.type) (list "LoadBalancer" "NodePort")) $spec.externalIPs }}
  {{- if and $isExposed (eq (include "argosy.scheme" .) "http") }}
    {{- fail "the Service would carry passwords out of the cluster without TLS; set tls.existingSecret, or set tls.allowPlainHTTP=true if a load balancer adds TLS or you accept plain text" }}
  {{- end }}
  {{- if and .Values.ingress.enabled (not .Values.ingress.tlsSecret) }}
    {{- fail "the Ingress would carry passwords without TLS; set ingress.tlsSecret, or set tls.allowPlainHTTP=true if its controller adds TLS or you accept plain text" }}
  {{- end }}
{{- end }}

{{- range $pod, $id := .Values.nodeIds }}
  {{- if not (regexMatch (printf "^%s-[0-8]$" $name) $pod) }}
    {{- fail (printf "nodeIds.%s is not a pod of this release, such as %s-0" $pod $name) }}
  {{- end }}
{{- end }}
{{- if ne (len .Values.nodeIds) (values .Values.nodeIds | toStrings | uniq | len) }}
  {{- fail "nodeIds gives two pods the same ID" }}
{{- end }}

{{- $account := .Values.serviceAccount | default dict }}
{{- if and $account.name $account.annotations }}
  {{- fail "serviceAccount.name names an existing account, which the chart does not annotate; set only one of name and annotations" }}
{{- end }}

{{- if and .Values.awaitRestore (ne $replicas 1) }}
  {{- fail "awaitRestore needs replicas=1; set it to false when you scale up after the restore" }}
{{- end }}

{{- if not (has (int .Values.scaleDownTo) (list 0 $replicas)) }}
  {{- fail "scaleDownTo differs from replicas; reset it to 0" }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $before := int .spec.replicas }}
  {{- if not (has $replicas (list $before (int $.Values.scaleDownTo))) }}
    {{- range $ordinal := until $before }}
      {{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $ordinal) }}
      {{- $isReady := false }}
      {{- range dig "status" "conditions" (list) $pod }}
        {{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
      {{- end }}
      {{- if and (lt $ordinal $replicas) (lt $replicas $before) (not $isReady) }}
        {{- fail (printf "%s-%d would remain, but is not ready; to scale down anyway, set scaleDownTo=%d" $name $ordinal $replicas) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $secret := include "argosy.clusterSecret" $ }}
  {{- $jobs := lookup "batch/v1" "Job" $.Release.Namespace "" }}
  {{- $isInstalling := false }}
  {{- range $jobs.items }}
    {{- $isInstalling = or $isInstalling (and (hasPrefix (printf "%s-secrets-" $name) .metadata.name) (not .status.succeeded)) }}
  {{- end }}
  {{- if not (or $isInstalling $.Values.cluster.existingSecret (lookup "v1" "Secret" $.Release.Namespace $secret)) }}
    {{- fail (printf "Secret %s is missing, and a new cluster secret would split the cluster; restore it or set cluster.existingSecret" $secret) }}
  {{- end }}
{{- end }}
