apiVersion: v1
items:
- apiVersion: ballast.dev/v1alpha1
  kind: StoreCluster
  metadata:
    creationTimestamp: "2027-01-02T12:41:20Z"
    finalizers:
    - ballast.dev/cluster
    generation: 2
    name: sample
    namespace: default
    resourceVersion: "1302"
    uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
  spec:
    auth:
      mode: Enabled
    clients:
    - name: kept
      permissions:
      - access: ReadWrite
        prefix: /kept/
      - access: Read
        prefix: /shared/
    compaction:
      mode: Periodic
      retention: 5m
    defragmentation:
      minFreeRatioPercent: 45
      minIntervalSeconds: 600
      minSize: 100Mi
      mode: Automatic
    imagePullPolicy: IfNotPresent
    paused: false
    quota: 2Gi
    replicas: 3
    resources:
      requests:
        cpu: 100m
        memory: 256Mi
    security:
      fsGroup: 65532
      runAsUser: 65532
    storage:
      size: 1Gi
      whenDeleted: Delete
    version: 0.5.0
  status:
    auth:
      enabled: true
      users:
      - exists: true
        managed: true
        name: kept
      - exists: false
        managed: true
        name: removed
        removedTime: "2027-01-02T12:41:52Z"
    certificates:
    - name: sample-ca
      notAfter: "2036-12-30T12:41:21Z"
    - name: sample-operator-tls
      notAfter: "2028-01-02T12:41:22Z"
    - name: sample-0-tls
      notAfter: "2028-01-02T12:41:23Z"
    - name: sample-1-tls
      notAfter: "2028-01-02T12:41:31Z"
    - name: sample-2-tls
      notAfter: "2028-01-02T12:41:36Z"
    - name: sample-backup-tls
      notAfter: "2028-01-02T12:41:22Z"
    - name: sample-client
      notAfter: "2028-01-02T12:41:28Z"
    - name: sample-client-kept
      notAfter: "2028-01-02T12:41:30Z"
    clientSecretName: sample-client
    clusterID: 1badd557ebbd145d
    columns:
      dbSize: 4.0 KiB
      members: 3/3
      quota: 614.3 MiB
      release: 0.5.0
      status: ready
    compaction:
      owner: Store
      revision: 0
    conditions:
    - lastTransitionTime: "2027-01-02T12:41:50Z"
      message: the store serves linearizable reads
      observedGeneration: 2
      reason: StoreReady
      status: "True"
      type: Ready
    - lastTransitionTime: "2027-01-02T12:41:54Z"
      message: the spec is fully applied
      observedGeneration: 2
      reason: UpToDate
      status: "False"
      type: Progressing
    - lastTransitionTime: "2027-01-02T12:41:21Z"
      message: spec.backup is not set
      observedGeneration: 2
      reason: NotConfigured
      status: "False"
      type: BackupReady
    - lastTransitionTime: "2027-01-02T12:41:27Z"
      message: the database is below its quota
      observedGeneration: 2
      reason: SpaceAvailable
      status: "False"
      type: NoSpace
    - lastTransitionTime: "2027-01-02T12:41:21Z"
      message: no intervention is needed
      observedGeneration: 2
      reason: AsExpected
      status: "False"
      type: Degraded
    - lastTransitionTime: "2027-01-02T12:41:21Z"
      message: every connection needs a certificate
      observedGeneration: 2
      reason: MutualTLS
      status: "True"
      type: Encrypted
    - lastTransitionTime: "2027-01-02T12:41:53Z"
      message: each client is limited to its permissions
      observedGeneration: 2
      reason: AccountsMatch
      status: "True"
      type: Authenticated
    - lastTransitionTime: "2027-01-02T12:41:27Z"
      message: the store compacts itself, by spec.compaction
      observedGeneration: 2
      reason: Store
      status: "True"
      type: Compacting
    - lastTransitionTime: "2027-01-02T12:41:49Z"
      message: 'node rec-node-2 holds a majority of the voters, so the store stops
        if it fails: set spec.spread to Nodes, and replace a member whose volume cannot
        move'
      observedGeneration: 2
      reason: MajorityOnOneNode
      status: "True"
      type: Concentrated
    endpoint: https://sample-client.default.svc:2379
    endpoints:
    - https://sample-client.default.svc:23790
    - https://sample-client.default.svc:23791
    - https://sample-client.default.svc:23792
    image: ballast:0.5.0
    leader: sample-0
    memberID: 3109eb0f400f5929
    members:
    - endpoint: https://sample-0.sample.default.svc:2379
      id: 3109eb0f400f5929
      name: sample-0
      node: rec-node-2
      ready: true
      release: 0.5.0
      role: Leader
      sizes:
        dbSize: 4096
        dbSizeInUse: 278
        quota: 644245080
      upToDate: true
      volume: data-sample-0
    - endpoint: https://sample-1.sample.default.svc:2379
      id: b77c4d51183eb0d6
      name: sample-1
      node: rec-node
      ready: true
      release: 0.5.0
      role: Follower
      sizes:
        dbSize: 4096
        dbSizeInUse: 988
        quota: 644245080
      upToDate: true
      volume: data-sample-1
    - endpoint: https://sample-2.sample.default.svc:2379
      id: 662367d3e23b0e78
      name: sample-2
      node: rec-node-2
      ready: true
      release: 0.5.0
      role: Follower
      sizes:
        dbSize: 4096
        dbSizeInUse: 1040
        quota: 644245080
      upToDate: true
      volume: data-sample-2
    message: ready
    observedGeneration: 2
    placement:
      hasOtherZones: false
      zones:
        rec-node: ""
        rec-node-2: ""
    readyReplicas: 3
    replicas: 3
    seenRevision: 1
    selector: app.kubernetes.io/component=store,app.kubernetes.io/instance=sample,app.kubernetes.io/name=ballast
    sizes:
      dbSize: 4096
      dbSizeInUse: 278
      quota: 644245080
    stableInputs:
      compaction:
        mode: Periodic
        retention: 5m
      image: ballast:0.5.0
      pod:
        resources:
          requests:
            cpu: 100m
            memory: 256Mi
        security:
          fsGroup: 65532
          runAsUser: 65532
      pullPolicy: IfNotPresent
      quotaBytes: 644245080
    version: 3.7.5
