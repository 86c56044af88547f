apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: node-local
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
provisioner: ballast.dev/e2e-local
reclaimPolicy: Delete
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: node-local-fixed
provisioner: ballast.dev/e2e-local
reclaimPolicy: Delete
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: false
