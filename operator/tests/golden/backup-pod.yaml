apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/source-member: sample-1
    ballast.dev/spec-hash: bd7fdb879d23cc58
    karpenter.sh/do-not-disrupt: 'true'
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
    velero.io/exclude-from-backup: 'true'
  name: sample-20260301000100-run
  namespace: default
  ownerReferences:
  - apiVersion: ballast.dev/v1alpha1
    controller: true
    kind: StoreBackup
    name: sample-20260301000100
    uid: backup-uid-of-sample-20260301000100
spec:
  activeDeadlineSeconds: 3600
  automountServiceAccountToken: false
  containers:
  - args:
    - agent
    - backup
    - --ballast=/usr/local/bin/ballast
    - --endpoint=http://sample-1.sample.default.svc:2379
    - --cluster-id=abc
    - --file=/backup/11111111-2222-3333-4444-555555555555/sample-20260301000100.db
    command:
    - /agent/ballast-agent
    image: registry.example/ballast:1
    imagePullPolicy: Always
    name: backup
    resources:
      limits:
        memory: '536870912'
      requests:
        cpu: 100m
        memory: '134217728'
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /backup
      name: backup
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
        memory: '536870912'
      requests:
        cpu: 100m
        memory: '134217728'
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
  restartPolicy: Never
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
  - name: backup
    persistentVolumeClaim:
      claimName: sample-backup
  - emptyDir: {}
    name: agent
