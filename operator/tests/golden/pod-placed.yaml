apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/checked-inputs: 60f4a68e9ba7b0b6
    ballast.dev/cluster-state: existing
    ballast.dev/inputs: 1a92ae17e1ba7b91
    ballast.dev/transport: tls
    ballast.dev/volume-size: '4294967296'
  labels:
    app.kubernetes.io/component: store
    app.kubernetes.io/instance: sample
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
    ballast.dev/serving: 'true'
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
          matchExpressions:
          - key: app.kubernetes.io/component
            operator: NotIn
            values:
            - check
            - bucket
            - backup
          matchLabels:
            app.kubernetes.io/component: store
        topologyKey: host
  automountServiceAccountToken: false
  containers:
  - args:
    - --name=sample-0
    - --data-dir=/var/lib/ballast/data
    - --listen-client-urls=https://0.0.0.0:2379
    - --advertise-client-urls=https://sample-0.sample.default.svc:2379
    - --listen-peer-urls=https://0.0.0.0:2380
    - --listen-metrics-urls=http://0.0.0.0:2381
    - --initial-advertise-peer-urls=https://sample-0.sample.default.svc:2380
    - --initial-cluster=sample-0=https://sample-0.sample.default.svc:2380
    - --initial-cluster-token=default-sample-11111111-2222-3333-4444-555555555555
    - --max-learners=2
    - --quota-backend-bytes=1073741824
    - --auto-defrag=off
    - --auto-compaction-mode=periodic
    - --auto-compaction-retention=1h
    - --cert-file=/etc/ballast/tls/tls.crt
    - --key-file=/etc/ballast/tls/tls.key
    - --trusted-ca-file=/etc/ballast/tls/ca.crt
    - --client-cert-auth
    - --peer-cert-file=/etc/ballast/tls/tls.crt
    - --peer-key-file=/etc/ballast/tls/tls.key
    - --peer-trusted-ca-file=/etc/ballast/tls/ca.crt
    - --peer-client-cert-auth
    - --peer-cert-allowed-cn=ballast-member
    - --peer-skip-client-san-verification
    - --maintenance-client-cn=ballast-operator
    - --backup-client-cn=ballast-backup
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
    image: registry.example/ballast:1
    imagePullPolicy: Always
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
    - mountPath: /etc/ballast/tls
      name: tls
      readOnly: true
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
  - name: tls
    secret:
      secretName: sample-0-tls
