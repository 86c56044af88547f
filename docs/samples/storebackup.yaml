# An on-demand backup. Deleting the object deletes the file.
apiVersion: ballast.dev/v1alpha1
kind: StoreBackup
metadata:
  name: before-upgrade
  namespace: default
spec:
  clusterRef:
    name: sample
