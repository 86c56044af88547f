# Image of the operator. Backup and restore pods also copy their agent from it.
# No images are published: `make push` pushes them, with a chart whose repositories name them.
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

# The next three need cluster-scoped objects, so null means true only if watchNamespaces is empty.
# Add Ballast's kinds to the roles view, edit and admin. Only admin may write StoreRestores.
aggregateRoles: null
# Before an install or upgrade, run a Job that brings the CRDs up to date.
upgradeCRDs: null
# Warn a user who sets an even number of replicas. Needs Kubernetes 1.30.
warnEvenReplicas: null

# Install or upgrade although stores run a release before 0.6.0, which the operator does not manage.
allowOlderStores: false

# After `helm uninstall`, run a Job that removes the operator's finalizers from all objects.
releaseOnUninstall: true

# Longest interval between two reconciliations of a store, in seconds.
resyncSeconds: 30

# Most backups, proofs and defragmentations at a time, in all stores; 0 for no limit.
maxConcurrentMaintenance: 3

# How long a store's revisions may grow before its status says that nobody compacts.
compactionPatienceSeconds: 1200

# How long a pod may wait for a node, as from an autoscaler, before its store is Stalled.
nodePatienceSeconds: 600

# Log filter, in the syntax of RUST_LOG.
logLevel: info

resources:
  requests:
    cpu: 100m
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

# NetworkPolicies for the operator and the chart's Jobs, in a namespace that denies by default.
# docs/kubernetes/samples/network-policy.yaml has those for a store.
networkPolicy:
  enabled: false
  # The ports of `kubectl get endpointslice kubernetes -n default`; 443 and 6443 when empty.
  apiServerPorts: []
  # The peers that may read the operator's metrics, as in a NetworkPolicy; all when empty.
  metricsFrom: []

metrics:
  # A Service for the operator's /metrics.
  service: true
  # PodMonitors for the operator, all members and all archivers. Needs the Prometheus Operator.
  podMonitor:
    enabled: false
    interval: 30s
    # The labels that your Prometheus selects, for example {release: kube-prometheus-stack}.
    labels: {}
  # A PrometheusRule with the alerts of files/alerts.yaml. They rely on the PodMonitors' job names.
  rules:
    enabled: false
    labels: {}
    # Names of alerts to leave out.
    disabled: []
    backupMaxAgeHours: 26
    # Where you read the runbooks. Each alert's runbook_url is this, and its name as the anchor.
    runbookUrl: docs/runbooks.md
  # A ConfigMap with the files of dashboards/, for Grafana's sidecar.
  dashboards:
    enabled: false
    # {grafana_dashboard: "1"} when empty.
    labels: {}
