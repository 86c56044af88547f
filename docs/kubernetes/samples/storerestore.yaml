# Takes the store back to a time of its archive. It keeps its name, its Secrets and its endpoints.
apiVersion: ballast.dev/v1alpha1
kind: StoreRestore
metadata:
  name: before-the-mistake
spec:
  clusterRef:
    name: store
  # kubectl get stc store -o jsonpath='{.status.clusterID}'
  replacesClusterID: 8e9e05c52164694d
  source:
    archive:
      time: "2027-01-05T14:02:00Z"
