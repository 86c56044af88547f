apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: storeclusters.ballast.dev
spec:
  group: ballast.dev
  names:
    categories:
    - ballast
    kind: StoreCluster
    plural: storeclusters
    shortNames:
    - stc
    singular: storecluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.message
      name: Status
      type: string
    - jsonPath: .status.columns.members
      name: Members
      type: string
    - jsonPath: .spec.replicas
      name: Desired
      priority: 1
      type: integer
    - jsonPath: .status.leader
      name: Leader
      priority: 1
      type: string
    - jsonPath: .status.columns.release
      name: Version
      type: string
    - jsonPath: .status.lastBackup.time
      name: Last-Backup
      type: date
    - jsonPath: .status.nextBackupTime
      name: Next-Backup
      priority: 1
      type: string
    - jsonPath: .status.columns.dbSize
      name: DB-Size
      priority: 1
      type: string
    - jsonPath: .status.columns.quota
      name: Quota
      priority: 1
      type: string
    - jsonPath: .status.conditions[?(@.type=='NoSpace')].status
      name: No-Space
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A store that speaks etcd's v3 API, kept running, backed up, defragmented and within quota.
        properties:
          spec:
            description: What a StoreCluster should be.
            properties:
              affinity:
                description: Affinity of members, as in a pod's spec. Pods of backups follow its node affinity only.
                properties:
                  nodeAffinity:
                    properties:
                      preferredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            preference:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchFields:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                              type: object
                            weight:
                              format: int32
                              type: integer
                          required:
                          - preference
                          - weight
                          type: object
                        type: array
                      requiredDuringSchedulingIgnoredDuringExecution:
                        properties:
                          nodeSelectorTerms:
                            items:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchFields:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                              type: object
                            type: array
                        required:
                        - nodeSelectorTerms
                        type: object
                    type: object
                  podAffinity:
                    properties:
                      preferredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            podAffinityTerm:
                              properties:
                                labelSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                matchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                mismatchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                namespaceSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                namespaces:
                                  items:
                                    type: string
                                  type: array
                                topologyKey:
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            weight:
                              format: int32
                              type: integer
                          required:
                          - podAffinityTerm
                          - weight
                          type: object
                        type: array
                      requiredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            labelSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                            matchLabelKeys:
                              items:
                                type: string
                              type: array
                            mismatchLabelKeys:
                              items:
                                type: string
                              type: array
                            namespaceSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                            namespaces:
                              items:
                                type: string
                              type: array
                            topologyKey:
                              type: string
                          required:
                          - topologyKey
                          type: object
                        type: array
                    type: object
                  podAntiAffinity:
                    properties:
                      preferredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            podAffinityTerm:
                              properties:
                                labelSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                matchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                mismatchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                namespaceSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                namespaces:
                                  items:
                                    type: string
                                  type: array
                                topologyKey:
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            weight:
                              format: int32
                              type: integer
                          required:
                          - podAffinityTerm
                          - weight
                          type: object
                        type: array
                      requiredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            labelSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                            matchLabelKeys:
                              items:
                                type: string
                              type: array
                            mismatchLabelKeys:
                              items:
                                type: string
                              type: array
                            namespaceSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      operator:
                                        type: string
                                      values:
                                        items:
                                          type: string
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                            namespaces:
                              items:
                                type: string
                              type: array
                            topologyKey:
                              type: string
                          required:
                          - topologyKey
                          type: object
                        type: array
                    type: object
                type: object
              backup:
                description: 'Backups: where to, how often, how many are kept.'
                properties:
                  deadlineSeconds:
                    default: 3600
                    description: Seconds after which a backup that has not ended is given up.
                    format: int32
                    maximum: 86400
                    minimum: 10
                    type: integer
                  resources:
                    description: |-
                      CPU and memory of the pods that write and remove backups. If left out: the store's limits,
                      and its requests up to 100m and 128Mi.
                    properties:
                      limits:
                        additionalProperties:
                          pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                          x-kubernetes-int-or-string: true
                        description: What the container may not exceed.
                        maxProperties: 8
                        type: object
                      requests:
                        additionalProperties:
                          pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                          x-kubernetes-int-or-string: true
                        description: What the scheduler sets aside.
                        maxProperties: 8
                        type: object
                    type: object
                  retention:
                    default:
                      count: 7
                    description: Which scheduled backups are kept.
                    properties:
                      count:
                        default: 7
                        description: |-
                          Number of successful scheduled backups to keep. Failed ones are not counted, and the newest
                          successful one always stays.
                        format: int32
                        maximum: 1000
                        minimum: 1
                        type: integer
                    type: object
                  schedule:
                    description: |-
                      When backups are taken: five cron fields, `@hourly` and its kin, or `@every 30m`.
                      Without it only StoreBackups made by hand are taken.
                    maxLength: 128
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: must have five cron fields or begin with @; a time zone belongs in timeZone
                      rule: self.matches('^[[:space:]]*(@|([^[:space:]]+[[:space:]]+){4}[^[:space:]]+[[:space:]]*$)')
                  storage:
                    description: Where backups are kept.
                    properties:
                      pvc:
                        description: A PersistentVolumeClaim.
                        properties:
                          claimName:
                            description: Name of a claim in the same namespace.
                            maxLength: 253
                            minLength: 1
                            type: string
                          size:
                            description: Size of the claim the operator makes. The claim grows with it, never shrinks, and outlives the StoreCluster.
                            maxLength: 32
                            x-kubernetes-int-or-string: true
                            x-kubernetes-validations:
                            - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                              rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) > 0
                          storageClassName:
                            description: StorageClass of the claim the operator makes.
                            maxLength: 253
                            minLength: 1
                            type: string
                        type: object
                        x-kubernetes-validations:
                        - message: must set exactly one of claimName (a claim that exists) and size (the operator makes one)
                          rule: has(self.claimName) != has(self.size)
                        - message: storageClassName must come with size
                          rule: '!has(self.storageClassName) || has(self.size)'
                    required:
                    - pvc
                    type: object
                  suspend:
                    default: false
                    description: While true no scheduled backup begins.
                    type: boolean
                  timeZone:
                    description: IANA name of the time zone the schedule is read in; UTC when left out.
                    maxLength: 64
                    minLength: 1
                    type: string
                required:
                - storage
                type: object
              bootstrap:
                description: How the first data comes to be. Immutable.
                properties:
                  restore:
                    description: Begin with the contents of a backup.
                    properties:
                      backupRef:
                        description: The backup, in the same namespace.
                        properties:
                          name:
                            description: Name of the StoreBackup.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                      bumpRevision:
                        default: 1000000000
                        description: |-
                          How far the revision is raised above the backup's, so that no client of the old store can
                          mistake an old revision for a new one. Everything below is marked compacted.
                        format: int64
                        maximum: 1000000000000
                        minimum: 1
                        type: integer
                    required:
                    - backupRef
                    type: object
                required:
                - restore
                type: object
                x-kubernetes-validations:
                - message: must not change after creation
                  rule: self == oldSelf
              compaction:
                description: Compaction by the store itself. Leave it out under a kube-apiserver, which compacts.
                properties:
                  mode:
                    description: By age or by number of revisions.
                    enum:
                    - Periodic
                    - Revision
                    type: string
                  retention:
                    description: |-
                      How much history stays: a number of revisions, or in mode Periodic a duration such as
                      `1h30m`, where a number below 1000 without a unit means hours.
                    maxLength: 16
                    minLength: 1
                    type: string
                required:
                - mode
                - retention
                type: object
              defragmentation:
                default:
                  minFreeRatioPercent: 45
                  minIntervalSeconds: 600
                  minSize: 100Mi
                  mode: Automatic
                description: When the operator defragments without being asked.
                properties:
                  minFreeRatioPercent:
                    default: 45
                    description: Free share of the database below which it is left alone.
                    format: int32
                    maximum: 99
                    minimum: 1
                    type: integer
                  minIntervalSeconds:
                    default: 600
                    description: Seconds between the end of one defragmentation and the start of the next.
                    format: int32
                    maximum: 604800
                    minimum: 10
                    type: integer
                  minSize:
                    default: 100Mi
                    description: Size of the database below which it is left alone.
                    maxLength: 32
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                      rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) >= 0
                  mode:
                    default: Automatic
                    description: Automatic follows the rule; Disabled leaves it to a person.
                    enum:
                    - Automatic
                    - Disabled
                    type: string
                type: object
              image:
                description: Image of the store, in place of the operator's default repository and `version`.
                maxLength: 512
                minLength: 1
                type: string
              imagePullPolicy:
                default: IfNotPresent
                description: When the kubelet pulls the image.
                enum:
                - Always
                - IfNotPresent
                - Never
                type: string
              imagePullSecrets:
                description: Secrets for pulling the images of all pods of this store, in place of the operator's default.
                items:
                  properties:
                    name:
                      type: string
                  required:
                  - name
                  type: object
                type: array
              nodeSelector:
                additionalProperties:
                  type: string
                description: Labels a node must have to run any pod of this store.
                type: object
              paused:
                default: false
                description: While true the operator observes and reports but changes nothing.
                type: boolean
              priorityClassName:
                description: PriorityClass of all pods of this store.
                maxLength: 253
                type: string
              quota:
                default: 2Gi
                description: |-
                  Size of the database from which on the store refuses writes (NOSPACE). It must be smaller
                  than the volume; on a volume too small for the default, 60% of the volume is in force.
                maxLength: 32
                x-kubernetes-int-or-string: true
                x-kubernetes-validations:
                - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                  rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) > 0
              replicas:
                default: 1
                description: |-
                  Number of voting members. Only 1 is served for now; more is answered with the condition
                  Degraded, reason ReplicasNotSupported, and a store that runs keeps its one member.
                format: int32
                maximum: 7
                minimum: 1
                type: integer
                x-kubernetes-validations:
                - message: must be odd, since an even member adds a way to fail and no tolerance
                  rule: self % 2 == 1
              resources:
                description: CPU and memory of the store's container.
                properties:
                  limits:
                    additionalProperties:
                      pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                      x-kubernetes-int-or-string: true
                    description: What the container may not exceed.
                    maxProperties: 8
                    type: object
                  requests:
                    additionalProperties:
                      pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                      x-kubernetes-int-or-string: true
                    description: What the scheduler sets aside.
                    maxProperties: 8
                    type: object
                type: object
              security:
                default:
                  fsGroup: 65532
                  runAsUser: 65532
                description: User and group the pods run as.
                properties:
                  fsGroup:
                    default: 65532
                    description: Group that owns the volumes, where the volume's kind supports it.
                    format: int64
                    maximum: 2147483647
                    minimum: 1
                    type: integer
                  runAsUser:
                    default: 65532
                    description: User the processes run as. It cannot change while the store is ready.
                    format: int64
                    maximum: 2147483647
                    minimum: 1
                    type: integer
                  user:
                    description: |-
                      Fixed, if left out: `runAsUser` and `fsGroup` hold. Platform: pods name no user or group,
                      for platforms that assign them, such as OpenShift.
                    enum:
                    - Fixed
                    - Platform
                    type: string
                type: object
              storage:
                description: The volume of each member.
                properties:
                  size:
                    description: Size of the volume. May grow when the StorageClass can expand volumes; may not shrink.
                    maxLength: 32
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                      rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) > 0
                    - message: must not shrink
                      rule: '!isQuantity(string(self)) || quantity(string(self)).compareTo(quantity(string(oldSelf))) >= 0'
                  storageClassName:
                    description: StorageClass of the volume; the cluster's default when left out. Immutable.
                    maxLength: 253
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: must not change after creation
                      rule: self == oldSelf
                  whenDeleted:
                    default: Delete
                    description: What becomes of the volume when the StoreCluster is deleted.
                    enum:
                    - Delete
                    - Retain
                    type: string
                required:
                - size
                type: object
                x-kubernetes-validations:
                - message: storageClassName must not be added or removed after creation
                  rule: has(self.storageClassName) == has(oldSelf.storageClassName)
              tolerations:
                description: Taints that all pods of this store tolerate, as in a pod's spec.
                items:
                  properties:
                    effect:
                      type: string
                    key:
                      type: string
                    operator:
                      type: string
                    tolerationSeconds:
                      format: int64
                      type: integer
                    value:
                      type: string
                  type: object
                type: array
              topologySpreadConstraints:
                description: How members are spread, as in a pod's spec.
                items:
                  properties:
                    labelSelector:
                      properties:
                        matchExpressions:
                          items:
                            properties:
                              key:
                                type: string
                              operator:
                                type: string
                              values:
                                items:
                                  type: string
                                type: array
                            required:
                            - key
                            - operator
                            type: object
                          type: array
                        matchLabels:
                          additionalProperties:
                            type: string
                          type: object
                      type: object
                    matchLabelKeys:
                      items:
                        type: string
                      type: array
                    maxSkew:
                      format: int32
                      type: integer
                    minDomains:
                      format: int32
                      type: integer
                    nodeAffinityPolicy:
                      type: string
                    nodeTaintsPolicy:
                      type: string
                    topologyKey:
                      type: string
                    whenUnsatisfiable:
                      type: string
                  required:
                  - maxSkew
                  - topologyKey
                  - whenUnsatisfiable
                  type: object
                type: array
              version:
                description: Version of the store to run. Without a leading `v` it is the image's tag, unless `image` is set.
                maxLength: 64
                type: string
                x-kubernetes-validations:
                - message: must be a version such as 0.1.0; for any other tag set image
                  rule: self.matches('^v?[0-9]+[.][0-9]+[.][0-9]+(-[0-9A-Za-z.-]+)?$')
            required:
            - storage
            type: object
            x-kubernetes-validations:
            - message: must set version or image
              rule: has(self.version) || has(self.image)
            - message: bootstrap must not be added or removed after creation
              rule: has(self.bootstrap) == has(oldSelf.bootstrap)
          status:
            description: |-
              What the operator last saw of a StoreCluster. Everything but the history of the last backup and
              defragmentation can be computed again.
            properties:
              alarms:
                description: Alarms raised, such as NOSPACE.
                items:
                  type: string
                type: array
                x-kubernetes-list-type: set
              clusterID:
                description: The store's cluster ID, hexadecimal. Once set, the operator never lets a blank volume start.
                type: string
              columns:
                description: What `kubectl get` prints; programs read the other fields.
                properties:
                  dbSize:
                    description: Size of the database.
                    type: string
                  members:
                    description: 'Ready members of wanted ones: `1/1`.'
                    type: string
                  quota:
                    description: The quota in force.
                    type: string
                  release:
                    description: Tag of the image that runs.
                    type: string
                type: object
              conditions:
                default: []
                description: Ready, Progressing, BackupReady, NoSpace, Degraded.
                items:
                  description: Condition contains details for one aspect of the current state of this API Resource.
                  properties:
                    lastTransitionTime:
                      description: lastTransitionTime is the last time the condition transitioned from one status to another. This should be when the underlying condition changed.  If that is not known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: message is a human readable message indicating details about the transition. This may be an empty string.
                      type: string
                    observedGeneration:
                      description: observedGeneration represents the .metadata.generation that the condition was set based upon. For instance, if .metadata.generation is currently 12, but the .status.conditions[x].observedGeneration is 9, the condition is out of date with respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: reason contains a programmatic identifier indicating the reason for the condition's last transition. Producers of specific condition types may define expected values and meanings for this field, and whether the values are considered a guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              defragmentationFailures:
                description: Defragmentations that failed since the last one that succeeded.
                format: int32
                type: integer
              endpoint:
                description: URL clients use inside the cluster.
                type: string
              image:
                description: Image the member runs.
                type: string
              lastBackup:
                description: The newest backup that succeeded.
                properties:
                  name:
                    description: Name of the StoreBackup.
                    type: string
                  revision:
                    description: Revision it holds.
                    format: int64
                    type: integer
                  time:
                    description: When it ended.
                    format: date-time
                    type: string
                required:
                - name
                - revision
                - time
                type: object
              lastDefragmentation:
                description: The defragmentation that ended last.
                properties:
                  afterBytes:
                    description: Size of the database after.
                    format: int64
                    type: integer
                  beforeBytes:
                    description: Size of the database before.
                    format: int64
                    type: integer
                  inUseBytes:
                    description: Live data at that time. The rest of `afterBytes` is what no defragmentation returns.
                    format: int64
                    type: integer
                  time:
                    description: When it ended.
                    format: date-time
                    type: string
                required:
                - afterBytes
                - beforeBytes
                - time
                type: object
              lastDefragmentationAttemptTime:
                description: When a defragmentation was last begun.
                format: date-time
                type: string
              lastScheduleTime:
                description: The moment of the schedule that was last acted on.
                format: date-time
                type: string
              leader:
                description: Name of the leading member.
                type: string
              memberID:
                description: The member's ID, hexadecimal.
                type: string
              message:
                description: One sentence for people; programs read the conditions.
                type: string
              nextBackupTime:
                description: When the next scheduled backup begins.
                format: date-time
                type: string
              observedGeneration:
                description: Generation of the spec this status speaks of.
                format: int64
                type: integer
              readyReplicas:
                default: 0
                description: Voting members that answer.
                format: int32
                type: integer
              replicas:
                description: Members that have a pod.
                format: int32
                type: integer
              restore:
                description: What the store was restored from.
                properties:
                  backupName:
                    description: Name of the StoreBackup.
                    type: string
                  backupRevision:
                    description: Revision of the backup, before it was raised.
                    format: int64
                    type: integer
                  time:
                    description: When the restored store first answered.
                    format: date-time
                    type: string
                required:
                - backupName
                - backupRevision
                - time
                type: object
              selector:
                description: Label selector of the members' pods.
                type: string
              sizes:
                description: Sizes of the database, refreshed when they change noticeably; the metrics are exact.
                properties:
                  dbSize:
                    description: Bytes the database occupies; the quota is measured against it.
                    format: int64
                    type: integer
                  dbSizeInUse:
                    description: Bytes of it that hold live data.
                    format: int64
                    type: integer
                  quota:
                    description: Quota the store reports.
                    format: int64
                    type: integer
                required:
                - dbSize
                - dbSizeInUse
                - quota
                type: object
              version:
                description: API version the store reports.
                type: string
            type: object
        required:
        - spec
        title: StoreCluster
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be no longer than 40 characters, since the names of pods and backups are made from it
          rule: self.metadata.name.size() <= 40
        - message: metadata.name must be a DNS label that begins with a letter, since Services are named after it
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
        - message: spec.security.runAsUser and spec.security.user must not change, since the store's files belong to that user
          rule: (has(oldSelf.status) && oldSelf.status.readyReplicas == 0) || (self.spec.security.runAsUser == oldSelf.spec.security.runAsUser && (has(self.spec.security.user) && self.spec.security.user == 'Platform') == (has(oldSelf.spec.security.user) && oldSelf.spec.security.user == 'Platform'))
        - message: spec.compaction.retention must be a number in mode Revision, and a duration such as 30m or 1h30m in mode Periodic
          rule: '!has(self.spec.compaction) || has(self.status) || (self.spec.compaction.mode == ''Revision'' ? self.spec.compaction.retention.matches(''^[0-9]+$'') : self.spec.compaction.retention.matches(''^([0-9]{1,3}|([0-9]+([.][0-9]+)?[smh])+)$''))'
        - message: spec.compaction.retention must be a number in mode Revision, and a duration such as 30m or 1h30m in mode Periodic
          rule: '!has(self.spec.compaction) || (has(oldSelf.spec.compaction) && oldSelf.spec.compaction == self.spec.compaction) || (self.spec.compaction.mode == ''Revision'' ? self.spec.compaction.retention.matches(''^[0-9]+$'') : self.spec.compaction.retention.matches(''^([0-9]{1,3}|([0-9]+([.][0-9]+)?[smh])+)$''))'
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
      status: {}