- apiVersion: v1
  kind: Pod
  metadata:
    annotations:
      ballast.dev/checked-inputs: 003792dda2b019be
      ballast.dev/cluster-state: existing
      ballast.dev/evictable: "true"
      ballast.dev/inputs: e4d241a4e36e41d5
      ballast.dev/secret: 59e5c790-2195e93a
      ballast.dev/transport: tls
      ballast.dev/volume-size: "1073741824"
      cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    creationTimestamp: "2027-01-02T12:41:23Z"
    generation: 1
    labels:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/managed-by: ballast-operator
      app.kubernetes.io/name: ballast
      ballast.dev/cluster: sample
      ballast.dev/cluster-uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
      ballast.dev/serving: "true"
    name: sample-0
    namespace: default
    ownerReferences:
    - apiVersion: ballast.dev/v1alpha1
      controller: true
      kind: StoreCluster
      name: sample
      uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    resourceVersion: "1119"
    uid: 5c449813-5c0e-4306-9aeb-52d21f72aae9
  spec:
    affinity:
      podAntiAffinity:
        preferredDuringSchedulingIgnoredDuringExecution:
        - podAffinityTerm:
            labelSelector:
              matchLabels:
                app.kubernetes.io/component: store
                app.kubernetes.io/instance: sample
                app.kubernetes.io/name: ballast
            topologyKey: kubernetes.io/hostname
          weight: 100
        - podAffinityTerm:
            labelSelector:
              matchLabels:
                app.kubernetes.io/component: store
                app.kubernetes.io/instance: sample
                app.kubernetes.io/name: ballast
            topologyKey: topology.kubernetes.io/zone
          weight: 100
    automountServiceAccountToken: false
    containers:
    - args:
      - --name=sample-0
      - --data-dir=/var/lib/ballast/data
      - --listen-client-urls=https://0.0.0.0:2379
      - --advertise-client-urls=https://sample-0.sample.default.svc:2379
      - --listen-peer-urls=https://0.0.0.0:2380
      - --listen-metrics-urls=http://0.0.0.0:2381
      - --initial-advertise-peer-urls=https://sample-0.sample.default.svc:2380
      - --initial-cluster=sample-0=https://sample-0.sample.default.svc:2380
      - --initial-cluster-token=default-sample-7b05ff8f-8b51-4c28-a27e-59dc57191b94
      - --max-learners=2
      - --quota-backend-bytes=644245080
      - --auto-defrag=off
      - --auto-compaction-mode=periodic
      - --auto-compaction-retention=5m
      - --cert-file=/etc/ballast/tls/tls.crt
      - --key-file=/etc/ballast/tls/tls.key
      - --trusted-ca-file=/etc/ballast/tls/ca.crt
      - --client-cert-auth
      - --peer-cert-file=/etc/ballast/tls/tls.crt
      - --peer-key-file=/etc/ballast/tls/tls.key
      - --peer-trusted-ca-file=/etc/ballast/tls/ca.crt
      - --peer-client-cert-auth
      - --peer-cert-allowed-cn=ballast-member
      - --peer-skip-client-san-verification
      - --maintenance-client-cn=ballast-operator
      - --backup-client-cn=ballast-backup
      - --feature-gates=CompactHashCheck=true
      - --await-role=ballast.dev:confirmed:7b05ff8f-8b51-4c28-a27e-59dc57191b94-0-1
      command:
      - /usr/local/bin/ballast
      env:
      - name: ETCD_INITIAL_CLUSTER_STATE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.annotations['ballast.dev/cluster-state']
      - name: ETCD_DETAILED_EXIT_STATUS
        value: "true"
      image: ballast:0.5.0
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /livez
          port: 2381
          scheme: HTTP
        periodSeconds: 10
        successThreshold: 1
        timeoutSeconds: 5
      name: store
      ports:
      - containerPort: 2379
        name: client
        protocol: TCP
      - containerPort: 2380
        name: peer
        protocol: TCP
      - containerPort: 2381
        name: metrics
        protocol: TCP
      - containerPort: 2379
        name: member-0
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 2381
          scheme: HTTP
        periodSeconds: 3
        successThreshold: 1
        timeoutSeconds: 5
      resources:
        requests:
          cpu: 100m
          memory: 256Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 86400
        httpGet:
          path: /livez
          port: 2381
          scheme: HTTP
        periodSeconds: 1
        successThreshold: 1
        timeoutSeconds: 5
      terminationMessagePath: /dev/termination-log
      terminationMessagePolicy: FallbackToLogsOnError
      volumeMounts:
      - mountPath: /var/lib/ballast
        name: data
      - mountPath: /etc/ballast/tls
        name: tls
        readOnly: true
    dnsPolicy: ClusterFirst
    enableServiceLinks: false
    hostname: sample-0
    nodeName: rec-node-2
    preemptionPolicy: PreemptLowerPriority
    priority: 0
    restartPolicy: Always
    schedulerName: default-scheduler
    securityContext:
      fsGroup: 65532
      fsGroupChangePolicy: OnRootMismatch
      runAsGroup: 65532
      runAsNonRoot: true
      runAsUser: 65532
      seccompProfile:
        type: RuntimeDefault
    serviceAccount: default
    serviceAccountName: default
    subdomain: sample
    terminationGracePeriodSeconds: 30
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 300
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 300
    volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-sample-0
    - name: tls
      secret:
        defaultMode: 420
        secretName: sample-0-tls
  status:
    conditions:
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:27Z"
      observedGeneration: 1
      status: "True"
      type: PodReadyToStartContainers
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:24Z"
      observedGeneration: 1
      status: "True"
      type: Initialized
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:28Z"
      observedGeneration: 1
      status: "True"
      type: Ready
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:28Z"
      observedGeneration: 1
      status: "True"
      type: ContainersReady
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:24Z"
      observedGeneration: 1
      status: "True"
      type: PodScheduled
    containerStatuses:
    - allocatedResources:
        cpu: 100m
        memory: 256Mi
      containerID: containerd://f0ed6a18abc941b258fe5edc11281768204b76bf28f70714c4a93265ca3da377
      image: docker.io/library/ballast:0.1.0
      imageID: sha256:ba9461122f25b32ba7d0f062bafda79976a5b26a6b5da6416f477f57af8f6302
      lastState: {}
      name: store
      ready: true
      resources:
        requests:
          cpu: 100m
          memory: 256Mi
      restartCount: 0
      started: true
      state:
        running:
          startedAt: "2027-01-02T12:41:26Z"
      volumeMounts:
      - mountPath: /var/lib/ballast
        name: data
      - mountPath: /etc/ballast/tls
        name: tls
        readOnly: true
        recursiveReadOnly: Disabled
    hostIP: 10.250.0.2
    hostIPs:
    - ip: 10.250.0.2
    observedGeneration: 1
    phase: Running
    podIP: 10.244.1.9
    podIPs:
    - ip: 10.244.1.9
    qosClass: Burstable
    startTime: "2027-01-02T12:41:24Z"
