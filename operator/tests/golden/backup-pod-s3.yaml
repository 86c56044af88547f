apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/source-member: sample-1
    ballast.dev/spec-hash: de4176da1dbadb10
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
    - --endpoint=https://sample-1.sample.default.svc:2379
    - --cluster-id=abc
    - --file=/backup/312c1a55bfcfdc09.db
    - --tls=/etc/ballast/tls
    - --s3={"bucket":"backups","caSecretRef":{"name":"s3-ca"},"credentialsSecretRef":{"name":"s3"},"serviceAccountName":"uploader"}
    - --s3-key=$$(HOME)/b.db
    - --
    - --cacert=/etc/ballast/tls/ca.crt
    - --cert=/etc/ballast/tls/tls.crt
    - --key=/etc/ballast/tls/tls.key
    command:
    - /agent/ballast-agent
    image: ballast:0.6.0
    imagePullPolicy: IfNotPresent
    name: backup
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
    - mountPath: /etc/ballast/tls
      name: tls
      readOnly: true
    - mountPath: /etc/ballast/s3
      name: s3
      readOnly: true
  enableServiceLinks: false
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
  restartPolicy: Never
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  serviceAccountName: uploader
  terminationGracePeriodSeconds: 5
  volumes:
  - emptyDir: {}
    name: backup
  - emptyDir: {}
    name: agent
  - name: tls
    secret:
      secretName: sample-backup-tls
  - name: s3
    projected:
      sources:
      - secret:
          items:
          - key: AWS_ACCESS_KEY_ID
            path: AWS_ACCESS_KEY_ID
          - key: AWS_SECRET_ACCESS_KEY
            path: AWS_SECRET_ACCESS_KEY
          - key: AWS_SESSION_TOKEN
            path: AWS_SESSION_TOKEN
          name: s3
          optional: true
      - secret:
          items:
          - key: ca.crt
            path: ca.crt
          name: s3-ca
          optional: true
