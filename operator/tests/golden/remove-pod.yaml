apiVersion: v1
kind: Pod
metadata:
  annotations:
    karpenter.sh/do-not-disrupt: 'true'
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    velero.io/exclude-from-backup: 'true'
  name: sample-20260301000100-remove
  namespace: default
  ownerReferences:
  - apiVersion: ballast.dev/v1alpha1
    controller: true
    kind: StoreBackup
    name: sample-20260301000100
    uid: backup-uid-of-sample-20260301000100
spec:
  activeDeadlineSeconds: 300
  automountServiceAccountToken: false
  containers:
  - args:
    - agent
    - remove
    - --file=/backup/11111111-2222-3333-4444-555555555555/sample-20260301000100.db
    command:
    - /usr/local/bin/ballast-operator
    image: ballast-operator:0.6.0
    imagePullPolicy: IfNotPresent
    name: remove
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
  terminationGracePeriodSeconds: 5
  volumes:
  - name: backup
    persistentVolumeClaim:
      claimName: sample-backup
