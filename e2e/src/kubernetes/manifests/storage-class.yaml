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
---
# Its volumes follow their pods to other nodes, as a cloud's disks do.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: movable
provisioner: ballast.dev/e2e-movable
reclaimPolicy: Delete
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: false
