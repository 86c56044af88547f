# A store that Kamaji's tenants share: see docs/setups/hosted-control-planes.md.
# Apply it in the namespace `stores`, and adapt the lines marked "Yours".
#
# Kamaji signs a certificate for each tenant, so it needs the key of the store's CA.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: shared-authority
spec:
  isCA: true
  commonName: shared-authority
  secretName: shared-authority
  duration: 87600h
  issuerRef: {name: self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: shared
spec:
  ca: {secretName: shared-authority}
---
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata:
  name: shared
  annotations:
    # Removing this manifest from Git must not delete every tenant's data.
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  version: 0.7.0
  replicas: 3
  storage:
    size: 16Gi
  quota: 45%
  resources:
    requests: {cpu: 100m, memory: 1Gi}
    limits: {memory: 1536Mi}
  tls:
    issuerRef: {name: shared}
  # Kamaji makes the tenants' users, and the operator leaves them alone.
  auth: {mode: Enabled}
  # Kamaji turns off the compaction of its API servers.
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
apiVersion: kamaji.clastix.io/v1alpha1
kind: DataStore
metadata:
  name: shared
  annotations:
    argocd.argoproj.io/sync-wave: "1"
spec:
  driver: etcd
  # The store's status.endpoints, without their scheme.
  endpoints:
    - shared-client.stores.svc:23790
    - shared-client.stores.svc:23791
    - shared-client.stores.svc:23792
  tlsConfig:
    certificateAuthority:
      certificate:
        secretReference: {namespace: stores, name: shared-authority, keyPath: tls.crt}
      privateKey:
        secretReference: {namespace: stores, name: shared-authority, keyPath: tls.key}
    # This certificate belongs to the user root.
    clientCertificate:
      certificate:
        secretReference: {namespace: stores, name: shared-client, keyPath: tls.crt}
      privateKey:
        secretReference: {namespace: stores, name: shared-client, keyPath: tls.key}
