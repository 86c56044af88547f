# Image of the operator. Pods of backups and restores take their agent from it too.
image:
  repository: ballast-operator
  # The chart's appVersion when empty.
  tag: ""
  pullPolicy: IfNotPresent

imagePullSecrets: []

# Image of the store; a StoreCluster's spec.version is the tag.
store:
  repository: ballast
  # For the pods of stores that set no spec.imagePullSecrets, as in a pod: [{name: registry}].
  # The Secrets must be in each store's namespace.
  imagePullSecrets: []

# Instances of the operator. One acts, the others wait for its Lease.
replicas: 1
leaderElection: true

# Namespaces the operator looks after. Empty: all, by a ClusterRole.
watchNamespaces: []

# Add StoreClusters and StoreBackups to the roles view, edit and admin. That takes ClusterRoles, so
# if left unset it is done only when watchNamespaces is empty.
aggregateRoles: null

# After `helm uninstall`, run a Job that takes the operator's finalizers off all objects.
releaseOnUninstall: true

# Longest time between two looks at a store, in seconds.
resyncSeconds: 30

# Filter of the log, as in RUST_LOG.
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
