apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/spec-hash: d224d328176617ab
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
    image: ballast:0.3.0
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
