# The number of nodes: 1 to try it out, or 3 to 100. With fewer than before, the last nodes first give their data to the others.
replicas: 3

image:
  # The chart of a release names the image of that release here.
  repository: localhost/cirrus
  # Empty: the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Each node's volume. Kubernetes does not let an upgrade change these.
storage:
  size: 20Gi
  # Empty: the default class.
  className: ""

# Encryption at rest, with a second volume for each node's cluster key. Choose this at the installation: an upgrade cannot change it.
# For a key management service, leave this off, and set config.encryption.key_command.
encryption:
  enabled: false
  size: 1Gi
  # Empty: the default class. Choose one whose volumes are not copied together with those of the data.
  className: ""

# A node sizes its caches by the limit on memory, and its threads by the limit on processors, if there is one.
resources:
  requests: { cpu: 500m, memory: 2Gi }
  limits: { memory: 2Gi }

# The nodes' configuration file, which `cirrus config` explains. For example: { shards: 16, log: { format: json } }
config: {}
# Further variables of the nodes, such as the credentials for backups.
env: []
envFrom: []
# Further volumes of the nodes, such as a shared directory for backups.
volumes: []
volumeMounts: []

backup:
  # s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH, or a directory in `volumeMounts`. Empty: the chart leaves backups alone.
  url: ""
  every: 6h
  # A number of backups, a time, or "all".
  keep: 30d

# These need the Prometheus Operator.
monitoring:
  serviceMonitor: false
  alerts: false
  # The labels by which your Prometheus selects both.
  labels: {}

service:
  type: ClusterIP
  annotations: {}
  # Further names by which clients reach the service. They go into the nodes' certificates.
  hosts: []

# Whether the nodes and the service have the ports for Redis's clients (6379) and memcached's (11211). Like the others, these need TLS and
# credentials. Their further settings go into `config`, for example: { memcached: { allow_flush: true } }
redis:
  enabled: true
memcached:
  enabled: true

serviceAccount:
  # For example, the role in your cloud with which the nodes write backups.
  annotations: {}

# Whether a pod stays pending rather than share a zone more than it must. This needs machines with zones.
requireZones: false
# Whether a pod stays pending rather than share a machine with another one. Set this in production.
requireSeparateMachines: false
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

# How long a pod waits until it can stop without harm. After that, Kubernetes ends it anyway. Usually it stops within seconds.
# This includes the stop itself, which needs up to 60 s, or more if you raise stop_pause_ms.
terminationGracePeriodSeconds: 3600
# "[::]" if your pods have IPv6 addresses.
listenHost: 0.0.0.0
clusterDomain: cluster.local