- apiVersion: v1
  kind: Pod
  metadata:
    annotations:
      ballast.dev/checked-inputs: 003792dda2b019be
      ballast.dev/cluster-state: existing
      ballast.dev/evictable: "true"
      ballast.dev/inputs: e4d241a4e36e41d5
      ballast.dev/secret: 9514af2a-2195e93a
      ballast.dev/transport: tls
      ballast.dev/volume-size: "1073741824"
      cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    creationTimestamp: "2027-01-02T12:41:33Z"
    generation: 1
    labels:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/managed-by: ballast-operator
      app.kubernetes.io/name: ballast
      ballast.dev/cluster: sample
      ballast.dev/cluster-uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
      ballast.dev/serving: "true"
    name: sample-1
    namespace: default
    ownerReferences:
    - apiVersion: ballast.dev/v1alpha1
      controller: true
      kind: StoreCluster
      name: sample
      uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    resourceVersion: "1264"
    uid: 1e18bf27-f19f-42a2-909b-3b763f0e4bb6
  spec:
    affinity:
      podAntiAffinity:
        preferredDuringSchedulingIgnoredDuringExecution:
        - podAffinityTerm:
            labelSelector:
              matchLabels:
                app.kubernetes.io/component: store
                app.kubernetes.io/instance: sample
                app.kubernetes.io/name: ballast
            topologyKey: kubernetes.io/hostname
          weight: 100
        - podAffinityTerm:
            labelSelector:
              matchLabels:
                app.kubernetes.io/component: store
                app.kubernetes.io/instance: sample
                app.kubernetes.io/name: ballast
            topologyKey: topology.kubernetes.io/zone
          weight: 100
    automountServiceAccountToken: false
    containers:
    - args:
      - --name=sample-1
      - --data-dir=/var/lib/ballast/data
      - --listen-client-urls=https://0.0.0.0:2379
      - --advertise-client-urls=https://sample-1.sample.default.svc:2379
      - --listen-peer-urls=https://0.0.0.0:2380
      - --listen-metrics-urls=http://0.0.0.0:2381
      - --initial-advertise-peer-urls=https://sample-1.sample.default.svc:2380
      - --initial-cluster=sample-0=https://sample-0.sample.default.svc:2380,sample-1=https://sample-1.sample.default.svc:2380
      - --initial-cluster-token=default-sample-7b05ff8f-8b51-4c28-a27e-59dc57191b94
      - --max-learners=2
      - --quota-backend-bytes=644245080
      - --auto-defrag=off
      - --auto-compaction-mode=periodic
      - --auto-compaction-retention=5m
      - --cert-file=/etc/ballast/tls/tls.crt
      - --key-file=/etc/ballast/tls/tls.key
      - --trusted-ca-file=/etc/ballast/tls/ca.crt
      - --client-cert-auth
      - --peer-cert-file=/etc/ballast/tls/tls.crt
      - --peer-key-file=/etc/ballast/tls/tls.key
      - --peer-trusted-ca-file=/etc/ballast/tls/ca.crt
      - --peer-client-cert-auth
      - --peer-cert-allowed-cn=ballast-member
      - --peer-skip-client-san-verification
      - --maintenance-client-cn=ballast-operator
      - --backup-client-cn=ballast-backup
      - --feature-gates=CompactHashCheck=true
      command:
      - /usr/local/bin/ballast
      env:
      - name: ETCD_INITIAL_CLUSTER_STATE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.annotations['ballast.dev/cluster-state']
      - name: ETCD_DETAILED_EXIT_STATUS
        value: "true"
      image: ballast:0.5.0
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /livez
          port: 2381
          scheme: HTTP
        periodSeconds: 10
        successThreshold: 1
        timeoutSeconds: 5
      name: store
      ports:
      - containerPort: 2379
        name: client
        protocol: TCP
      - containerPort: 2380
        name: peer
        protocol: TCP
      - containerPort: 2381
        name: metrics
        protocol: TCP
      - containerPort: 2379
        name: member-1
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 2381
          scheme: HTTP
        periodSeconds: 3
        successThreshold: 1
        timeoutSeconds: 5
      resources:
        requests:
          cpu: 100m
          memory: 256Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 86400
        httpGet:
          path: /livez
          port: 2381
          scheme: HTTP
        periodSeconds: 1
        successThreshold: 1
        timeoutSeconds: 5
      terminationMessagePath: /dev/termination-log
      terminationMessagePolicy: FallbackToLogsOnError
      volumeMounts:
      - mountPath: /var/lib/ballast
        name: data
      - mountPath: /etc/ballast/tls
        name: tls
        readOnly: true
    dnsPolicy: ClusterFirst
    enableServiceLinks: false
    hostname: sample-1
    nodeName: rec-node
    preemptionPolicy: PreemptLowerPriority
    priority: 0
    restartPolicy: Always
    schedulerName: default-scheduler
    securityContext:
      fsGroup: 65532
      fsGroupChangePolicy: OnRootMismatch
      runAsGroup: 65532
      runAsNonRoot: true
      runAsUser: 65532
      seccompProfile:
        type: RuntimeDefault
    serviceAccount: default
    serviceAccountName: default
    subdomain: sample
    terminationGracePeriodSeconds: 30
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 300
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 300
    volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-sample-1
    - name: tls
      secret:
        defaultMode: 420
        secretName: sample-1-tls
  status:
    conditions:
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:37Z"
      observedGeneration: 1
      status: "True"
      type: PodReadyToStartContainers
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:35Z"
      observedGeneration: 1
      status: "True"
      type: Initialized
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:48Z"
      observedGeneration: 1
      status: "True"
      type: Ready
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:48Z"
      observedGeneration: 1
      status: "True"
      type: ContainersReady
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:35Z"
      observedGeneration: 1
      status: "True"
      type: PodScheduled
    containerStatuses:
    - allocatedResources:
        cpu: 100m
        memory: 256Mi
      containerID: containerd://38d34f00aabf9d30eaa1a1aec6ebe0f103ac13c5a5d83b00e2a744676159a0c7
      image: docker.io/library/ballast:0.1.0
      imageID: sha256:ba9461122f25b32ba7d0f062bafda79976a5b26a6b5da6416f477f57af8f6302
      lastState: {}
      name: store
      ready: true
      resources:
        requests:
          cpu: 100m
          memory: 256Mi
      restartCount: 0
      started: true
      state:
        running:
          startedAt: "2027-01-02T12:41:36Z"
      volumeMounts:
      - mountPath: /var/lib/ballast
        name: data
      - mountPath: /etc/ballast/tls
        name: tls
        readOnly: true
        recursiveReadOnly: Disabled
    hostIP: 10.250.0.1
    hostIPs:
    - ip: 10.250.0.1
    observedGeneration: 1
    phase: Running
    podIP: 10.244.0.6
    podIPs:
    - ip: 10.244.0.6
    qosClass: Burstable
    startTime: "2027-01-02T12:41:35Z"
