# An on-demand backup. Retention never deletes it.
apiVersion: ballast.dev/v1alpha1
kind: StoreBackup
metadata:
  name: before-upgrade
spec:
  clusterRef:
    name: store
