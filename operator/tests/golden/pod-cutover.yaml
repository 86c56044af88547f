apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/spec-hash: f5a9b3817267b186
    karpenter.sh/do-not-disrupt: 'true'
  labels:
    app.kubernetes.io/component: mirror
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
    velero.io/exclude-from-backup: 'true'
  name: sample-mirror
  namespace: default
  ownerReferences:
  - apiVersion: ballast.dev/v1alpha1
    controller: true
    kind: StoreCluster
    name: sample
    uid: 11111111-2222-3333-4444-555555555555
spec:
  automountServiceAccountToken: false
  containers:
  - args:
    - mirror
    - cutover
    - --await-stop
    - --timeout=120s
    - --quota-backend-bytes=1073741824
    - --name=sample-0
    - --initial-advertise-peer-urls=http://sample-0.sample.default.svc:2380
    - --initial-cluster=sample-0=http://sample-0.sample.default.svc:2380
    - --initial-cluster-token=default-sample-11111111-2222-3333-4444-555555555555
    - --stopped=etcd-2
    - --endpoints=https://etcd-0.etcd:2379
    - --listen=0.0.0.0:2381
    - --data-dir=/var/lib/ballast/data
    - --owner=default/sample/11111111-2222-3333-4444-555555555555
    - --result-file=/dev/termination-log
    - --credentials-dir=/etc/ballast/source
    command:
    - /usr/local/bin/ballast
    env:
    - name: BALLAST_SERVER_COMMAND
      value: ETCD_INITIAL_CLUSTER_STATE=existing ETCD_DETAILED_EXIT_STATUS='true' /usr/local/bin/ballast '--name=sample-0' '--data-dir=/var/lib/ballast/data' '--listen-client-urls=https://0.0.0.0:2379' '--advertise-client-urls=https://sample-0.sample.default.svc:2379' '--listen-peer-urls=https://0.0.0.0:2380' '--listen-metrics-urls=http://0.0.0.0:2381' '--initial-advertise-peer-urls=http://sample-0.sample.default.svc:2380' '--initial-cluster=sample-0=http://sample-0.sample.default.svc:2380' '--initial-cluster-token=default-sample-11111111-2222-3333-4444-555555555555' '--max-learners=2' '--quota-backend-bytes=1073741824' '--auto-defrag=off' '--cert-file=/etc/ballast/tls/tls.crt' '--key-file=/etc/ballast/tls/tls.key' '--trusted-ca-file=/etc/ballast/tls/ca.crt' '--client-cert-auth' '--peer-cert-file=/etc/ballast/tls/tls.crt' '--peer-key-file=/etc/ballast/tls/tls.key' '--peer-trusted-ca-file=/etc/ballast/tls/ca.crt' '--peer-client-cert-auth' '--peer-cert-allowed-cn=ballast-member' '--peer-skip-client-san-verification' '--maintenance-client-cn=ballast-operator' '--backup-client-cn=ballast-backup' '--feature-gates=CompactHashCheck=true' '--watch-progress-notify-interval=5s'
    - name: BALLAST_CLIENT_ENDPOINTS
      value: https://sample-client.default.svc:2379
    - name: BALLAST_CLIENT_CREDENTIALS_DIR
      value: /etc/ballast/client
    image: ballast:0.7.0
    imagePullPolicy: IfNotPresent
    name: mirror
    ports:
    - containerPort: 2381
      name: metrics
      protocol: TCP
    readinessProbe:
      failureThreshold: 1
      httpGet:
        path: /health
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
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /var/lib/ballast
      name: data
    - mountPath: /etc/ballast/source
      name: source
      readOnly: true
    - mountPath: /etc/ballast/tls
      name: tls
      readOnly: true
    - mountPath: /etc/ballast/client
      name: client
      readOnly: true
  enableServiceLinks: false
  restartPolicy: OnFailure
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  terminationGracePeriodSeconds: 30
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: data-sample-0
  - name: source
    secret:
      secretName: old
  - name: tls
    secret:
      secretName: sample-0-tls
  - name: client
    projected:
      sources:
      - secret:
          items:
          - key: ca.crt
            path: ca.crt
          - key: tls.crt
            path: tls.crt
          - key: tls.key
            path: tls.key
          name: sample-client
          optional: true
      - secret:
          items:
          - key: user
            path: user
          - key: password
            path: password
          name: old
          optional: true
