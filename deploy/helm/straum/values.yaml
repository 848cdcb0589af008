# By default, the chart runs one standalone broker on a persistent volume, with neither TLS nor
# authentication. Set `postgres.url`, `bucket.url` or both for a cluster of stateless brokers.
# Secrets are referenced by name; the chart creates none. See docs/operations/kubernetes.md.

image:
  # No image is published. Build one from the Dockerfile, and push it to your registry.
  repository: straum
  tag: "" # Defaults to the chart's appVersion.
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The number of brokers. More than one requires `postgres.url` or `bucket.url`.
replicas: 1

# The volume of a standalone broker. It outlives the release. A cluster has no volumes.
persistence:
  size: 10Gi
  storageClass: "" # The cluster's default.

# Holds everything, or only the latest writes if there is also a bucket.
postgres:
  url: "" # postgres://USER@HOST:PORT,HOST:PORT/DATABASE, without a password.
  passwordSecret: "" # Mounted as a file, so brokers use a new password without a restart.
  passwordKey: password
  caSecret: "" # Has the key ca.crt. Turns on sslmode=verify-full.

bucket:
  url: "" # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX
  # Its keys become environment variables, such as AWS_ACCESS_KEY_ID. Without it, brokers use the
  # role of their service account. Put AWS_REGION and AWS_ENDPOINT here or in `env`.
  credentialsSecret: ""

# An application's database, whose outbox the brokers relay. See docs/getting-started/outbox.md.
outbox:
  url: "" # postgres://USER@HOST:PORT,HOST:PORT/DATABASE, without a password.
  passwordSecret: "" # Mounted as a file, so brokers use a new password without a restart.
  passwordKey: password
  caSecret: "" # Has the key ca.crt. Turns on sslmode=verify-full. Defaults to postgres.caSecret.

tls:
  # Has the keys tls.crt and tls.key. The certificate must be valid for NAME.NAMESPACE.svc and
  # *.NAME-brokers.NAMESPACE.svc, where NAME is the name of the StatefulSet.
  secret: ""
  clientCaSecret: "" # Has the key ca.crt. Without SASL, clients then need a certificate (mTLS).
  # Serves the console, the metrics and the probes over HTTPS. Users can then sign in to the console
  # without a port forward.
  console: false

auth:
  # Has the key users.txt, with one name:password per line. Turns on SASL. The file is imported
  # only once; manage users with `straum user` after that.
  usersSecret: ""
  superUsers: []
  acls: false # Enforces ACLs. Requires a super user, and cannot be undone.

# Access from outside Kubernetes, through one LoadBalancer service for each broker. Requires TLS
# and authentication.
external:
  domain: "" # Brokers advertise POD.DOMAIN:9094, which the certificate must cover too.
  annotations: {}

# Other options of `straum serve`, without the leading dashes. For example:
#   cluster-name: production
#   num-partitions: 6
#   schema-registry: http://karapace:8081
config: {}

# A broker's memory budget is half of the limit, unless
# `config.memory` is set.
resources:
  requests:
    cpu: 250m
    memory: 1Gi
  limits:
    memory: 1Gi

# The HTTP port opens only after recovery, and a broker waits for a database that is down.
startupProbe:
  periodSeconds: 2
  failureThreshold: 900
readinessProbe:
  periodSeconds: 5
  timeoutSeconds: 3
  failureThreshold: 2
livenessProbe:
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6

# Applies only with more than one broker.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# Requires the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}
  tlsConfig: {} # With `tls.console`, how Prometheus verifies the certificate, such as `ca`.

serviceAccount:
  annotations: {} # For example, eks.amazonaws.com/role-arn.

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# These have the same form as in a pod. By default, brokers are spread over nodes and zones.
env: []
initContainers: [] # With `restartPolicy: Always`, a sidecar, such as one that renews a token.
volumes: []
volumeMounts: []
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []

fullnameOverride: ""
