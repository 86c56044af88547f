apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/needs-hash: 3d995454876282b4
    ballast.dev/spec-hash: 0463396cecc53ba4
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
      requiredDuringSchedulingIgnoredDuringExecution:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: store
        topologyKey: host
  automountServiceAccountToken: false
  containers:
  - args:
    - --name=sample-0
    - --data-dir=/var/lib/ballast/data
    - --listen-client-urls=http://0.0.0.0:2379
    - --advertise-client-urls=http://sample-0.sample.default.svc:2379
    - --listen-peer-urls=http://0.0.0.0:2380
    - --initial-cluster-state=existing
    - --initial-advertise-peer-urls=http://sample-0.sample.default.svc:2380
    - --initial-cluster=sample-0=http://sample-0.sample.default.svc:2380
    - --initial-cluster-token=default-sample-11111111-2222-3333-4444-555555555555
    - --quota-backend-bytes=1073741824
    - --auto-defrag=off
    - --auto-compaction-mode=periodic
    - --auto-compaction-retention=1h
    command:
    - /usr/local/bin/ballast
    image: registry.example/ballast:1
    imagePullPolicy: Always
    livenessProbe:
      failureThreshold: 6
      httpGet:
        path: /livez
        port: 2379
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
    readinessProbe:
      failureThreshold: 3
      httpGet:
        path: /readyz
        port: 2379
        scheme: HTTP
      periodSeconds: 3
      timeoutSeconds: 5
    resources:
      limits:
        memory: 512Mi
      requests:
        cpu: '2'
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    startupProbe:
      failureThreshold: 900
      httpGet:
        path: /livez
        port: 2379
        scheme: HTTP
      periodSeconds: 2
      timeoutSeconds: 5
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /var/lib/ballast
      name: data
  enableServiceLinks: false
  hostname: sample-0
  imagePullSecrets:
  - name: registry
  nodeSelector:
    pool: control
  priorityClassName: high
  restartPolicy: Always
  securityContext:
    fsGroupChangePolicy: OnRootMismatch
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  subdomain: sample
  terminationGracePeriodSeconds: 30
  tolerations:
  - key: control
    operator: Exists
  topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: zone
    whenUnsatisfiable: ScheduleAnyway
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: data-sample-0
