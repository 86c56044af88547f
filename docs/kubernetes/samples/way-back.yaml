# The way back from the StoreCluster `prod` to etcd: see docs/server/migration.md.
# Adapt the store's name, and the lines marked "Yours".
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: way-back}
spec:
  accessModes: [ReadWriteOnce]
  # Yours: four times the uncompressed data.
  resources: {requests: {storage: 8Gi}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: way-back}
data:
  # Each member by its own name, which also resolves while the store refuses writes.
  ETCDCTL_ENDPOINTS: >-
    https://prod-0.prod.default.svc:2379,
    https://prod-1.prod.default.svc:2379,
    https://prod-2.prod.default.svc:2379
---
# Keeps a directory for etcd seconds behind the store. It is ready while that is so.
apiVersion: apps/v1
kind: Deployment
metadata: {name: way-back}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: way-back}}
  template:
    metadata: {labels: {app: way-back}}
    spec:
      securityContext: {runAsUser: 65532, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      containers:
        - name: mirror
          image: ballast:0.4.0 # Yours: the store's.
          command: [/usr/local/bin/ballast, mirror, back]
          args: [--data-dir=/data/etcd, --credentials-dir=/store, "--listen=0.0.0.0:2381"]
          envFrom: [{configMapRef: {name: way-back}}]
          readinessProbe: {httpGet: {port: 2381, path: /health}, periodSeconds: 3}
          volumeMounts: [{name: data, mountPath: /data}, {name: store, mountPath: /store}]
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: way-back}}
        - {name: store, secret: {secretName: prod-client}}
---
# Once it is resumed, it makes the store refuse writes, and completes that directory.
# It is then ready, and waits for the store to stop.
# It does not rehearse the flags, the certificate or the clients of the Deployment etcd-again.
apiVersion: batch/v1
kind: Job
metadata: {name: way-back-cutover}
spec:
  suspend: true
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      securityContext: {runAsUser: 65532, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      # Nothing is fenced unless etcd's image runs, and its Secret exists.
      initContainers:
        - name: etcd
          # Yours: as in etcd-again.
          image: registry.k8s.io/etcd:3.6.5-0
          command: [etcd, --version]
          volumeMounts: [{name: tls, mountPath: /tls}]
      containers:
        - name: mirror
          image: ballast:0.4.0 # Yours: the store's.
          command: [/usr/local/bin/ballast, mirror, back, --cutover, --await-stop]
          args: [--data-dir=/data/etcd, --credentials-dir=/store, "--listen=0.0.0.0:2381"]
          envFrom: [{configMapRef: {name: way-back}}]
          readinessProbe: {httpGet: {port: 2381, path: /fenced}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}, {name: store, mountPath: /store}]
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: way-back}}
        - {name: store, secret: {secretName: prod-client}}
        - {name: tls, secret: {secretName: etcd-server}} # Yours: as in etcd-again.
---
# One etcd member on that directory. Scale it up only after the Job has completed.
apiVersion: apps/v1
kind: Deployment
metadata: {name: etcd-again}
spec:
  replicas: 0
  strategy: {type: Recreate}
  selector: {matchLabels: {app: etcd-again}}
  template:
    metadata: {labels: {app: etcd-again}}
    spec:
      securityContext: {runAsUser: 65532, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      containers:
        - name: etcd
          # Yours: any release from 3.5 on.
          image: registry.k8s.io/etcd:3.6.5-0
          command:
            - etcd
            - --data-dir=/data/etcd
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://etcd-client:2379
            - --cert-file=/tls/tls.crt
            - --key-file=/tls/tls.key
            - --trusted-ca-file=/tls/ca.crt
            - --client-cert-auth
          volumeMounts: [{name: data, mountPath: /data}, {name: tls, mountPath: /tls}]
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: way-back}}
        - {name: tls, secret: {secretName: etcd-server}} # Yours: the old etcd's certificate.
