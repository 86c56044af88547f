apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/spec-hash: 9b9f5622f9598f2f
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
  automountServiceAccountToken: false
  containers:
  - args:
    - agent
    - archive
    - --ballast=/usr/local/bin/ballast
    - --from=s3://backups/all/default/sample
    - --at=latest
    - --data-dir=/var/lib/ballast/data
    - --mark=11111111-2222-3333-4444-555555555555/archive
    - --report=/dev/termination-log
    - --if-exists
    - --bucket-settings={"bucket":"backups","credentialsSecretRef":{"name":"s3"},"endpoint":"http://s3.test","prefix":"all"}
    - --bucket-secrets=/etc/ballast/s3
    - --identity=/etc/ballast/age/identity
    - --
    - --name=sample-0
    - --initial-advertise-peer-urls=http://sample-0.sample.default.svc:2380
    - --initial-cluster=sample-0=http://sample-0.sample.default.svc:2380
    - --initial-cluster-token=default-sample-11111111-2222-3333-4444-555555555555
    command:
    - /agent/ballast-agent
    env:
    - name: BALLAST_ARCHIVE_SCRATCH_DIR
      value: /scratch
    image: ballast:0.7.0
    imagePullPolicy: IfNotPresent
    name: restore
    resources:
      requests:
        ephemeral-storage: 10Gi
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
    - mountPath: /scratch
      name: scratch
    - mountPath: /agent
      name: agent
      readOnly: true
    - mountPath: /etc/ballast/s3
      name: s3
      readOnly: true
    - mountPath: /etc/ballast/age
      name: age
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
  tolerations:
  - operator: Exists
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: data-sample-0
  - emptyDir:
      sizeLimit: 10Gi
    name: scratch
  - emptyDir: {}
    name: agent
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
  - name: age
    projected:
      sources:
      - secret:
          items:
          - key: identity
            path: identity
          name: key
          optional: true
