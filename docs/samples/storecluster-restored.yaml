# A new store restored from a backup. Its revision is raised by bumpRevision, so that clients of the
# old store list again.
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata:
  name: restored
  namespace: default
spec:
  version: 0.2.0
  replicas: 3
  storage:
    size: 1Gi
  quota: 512Mi
  bootstrap:
    restore:
      backupRef:
        name: before-upgrade
      bumpRevision: 1000000000
