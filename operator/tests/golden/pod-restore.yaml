apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/restored-revision: '1000'
    ballast.dev/spec-hash: 3a8cb73ecb6e319b
    karpenter.sh/do-not-disrupt: 'true'
  labels:
    app.kubernetes.io/component: restore
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
    velero.io/exclude-from-backup: 'true'
  name: sample-restore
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
    - agent
    - restore
    - --ballast=/usr/local/bin/ballast
    - --snapshot=/backup/uid-of-old/before-1234.db
    - --sha256=00ff
    - --data-dir=/var/lib/ballast/data
    - --mark=11111111-2222-3333-4444-555555555555/00ff
    - --
    - --name=sample-0
    - --bump-revision=1000000000
    - --mark-compacted
    - --initial-advertise-peer-urls=http://sample-0.sample.default.svc:2380
    - --initial-cluster=sample-0=http://sample-0.sample.default.svc:2380
    - --initial-cluster-token=default-sample-11111111-2222-3333-4444-555555555555
    command:
    - /agent/ballast-agent
    image: registry.example/ballast:1
    imagePullPolicy: Always
    name: restore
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
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /var/lib/ballast
      name: data
    - mountPath: /backup
      name: backup
      readOnly: true
    - mountPath: /agent
      name: agent
      readOnly: true
  enableServiceLinks: false
  imagePullSecrets:
  - name: registry
  initContainers:
  - args:
    - agent
    - install
    - --to=/agent/ballast-agent
    command:
    - /usr/local/bin/ballast-operator
    image: ballast-operator:0.6.0
    imagePullPolicy: IfNotPresent
    name: agent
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
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /agent
      name: agent
  nodeSelector:
    pool: control
  priorityClassName: high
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
  topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: zone
    whenUnsatisfiable: ScheduleAnyway
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: data-sample-0
  - name: backup
    persistentVolumeClaim:
      claimName: old-backup
  - emptyDir: {}
    name: agent
