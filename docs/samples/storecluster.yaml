# A store that is backed up every minute and keeps five backups. It is defragmented when its
# database is at least 16 MiB and 40% free.
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata:
  name: sample
  namespace: default
spec:
  version: 0.2.0
  replicas: 1
  storage:
    size: 1Gi
  quota: 512Mi
  backup:
    schedule: "* * * * *"
    retention:
      count: 5
    storage:
      pvc:
        size: 1Gi
  defragmentation:
    minSize: 16Mi
    minFreeRatioPercent: 40
    minIntervalSeconds: 60
