# A store that two tenants share, with their API servers: see docs/setups/hosted-control-planes.md.
# Apply it in the namespace `stores`, and adapt the lines marked "Yours".
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata:
  name: shared
spec:
  version: 0.7.0
  replicas: 3
  storage:
    size: 16Gi
  quota: 45%
  resources:
    requests: {cpu: 100m, memory: 1Gi}
    limits: {memory: 1536Mi}
  auth: {mode: Enabled}
  clients:
    - name: team-a
      permissions: [{prefix: /team-a/, access: ReadWrite}]
    - name: team-b
      permissions: [{prefix: /team-b/, access: ReadWrite}]
  # Only root may compact, so the store does it.
  compaction: {mode: Periodic, retention: 5m}
  # Each tenant gets a quota, and a fair share of the requests in progress.
  prefixQuotas:
    - {prefix: /*/, size: 256Mi}
  options: {client-share: "on"}
  backup:
    storage:
      s3: # Yours.
        bucket: backups
        region: eu-west-1
        credentialsSecretRef: {name: s3-credentials}
    archive: {keep: 7d}
    encryption:
      identitySecretRef: {name: backup-key}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: team-a
spec:
  selector:
    matchLabels: {app: team-a}
  template:
    metadata:
      labels: {app: team-a}
    spec:
      automountServiceAccountToken: false
      containers:
        - name: kube-apiserver
          image: kube-apiserver # Yours, as in apiserver.yaml.
          command: [kube-apiserver]
          env:
            - name: ENDPOINTS
              valueFrom:
                secretKeyRef: {name: shared-client-team-a, key: endpoints}
          args:
            - --etcd-servers=$(ENDPOINTS)
            - --etcd-prefix=/team-a
            - --etcd-compaction-interval=0
            - --etcd-cafile=/store/ca.crt
            - --etcd-certfile=/store/tls.crt
            - --etcd-keyfile=/store/tls.key
            - --authorization-mode=RBAC
            - --client-ca-file=/pki/ca.crt
            - --tls-cert-file=/pki/apiserver.crt
            - --tls-private-key-file=/pki/apiserver.key
            - --service-account-issuer=https://team-a.stores.svc
            - --service-account-key-file=/pki/sa.pub
            - --service-account-signing-key-file=/pki/sa.key
            - --service-cluster-ip-range=10.97.0.0/16
          resources:
            requests: {cpu: 100m, memory: 512Mi}
          readinessProbe:
            httpGet: {scheme: HTTPS, port: 6443, path: /readyz}
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts:
            - {name: store, mountPath: /store}
            - {name: pki, mountPath: /pki}
      volumes:
        - {name: store, secret: {secretName: shared-client-team-a}}
        - {name: pki, secret: {secretName: team-a-pki}}
---
apiVersion: v1
kind: Service
metadata:
  name: team-a
spec:
  selector: {app: team-a}
  ports:
    - port: 6443
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: team-b
spec:
  selector:
    matchLabels: {app: team-b}
  template:
    metadata:
      labels: {app: team-b}
    spec:
      automountServiceAccountToken: false
      containers:
        - name: kube-apiserver
          image: kube-apiserver # Yours, as in apiserver.yaml.
          command: [kube-apiserver]
          env:
            - name: ENDPOINTS
              valueFrom:
                secretKeyRef: {name: shared-client-team-b, key: endpoints}
          args:
            - --etcd-servers=$(ENDPOINTS)
            - --etcd-prefix=/team-b
            - --etcd-compaction-interval=0
            - --etcd-cafile=/store/ca.crt
            - --etcd-certfile=/store/tls.crt
            - --etcd-keyfile=/store/tls.key
            - --authorization-mode=RBAC
            - --client-ca-file=/pki/ca.crt
            - --tls-cert-file=/pki/apiserver.crt
            - --tls-private-key-file=/pki/apiserver.key
            - --service-account-issuer=https://team-b.stores.svc
            - --service-account-key-file=/pki/sa.pub
            - --service-account-signing-key-file=/pki/sa.key
            - --service-cluster-ip-range=10.97.0.0/16
          resources:
            requests: {cpu: 100m, memory: 512Mi}
          readinessProbe:
            httpGet: {scheme: HTTPS, port: 6443, path: /readyz}
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts:
            - {name: store, mountPath: /store}
            - {name: pki, mountPath: /pki}
      volumes:
        - {name: store, secret: {secretName: shared-client-team-b}}
        - {name: pki, secret: {secretName: team-b-pki}}
---
apiVersion: v1
kind: Service
metadata:
  name: team-b
spec:
  selector: {app: team-b}
  ports:
    - port: 6443
