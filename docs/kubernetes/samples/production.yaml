# A store for production: three members, mutual TLS, two tenants with limits, an encrypted archive,
# and hourly backups with restore tests. Adapt the lines marked "Yours". Then create the namespace
# and two Secrets, and apply this file:
#
#   age-keygen -o backup.key    # keep a copy outside the cluster: no backup is readable without it
#   kubectl create namespace stores
#   kubectl -n stores create secret generic backup-key --from-file=identity=backup.key
#   kubectl -n stores create secret generic s3-credentials \
#     --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#   kubectl -n stores apply -f production.yaml
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata:
  name: store
spec:
  version: 0.7.0
  replicas: 3
  storage:
    size: 16Gi # Yours: see docs/operate/sizing.md.
  # The rest of a volume is for the log and for a defragmentation.
  quota: 45%
  # Each member sizes its caches by its memory limit.
  resources: # Yours.
    requests: {cpu: 100m, memory: 1Gi}
    limits: {memory: 1536Mi}

  # The operator issues and renews all certificates. No client is served without one.
  tls: {mode: Enabled, plaintext: Refused}
  # Each tenant gets a Secret such as store-client-team-a, and may use only its own prefix. Never
  # give a tenant the Secret store-client, which has root's rights.
  auth: {mode: Enabled}
  clients: # Yours.
    - name: team-a
      permissions: [{prefix: /team-a/, access: ReadWrite}]
    - name: team-b
      permissions: [{prefix: /team-b/, access: ReadWrite}]
  # Only root may compact, so the store does it. Start a tenant's kube-apiserver as in shared.yaml,
  # with --etcd-prefix=/team-a and --etcd-compaction-interval=0.
  compaction: {mode: Periodic, retention: 5m}
  # Each tenant gets a quota, and a fair share of the requests in progress.
  prefixQuotas:
    - {prefix: /*/, size: 256Mi}
  options: {client-share: "on"}

  backup:
    storage:
      s3: # Yours: see docs/operate/buckets.md.
        bucket: backups
        region: eu-west-1
        credentialsSecretRef: {name: s3-credentials}
    # This key encrypts both the archive and the backups.
    encryption:
      identitySecretRef: {name: backup-key}
    # Any second of the last week can be restored, and one point of each of the last 30 days.
    archive: {keep: 7d, keepDaily: 30}
    # A backup is one file in etcd's format, and does not depend on the archive.
    schedule: "@hourly"
    retention: {count: 24}
    # The restore test of the newest backup. The archiver runs its own tests.
    verify: {schedule: "@daily"}