- apiVersion: v1
  kind: Pod
  metadata:
    annotations:
      ballast.dev/checked-inputs: 003792dda2b019be
      ballast.dev/cluster-state: existing
      ballast.dev/evictable: "true"
      ballast.dev/inputs: e4d241a4e36e41d5
      ballast.dev/secret: 7a35f1c9-2195e93a
      ballast.dev/transport: tls
      ballast.dev/volume-size: "1073741824"
      cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    creationTimestamp: "2027-01-02T12:41:39Z"
    generation: 1
    labels:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/managed-by: ballast-operator
      app.kubernetes.io/name: ballast
      ballast.dev/cluster: sample
      ballast.dev/cluster-uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
      ballast.dev/serving: "true"
    name: sample-2
    namespace: default
    ownerReferences:
    - apiVersion: ballast.dev/v1alpha1
      controller: true
      kind: StoreCluster
      name: sample
      uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    resourceVersion: "1280"
    uid: 80267d0a-285f-4225-a65d-e76cc137591b
  spec:
    affinity:
      podAntiAffinity:
        preferredDuringSchedulingIgnoredDuringExecution:
        - podAffinityTerm:
            labelSelector:
              matchLabels:
                app.kubernetes.io/component: store
                app.kubernetes.io/instance: sample
                app.kubernetes.io/name: ballast
            topologyKey: kubernetes.io/hostname
          weight: 100
        - podAffinityTerm:
            labelSelector:
              matchLabels:
                app.kubernetes.io/component: store
                app.kubernetes.io/instance: sample
                app.kubernetes.io/name: ballast
            topologyKey: topology.kubernetes.io/zone
          weight: 100
    automountServiceAccountToken: false
    containers:
    - args:
      - --name=sample-2
      - --data-dir=/var/lib/ballast/data
      - --listen-client-urls=https://0.0.0.0:2379
      - --advertise-client-urls=https://sample-2.sample.default.svc:2379
      - --listen-peer-urls=https://0.0.0.0:2380
      - --listen-metrics-urls=http://0.0.0.0:2381
      - --initial-advertise-peer-urls=https://sample-2.sample.default.svc:2380
      - --initial-cluster=sample-0=https://sample-0.sample.default.svc:2380,sample-1=https://sample-1.sample.default.svc:2380,sample-2=https://sample-2.sample.default.svc:2380
      - --initial-cluster-token=default-sample-7b05ff8f-8b51-4c28-a27e-59dc57191b94
      - --max-learners=2
      - --quota-backend-bytes=644245080
      - --auto-defrag=off
      - --auto-compaction-mode=periodic
      - --auto-compaction-retention=5m
      - --cert-file=/etc/ballast/tls/tls.crt
      - --key-file=/etc/ballast/tls/tls.key
      - --trusted-ca-file=/etc/ballast/tls/ca.crt
      - --client-cert-auth
      - --peer-cert-file=/etc/ballast/tls/tls.crt
      - --peer-key-file=/etc/ballast/tls/tls.key
      - --peer-trusted-ca-file=/etc/ballast/tls/ca.crt
      - --peer-client-cert-auth
      - --peer-cert-allowed-cn=ballast-member
      - --peer-skip-client-san-verification
      - --maintenance-client-cn=ballast-operator
      - --backup-client-cn=ballast-backup
      - --feature-gates=CompactHashCheck=true
      command:
      - /usr/local/bin/ballast
      env:
      - name: ETCD_INITIAL_CLUSTER_STATE
        valueFrom:
          fieldRef:
            apiVersion: v1
            fieldPath: metadata.annotations['ballast.dev/cluster-state']
      - name: ETCD_DETAILED_EXIT_STATUS
        value: "true"
      image: ballast:0.5.0
      imagePullPolicy: IfNotPresent
      livenessProbe:
        failureThreshold: 6
        httpGet:
          path: /livez
          port: 2381
          scheme: HTTP
        periodSeconds: 10
        successThreshold: 1
        timeoutSeconds: 5
      name: store
      ports:
      - containerPort: 2379
        name: client
        protocol: TCP
      - containerPort: 2380
        name: peer
        protocol: TCP
      - containerPort: 2381
        name: metrics
        protocol: TCP
      - containerPort: 2379
        name: member-2
        protocol: TCP
      readinessProbe:
        failureThreshold: 3
        httpGet:
          path: /readyz
          port: 2381
          scheme: HTTP
        periodSeconds: 3
        successThreshold: 1
        timeoutSeconds: 5
      resources:
        requests:
          cpu: 100m
          memory: 256Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
      startupProbe:
        failureThreshold: 86400
        httpGet:
          path: /livez
          port: 2381
          scheme: HTTP
        periodSeconds: 1
        successThreshold: 1
        timeoutSeconds: 5
      terminationMessagePath: /dev/termination-log
      terminationMessagePolicy: FallbackToLogsOnError
      volumeMounts:
      - mountPath: /var/lib/ballast
        name: data
      - mountPath: /etc/ballast/tls
        name: tls
        readOnly: true
    dnsPolicy: ClusterFirst
    enableServiceLinks: false
    hostname: sample-2
    nodeName: rec-node-2
    preemptionPolicy: PreemptLowerPriority
    priority: 0
    restartPolicy: Always
    schedulerName: default-scheduler
    securityContext:
      fsGroup: 65532
      fsGroupChangePolicy: OnRootMismatch
      runAsGroup: 65532
      runAsNonRoot: true
      runAsUser: 65532
      seccompProfile:
        type: RuntimeDefault
    serviceAccount: default
    serviceAccountName: default
    subdomain: sample
    terminationGracePeriodSeconds: 30
    tolerations:
    - effect: NoExecute
      key: node.kubernetes.io/not-ready
      operator: Exists
      tolerationSeconds: 300
    - effect: NoExecute
      key: node.kubernetes.io/unreachable
      operator: Exists
      tolerationSeconds: 300
    volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-sample-2
    - name: tls
      secret:
        defaultMode: 420
        secretName: sample-2-tls
  status:
    conditions:
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:43Z"
      observedGeneration: 1
      status: "True"
      type: PodReadyToStartContainers
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:41Z"
      observedGeneration: 1
      status: "True"
      type: Initialized
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:49Z"
      observedGeneration: 1
      status: "True"
      type: Ready
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:49Z"
      observedGeneration: 1
      status: "True"
      type: ContainersReady
    - lastProbeTime: null
      lastTransitionTime: "2027-01-02T12:41:40Z"
      observedGeneration: 1
      status: "True"
      type: PodScheduled
    containerStatuses:
    - allocatedResources:
        cpu: 100m
        memory: 256Mi
      containerID: containerd://f1d485e5cd97d62f89f7b65beaf9b4b868e1411cecfdb018cacc647a737d60ce
      image: docker.io/library/ballast:0.1.0
      imageID: sha256:ba9461122f25b32ba7d0f062bafda79976a5b26a6b5da6416f477f57af8f6302
      lastState: {}
      name: store
      ready: true
      resources:
        requests:
          cpu: 100m
          memory: 256Mi
      restartCount: 0
      started: true
      state:
        running:
          startedAt: "2027-01-02T12:41:43Z"
      volumeMounts:
      - mountPath: /var/lib/ballast
        name: data
      - mountPath: /etc/ballast/tls
        name: tls
        readOnly: true
        recursiveReadOnly: Disabled
    hostIP: 10.250.0.2
    hostIPs:
    - ip: 10.250.0.2
    observedGeneration: 1
    phase: Running
    podIP: 10.244.1.10
    podIPs:
    - ip: 10.244.1.10
    qosClass: Burstable
    startTime: "2027-01-02T12:41:41Z"
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    annotations:
      argocd.argoproj.io/compare-options: IgnoreExtraneous
      argocd.argoproj.io/sync-options: Prune=false,Delete=false
      ballast.dev/cluster-id: 1badd557ebbd145d
      ballast.dev/inputs: e4d241a4e36e41d5
      ballast.dev/learner: "false"
      ballast.dev/member-id: 3109eb0f400f5929
      ballast.dev/storage-class: ""
      ballast.dev/transport: tls
      ballast.dev/volume-size: "1073741824"
      pv.kubernetes.io/bind-completed: "yes"
      pv.kubernetes.io/bound-by-controller: "yes"
      volume.beta.kubernetes.io/storage-provisioner: ballast.dev/e2e-local
      volume.kubernetes.io/selected-node: rec-node-2
      volume.kubernetes.io/storage-provisioner: ballast.dev/e2e-local
    creationTimestamp: "2027-01-02T12:41:22Z"
    finalizers:
    - kubernetes.io/pvc-protection
    labels:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/managed-by: ballast-operator
      app.kubernetes.io/name: ballast
      ballast.dev/cluster: sample
      ballast.dev/cluster-uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    name: data-sample-0
    namespace: default
    ownerReferences:
    - apiVersion: ballast.dev/v1alpha1
      controller: true
      kind: StoreCluster
      name: sample
      uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    resourceVersion: "1135"
    uid: f2ae8c87-8a53-49ca-8f7b-34ee2be3422b
  spec:
    accessModes:
    - ReadWriteOnce
    resources:
      requests:
        storage: 1Gi
    storageClassName: node-local
    volumeMode: Filesystem
    volumeName: pvc-f2ae8c87-8a53-49ca-8f7b-34ee2be3422b
  status:
    accessModes:
    - ReadWriteOnce
    capacity:
      storage: 1Gi
    phase: Bound
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    annotations:
      argocd.argoproj.io/compare-options: IgnoreExtraneous
      argocd.argoproj.io/sync-options: Prune=false,Delete=false
      ballast.dev/cluster-id: 1badd557ebbd145d
      ballast.dev/inputs: e4d241a4e36e41d5
      ballast.dev/learner: "false"
      ballast.dev/member-id: b77c4d51183eb0d6
      ballast.dev/storage-class: ""
      ballast.dev/transport: tls
      ballast.dev/volume-size: "1073741824"
      pv.kubernetes.io/bind-completed: "yes"
      pv.kubernetes.io/bound-by-controller: "yes"
      volume.beta.kubernetes.io/storage-provisioner: ballast.dev/e2e-local
      volume.kubernetes.io/selected-node: rec-node
      volume.kubernetes.io/storage-provisioner: ballast.dev/e2e-local
    creationTimestamp: "2027-01-02T12:41:31Z"
    finalizers:
    - kubernetes.io/pvc-protection
    labels:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/managed-by: ballast-operator
      app.kubernetes.io/name: ballast
      ballast.dev/cluster: sample
      ballast.dev/cluster-uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    name: data-sample-1
    namespace: default
    ownerReferences:
    - apiVersion: ballast.dev/v1alpha1
      controller: true
      kind: StoreCluster
      name: sample
      uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    resourceVersion: "1254"
    uid: 42b002c7-c23a-4cb8-9d94-059daa108487
  spec:
    accessModes:
    - ReadWriteOnce
    resources:
      requests:
        storage: 1Gi
    storageClassName: node-local
    volumeMode: Filesystem
    volumeName: pvc-42b002c7-c23a-4cb8-9d94-059daa108487
  status:
    accessModes:
    - ReadWriteOnce
    capacity:
      storage: 1Gi
    phase: Bound
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    annotations:
      argocd.argoproj.io/compare-options: IgnoreExtraneous
      argocd.argoproj.io/sync-options: Prune=false,Delete=false
      ballast.dev/cluster-id: 1badd557ebbd145d
      ballast.dev/inputs: e4d241a4e36e41d5
      ballast.dev/learner: "false"
      ballast.dev/member-id: 662367d3e23b0e78
      ballast.dev/storage-class: ""
      ballast.dev/transport: tls
      ballast.dev/volume-size: "1073741824"
      pv.kubernetes.io/bind-completed: "yes"
      pv.kubernetes.io/bound-by-controller: "yes"
      volume.beta.kubernetes.io/storage-provisioner: ballast.dev/e2e-local
      volume.kubernetes.io/selected-node: rec-node-2
      volume.kubernetes.io/storage-provisioner: ballast.dev/e2e-local
    creationTimestamp: "2027-01-02T12:41:35Z"
    finalizers:
    - kubernetes.io/pvc-protection
    labels:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/managed-by: ballast-operator
      app.kubernetes.io/name: ballast
      ballast.dev/cluster: sample
      ballast.dev/cluster-uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    name: data-sample-2
    namespace: default
    ownerReferences:
    - apiVersion: ballast.dev/v1alpha1
      controller: true
      kind: StoreCluster
      name: sample
      uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    resourceVersion: "1277"
    uid: fddad6c9-5d1b-4df5-a4a4-6dbe1f86089b
  spec:
    accessModes:
    - ReadWriteOnce
    resources:
      requests:
        storage: 1Gi
    storageClassName: node-local
    volumeMode: Filesystem
    volumeName: pvc-fddad6c9-5d1b-4df5-a4a4-6dbe1f86089b
  status:
    accessModes:
    - ReadWriteOnce
    capacity:
      storage: 1Gi
    phase: Bound
