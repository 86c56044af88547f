# Image of the operator. Backup and restore pods also copy their agent from it.
image:
  repository: ballast-operator
  # The chart's appVersion when empty.
  tag: ""
  pullPolicy: IfNotPresent

imagePullSecrets: []

# Image of the store; a StoreCluster's spec.version is the tag.
store:
  repository: ballast
  # Default for stores without spec.imagePullSecrets, for example [{name: registry}].
  # The Secrets must be in each store's namespace.
  imagePullSecrets: []

# Replicas of the operator. The leader reconciles; the others stand by.
replicas: 1
leaderElection: true

# Namespaces to watch. If empty, all namespaces are watched, through a ClusterRole.
watchNamespaces: []

# Add StoreClusters and StoreBackups to the roles view, edit and admin. This needs ClusterRoles, so
# by default it is done only when watchNamespaces is empty.
aggregateRoles: null

# After `helm uninstall`, run a Job that removes the operator's finalizers from all objects.
releaseOnUninstall: true

# Longest interval between two reconciliations of a store, in seconds.
resyncSeconds: 30

# Log filter, in the syntax of RUST_LOG.
logLevel: info

resources:
  requests:
    cpu: 10m
    memory: 64Mi
  limits:
    memory: 256Mi

# User the operator runs as; null leaves it to the platform, as on OpenShift.
runAsUser: 65532

serviceAccount:
  # The release's name when empty.
  name: ""
  annotations: {}

podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""

# A Service for /metrics.
metrics:
  service: true
