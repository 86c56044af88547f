apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/spec-hash: c70377e78c940589
  labels:
    app.kubernetes.io/component: check
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
    velero.io/exclude-from-backup: 'true'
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
    podAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - podAffinityTerm:
          labelSelector:
            matchLabels:
              ballast.dev/member: sample-0
          topologyKey: kubernetes.io/hostname
        weight: 100
  automountServiceAccountToken: false
  containers:
  - args:
    - --name=sample-0
    - --data-dir=/var/lib/ballast/data
    - --listen-client-urls=http://0.0.0.0:2379
    - --advertise-client-urls=http://sample-0.sample.default.svc:2379
    - --listen-peer-urls=http://0.0.0.0:2380
    - --listen-metrics-urls=http://0.0.0.0:2381
    - --initial-advertise-peer-urls=http://sample-0.sample.default.svc:2380
    - --initial-cluster=sample-0=http://sample-0.sample.default.svc:2380
    - --initial-cluster-token=default-sample-11111111-2222-3333-4444-555555555555
    - --max-learners=2
    - --quota-backend-bytes=1073741824
    - --auto-defrag=off
    - --auto-compaction-mode=periodic
    - --auto-compaction-retention=1h
    - --feature-gates=CompactHashCheck=true
    - --watch-progress-notify-interval=5s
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
