# A static pod that archives the store of a kubeadm control plane: see docs/setups/kubeadm.md.
# Fill in the image and the archive's URL, and put the file into /etc/kubernetes/manifests.
apiVersion: v1
kind: Pod
metadata:
  name: ballast-archive
  namespace: kube-system
  labels: {component: ballast-archive, tier: control-plane}
spec:
  hostNetwork: true
  priority: 2000001000
  priorityClassName: system-node-critical
  securityContext:
    seccompProfile: {type: RuntimeDefault}
  containers:
  - name: archive
    image: ETCD_IMAGE
    imagePullPolicy: IfNotPresent
    command: [ballast, archive, run]
    # The API server shows these to all who may read this pod. Put credentials into secrets/.
    env:
    - {name: BALLAST_ARCHIVE_TO, value: "ARCHIVE_URL"}
    - {name: BALLAST_ARCHIVE_IDENTITY, value: /secrets/identity}
    - {name: BALLAST_ARCHIVE_BUCKET_SECRETS, value: /secrets}
    # Without this, the archive keeps what it was last told to, or 7d if it is new.
    # - {name: BALLAST_ARCHIVE_KEEP, value: 30d}
    - {name: BALLAST_ARCHIVE_LISTEN, value: "127.0.0.1:2382"}
    - {name: ETCDCTL_ENDPOINTS, value: "https://127.0.0.1:2379"}
    - {name: ETCDCTL_CACERT, value: /pki/ca.crt}
    - {name: ETCDCTL_CERT, value: /pki/client.crt}
    - {name: ETCDCTL_KEY, value: /pki/client.key}
    livenessProbe:
      httpGet: {host: 127.0.0.1, port: 2382, path: /livez}
      timeoutSeconds: 15
      failureThreshold: 8
    readinessProbe:
      httpGet: {host: 127.0.0.1, port: 2382, path: /health}
      periodSeconds: 5
      timeoutSeconds: 5
    # No limit: a proof restores the store, and needs as much memory as a member.
    resources:
      requests: {cpu: 50m, memory: 150Mi}
    # The image runs as root, who owns kubeadm's keys.
    securityContext:
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
      readOnlyRootFilesystem: true
    volumeMounts:
    - {name: secrets, mountPath: /secrets, readOnly: true}
    - {name: ca, mountPath: /pki/ca.crt, readOnly: true}
    - {name: cert, mountPath: /pki/client.crt, readOnly: true}
    - {name: key, mountPath: /pki/client.key, readOnly: true}
    - {name: scratch, mountPath: /tmp}
    - {name: directory, mountPath: /var/lib/ballast-archive}
  volumes:
  - name: secrets
    hostPath: {path: /etc/kubernetes/ballast-archive/secrets, type: Directory}
  # Single files, because their folder also holds the authority's key.
  - name: ca
    hostPath: {path: /etc/kubernetes/pki/etcd/ca.crt, type: File}
  - name: cert
    hostPath: {path: /etc/kubernetes/pki/etcd/healthcheck-client.crt, type: File}
  - name: key
    hostPath: {path: /etc/kubernetes/pki/etcd/healthcheck-client.key, type: File}
  - name: scratch
    emptyDir: {}
  # For an archive in a directory. Mount another machine's file system there.
  - name: directory
    hostPath: {path: /var/lib/ballast-archive, type: DirectoryOrCreate}
