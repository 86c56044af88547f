apiVersion: v1
kind: Service
metadata:
  annotations:
    ballast.dev/spec-hash: fcadd26f92d09c90
  labels:
    app.kubernetes.io/component: store
    app.kubernetes.io/instance: sample
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
  name: sample-client
  namespace: default
  ownerReferences:
  - apiVersion: ballast.dev/v1alpha1
    controller: true
    kind: StoreCluster
    name: sample
    uid: 11111111-2222-3333-4444-555555555555
spec:
  ports:
  - name: client
    port: 2379
    protocol: TCP
    targetPort: 2379
  - name: member-0
    port: 23790
    protocol: TCP
    targetPort: member-0
  - name: member-1
    port: 23791
    protocol: TCP
    targetPort: member-1
  selector:
    app.kubernetes.io/component: store
    app.kubernetes.io/instance: sample
    app.kubernetes.io/name: ballast
    ballast.dev/serving: 'true'
  type: ClusterIP
