apiVersion: v1
kind: Pod
metadata:
  annotations:
    ballast.dev/spec-hash: 7655ab18fa2f45df
    cluster-autoscaler.kubernetes.io/safe-to-evict: 'true'
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/managed-by: ballast-operator
    app.kubernetes.io/name: ballast
    ballast.dev/archiver: 'true'
    ballast.dev/cluster: sample
    ballast.dev/cluster-uid: 11111111-2222-3333-4444-555555555555
    velero.io/exclude-from-backup: 'true'
  name: sample-archive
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
    - archive
    - run
    - --to=s3://backups/all/default/sample/11111111-2222-3333-4444-555555555555/archive
    - --name=default/sample
    - --note={"spec":{"backup":{"archive":{"keepDaily":30,"scratchSize":"10Gi","storage":{"s3":{"bucket":"backups","credentialsSecretRef":{"name":"s3"},"endpoint":"http://s3.test","prefix":"all"}}},"deadlineSeconds":3600,"encryption":{"identitySecretRef":{"name":"key"}},"retention":{"count":2},"schedule":"@every 60s","storage":{"pvc":{"size":"2Gi"}},"suspend":false},"quota":"1Gi","replicas":1,"storage":{"size":"4Gi"},"tolerations":[{"operator":"Exists"}]}}
    - --interval=5s
    - --base-every=21600s
    - --keep-daily=30
    - --listen=0.0.0.0:2381
    - --endpoints=https://sample-client.default.svc:2379
    - --cacert=/etc/ballast/tls/ca.crt
    - --cert=/etc/ballast/tls/tls.crt
    - --key=/etc/ballast/tls/tls.key
    - --bucket-settings={"bucket":"backups","credentialsSecretRef":{"name":"s3"},"endpoint":"http://s3.test","prefix":"all"}
    - --bucket-secrets=/etc/ballast/s3
    - --identity=/etc/ballast/age/identity
    command:
    - /usr/local/bin/ballast
    env:
    - name: BALLAST_ARCHIVE_SCRATCH_DIR
      value: /scratch
    image: ballast:0.7.0
    imagePullPolicy: IfNotPresent
    livenessProbe:
      failureThreshold: 6
      httpGet:
        path: /livez
        port: 2381
        scheme: HTTP
      periodSeconds: 10
      timeoutSeconds: 5
    name: archive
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
    resources:
      requests:
        ephemeral-storage: 10Gi
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    startupProbe:
      failureThreshold: 60
      httpGet:
        path: /livez
        port: 2381
        scheme: HTTP
      periodSeconds: 1
      timeoutSeconds: 5
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /scratch
      name: scratch
    - mountPath: /etc/ballast/s3
      name: s3
      readOnly: true
    - mountPath: /etc/ballast/age
      name: age
      readOnly: true
    - mountPath: /etc/ballast/tls
      name: tls
      readOnly: true
  enableServiceLinks: false
  restartPolicy: Always
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  terminationGracePeriodSeconds: 15
  tolerations:
  - effect: NoExecute
    key: node.kubernetes.io/not-ready
    operator: Exists
    tolerationSeconds: 10
  - effect: NoExecute
    key: node.kubernetes.io/unreachable
    operator: Exists
    tolerationSeconds: 10
  - operator: Exists
  volumes:
  - emptyDir:
      sizeLimit: 10Gi
    name: scratch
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
  - name: tls
    secret:
      secretName: sample-backup-tls
