# The guide is deploy/docs/kubernetes.md.

image:
  # Required. Keep the image in another registry than this one, or preload it on the machines.
  repository: ""
  # Empty: the chart's appVersion.
  tag: ""
  # Overrides the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Empty: the release name, with "-argosy" appended unless it contains that. Cannot change after the install.
fullnameOverride: ""
clusterDomain: cluster.local
# "[::]" in an IPv6 cluster.
listenAddress: 0.0.0.0

# 1, 3, 5, 7 or 9. New pods join by themselves, and surplus ones hand over before they stop.
replicas: 3
# Take node.zone from the machine's topology.kubernetes.io/zone label. This creates a ClusterRole.
zoneFromNode: true
# Set this to the lower value of `replicas` to scale down although a remaining pod is not ready.
scaleDownTo: 0
# Node IDs that empty pods ask for, by pod name. Default: the ordinal plus one. Autopilot needs none.
nodeIds: {}

cluster:
  # A Secret whose key `secret` holds the output of `clusterctl certs new`. Empty: generated at install.
  existingSecret: ""

auth:
  # Create the user `admin` and turn authentication on. With false, everybody who reaches the registry may push and delete.
  enabled: true
  # A Secret whose key `password` holds the first password of `admin`. Empty: generated at install.
  existingSecret: ""

tls:
  # A kubernetes.io/tls Secret for the registry port, reloaded when it changes. Empty: plain HTTP.
  existingSecret: ""
  # Render an Ingress, or a Service that is reachable from outside the cluster, even without a certificate.
  allowPlainHTTP: false

# Any keys of deploy/docs/configuration.md, by section. Keys that the chart sets are refused.
# The chart moves passwords, access keys and webhooks, given here or in extraEnv, to a Secret.
# A cluster key that is given here overrides `clusterctl config set`, even with its default; see deploy/docs/settings.md.
config:
  registry:
    # Keeps pulls working without a quorum. A tag may then be stale.
    read_level: tags
  # Scheduled backups. Give the store's AWS_ variables in extraEnv.
  # backup:
  #   to: s3://BUCKET/PREFIX
  #   interval_ms: 24h
  #   keep: 7
  telemetry:
    format: json

# Cannot change after the install.
persistence:
  size: 100Gi
  # Empty: the default class. Use block storage or local disks.
  storageClass: ""

service:
  type: ClusterIP
  port: 5000
  annotations: {}
  # More fields of the Service's spec, such as externalTrafficPolicy.
  spec: {}

# An HTTPRoute of the Gateway API. The Gateway terminates TLS, so it needs a certificate for `host`.
httpRoute:
  enabled: false
  # The Gateways to attach to, each with a name, and optionally a namespace and a sectionName.
  parentRefs: []
  host: ""
  annotations: {}
  # "0s" turns the route's timeout off, because a layer may take hours. Empty: the controller's default.
  timeout: 0s
  # If the pods serve TLS, the chart also renders a BackendTLSPolicy.
  backendTLS:
    # A name in the pods' certificate. Empty: the route's host.
    hostname: ""
    # A ConfigMap whose key `ca.crt` holds the CA of that certificate. Empty: the controller's public CAs.
    caConfigMap: ""

ingress:
  enabled: false
  className: ""
  host: ""
  # A kubernetes.io/tls Secret for the host.
  tlsSecret: ""
  # Turn off the controller's body size limit and request buffering here.
  annotations: {}

networkPolicy:
  # Restricts ingress. The gRPC port is then open only to the pods of this release.
  enabled: false
  # NetworkPolicy peers that may reach the registry and metrics ports. Empty: any.
  registryFrom: []
  metricsFrom: []

serviceMonitor:
  # Needs the Prometheus Operator.
  enabled: false
  interval: 30s
  labels: {}

# The termination grace period is the sum of these plus 15 seconds.
shutdown:
  # A stopping pod accepts requests for this long, while Services stop routing to it.
  noticeSeconds: 5
  # It then waits this long for transfers in flight.
  drainSeconds: 20
  # The pod may also keep running for this long while the cluster needs its vote or its blobs, or no other pod is ready.
  handoverSeconds: 3600

# Do not form a new cluster, but wait for `clusterctl backup restore` or `bucket restore`. Needs `replicas: 1`.
awaitRestore: false

# Stops all pods, and runs one `argosy` command on the volume of one pod, in a Job. Clear both values afterwards.
offline:
  pod: ""
  # The arguments, separated by spaces, such as "recover --without 2 --without 3".
  command: ""

startupProbe:
  httpGet: {path: /healthz, port: registry}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 300
livenessProbe:
  httpGet: {path: /healthz, port: registry}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: "/readyz?for=pull", port: registry}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 3

resources:
  requests: {cpu: 250m, memory: 512Mi}
  limits: {memory: 2Gi}

# "required": one pod per machine. "preferred" allows several, for a trial.
podAntiAffinity: required
# "DoNotSchedule" enforces an even spread over zones, and needs a zone label on the machines.
zoneSpread: ScheduleAnyway
nodeAffinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

serviceAccount:
  # An existing ServiceAccount for the nodes. Empty: the chart creates one.
  name: ""
  # For the one that the chart creates, such as eks.amazonaws.com/role-arn.
  annotations: {}

# Leave runAsUser, runAsGroup and fsGroup to OpenShift, which assigns them.
openshift: false
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Otherwise every start changes the owner of every blob.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# For the nodes, and for the Jobs.
podLabels: {}
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
