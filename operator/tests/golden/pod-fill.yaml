apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/spec-hash: 3c7b7983fe8dc072
    ballast.dev/staged-for: restore-uid
    karpenter.sh/do-not-disrupt: 'true'
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
    velero.io/exclude-from-backup: 'true'
  name: sample-fill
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
    - survey
    - --ballast=/usr/local/bin/ballast
    - --data-dir=/var/lib/ballast/data
    command:
    - /agent/ballast-agent
    image: registry.example/ballast:1
    imagePullPolicy: Always
    name: survey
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
    - mountPath: /var/lib/ballast
      name: data
      readOnly: true
    - mountPath: /tmp
      name: scratch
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
  - args:
    - agent
    - archive
    - --ballast=/usr/local/bin/ballast
    - --from=/source/data
    - --claim=data-sample-1
    - --data-dir=/var/lib/ballast/data
    - --mark=restore-uid/archive
    - --report=/dev/termination-log
    - --above=7
    - --
    - --name=sample-0
    - --initial-advertise-peer-urls=http://sample-0.sample.default.svc:2380
    - --initial-cluster=sample-0=http://sample-0.sample.default.svc:2380
    - --initial-cluster-token=default-sample-11111111-2222-3333-4444-555555555555-1
    command:
    - /agent/ballast-agent
    env:
    - name: BALLAST_ARCHIVE_SCRATCH_DIR
      value: /scratch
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
    - mountPath: /scratch
      name: scratch
    - mountPath: /agent
      name: agent
      readOnly: true
    - mountPath: /source
      name: source
      readOnly: true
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
  - name: data
    persistentVolumeClaim:
      claimName: data2-sample-0
  - emptyDir: {}
    name: scratch
  - emptyDir: {}
    name: agent
  - name: source
    persistentVolumeClaim:
      claimName: data-sample-1
