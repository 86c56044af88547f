apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/checked-inputs: 5e776df3b2f8207c
    ballast.dev/cluster-state: new
    ballast.dev/inputs: 94986fe6616cd85b
    ballast.dev/transport: plain
    ballast.dev/volume-size: '4294967296'
  labels:
    app.kubernetes.io/component: store
    app.kubernetes.io/instance: sample
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
  name: sample-0
  namespace: default
  ownerReferences:
  - apiVersion: ballast.dev/v1alpha1
    controller: true
    kind: StoreCluster
    name: sample
    uid: 11111111-2222-3333-4444-555555555555
spec:
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - podAffinityTerm:
          labelSelector:
            matchLabels:
              app.kubernetes.io/component: store
              app.kubernetes.io/instance: sample
              app.kubernetes.io/name: ballast
          topologyKey: kubernetes.io/hostname
        weight: 100
      - podAffinityTerm:
          labelSelector:
            matchLabels:
              app.kubernetes.io/component: store
              app.kubernetes.io/instance: sample
              app.kubernetes.io/name: ballast
          topologyKey: topology.kubernetes.io/zone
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
    - --feature-gates=CompactHashCheck=true
    - --watch-progress-notify-interval=5s
    command:
    - /usr/local/bin/ballast
    env:
    - name: ETCD_INITIAL_CLUSTER_STATE
      valueFrom:
        fieldRef:
          fieldPath: metadata.annotations['ballast.dev/cluster-state']
    - name: ETCD_DETAILED_EXIT_STATUS
      value: 'true'
    image: ballast:0.6.0
    imagePullPolicy: IfNotPresent
    livenessProbe:
      failureThreshold: 6
      httpGet:
        path: /livez
        port: 2381
        scheme: HTTP
      periodSeconds: 10
      timeoutSeconds: 5
    name: store
    ports:
    - containerPort: 2379
      name: client
      protocol: TCP
    - containerPort: 2380
      name: peer
      protocol: TCP
    - containerPort: 2381
      name: metrics
      protocol: TCP
    - containerPort: 2379
      name: member-0
      protocol: TCP
    readinessProbe:
      failureThreshold: 3
      httpGet:
        path: /readyz
        port: 2381
        scheme: HTTP
      periodSeconds: 3
      timeoutSeconds: 5
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    startupProbe:
      failureThreshold: 86400
      httpGet:
        path: /readyz/serializable_read
        port: 2381
        scheme: HTTP
      periodSeconds: 1
      timeoutSeconds: 5
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /var/lib/ballast
      name: data
  enableServiceLinks: false
  hostname: sample-0
  restartPolicy: Always
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  subdomain: sample
  terminationGracePeriodSeconds: 30
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: data-sample-0