- apiVersion: v1
  kind: Service
  metadata:
    annotations:
      ballast.dev/spec-hash: f67a35cf9b5c330f
    creationTimestamp: "2027-01-02T12:41:21Z"
    labels:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/managed-by: ballast-operator
      app.kubernetes.io/name: ballast
      ballast.dev/cluster: sample
      ballast.dev/cluster-uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    name: sample
    namespace: default
    ownerReferences:
    - apiVersion: ballast.dev/v1alpha1
      controller: true
      kind: StoreCluster
      name: sample
      uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    resourceVersion: "1052"
    uid: 7c9d875a-f2e5-4d85-8830-578df5bb2bcd
  spec:
    clusterIP: None
    clusterIPs:
    - None
    internalTrafficPolicy: Cluster
    ipFamilies:
    - IPv4
    ipFamilyPolicy: SingleStack
    ports:
    - name: peer
      port: 2380
      protocol: TCP
      targetPort: 2380
    - name: client
      port: 2379
      protocol: TCP
      targetPort: 2379
    publishNotReadyAddresses: true
    selector:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/name: ballast
    sessionAffinity: None
    type: ClusterIP
  status:
    loadBalancer: {}
- apiVersion: v1
  kind: Service
  metadata:
    annotations:
      ballast.dev/spec-hash: 2feb5ede5e847ebe
    creationTimestamp: "2027-01-02T12:41:21Z"
    labels:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/managed-by: ballast-operator
      app.kubernetes.io/name: ballast
      ballast.dev/cluster: sample
      ballast.dev/cluster-uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    name: sample-client
    namespace: default
    ownerReferences:
    - apiVersion: ballast.dev/v1alpha1
      controller: true
      kind: StoreCluster
      name: sample
      uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    resourceVersion: "1058"
    uid: b9e15a0d-9b05-48a3-88b2-c6a958dc3633
  spec:
    clusterIP: 10.96.160.249
    clusterIPs:
    - 10.96.160.249
    internalTrafficPolicy: Cluster
    ipFamilies:
    - IPv4
    ipFamilyPolicy: SingleStack
    ports:
    - name: client
      port: 2379
      protocol: TCP
      targetPort: 2379
    - name: member-0
      port: 23790
      protocol: TCP
      targetPort: member-0
    - name: member-1
      port: 23791
      protocol: TCP
      targetPort: member-1
    - name: member-2
      port: 23792
      protocol: TCP
      targetPort: member-2
    selector:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/name: ballast
      ballast.dev/serving: "true"
    sessionAffinity: None
    type: ClusterIP
  status:
    loadBalancer: {}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata:
    creationTimestamp: "2027-01-02T12:41:33Z"
    generation: 1
    labels:
      app.kubernetes.io/component: store
      app.kubernetes.io/instance: sample
      app.kubernetes.io/managed-by: ballast-operator
      app.kubernetes.io/name: ballast
      ballast.dev/cluster: sample
      ballast.dev/cluster-uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    name: sample
    namespace: default
    ownerReferences:
    - apiVersion: ballast.dev/v1alpha1
      controller: true
      kind: StoreCluster
      name: sample
      uid: 7b05ff8f-8b51-4c28-a27e-59dc57191b94
    resourceVersion: "1282"
    uid: 5b89d8f8-f998-448b-8221-d0c05ab6cb76
  spec:
    minAvailable: 2
    selector:
      matchLabels:
        app.kubernetes.io/component: store
        app.kubernetes.io/instance: sample
        app.kubernetes.io/name: ballast
        ballast.dev/serving: "true"
  status:
    conditions:
    - lastTransitionTime: "2027-01-02T12:41:50Z"
      message: ""
      observedGeneration: 1
      reason: SufficientPods
      status: "True"
      type: DisruptionAllowed
    currentHealthy: 3
    desiredHealthy: 2
    disruptionsAllowed: 1
    expectedPods: 3
    observedGeneration: 1
kind: List
metadata:
  resourceVersion: ""
