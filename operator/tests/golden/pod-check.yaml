apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/spec-hash: 3d995454876282b4
  labels:
    app.kubernetes.io/component: check
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
  name: sample-check
  namespace: default
  ownerReferences:
  - apiVersion: ballast.dev/v1alpha1
    controller: true
    kind: StoreCluster
    name: sample
    uid: 11111111-2222-3333-4444-555555555555
spec:
  affinity:
    nodeAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - preference:
          matchFields:
          - key: metadata.name
            operator: In
            values:
            - node-1
        weight: 100
  automountServiceAccountToken: false
  containers:
  - args:
    - --version
    command:
    - /usr/local/bin/ballast
    image: registry.example/ballast:1
    imagePullPolicy: Always
    name: check
    resources:
      limits:
        memory: '536870912'
      requests:
        cpu: 1500m
        memory: '536870912'
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    terminationMessagePolicy: FallbackToLogsOnError
  enableServiceLinks: false
  imagePullSecrets:
  - name: registry
  nodeSelector:
    pool: control
  restartPolicy: OnFailure
  securityContext:
    fsGroupChangePolicy: OnRootMismatch
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  terminationGracePeriodSeconds: 5
  tolerations:
  - key: control
    operator: Exists
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: data-sample-0
