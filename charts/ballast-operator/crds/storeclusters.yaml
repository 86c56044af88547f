apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    ballast.dev/release: 0.7.0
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
    - jsonPath: .status.columns.status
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
    - jsonPath: .status.conditions[?(@.type=='Encrypted')].status
      name: TLS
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
    - jsonPath: .status.lastDefragmentation.time
      name: Last-Defrag
      priority: 1
      type: date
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
    - jsonPath: .status.message
      name: Message
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A store that speaks etcd's v3 API, kept running, backed up, defragmented and within quota.
        properties:
          spec:
            description: Desired state of the store.
            properties:
              affinity:
                description: |-
                  Affinity of members, as in a pod's spec. Backup pods use only its node affinity. Defaults to
                  a preference for a node and a zone without another member. Only a `podAntiAffinity` replaces
                  the default.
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
              auth:
                description: |-
                  Authentication, which needs TLS. If omitted, a store that is founded empty with a client's
                  `permissions` has it enabled for good. In other stores the operator then neither enables nor
                  disables it, and changes no user.
                properties:
                  mode:
                    description: |-
                      Enabled limits each client to its permissions, also after a restore. Disabled lets every
                      client use all keys, and deletes no user.
                    enum:
                    - Enabled
                    - Disabled
                    type: string
                required:
                - mode
                type: object
              backup:
                description: Destination, schedule and retention of backups. Defaults to no backups.
                properties:
                  archive:
                    description: Copies every change to a bucket, for point-in-time recovery.
                    properties:
                      baseEvery:
                        description: Longest time between two base snapshots. Defaults to `6h`.
                        maxLength: 32
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: must be a duration with a unit, such as 6h, 7d or 2w
                          rule: self.matches('^ *([0-9][0-9.]* *[A-Za-z]+ *)+$')
                      intervalSeconds:
                        description: |-
                          Seconds between uploads of changes, and so roughly the RPO. `0` takes only base snapshots.
                          Defaults to `5`.
                        format: int32
                        maximum: 60
                        minimum: 0
                        type: integer
                      keep:
                        description: |-
                          How far back every second can be restored. If the field is removed, the archive keeps its
                          last value. Defaults to `7d`.
                        maxLength: 32
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: must be a duration with a unit, such as 6h, 7d or 2w
                          rule: self.matches('^ *([0-9][0-9.]* *[A-Za-z]+ *)+$')
                      keepDaily:
                        description: |-
                          Number of days for which one base snapshot each is kept, also beyond `keep`. If the field is
                          removed, the archive keeps its last value. Defaults to `0`.
                        format: int32
                        maximum: 3660
                        minimum: 0
                        type: integer
                      keepWeekly:
                        description: |-
                          Number of weeks for which one base snapshot each is kept, also beyond `keep`. If the field
                          is removed, the archive keeps its last value. Defaults to `0`.
                        format: int32
                        maximum: 520
                        minimum: 0
                        type: integer
                      resources:
                        description: |-
                          CPU and memory of the archive's pod, which also runs the restore tests. Defaults to
                          `backup.resources`.
                        properties:
                          limits:
                            additionalProperties:
                              pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                              x-kubernetes-int-or-string: true
                            description: Resources that the container may not exceed.
                            maxProperties: 8
                            type: object
                          requests:
                            additionalProperties:
                              pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                              x-kubernetes-int-or-string: true
                            description: Resources that the scheduler reserves.
                            maxProperties: 8
                            type: object
                        type: object
                      scratchSize:
                        description: |-
                          Ephemeral storage request and limit for restores and restore tests, which need about three
                          times the size of a snapshot. Defaults to no request and no limit.
                        maxLength: 32
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                          rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) > 0
                      scratchStorageClassName:
                        description: |-
                          If set, restores and restore tests use a PVC of this StorageClass and of `scratchSize`
                          instead of the node's disk. Defaults to none.
                        maxLength: 253
                        minLength: 1
                        type: string
                      storage:
                        description: The archive's bucket. Defaults to `backup.storage`, which must then be a bucket.
                        properties:
                          azure:
                            description: A container of Azure Blob Storage.
                            properties:
                              account:
                                description: Name of the storage account.
                                maxLength: 64
                                minLength: 1
                                type: string
                                x-kubernetes-validations:
                                - message: must be a storage account's name in lower case, without a domain
                                  rule: self.matches('^[a-z0-9]+$')
                              caSecretRef:
                                description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              container:
                                description: Name of an existing container.
                                maxLength: 63
                                minLength: 1
                                type: string
                                x-kubernetes-validations:
                                - message: must be a container's name in lower case, without az:// or a path
                                  rule: self.matches('^[a-z0-9][a-z0-9-]*$')
                              credentialsSecretRef:
                                description: |-
                                  A Secret with AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN. Required without
                                  `serviceAccountName`.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              endpoint:
                                description: |-
                                  URL of the account, without the container. Defaults to
                                  `https://<account>.blob.core.windows.net`.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an http:// or https:// URL, without credentials or a query
                                  rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                              prefix:
                                description: |-
                                  Folder in the container for new backups. Stores may share one. Defaults to the container's
                                  root.
                                maxLength: 512
                                type: string
                              proxy:
                                description: The HTTP proxy through which the container is reached.
                                properties:
                                  credentialsSecretRef:
                                    description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                    properties:
                                      name:
                                        description: Name of the Secret.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                    required:
                                    - name
                                    type: object
                                  noProxy:
                                    description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                    maxLength: 4096
                                    type: string
                                  url:
                                    description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                      rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                                required:
                                - url
                                type: object
                              serviceAccountName:
                                description: |-
                                  ServiceAccount of the pods that use the container. Without `credentialsSecretRef` they
                                  authenticate with its workload identity. Defaults to the namespace's `default`.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - account
                            - container
                            type: object
                            x-kubernetes-validations:
                            - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                              rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                          gcs:
                            description: A bucket of Google Cloud Storage.
                            properties:
                              bucket:
                                description: Name of an existing bucket.
                                maxLength: 222
                                minLength: 1
                                type: string
                                x-kubernetes-validations:
                                - message: must be a bucket's name in lower case, without gs:// or a path
                                  rule: self.matches('^[a-z0-9][a-z0-9._-]*$')
                              caSecretRef:
                                description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              credentialsSecretRef:
                                description: |-
                                  A Secret whose GOOGLE_SERVICE_ACCOUNT_KEY is the JSON key of a service account. Required
                                  without `serviceAccountName`.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              endpoint:
                                description: URL of the service, without the bucket. Defaults to `https://storage.googleapis.com`.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an http:// or https:// URL, without credentials or a query
                                  rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                              prefix:
                                description: Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
                                maxLength: 512
                                type: string
                              proxy:
                                description: The HTTP proxy through which the bucket is reached.
                                properties:
                                  credentialsSecretRef:
                                    description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                    properties:
                                      name:
                                        description: Name of the Secret.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                    required:
                                    - name
                                    type: object
                                  noProxy:
                                    description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                    maxLength: 4096
                                    type: string
                                  url:
                                    description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                      rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                                required:
                                - url
                                type: object
                              serviceAccountName:
                                description: |-
                                  ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
                                  authenticate with its workload identity. Defaults to the namespace's `default`.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - bucket
                            type: object
                            x-kubernetes-validations:
                            - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                              rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                          s3:
                            description: A bucket of Amazon S3 or of a compatible service.
                            properties:
                              bucket:
                                description: Name of an existing bucket.
                                maxLength: 255
                                minLength: 1
                                type: string
                                x-kubernetes-validations:
                                - message: must be a bucket's name, without s3:// or a path
                                  rule: self.matches('^[A-Za-z0-9][A-Za-z0-9._-]*$')
                              caSecretRef:
                                description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              checksums:
                                description: |-
                                  Sends `x-amz-checksum-sha256` with uploads. Object Lock requires it, and some compatible
                                  services refuse it. Defaults to `false`.
                                type: boolean
                              credentialsSecretRef:
                                description: |-
                                  A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally AWS_SESSION_TOKEN.
                                  Required without `serviceAccountName`.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              endpoint:
                                description: URL of the service, without the bucket. Defaults to Amazon S3.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an http:// or https:// URL, without credentials or a query
                                  rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                              kmsKeyID:
                                description: ID, alias or ARN of the KMS key with which the service encrypts new backups.
                                maxLength: 2048
                                type: string
                                x-kubernetes-validations:
                                - message: must be a key's ID, alias or ARN, without spaces
                                  rule: self.matches('^[!-~]+$')
                              pathStyle:
                                description: |-
                                  Puts the bucket in the URL's path instead of its host name. Defaults to `true` with an
                                  `endpoint` or with a dot in the bucket's name, and otherwise `false`.
                                type: boolean
                              prefix:
                                description: Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
                                maxLength: 512
                                type: string
                              proxy:
                                description: The HTTP proxy through which the bucket is reached.
                                properties:
                                  credentialsSecretRef:
                                    description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                    properties:
                                      name:
                                        description: Name of the Secret.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                    required:
                                    - name
                                    type: object
                                  noProxy:
                                    description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                    maxLength: 4096
                                    type: string
                                  url:
                                    description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                      rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                                required:
                                - url
                                type: object
                              region:
                                description: Region of the bucket. Defaults to that of the pod's identity, or else us-east-1.
                                maxLength: 64
                                type: string
                                x-kubernetes-validations:
                                - message: must be a region's code, such as eu-west-1
                                  rule: self.matches('^[A-Za-z0-9._-]+$')
                              serverSideEncryption:
                                description: |-
                                  Sends `x-amz-server-side-encryption` with uploads: `AES256`, `aws:kms` or `aws:kms:dsse`.
                                  Defaults to `aws:kms` with a `kmsKeyID`, and otherwise the bucket's default encryption.
                                maxLength: 16
                                type: string
                                x-kubernetes-validations:
                                - message: must be AES256, aws:kms or aws:kms:dsse
                                  rule: self in ['AES256', 'aws:kms', 'aws:kms:dsse']
                              serviceAccountName:
                                description: |-
                                  ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
                                  authenticate with the identity that the platform gives them. Defaults to the namespace's
                                  `default`.
                                maxLength: 253
                                minLength: 1
                                type: string
                              stsEndpoint:
                                description: |-
                                  URL of the service at which a web identity is exchanged for credentials. Defaults to
                                  `https://sts.<region>.amazonaws.com`.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an https:// URL, without credentials or a query
                                  rule: self.matches('^https://[^/@?#[:space:]][^@?#[:space:]]*$')
                            required:
                            - bucket
                            type: object
                            x-kubernetes-validations:
                            - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                              rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                        type: object
                        x-kubernetes-validations:
                        - message: must set exactly one of s3, gcs and azure
                          rule: '(has(self.s3) ? 1 : 0) + (has(self.gcs) ? 1 : 0) + (has(self.azure) ? 1 : 0) == 1'
                    type: object
                  compression:
                    description: |-
                      Compression of new StoreBackups. The archive is always compressed. Defaults to `Zstd` with
                      `encryption`, and otherwise `None`.
                    enum:
                    - None
                    - Zstd
                    - null
                    type: string
                  deadlineSeconds:
                    default: 3600
                    description: Seconds that a backup may wait to start, and then to finish, before it fails.
                    format: int32
                    maximum: 86400
                    minimum: 10
                    type: integer
                  encryption:
                    description: Encrypts new StoreBackups and the archive with age. Defaults to no encryption.
                    properties:
                      identitySecretRef:
                        description: |-
                          A Secret whose `identity` is a file from `age-keygen`. Its first key encrypts, and all its
                          keys decrypt. Keep a copy outside the cluster.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                      recipients:
                        description: Public keys (`age1...`) that can decrypt too, such as that of an offline escrow key.
                        items:
                          maxLength: 256
                          minLength: 1
                          type: string
                        maxItems: 16
                        type: array
                        x-kubernetes-validations:
                        - message: must be public keys, which begin with age1
                          rule: self.all(key, key.startsWith('age1'))
                    required:
                    - identitySecretRef
                    type: object
                  resources:
                    description: |-
                      CPU and memory of the pods that write, test and remove backups. Defaults to the store's
                      limits, and its requests capped at 100m and 128Mi.
                    properties:
                      limits:
                        additionalProperties:
                          pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                          x-kubernetes-int-or-string: true
                        description: Resources that the container may not exceed.
                        maxProperties: 8
                        type: object
                      requests:
                        additionalProperties:
                          pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                          x-kubernetes-int-or-string: true
                        description: Resources that the scheduler reserves.
                        maxProperties: 8
                        type: object
                    type: object
                  retention:
                    default:
                      count: 7
                    description: Retention of scheduled backups.
                    properties:
                      count:
                        default: 7
                        description: |-
                          Number of successful scheduled backups to keep. Failed backups are not counted, and the
                          newest successful one is always kept.
                        format: int32
                        maximum: 1000
                        minimum: 1
                        type: integer
                      minAgeSeconds:
                        description: |-
                          Successful backups younger than this are kept beyond `count`, so that backups of an emptied
                          store do not replace the good ones at once. Defaults to `86400` for a bucket, and `0` for a
                          PVC, whose size is fixed.
                        format: int32
                        maximum: 315360000
                        minimum: 0
                        type: integer
                    type: object
                  schedule:
                    description: |-
                      Backup schedule: five cron fields, a macro such as `@hourly`, or `@every 30m`. If omitted,
                      backups are taken only on demand, by creating a StoreBackup.
                    maxLength: 128
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: must have five cron fields or begin with @; a time zone belongs in timeZone
                      rule: self.matches('^[[:space:]]*(@|([^[:space:]]+[[:space:]]+){4}[^[:space:]]+[[:space:]]*$)')
                  spreadSeconds:
                    description: |-
                      Delays `schedule` and `verify.schedule` by up to this many seconds. The delay is fixed for
                      each store, so stores with the same schedule start at different times. Defaults to 0.
                    format: int32
                    maximum: 86400
                    minimum: 0
                    type: integer
                  storage:
                    description: 'Destination of backups: exactly one of `pvc`, `s3`, `gcs` and `azure`.'
                    properties:
                      azure:
                        description: A container of Azure Blob Storage.
                        properties:
                          account:
                            description: Name of the storage account.
                            maxLength: 64
                            minLength: 1
                            type: string
                            x-kubernetes-validations:
                            - message: must be a storage account's name in lower case, without a domain
                              rule: self.matches('^[a-z0-9]+$')
                          caSecretRef:
                            description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          container:
                            description: Name of an existing container.
                            maxLength: 63
                            minLength: 1
                            type: string
                            x-kubernetes-validations:
                            - message: must be a container's name in lower case, without az:// or a path
                              rule: self.matches('^[a-z0-9][a-z0-9-]*$')
                          credentialsSecretRef:
                            description: |-
                              A Secret with AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN. Required without
                              `serviceAccountName`.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          endpoint:
                            description: |-
                              URL of the account, without the container. Defaults to
                              `https://<account>.blob.core.windows.net`.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: must be an http:// or https:// URL, without credentials or a query
                              rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                          prefix:
                            description: |-
                              Folder in the container for new backups. Stores may share one. Defaults to the container's
                              root.
                            maxLength: 512
                            type: string
                          proxy:
                            description: The HTTP proxy through which the container is reached.
                            properties:
                              credentialsSecretRef:
                                description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              noProxy:
                                description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                maxLength: 4096
                                type: string
                              url:
                                description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                  rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                            required:
                            - url
                            type: object
                          serviceAccountName:
                            description: |-
                              ServiceAccount of the pods that use the container. Without `credentialsSecretRef` they
                              authenticate with its workload identity. Defaults to the namespace's `default`.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - account
                        - container
                        type: object
                        x-kubernetes-validations:
                        - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                          rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                      gcs:
                        description: A bucket of Google Cloud Storage.
                        properties:
                          bucket:
                            description: Name of an existing bucket.
                            maxLength: 222
                            minLength: 1
                            type: string
                            x-kubernetes-validations:
                            - message: must be a bucket's name in lower case, without gs:// or a path
                              rule: self.matches('^[a-z0-9][a-z0-9._-]*$')
                          caSecretRef:
                            description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          credentialsSecretRef:
                            description: |-
                              A Secret whose GOOGLE_SERVICE_ACCOUNT_KEY is the JSON key of a service account. Required
                              without `serviceAccountName`.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          endpoint:
                            description: URL of the service, without the bucket. Defaults to `https://storage.googleapis.com`.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: must be an http:// or https:// URL, without credentials or a query
                              rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                          prefix:
                            description: Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
                            maxLength: 512
                            type: string
                          proxy:
                            description: The HTTP proxy through which the bucket is reached.
                            properties:
                              credentialsSecretRef:
                                description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              noProxy:
                                description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                maxLength: 4096
                                type: string
                              url:
                                description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                  rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                            required:
                            - url
                            type: object
                          serviceAccountName:
                            description: |-
                              ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
                              authenticate with its workload identity. Defaults to the namespace's `default`.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - bucket
                        type: object
                        x-kubernetes-validations:
                        - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                          rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                      pvc:
                        description: A PersistentVolumeClaim.
                        properties:
                          claimName:
                            description: Name of an existing PVC in the same namespace. Set either this or `size`.
                            maxLength: 253
                            minLength: 1
                            type: string
                          size:
                            description: |-
                              Size of the PVC that the operator creates. The PVC can grow, never shrinks, and outlives the
                              StoreCluster.
                            maxLength: 32
                            x-kubernetes-int-or-string: true
                            x-kubernetes-validations:
                            - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                              rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) > 0
                          storageClassName:
                            description: StorageClass of the PVC that the operator creates. Defaults to the cluster's default class.
                            maxLength: 253
                            minLength: 1
                            type: string
                        type: object
                        x-kubernetes-validations:
                        - message: must set exactly one of claimName (an existing claim) and size (a new claim)
                          rule: has(self.claimName) != has(self.size)
                        - message: storageClassName must come with size
                          rule: '!has(self.storageClassName) || has(self.size)'
                      s3:
                        description: A bucket of Amazon S3 or of a compatible service.
                        properties:
                          bucket:
                            description: Name of an existing bucket.
                            maxLength: 255
                            minLength: 1
                            type: string
                            x-kubernetes-validations:
                            - message: must be a bucket's name, without s3:// or a path
                              rule: self.matches('^[A-Za-z0-9][A-Za-z0-9._-]*$')
                          caSecretRef:
                            description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          checksums:
                            description: |-
                              Sends `x-amz-checksum-sha256` with uploads. Object Lock requires it, and some compatible
                              services refuse it. Defaults to `false`.
                            type: boolean
                          credentialsSecretRef:
                            description: |-
                              A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally AWS_SESSION_TOKEN.
                              Required without `serviceAccountName`.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          endpoint:
                            description: URL of the service, without the bucket. Defaults to Amazon S3.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: must be an http:// or https:// URL, without credentials or a query
                              rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                          kmsKeyID:
                            description: ID, alias or ARN of the KMS key with which the service encrypts new backups.
                            maxLength: 2048
                            type: string
                            x-kubernetes-validations:
                            - message: must be a key's ID, alias or ARN, without spaces
                              rule: self.matches('^[!-~]+$')
                          pathStyle:
                            description: |-
                              Puts the bucket in the URL's path instead of its host name. Defaults to `true` with an
                              `endpoint` or with a dot in the bucket's name, and otherwise `false`.
                            type: boolean
                          prefix:
                            description: Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
                            maxLength: 512
                            type: string
                          proxy:
                            description: The HTTP proxy through which the bucket is reached.
                            properties:
                              credentialsSecretRef:
                                description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              noProxy:
                                description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                maxLength: 4096
                                type: string
                              url:
                                description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                  rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                            required:
                            - url
                            type: object
                          region:
                            description: Region of the bucket. Defaults to that of the pod's identity, or else us-east-1.
                            maxLength: 64
                            type: string
                            x-kubernetes-validations:
                            - message: must be a region's code, such as eu-west-1
                              rule: self.matches('^[A-Za-z0-9._-]+$')
                          serverSideEncryption:
                            description: |-
                              Sends `x-amz-server-side-encryption` with uploads: `AES256`, `aws:kms` or `aws:kms:dsse`.
                              Defaults to `aws:kms` with a `kmsKeyID`, and otherwise the bucket's default encryption.
                            maxLength: 16
                            type: string
                            x-kubernetes-validations:
                            - message: must be AES256, aws:kms or aws:kms:dsse
                              rule: self in ['AES256', 'aws:kms', 'aws:kms:dsse']
                          serviceAccountName:
                            description: |-
                              ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
                              authenticate with the identity that the platform gives them. Defaults to the namespace's
                              `default`.
                            maxLength: 253
                            minLength: 1
                            type: string
                          stsEndpoint:
                            description: |-
                              URL of the service at which a web identity is exchanged for credentials. Defaults to
                              `https://sts.<region>.amazonaws.com`.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: must be an https:// URL, without credentials or a query
                              rule: self.matches('^https://[^/@?#[:space:]][^@?#[:space:]]*$')
                        required:
                        - bucket
                        type: object
                        x-kubernetes-validations:
                        - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                          rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                    type: object
                    x-kubernetes-validations:
                    - message: must set exactly one of pvc, s3, gcs and azure
                      rule: '(has(self.pvc) ? 1 : 0) + (has(self.s3) ? 1 : 0) + (has(self.gcs) ? 1 : 0) + (has(self.azure) ? 1 : 0) == 1'
                  suspend:
                    default: false
                    description: While true, no scheduled backup starts.
                    type: boolean
                  timeZone:
                    description: IANA name of the schedules' time zone. Defaults to UTC.
                    maxLength: 64
                    minLength: 1
                    type: string
                  verify:
                    description: Schedules restore tests of the newest StoreBackup. The archiver runs its own tests.
                    properties:
                      schedule:
                        description: |-
                          When the newest backup is tested, in the syntax of `backup.schedule`. The first backup is
                          tested at once. Defaults to `@daily`.
                        maxLength: 128
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: must have five cron fields or begin with @; a time zone belongs in timeZone
                          rule: self.matches('^[[:space:]]*(@|([^[:space:]]+[[:space:]]+){4}[^[:space:]]+[[:space:]]*$)')
                      scratchSize:
                        description: Ephemeral storage request and limit of a restore test. Defaults to no request and no limit.
                        maxLength: 32
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                          rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) > 0
                    type: object
                required:
                - storage
                type: object
                x-kubernetes-validations:
                - message: archive.storage must name a bucket when storage is a claim
                  rule: '!has(self.archive) || has(self.archive.storage) || !has(self.storage.pvc)'
                - message: compression must not be None with encryption
                  rule: '!has(self.encryption) || !has(self.compression) || self.compression != ''None'''
              bootstrap:
                description: |-
                  Initial data of the store. Only `mirror` can change after creation. This field may be
                  removed once the store has started. Defaults to an empty store.
                properties:
                  mirror:
                    description: Copies a running etcd or Ballast. The store starts only after `spec.cutover`.
                    properties:
                      checkIntervalSeconds:
                        description: |-
                          Seconds between comparisons. Each makes one member of the source read its whole database.
                          Defaults to `300`.
                        format: int32
                        maximum: 86400
                        minimum: 1
                        type: integer
                      endpoints:
                        description: |-
                          The client URL of every member, such as `https://etcd-0.etcd:2379`. Each must also resolve
                          while its member is not ready.
                        items:
                          maxLength: 512
                          pattern: ^https?://[^ ,$/]+:[0-9]+/?$
                          type: string
                        maxItems: 16
                        minItems: 1
                        type: array
                      secretRef:
                        description: |-
                          A Secret with `ca.crt`, `tls.crt` and `tls.key`, with `user` and `password`, or with both.
                          With authentication enabled, the user needs the root role.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                    required:
                    - endpoints
                    type: object
                  restore:
                    description: Restores the store from a backup or from an archive.
                    properties:
                      archive:
                        description: A point of an archive.
                        properties:
                          folder:
                            description: |-
                              The archive's whole folder in the bucket, or its URI. Set it if several archives have the
                              same name, or if no operator wrote the archive. The bucket's `prefix` is not added to it.
                            maxLength: 1024
                            minLength: 1
                            type: string
                          ifExists:
                            description: |-
                              Starts an empty store if there is no archive, so that one manifest both creates the store
                              and recovers it. A reused name gets the former store's data. Defaults to `false`.
                            type: boolean
                          revision:
                            description: |-
                              Restores the store as it was at this revision. Defaults to that of `time`, or else the
                              newest.
                            format: int64
                            minimum: 1
                            type: integer
                          storage:
                            description: The archive's bucket. Defaults to `backup.archive.storage`, or else `backup.storage`.
                            properties:
                              azure:
                                description: A container of Azure Blob Storage.
                                properties:
                                  account:
                                    description: Name of the storage account.
                                    maxLength: 64
                                    minLength: 1
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be a storage account's name in lower case, without a domain
                                      rule: self.matches('^[a-z0-9]+$')
                                  caSecretRef:
                                    description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                                    properties:
                                      name:
                                        description: Name of the Secret.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                    required:
                                    - name
                                    type: object
                                  container:
                                    description: Name of an existing container.
                                    maxLength: 63
                                    minLength: 1
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be a container's name in lower case, without az:// or a path
                                      rule: self.matches('^[a-z0-9][a-z0-9-]*$')
                                  credentialsSecretRef:
                                    description: |-
                                      A Secret with AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN. Required without
                                      `serviceAccountName`.
                                    properties:
                                      name:
                                        description: Name of the Secret.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                    required:
                                    - name
                                    type: object
                                  endpoint:
                                    description: |-
                                      URL of the account, without the container. Defaults to
                                      `https://<account>.blob.core.windows.net`.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be an http:// or https:// URL, without credentials or a query
                                      rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                                  prefix:
                                    description: |-
                                      Folder in the container for new backups. Stores may share one. Defaults to the container's
                                      root.
                                    maxLength: 512
                                    type: string
                                  proxy:
                                    description: The HTTP proxy through which the container is reached.
                                    properties:
                                      credentialsSecretRef:
                                        description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                        properties:
                                          name:
                                            description: Name of the Secret.
                                            maxLength: 253
                                            minLength: 1
                                            type: string
                                        required:
                                        - name
                                        type: object
                                      noProxy:
                                        description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                        maxLength: 4096
                                        type: string
                                      url:
                                        description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                        maxLength: 512
                                        type: string
                                        x-kubernetes-validations:
                                        - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                          rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                                    required:
                                    - url
                                    type: object
                                  serviceAccountName:
                                    description: |-
                                      ServiceAccount of the pods that use the container. Without `credentialsSecretRef` they
                                      authenticate with its workload identity. Defaults to the namespace's `default`.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - account
                                - container
                                type: object
                                x-kubernetes-validations:
                                - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                                  rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                              gcs:
                                description: A bucket of Google Cloud Storage.
                                properties:
                                  bucket:
                                    description: Name of an existing bucket.
                                    maxLength: 222
                                    minLength: 1
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be a bucket's name in lower case, without gs:// or a path
                                      rule: self.matches('^[a-z0-9][a-z0-9._-]*$')
                                  caSecretRef:
                                    description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                                    properties:
                                      name:
                                        description: Name of the Secret.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                    required:
                                    - name
                                    type: object
                                  credentialsSecretRef:
                                    description: |-
                                      A Secret whose GOOGLE_SERVICE_ACCOUNT_KEY is the JSON key of a service account. Required
                                      without `serviceAccountName`.
                                    properties:
                                      name:
                                        description: Name of the Secret.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                    required:
                                    - name
                                    type: object
                                  endpoint:
                                    description: URL of the service, without the bucket. Defaults to `https://storage.googleapis.com`.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be an http:// or https:// URL, without credentials or a query
                                      rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                                  prefix:
                                    description: Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
                                    maxLength: 512
                                    type: string
                                  proxy:
                                    description: The HTTP proxy through which the bucket is reached.
                                    properties:
                                      credentialsSecretRef:
                                        description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                        properties:
                                          name:
                                            description: Name of the Secret.
                                            maxLength: 253
                                            minLength: 1
                                            type: string
                                        required:
                                        - name
                                        type: object
                                      noProxy:
                                        description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                        maxLength: 4096
                                        type: string
                                      url:
                                        description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                        maxLength: 512
                                        type: string
                                        x-kubernetes-validations:
                                        - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                          rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                                    required:
                                    - url
                                    type: object
                                  serviceAccountName:
                                    description: |-
                                      ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
                                      authenticate with its workload identity. Defaults to the namespace's `default`.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - bucket
                                type: object
                                x-kubernetes-validations:
                                - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                                  rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                              s3:
                                description: A bucket of Amazon S3 or of a compatible service.
                                properties:
                                  bucket:
                                    description: Name of an existing bucket.
                                    maxLength: 255
                                    minLength: 1
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be a bucket's name, without s3:// or a path
                                      rule: self.matches('^[A-Za-z0-9][A-Za-z0-9._-]*$')
                                  caSecretRef:
                                    description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                                    properties:
                                      name:
                                        description: Name of the Secret.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                    required:
                                    - name
                                    type: object
                                  checksums:
                                    description: |-
                                      Sends `x-amz-checksum-sha256` with uploads. Object Lock requires it, and some compatible
                                      services refuse it. Defaults to `false`.
                                    type: boolean
                                  credentialsSecretRef:
                                    description: |-
                                      A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally AWS_SESSION_TOKEN.
                                      Required without `serviceAccountName`.
                                    properties:
                                      name:
                                        description: Name of the Secret.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                    required:
                                    - name
                                    type: object
                                  endpoint:
                                    description: URL of the service, without the bucket. Defaults to Amazon S3.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be an http:// or https:// URL, without credentials or a query
                                      rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                                  kmsKeyID:
                                    description: ID, alias or ARN of the KMS key with which the service encrypts new backups.
                                    maxLength: 2048
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be a key's ID, alias or ARN, without spaces
                                      rule: self.matches('^[!-~]+$')
                                  pathStyle:
                                    description: |-
                                      Puts the bucket in the URL's path instead of its host name. Defaults to `true` with an
                                      `endpoint` or with a dot in the bucket's name, and otherwise `false`.
                                    type: boolean
                                  prefix:
                                    description: Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
                                    maxLength: 512
                                    type: string
                                  proxy:
                                    description: The HTTP proxy through which the bucket is reached.
                                    properties:
                                      credentialsSecretRef:
                                        description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                        properties:
                                          name:
                                            description: Name of the Secret.
                                            maxLength: 253
                                            minLength: 1
                                            type: string
                                        required:
                                        - name
                                        type: object
                                      noProxy:
                                        description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                        maxLength: 4096
                                        type: string
                                      url:
                                        description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                        maxLength: 512
                                        type: string
                                        x-kubernetes-validations:
                                        - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                          rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                                    required:
                                    - url
                                    type: object
                                  region:
                                    description: Region of the bucket. Defaults to that of the pod's identity, or else us-east-1.
                                    maxLength: 64
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be a region's code, such as eu-west-1
                                      rule: self.matches('^[A-Za-z0-9._-]+$')
                                  serverSideEncryption:
                                    description: |-
                                      Sends `x-amz-server-side-encryption` with uploads: `AES256`, `aws:kms` or `aws:kms:dsse`.
                                      Defaults to `aws:kms` with a `kmsKeyID`, and otherwise the bucket's default encryption.
                                    maxLength: 16
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be AES256, aws:kms or aws:kms:dsse
                                      rule: self in ['AES256', 'aws:kms', 'aws:kms:dsse']
                                  serviceAccountName:
                                    description: |-
                                      ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
                                      authenticate with the identity that the platform gives them. Defaults to the namespace's
                                      `default`.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                  stsEndpoint:
                                    description: |-
                                      URL of the service at which a web identity is exchanged for credentials. Defaults to
                                      `https://sts.<region>.amazonaws.com`.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: must be an https:// URL, without credentials or a query
                                      rule: self.matches('^https://[^/@?#[:space:]][^@?#[:space:]]*$')
                                required:
                                - bucket
                                type: object
                                x-kubernetes-validations:
                                - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                                  rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                            type: object
                            x-kubernetes-validations:
                            - message: must set exactly one of s3, gcs and azure
                              rule: '(has(self.s3) ? 1 : 0) + (has(self.gcs) ? 1 : 0) + (has(self.azure) ? 1 : 0) == 1'
                          storeName:
                            description: Name of the store that wrote the archive. Defaults to this store's.
                            maxLength: 63
                            minLength: 1
                            type: string
                          storeNamespace:
                            description: Namespace of the store that wrote the archive. Defaults to this store's.
                            maxLength: 63
                            minLength: 1
                            type: string
                          time:
                            description: Restores the store as it was at this time. No later write is included.
                            maxLength: 40
                            type: string
                            x-kubernetes-validations:
                            - message: must be a time with its zone, such as 2027-01-05T14:02:00Z
                              rule: self.matches('^[0-9]{4}-[0-9]{2}-[0-9]{2}[Tt ][0-9]{2}:[0-9]{2}(:[0-9]{2}([.][0-9]+)?)?([Zz]|[-+][0-9]{2}:?[0-9]{2})$')
                          timeline:
                            description: |-
                              The timeline, as `kubectl ballast backups` lists it. Needed only if several timelines
                              contain the point.
                            maxLength: 128
                            minLength: 1
                            type: string
                        type: object
                        x-kubernetes-validations:
                        - message: must not set both time and revision
                          rule: '!has(self.time) || !has(self.revision)'
                        - message: ifExists takes the newest point, and must not come with time, revision or timeline
                          rule: '!has(self.ifExists) || !self.ifExists || !(has(self.time) || has(self.revision) || has(self.timeline))'
                        - message: folder must not come with storeName or storeNamespace
                          rule: '!has(self.folder) || !(has(self.storeName) || has(self.storeNamespace))'
                      azure:
                        description: The Azure container of a backup that has no StoreBackup.
                        properties:
                          account:
                            description: Name of the storage account.
                            maxLength: 64
                            minLength: 1
                            type: string
                            x-kubernetes-validations:
                            - message: must be a storage account's name in lower case, without a domain
                              rule: self.matches('^[a-z0-9]+$')
                          caSecretRef:
                            description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          container:
                            description: Name of an existing container.
                            maxLength: 63
                            minLength: 1
                            type: string
                            x-kubernetes-validations:
                            - message: must be a container's name in lower case, without az:// or a path
                              rule: self.matches('^[a-z0-9][a-z0-9-]*$')
                          credentialsSecretRef:
                            description: |-
                              A Secret with AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN. Required without
                              `serviceAccountName`.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          endpoint:
                            description: |-
                              URL of the account, without the container. Defaults to
                              `https://<account>.blob.core.windows.net`.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: must be an http:// or https:// URL, without credentials or a query
                              rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                          prefix:
                            description: |-
                              Folder in the container for new backups. Stores may share one. Defaults to the container's
                              root.
                            maxLength: 512
                            type: string
                          proxy:
                            description: The HTTP proxy through which the container is reached.
                            properties:
                              credentialsSecretRef:
                                description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              noProxy:
                                description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                maxLength: 4096
                                type: string
                              url:
                                description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                  rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                            required:
                            - url
                            type: object
                          serviceAccountName:
                            description: |-
                              ServiceAccount of the pods that use the container. Without `credentialsSecretRef` they
                              authenticate with its workload identity. Defaults to the namespace's `default`.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - account
                        - container
                        type: object
                        x-kubernetes-validations:
                        - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                          rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                      backupRef:
                        description: The backup, in the same namespace. Set this, or a bucket and `key`, or `archive`.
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
                          A restored store starts at a revision that follows the clock, so that no revision is served
                          twice. If the backup's revision is ahead of the clock, the restore adds this amount to it
                          instead, but never less than 1000000000.
                        format: int64
                        maximum: 1000000000000
                        minimum: 1
                        type: integer
                      gcs:
                        description: The Google Cloud Storage bucket of a backup that has no StoreBackup.
                        properties:
                          bucket:
                            description: Name of an existing bucket.
                            maxLength: 222
                            minLength: 1
                            type: string
                            x-kubernetes-validations:
                            - message: must be a bucket's name in lower case, without gs:// or a path
                              rule: self.matches('^[a-z0-9][a-z0-9._-]*$')
                          caSecretRef:
                            description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          credentialsSecretRef:
                            description: |-
                              A Secret whose GOOGLE_SERVICE_ACCOUNT_KEY is the JSON key of a service account. Required
                              without `serviceAccountName`.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          endpoint:
                            description: URL of the service, without the bucket. Defaults to `https://storage.googleapis.com`.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: must be an http:// or https:// URL, without credentials or a query
                              rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                          prefix:
                            description: Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
                            maxLength: 512
                            type: string
                          proxy:
                            description: The HTTP proxy through which the bucket is reached.
                            properties:
                              credentialsSecretRef:
                                description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              noProxy:
                                description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                maxLength: 4096
                                type: string
                              url:
                                description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                  rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                            required:
                            - url
                            type: object
                          serviceAccountName:
                            description: |-
                              ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
                              authenticate with its workload identity. Defaults to the namespace's `default`.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - bucket
                        type: object
                        x-kubernetes-validations:
                        - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                          rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                      identitySecretRef:
                        description: |-
                          A Secret whose `identity` decrypts the backup or the archive. Defaults to the Secret that
                          the StoreBackup was encrypted with, or else `backup.encryption.identitySecretRef`.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                      key:
                        description: The whole key of the backup in that bucket. The bucket's `prefix` is not added to it.
                        maxLength: 1024
                        minLength: 1
                        type: string
                      s3:
                        description: The S3 bucket of a backup that has no StoreBackup.
                        properties:
                          bucket:
                            description: Name of an existing bucket.
                            maxLength: 255
                            minLength: 1
                            type: string
                            x-kubernetes-validations:
                            - message: must be a bucket's name, without s3:// or a path
                              rule: self.matches('^[A-Za-z0-9][A-Za-z0-9._-]*$')
                          caSecretRef:
                            description: A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          checksums:
                            description: |-
                              Sends `x-amz-checksum-sha256` with uploads. Object Lock requires it, and some compatible
                              services refuse it. Defaults to `false`.
                            type: boolean
                          credentialsSecretRef:
                            description: |-
                              A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally AWS_SESSION_TOKEN.
                              Required without `serviceAccountName`.
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                          endpoint:
                            description: URL of the service, without the bucket. Defaults to Amazon S3.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: must be an http:// or https:// URL, without credentials or a query
                              rule: self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')
                          kmsKeyID:
                            description: ID, alias or ARN of the KMS key with which the service encrypts new backups.
                            maxLength: 2048
                            type: string
                            x-kubernetes-validations:
                            - message: must be a key's ID, alias or ARN, without spaces
                              rule: self.matches('^[!-~]+$')
                          pathStyle:
                            description: |-
                              Puts the bucket in the URL's path instead of its host name. Defaults to `true` with an
                              `endpoint` or with a dot in the bucket's name, and otherwise `false`.
                            type: boolean
                          prefix:
                            description: Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
                            maxLength: 512
                            type: string
                          proxy:
                            description: The HTTP proxy through which the bucket is reached.
                            properties:
                              credentialsSecretRef:
                                description: A Secret with PROXY_USERNAME and PROXY_PASSWORD.
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    minLength: 1
                                    type: string
                                required:
                                - name
                                type: object
                              noProxy:
                                description: Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
                                maxLength: 4096
                                type: string
                              url:
                                description: URL of the proxy, such as `http://proxy.example.com:3128`.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef
                                  rule: self.matches('^https?://[^/@?#[:space:]]+/?$')
                            required:
                            - url
                            type: object
                          region:
                            description: Region of the bucket. Defaults to that of the pod's identity, or else us-east-1.
                            maxLength: 64
                            type: string
                            x-kubernetes-validations:
                            - message: must be a region's code, such as eu-west-1
                              rule: self.matches('^[A-Za-z0-9._-]+$')
                          serverSideEncryption:
                            description: |-
                              Sends `x-amz-server-side-encryption` with uploads: `AES256`, `aws:kms` or `aws:kms:dsse`.
                              Defaults to `aws:kms` with a `kmsKeyID`, and otherwise the bucket's default encryption.
                            maxLength: 16
                            type: string
                            x-kubernetes-validations:
                            - message: must be AES256, aws:kms or aws:kms:dsse
                              rule: self in ['AES256', 'aws:kms', 'aws:kms:dsse']
                          serviceAccountName:
                            description: |-
                              ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
                              authenticate with the identity that the platform gives them. Defaults to the namespace's
                              `default`.
                            maxLength: 253
                            minLength: 1
                            type: string
                          stsEndpoint:
                            description: |-
                              URL of the service at which a web identity is exchanged for credentials. Defaults to
                              `https://sts.<region>.amazonaws.com`.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: must be an https:// URL, without credentials or a query
                              rule: self.matches('^https://[^/@?#[:space:]][^@?#[:space:]]*$')
                        required:
                        - bucket
                        type: object
                        x-kubernetes-validations:
                        - message: must set credentialsSecretRef, or serviceAccountName to use the pod's identity
                          rule: has(self.credentialsSecretRef) || has(self.serviceAccountName)
                    type: object
                    x-kubernetes-validations:
                    - message: must set exactly one of backupRef, s3, gcs, azure and archive
                      rule: '(has(self.backupRef) ? 1 : 0) + (has(self.s3) ? 1 : 0) + (has(self.gcs) ? 1 : 0) + (has(self.azure) ? 1 : 0) + (has(self.archive) ? 1 : 0) == 1'
                    - message: a bucket (s3, gcs or azure) and key must be set together
                      rule: has(self.key) == (has(self.s3) || has(self.gcs) || has(self.azure))
                type: object
                x-kubernetes-validations:
                - message: must set exactly one of restore and mirror
                  rule: '(has(self.restore) ? 1 : 0) + (has(self.mirror) ? 1 : 0) == 1'
                - message: must not change after creation
                  rule: self == oldSelf || (has(self.mirror) && has(oldSelf.mirror))
              clients:
                description: Further clients, each with its own certificate in the Secret `<store>-client-<name>`.
                items:
                  description: A client with its own certificate.
                  properties:
                    annotations:
                      additionalProperties:
                        type: string
                      description: Annotations of this client's Secret alone, such as those that let a tool copy it.
                      maxProperties: 64
                      type: object
                    commonName:
                      description: Common name of the certificate, which is the user once auth is enabled. Defaults to `name`.
                      maxLength: 64
                      minLength: 1
                      type: string
                    name:
                      description: Suffix of the client's Secret.
                      maxLength: 63
                      pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                      type: string
                    permissions:
                      description: |-
                        The keys that the client may use. A new store enforces them, and any other once `auth.mode`
                        is Enabled. If omitted, the client needs a user that somebody else has made.
                      items:
                        description: What a client may do with the keys under a prefix.
                        properties:
                          access:
                            description: What the client may do with those keys. A kube-apiserver needs ReadWrite.
                            enum:
                            - ReadWrite
                            - Read
                            - Write
                            type: string
                          prefix:
                            description: The text with which the keys begin, such as `/team-a/`. It has no wildcards.
                            maxLength: 512
                            minLength: 1
                            type: string
                        required:
                        - access
                        - prefix
                        type: object
                      maxItems: 16
                      minItems: 1
                      type: array
                      x-kubernetes-list-map-keys:
                      - prefix
                      x-kubernetes-list-type: map
                  required:
                  - name
                  type: object
                maxItems: 128
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
                x-kubernetes-validations:
                - message: a client with permissions must not have the common name root, which may do everything, nor ballast-member, ballast-operator or ballast-backup
                  rule: 'self.all(a, !has(a.permissions) || !((has(a.commonName) ? a.commonName : a.name) in [''root'', ''ballast-member'', ''ballast-operator'', ''ballast-backup'']))'
                - message: a client with permissions must not share its common name with another client, since both would be one user
                  rule: 'self.all(a, !has(a.permissions) || self.exists_one(b, (has(a.commonName) ? a.commonName : a.name) == (has(b.commonName) ? b.commonName : b.name)))'
              compaction:
                description: |-
                  Automatic compaction. Omit it under a kube-apiserver, which compacts the store itself,
                  unless `auth` limits that client to a prefix. Defaults to no automatic compaction.
                properties:
                  mode:
                    description: Whether history is retained by age (Periodic) or by number of revisions (Revision).
                    enum:
                    - Periodic
                    - Revision
                    type: string
                  retention:
                    description: |-
                      History to retain. In mode Revision, a number of revisions. In mode Periodic, a duration
                      such as `1h30m`, or a number of hours below 1000.
                    maxLength: 16
                    minLength: 1
                    type: string
                required:
                - mode
                - retention
                type: object
              cutover:
                description: |-
                  Makes the source of `bootstrap.mirror` refuse writes, and starts this store once the source
                  has stopped. The cut-over is tried once. To abort it, remove this field before the switch.
                properties:
                  attempt:
                    description: |-
                      Must equal `status.mirror.attempts`, so that reapplying a manifest after an abort does not
                      start a second cut-over. Defaults to `0`.
                    format: int32
                    minimum: 0
                    type: integer
                  clientEndpoints:
                    description: |-
                      The URLs by which the source's clients will reach this store. The rehearsal reads with each
                      scheme and name, and with the source's Secret. Defaults to reading from `status.endpoint`
                      with this store's own client Secret.
                    items:
                      maxLength: 512
                      pattern: ^https?://[^ ,$/]+:[0-9]+/?$
                      type: string
                    maxItems: 32
                    minItems: 1
                    type: array
                  skipRehearsal:
                    description: |-
                      For emergencies: blocks the source's writes without first testing the new member and a
                      client. Defaults to `false`.
                    type: boolean
                  sourceClusterID:
                    description: Must equal `status.mirror.sourceClusterID`.
                    maxLength: 16
                    minLength: 1
                    type: string
                  stoppedMembers:
                    description: Names of members of the source that do not answer, and have stopped for good.
                    items:
                      maxLength: 253
                      pattern: ^[^,$]+$
                      type: string
                    maxItems: 16
                    type: array
                  timeoutSeconds:
                    description: |-
                      If the source has not stopped after refusing writes for this long, the cut-over fails and
                      the source accepts writes again. Defaults to `120`.
                    format: int32
                    maximum: 86400
                    minimum: 1
                    type: integer
                required:
                - sourceClusterID
                type: object
              defragmentation:
                default:
                  minFreeRatioPercent: 45
                  minIntervalSeconds: 600
                  minSize: 100Mi
                  mode: Automatic
                description: Thresholds for automatic defragmentation.
                properties:
                  compactOnNoSpace:
                    description: |-
                      Whether the operator compacts all history if nothing else can end NOSPACE. Defaults to
                      `true` in mode Automatic, and otherwise `false`.
                    type: boolean
                  minFreeRatioPercent:
                    default: 45
                    description: Minimum reclaimable share of the database for a defragmentation, in percent.
                    format: int32
                    maximum: 99
                    minimum: 1
                    type: integer
                  minIntervalSeconds:
                    default: 600
                    description: Minimum seconds between the end of a member's defragmentation and the start of its next.
                    format: int32
                    maximum: 604800
                    minimum: 10
                    type: integer
                  minSize:
                    default: 100Mi
                    description: Minimum database size for a defragmentation.
                    maxLength: 32
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                      rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) >= 0
                  mode:
                    default: Automatic
                    description: Whether the operator defragments the store (Automatic) or not (Disabled).
                    enum:
                    - Automatic
                    - Disabled
                    type: string
                  window:
                    description: |-
                      Times at which a defragmentation may start. A store in NOSPACE does not wait for them.
                      Defaults to any time.
                    properties:
                      durationSeconds:
                        description: How long the window stays open.
                        format: int32
                        maximum: 604800
                        minimum: 60
                        type: integer
                      schedule:
                        description: When the window opens, in the syntax of `backup.schedule`.
                        maxLength: 128
                        minLength: 1
                        type: string
                      timeZone:
                        description: IANA name of the schedule's time zone. Defaults to UTC.
                        maxLength: 64
                        minLength: 1
                        type: string
                    required:
                    - durationSeconds
                    - schedule
                    type: object
                type: object
              fenced:
                description: Members, such as `sample-1`, that are kept stopped with their data.
                items:
                  type: string
                maxItems: 9
                type: array
              image:
                description: |-
                  Image of the store. Overrides `version`. Defaults to the operator's `--store-repository`,
                  with `version` as the tag.
                maxLength: 512
                minLength: 1
                type: string
              imagePullPolicy:
                default: IfNotPresent
                description: Pull policy of the store's image.
                enum:
                - Always
                - IfNotPresent
                - Never
                type: string
              imagePullSecrets:
                description: |-
                  Image pull secrets for all pods of this store. Defaults to the operator's
                  `--store-pull-secrets`.
                items:
                  properties:
                    name:
                      type: string
                  required:
                  - name
                  type: object
                type: array
              metadata:
                description: Labels and annotations for every object that the operator creates for this store.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    description: Annotations to add.
                    type: object
                  labels:
                    additionalProperties:
                      type: string
                    description: Labels to add.
                    type: object
                type: object
              nodeSelector:
                additionalProperties:
                  type: string
                description: Labels a node must have to run any pod of this store.
                type: object
              options:
                additionalProperties:
                  type: string
                description: 'Further flags of the server, without dashes, such as `log-level: debug`.'
                maxProperties: 64
                type: object
              paused:
                default: false
                description: |-
                  While true the operator observes and reports, and changes nothing except that it keeps a
                  deletion from taking retained volumes and certificates along.
                type: boolean
              prefixQuotas:
                description: |-
                  Quotas for key prefixes. A prefix over its quota refuses writes that would enlarge it; other
                  prefixes are unaffected. A change restarts the members.
                items:
                  description: A quota for the keys with one prefix.
                  properties:
                    prefix:
                      description: |-
                        A key prefix, such as `/registry/events/`. A `*` matches one path segment, and each match
                        gets its own quota.
                      maxLength: 256
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: must be a prefix such as /registry/events/ or /*/, with * only as a whole segment, and without commas, quotes, spaces or =
                        rule: self.matches(r'^(([*]|[^*,=/[:space:]\x22\x27]*)/)*[^*,=/[:space:]\x22\x27]*$')
                    size:
                      description: |-
                        Size of the current keys and values, such as `512Mi` or `1G`. Their history may take three
                        times as much.
                      maxLength: 32
                      minimum: 1
                      pattern: ^\+?0*([1-9][0-9]*\.?|\.0*[1-9])[0-9]*([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                      x-kubernetes-int-or-string: true
                  required:
                  - prefix
                  - size
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-map-keys:
                - prefix
                x-kubernetes-list-type: map
              priorityClassName:
                description: PriorityClass of all pods of this store. Defaults to the cluster's default class.
                maxLength: 253
                type: string
              quota:
                default: 2Gi
                description: |-
                  Database size at which the store refuses writes (NOSPACE): a size below the volume's, or a
                  share of the volume. On a volume of 4Gi or more, `45%` leaves room for the log and for a
                  defragmentation. If the volume is too small for the default, 60% of it is used.
                maxLength: 32
                x-kubernetes-int-or-string: true
                x-kubernetes-validations:
                - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space, or a share of the volume such as 45%
                  rule: string(self).matches('^[1-9][0-9]?%$') || (isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) > 0)
              repair:
                description: When members are replaced.
                properties:
                  learnerDeadlineSeconds:
                    description: |-
                      Seconds without progress after which a learner is removed and added again. Must cover the
                      transfer of the database. Defaults to `900`.
                    format: int32
                    minimum: 10
                    type: integer
                  mode:
                    description: |-
                      Automatic replaces a member whose data is lost. Manual only reports it. Defaults to
                      `Automatic`.
                    enum:
                    - Automatic
                    - Manual
                    - null
                    type: string
                  replacementDelaySeconds:
                    description: |-
                      Seconds to wait before replacing a member whose volume is on a deleted node. Defaults to
                      `300`.
                    format: int32
                    minimum: 0
                    type: integer
                type: object
              replicas:
                default: 1
                description: |-
                  Number of voting members. An even number adds no fault tolerance. 0 hibernates the store:
                  its pods stop and its volumes stay.
                format: int32
                maximum: 9
                minimum: 0
                type: integer
              resources:
                description: CPU and memory of the store's container. Defaults to no requests and no limits.
                properties:
                  limits:
                    additionalProperties:
                      pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                      x-kubernetes-int-or-string: true
                    description: Resources that the container may not exceed.
                    maxProperties: 8
                    type: object
                  requests:
                    additionalProperties:
                      pattern: ^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$
                      x-kubernetes-int-or-string: true
                    description: Resources that the scheduler reserves.
                    maxProperties: 8
                    type: object
                type: object
              runtimeClassName:
                description: RuntimeClass of all pods of this store. Defaults to the nodes' default runtime.
                maxLength: 253
                type: string
              schedulerName:
                description: Scheduler of all pods of this store. Defaults to the cluster's default scheduler.
                maxLength: 253
                type: string
              security:
                default:
                  fsGroup: 65532
                  runAsUser: 65532
                description: User and group the pods run as.
                properties:
                  fsGroup:
                    default: 65532
                    description: Group that owns the volumes, if the volume type supports it.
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
                  seLinuxOptions:
                    description: One SELinux label for all pods of the store. Defaults to none, so that the platform chooses.
                    properties:
                      level:
                        description: The level, such as `s0:c123,c456`. Pods of one level can use a volume at the same time.
                        maxLength: 256
                        pattern: ^s[0-9][-0-9sc:,.]*$
                        type: string
                      type:
                        description: The type, such as `container_t`. Defaults to that of the container runtime.
                        maxLength: 256
                        minLength: 1
                        type: string
                    required:
                    - level
                    type: object
                  user:
                    description: |-
                      Fixed applies `runAsUser` and `fsGroup`. Platform sets no user or group, for platforms that
                      assign them, such as OpenShift. Defaults to `Fixed`.
                    enum:
                    - Fixed
                    - Platform
                    type: string
                type: object
              serviceAccountName:
                description: |-
                  ServiceAccount of all pods of this store, except those that use a bucket with a
                  `serviceAccountName` of its own. No pod mounts its token. Defaults to `default`.
                maxLength: 253
                type: string
              spread:
                description: |-
                  `Nodes` requires a node of its own for each member. `Zones` also requires that the members
                  are spread evenly over the zones. If omitted, both kinds of spread are preferred but not
                  required.
                enum:
                - Nodes
                - Zones
                - null
                type: string
              storage:
                description: Data volume of each member.
                properties:
                  autoGrow:
                    description: |-
                      Expands the volumes when live data exceeds 70% of a quota that is given as a percentage, or
                      leaves no room to defragment. The StorageClass must allow expansion. Defaults to no
                      automatic growth.
                    properties:
                      maxSize:
                        description: Size beyond which no volume is expanded. At least `storage.size`.
                        maxLength: 32
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                          rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) > 0
                      minIntervalSeconds:
                        description: Minimum seconds between two expansions, which clouds limit. Defaults to 21600.
                        format: int32
                        maximum: 604800
                        minimum: 0
                        type: integer
                      stepPercent:
                        description: Growth of each expansion, in percent of the current size. Defaults to 50.
                        format: int32
                        maximum: 400
                        minimum: 10
                        type: integer
                    required:
                    - maxSize
                    type: object
                  size:
                    description: |-
                      Size of each volume. A larger size expands the volumes, if the StorageClass allows that. A
                      smaller size replaces the members one by one.
                    maxLength: 32
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space
                      rule: isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('0')) > 0
                  storageClassName:
                    description: |-
                      StorageClass of the volumes. Defaults to the cluster's default class. Another class replaces
                      the members one by one.
                    maxLength: 253
                    minLength: 1
                    type: string
                  whenDeleted:
                    default: Retain
                    description: |-
                      Whether the volumes and the certificates are retained or deleted when the StoreCluster is
                      deleted. The condition Retained says if a `Delete` of an older store needs a confirmation.
                    enum:
                    - Delete
                    - Retain
                    type: string
                  whenScaled:
                    description: |-
                      Whether the volume of a removed or replaced member is deleted or retained. A retained volume
                      is never used again. Defaults to `Delete`.
                    enum:
                    - Delete
                    - Retain
                    - null
                    type: string
                required:
                - size
                type: object
              tls:
                description: Mutual TLS. If omitted, a new store uses TLS and an existing store keeps its setting.
                properties:
                  authorityGeneration:
                    description: |-
                      Change this number to replace the operator's certificate authority for this store. Defaults
                      to `0`.
                    format: int32
                    type: integer
                  extraNames:
                    description: Further DNS names and IP addresses for the members' certificates.
                    items:
                      maxLength: 253
                      pattern: ^[-*.:A-Za-z0-9]+$
                      type: string
                    maxItems: 32
                    type: array
                  issuerRef:
                    description: |-
                      The cert-manager issuer of all certificates. It must fill in `ca.crt`. If omitted, the
                      operator issues the certificates, unless `secrets` is set.
                    properties:
                      group:
                        description: API group of an external issuer. Defaults to `cert-manager.io`.
                        maxLength: 253
                        type: string
                      kind:
                        description: Issuer or ClusterIssuer. Defaults to `Issuer`.
                        maxLength: 253
                        type: string
                      name:
                        description: Name of the issuer.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        type: string
                    required:
                    - name
                    type: object
                  mode:
                    description: Enabled or Disabled. A running store is converted member by member. Defaults to `Enabled`.
                    enum:
                    - Enabled
                    - Disabled
                    - null
                    type: string
                  overlapSeconds:
                    description: |-
                      Seconds that clients get to load a new CA before it is used, and again to load their new
                      certificate before the old CA is distrusted. Defaults to `86400`, one day. A rotation that
                      starts automatically may wait longer, unless this is 0.
                    format: int32
                    minimum: 0
                    type: integer
                  plaintext:
                    description: |-
                      Whether members also accept connections without TLS, and so without a certificate. If
                      omitted, a store that already accepts plaintext continues to, and other stores refuse it.
                    enum:
                    - Allowed
                    - Refused
                    - null
                    type: string
                  secrets:
                    description: |-
                      Existing Secrets to take the certificates from. If omitted, the operator issues the
                      certificates, unless `issuerRef` is set.
                    properties:
                      backup:
                        description: 'For backup pods: common name `ballast-backup`.'
                        maxLength: 253
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        type: string
                      client:
                        description: For the Secret `<store>-client`. If omitted, that Secret has no certificate.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        type: string
                      member:
                        description: |-
                          For all members: common name `ballast-member`, valid for `*.<store>.<namespace>.svc` and
                          `<store>-client.<namespace>.svc`, for server and client authentication.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        type: string
                      operator:
                        description: 'For the operator: common name `ballast-operator`.'
                        maxLength: 253
                        pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                        type: string
                    required:
                    - backup
                    - member
                    - operator
                    type: object
                  trust:
                    description: |-
                      If an intermediate CA signs the members' certificates, whether members trust only that CA
                      (Issuer) or its root CA (Root). If omitted, a store that already trusts the root continues
                      to, and other stores trust the issuer.
                    enum:
                    - Issuer
                    - Root
                    - null
                    type: string
                  validitySeconds:
                    description: |-
                      Lifetime of a certificate, which is renewed after two thirds of it. Defaults to `31536000`,
                      365 days.
                    format: int32
                    maximum: 94608000
                    minimum: 120
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: must set at most one of issuerRef and secrets
                  rule: '!(has(self.issuerRef) && has(self.secrets))'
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
                description: Topology spread constraints of members, as in a pod's spec.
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
              update:
                description: How changes are rolled out.
                properties:
                  allowAnyVersion:
                    description: |-
                      Allows a release that is older, or more than one minor release newer, than the running one.
                      A release before 0.6.0 is refused all the same. Defaults to `false`.
                    type: boolean
                  backupMaxAgeSeconds:
                    description: |-
                      If `backup` is set, a new image waits for a backup that is at most this old. 0 needs no
                      backup. Defaults to `3600`.
                    format: int32
                    minimum: 0
                    type: integer
                  soakSeconds:
                    description: |-
                      Seconds for which all other members must have been ready before a member is restarted.
                      Defaults to `10`.
                    format: int32
                    maximum: 86400
                    minimum: 0
                    type: integer
                  strategy:
                    description: |-
                      Rolling restarts one member at a time, which interrupts a store of one member. Surge grows
                      that store to three members for the update. Defaults to `Rolling`.
                    enum:
                    - Rolling
                    - Surge
                    - null
                    type: string
                type: object
              version:
                description: |-
                  Version of the store. Used as the image tag, without a leading `v`, unless `image` is set.
                  One of the two is required. The operator refuses a release before 0.6.0.
                maxLength: 64
                type: string
                x-kubernetes-validations:
                - message: must be a version such as 0.7.0; for any other tag set image
                  rule: self.matches('^v?[0-9]+[.][0-9]+[.][0-9]+(-[0-9A-Za-z.-]+)?$')
            required:
            - storage
            type: object
            x-kubernetes-validations:
            - message: must set version or image
              rule: has(self.version) || has(self.image)
            - message: bootstrap must not be added after creation
              rule: '!has(self.bootstrap) || has(oldSelf.bootstrap)'
            - message: cutover must come with bootstrap.mirror, and be removed with it
              rule: '!has(self.cutover) || (has(self.bootstrap) && has(self.bootstrap.mirror))'
            - message: 'auth would lock out clients without a certificate: tls.mode must be Enabled, and tls.plaintext must be Refused'
              rule: '!has(self.auth) || self.auth.mode != ''Enabled'' || !has(self.tls) || ((!has(self.tls.mode) || self.tls.mode != ''Disabled'') && (!has(self.tls.plaintext) || self.tls.plaintext != ''Allowed''))'
            - message: 'auth would lock out the operator: tls.secrets.client must name a certificate whose common name is root'
              rule: '!has(self.auth) || self.auth.mode != ''Enabled'' || !has(self.tls) || (!has(self.tls.secrets) || has(self.tls.secrets.client))'
          status:
            default:
              observedGeneration: -1
            description: Observed state of the store, and the history of its backups, defragmentations and restore.
            properties:
              alarms:
                description: Active alarms, such as NOSPACE.
                items:
                  type: string
                type: array
                x-kubernetes-list-type: set
              archive:
                description: What `spec.backup.archive` can restore.
                properties:
                  gaps:
                    description: The ten newest intervals that cannot be restored.
                    items:
                      description: An interval that cannot be restored.
                      properties:
                        from:
                          description: The last point before the gap.
                          format: date-time
                          type: string
                        to:
                          description: The first point after the gap.
                          format: date-time
                          type: string
                      required:
                      - from
                      - to
                      type: object
                    type: array
                  lastPassedProofTime:
                    description: When a restore test last passed.
                    format: date-time
                    type: string
                  lastProof:
                    description: The newest restore test, whatever its outcome.
                    properties:
                      message:
                        description: Why the test did not pass.
                        type: string
                      outcome:
                        description: |-
                          `Failed` means that the archive is damaged or differs from the store. `CouldNotRun` says
                          nothing about the archive.
                        enum:
                        - Passed
                        - Failed
                        - CouldNotRun
                        type: string
                      restoreSeconds:
                        description: Seconds that the restore took, with its download.
                        format: int64
                        type: integer
                      revision:
                        description: The revision that was restored.
                        format: int64
                        type: integer
                      time:
                        description: Time of the test.
                        format: date-time
                        type: string
                    required:
                    - outcome
                    - restoreSeconds
                    - revision
                    - time
                    type: object
                  restorableFrom:
                    description: The oldest point that can be restored.
                    format: date-time
                    type: string
                  restorableTo:
                    description: |-
                      The newest point that can be restored. While `Archiving` is true it is refreshed every five
                      minutes, and the archive is seconds behind the store.
                    format: date-time
                    type: string
                  timeline:
                    description: The timeline to which changes are added.
                    type: string
                  uri:
                    description: URL of the archive's folder.
                    type: string
                required:
                - uri
                type: object
              archiveSearch:
                description: The search that a store makes if it has begun without a restore.
                properties:
                  error:
                    description: Why the search failed, if it did.
                    type: string
                  found:
                    description: The newest of those archives.
                    properties:
                      clusterID:
                        description: The archived store's cluster ID, hexadecimal.
                        type: string
                      revision:
                        description: The revision at which that timeline ends.
                        format: int64
                        type: integer
                      timeline:
                        description: The archive's last timeline.
                        type: string
                      uri:
                        description: URL of the archive's folder.
                        type: string
                    required:
                    - clusterID
                    - revision
                    - timeline
                    - uri
                    type: object
                  time:
                    description: Time at which the search started.
                    format: date-time
                    type: string
                required:
                - time
                type: object
              auth:
                description: Whether authentication is enabled, and the clients' users.
                properties:
                  enabled:
                    description: Whether the store checks its clients' permissions.
                    type: boolean
                  hibernated:
                    description: Whether the store has hibernated since. It then starts closed under `spec.auth`.
                    type: boolean
                  users:
                    description: The users of present and removed clients. Updated only while `spec.auth.mode` is Enabled.
                    items:
                      description: The user of a client.
                      properties:
                        clients:
                          description: The names in `spec.clients` that have this common name.
                          items:
                            type: string
                          type: array
                        exists:
                          description: Whether the store has this user. A deleted one stays listed, since a restore can revive it.
                          type: boolean
                        formerCertificate:
                          description: The certificate of a removed client with this common name, while it may be valid.
                          properties:
                            notAfter:
                              description: The latest time at which it expires.
                              format: date-time
                              type: string
                            removedTime:
                              description: When its client was removed.
                              format: date-time
                              type: string
                          required:
                          - notAfter
                          - removedTime
                          type: object
                        managed:
                          description: Whether the operator keeps this user, and deletes it with its client.
                          type: boolean
                        name:
                          description: The client's common name.
                          type: string
                        removedTime:
                          description: When the client was removed.
                          format: date-time
                          type: string
                      required:
                      - exists
                      - managed
                      - name
                      type: object
                    type: array
                required:
                - enabled
                type: object
              bucketCheck:
                description: The last test of `spec.backup.storage.s3`.
                properties:
                  error:
                    description: Why the test failed, if it did.
                    type: string
                  failures:
                    description: Number of consecutive failed tests of these settings.
                    format: int32
                    type: integer
                  locked:
                    description: |-
                      True if a retention policy refused to delete the test's object. Backups then stay until that
                      allows their deletion.
                    type: boolean
                  settingsHash:
                    description: Hash of the settings that were tested.
                    type: string
                  time:
                    description: Time at which the test started.
                    format: date-time
                    type: string
                  versioned:
                    description: |-
                      True if the bucket keeps versions. A deleted backup then stays until a lifecycle rule for
                      noncurrent versions removes it.
                    type: boolean
                required:
                - settingsHash
                - time
                type: object
              certificates:
                description: The Secrets that the operator maintains for this store.
                items:
                  description: A Secret that the operator maintains.
                  properties:
                    name:
                      description: Name of the Secret.
                      type: string
                    notAfter:
                      description: Expiry of its certificate, if it has one.
                      format: date-time
                      type: string
                  required:
                  - name
                  type: object
                type: array
              clientSecretName:
                description: The Secret with the endpoints and a client certificate.
                type: string
              closedByDefault:
                description: |-
                  Whether the store has authentication also without `spec.auth`, because it was founded with
                  a client's permissions.
                type: boolean
              clusterID:
                description: The store's cluster ID, hexadecimal. Once it is set, no member starts on an empty volume.
                type: string
              columns:
                description: Values for the columns of `kubectl get`. Programs should read the other fields.
                properties:
                  dbSize:
                    description: Size of the database.
                    type: string
                  members:
                    description: Ready and desired members, such as `1/1`.
                    type: string
                  quota:
                    description: The effective quota.
                    type: string
                  release:
                    description: Tag of the running image.
                    type: string
                  status:
                    description: '`message` in a few words: a condition''s reason, or what the operator is doing.'
                    type: string
                type: object
              compactedRevision:
                description: The revision to which the operator last compacted the store, to end NOSPACE.
                format: int64
                type: integer
              compaction:
                description: Who compacts the store.
                properties:
                  owner:
                    description: |-
                      ApiServer, Store (by `spec.compaction`), Client (any other), Both (the store and one of the
                      others) or Nobody.
                    type: string
                  revision:
                    description: The revision of the last compaction, or 0.
                    format: int64
                    type: integer
                required:
                - owner
                - revision
                type: object
              conditions:
                default: []
                description: |-
                  Ready, Progressing, BackupReady, NoSpace, Degraded, Encrypted, Retained;
                  ClientRestartNeeded, CertificateWarning, AuthWarning, EarlierArchive, Slow, LowMemory,
                  Concentrated, WritesLost, Reconciling and Stalled while they are true; Archiving and
                  BackupVerified if the spec asks for an archive or for restore tests; Compacting and
                  Authenticated once members have reported on them; Mirroring with `bootstrap.mirror`.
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
                description: Number of consecutive failed defragmentations.
                format: int32
                type: integer
              endpoint:
                description: Client URL inside the Kubernetes cluster.
                type: string
              endpoints:
                description: Client URLs for a client that balances by itself, such as kube-apiserver.
                items:
                  type: string
                type: array
              epoch:
                description: Number of restores in place that the store has had.
                format: int32
                type: integer
              formerArchives:
                description: The last five archives that the store had under another bucket or prefix, oldest first.
                items:
                  description: An archive to which the store wrote before its spec was changed.
                  properties:
                    from:
                      description: Its oldest point.
                      format: date-time
                      type: string
                    until:
                      description: When the store had stopped writing to it. Its newest point may be earlier.
                      format: date-time
                      type: string
                    uri:
                      description: URL of the archive's folder.
                      type: string
                  required:
                  - from
                  - until
                  - uri
                  type: object
                type: array
              grownVolumeBytes:
                description: Size of the data volumes, once `storage.autoGrow` has expanded them beyond `storage.size`.
                format: int64
                type: integer
              image:
                description: Image the leader runs.
                type: string
              lastBackup:
                description: The newest backup that succeeded.
                properties:
                  name:
                    description: Name of the StoreBackup.
                    type: string
                  revision:
                    description: Revision of the backup.
                    format: int64
                    type: integer
                  time:
                    description: Completion time.
                    format: date-time
                    type: string
                required:
                - name
                - revision
                - time
                type: object
              lastDefragmentation:
                description: The last successful defragmentation.
                properties:
                  afterBytes:
                    description: Database size after the defragmentation.
                    format: int64
                    type: integer
                  beforeBytes:
                    description: Database size before the defragmentation.
                    format: int64
                    type: integer
                  inUseBytes:
                    description: Bytes of live data at that time. The rest of `afterBytes` cannot be reclaimed.
                    format: int64
                    type: integer
                  member:
                    description: Name of the member.
                    type: string
                  time:
                    description: Completion time.
                    format: date-time
                    type: string
                required:
                - afterBytes
                - beforeBytes
                - time
                type: object
              lastDefragmentationAttemptTime:
                description: Time at which a defragmentation last started or failed.
                format: date-time
                type: string
              lastProofTime:
                description: |-
                  When a restore test last passed. If both the archive and the backups are tested, this is the
                  older of their times.
                format: date-time
                type: string
              lastScheduleTime:
                description: Scheduled time of the last scheduled backup.
                format: date-time
                type: string
              leader:
                description: Name of the leader.
                type: string
              lostWrites:
                description: |-
                  Writes that the store once had and now lacks, until a restore or `kubectl ballast
                  accept-loss`.
                properties:
                  reported:
                    description: Whether the members have been told.
                    type: boolean
                  seenRevision:
                    description: The highest revision that the operator or the archiver had seen.
                    format: int64
                    type: integer
                  time:
                    description: When the operator found the loss.
                    format: date-time
                    type: string
                  timeline:
                    description: The archive's timeline that holds lost writes.
                    type: string
                required:
                - reported
                - seenRevision
                - time
                type: object
              memberID:
                description: The leader's ID, hexadecimal.
                type: string
              members:
                description: The members, by ordinal.
                items:
                  description: One member.
                  properties:
                    alarms:
                      description: Alarms that name this member.
                      items:
                        type: string
                      type: array
                    endpoint:
                      description: Client URL of this member.
                      type: string
                    id:
                      description: Member ID, hexadecimal.
                      type: string
                    lastDefragmentationTime:
                      description: End of the member's last defragmentation by the operator.
                      format: date-time
                      type: string
                    mismatch:
                      description: |-
                        The member's side while the members' data differs: `Lower` lacks writes that `Higher` has,
                        and `Outvoted` holds other data than a majority.
                      enum:
                      - Lower
                      - Outvoted
                      - Higher
                      - null
                      type: string
                    name:
                      description: Name of the member and of its pod.
                      type: string
                    node:
                      description: Node of the member's pod.
                      type: string
                    onlyCopy:
                      description: True if the member may hold the only copy of some writes, and no majority agrees with it.
                      type: boolean
                    ready:
                      description: Whether the member votes, has caught up with the leader and serves clients.
                      type: boolean
                    release:
                      description: The Ballast release that the member reports.
                      type: string
                    role:
                      description: Leader, Follower or Learner. Absent without a quorum.
                      type: string
                    sizes:
                      description: Sizes of the member's database, refreshed after significant changes.
                      properties:
                        dbSize:
                          description: Bytes the database occupies; the quota is measured against it.
                          format: int64
                          type: integer
                        dbSizeInUse:
                          description: Bytes of the database that hold live data.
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
                    upToDate:
                      description: Whether the member's pod matches the spec.
                      type: boolean
                    volume:
                      description: Name of the member's PVC.
                      type: string
                  required:
                  - endpoint
                  - name
                  - ready
                  - upToDate
                  type: object
                type: array
              message:
                description: Human-readable summary. Programs should read the conditions.
                type: string
              mirror:
                description: The move from `spec.bootstrap.mirror`.
                properties:
                  acceptsCutover:
                    description: |-
                      False if `spec.cutover` was set before the copy was complete, as in a manifest that is
                      applied again. `spec.cutover` then has no effect until it is removed and set again.
                    type: boolean
                  attempts:
                    description: How often `spec.cutover` was removed again.
                    format: int32
                    type: integer
                  checks:
                    description: Comparisons of the copy with the source.
                    format: int64
                    type: integer
                  cutoverRequested:
                    description: Whether the operator has seen `spec.cutover` set.
                    type: boolean
                  lagRevisions:
                    description: Revisions of the source that the copy lacks.
                    format: int64
                    type: integer
                  lastCheckTime:
                    description: Time of the last comparison.
                    format: date-time
                    type: string
                  mismatches:
                    description: Comparisons that found a difference.
                    format: int64
                    type: integer
                  phase:
                    description: |-
                      Copying the source; Shadowing it; Fenced, while it refuses writes and waits to be stopped;
                      Switched to this store's first member; Done, with all members; or Failed.
                    enum:
                    - Copying
                    - Shadowing
                    - Fenced
                    - Switched
                    - Done
                    - Failed
                    type: string
                  rehearsal:
                    description: The result of the cut-over's rehearsal.
                    type: string
                  revision:
                    description: The last revision that was copied.
                    format: int64
                    type: integer
                  sourceClusterID:
                    description: The source's cluster ID, hexadecimal.
                    type: string
                required:
                - acceptsCutover
                - attempts
                - checks
                - cutoverRequested
                - lagRevisions
                - mismatches
                - phase
                - revision
                type: object
              nextBackupTime:
                description: Time of the next scheduled backup.
                format: date-time
                type: string
              observedGeneration:
                description: Generation of the spec that this status describes.
                format: int64
                type: integer
              operations:
                description: What the operator is doing or waiting for, in order.
                items:
                  description: A pending step, or a wait.
                  properties:
                    message:
                      description: What is being done or waited for.
                      type: string
                    reason:
                      description: The step or wait, as in the conditions.
                      type: string
                    since:
                      description: Time at which this reason first appeared.
                      format: date-time
                      type: string
                  required:
                  - message
                  - reason
                  type: object
                type: array
              placement:
                description: The zones of the members' nodes, in a store of three or more.
                properties:
                  hasOtherZones:
                    description: Whether the cluster had several zones when a member last changed its node.
                    type: boolean
                  zones:
                    additionalProperties:
                      type: string
                    description: |-
                      The zone of each node. A value is empty if the node has no zone, or the operator may not
                      read it.
                    type: object
                required:
                - hasOtherZones
                - zones
                type: object
              prefixQuotas:
                description: The use of each of `spec.prefixQuotas`, fullest first.
                items:
                  description: The use of a prefix's quota.
                  properties:
                    prefix:
                      description: The prefix in the spec. With a `*`, the fullest match is reported.
                      type: string
                    usedPercent:
                      description: Percentage used of the quota or of the limit on history, whichever is higher.
                      format: int64
                      type: integer
                  required:
                  - prefix
                  - usedPercent
                  type: object
                type: array
              readyReplicas:
                default: 0
                description: Number of voting members that are ready.
                format: int32
                type: integer
              replacedClusterIDs:
                description: The store's cluster IDs before its last restores in place, newest first.
                items:
                  type: string
                type: array
              replicas:
                description: Number of members that have a pod.
                format: int32
                type: integer
              restore:
                description: The backup from which the store was restored.
                properties:
                  backupName:
                    description: Name of the StoreBackup, or URI of the object or the archive.
                    type: string
                  backupRevision:
                    description: Revision of the backup, before the restore raised it.
                    format: int64
                    type: integer
                  point:
                    description: The point that was restored, if the source was an archive.
                    properties:
                      clusterID:
                        description: The archived store's cluster ID, hexadecimal.
                        type: string
                      revision:
                        description: The archived revision.
                        format: int64
                        type: integer
                      time:
                        description: No write after this time is included.
                        format: date-time
                        type: string
                      timeline:
                        description: The timeline that held the point.
                        type: string
                      uri:
                        description: URL of the archive's folder.
                        type: string
                      warnings:
                        description: What was restored besides keys, such as users and their old passwords.
                        items:
                          type: string
                        type: array
                    required:
                    - clusterID
                    - revision
                    - time
                    - timeline
                    - uri
                    type: object
                  time:
                    description: Time at which the restored store first answered.
                    format: date-time
                    type: string
                required:
                - backupName
                - backupRevision
                - time
                type: object
              seenRevision:
                description: The store's revision when this status last changed. A lower one means that writes are lost.
                format: int64
                type: integer
              selector:
                description: Label selector of the members' pods.
                type: string
              sizes:
                description: Sizes of the largest database, refreshed after significant changes.
                properties:
                  dbSize:
                    description: Bytes the database occupies; the quota is measured against it.
                    format: int64
                    type: integer
                  dbSizeInUse:
                    description: Bytes of the database that hold live data.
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
              stableInputs:
                description: |-
                  The pod settings that all members last ran. A member that an update has not reached is
                  restarted with these.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              usage:
                description: |-
                  What filled the store when it was last above 80% of its quota. Under NOSPACE, what filled it
                  before the operator compacted.
                properties:
                  prefixes:
                    description: The five largest prefixes, largest first.
                    items:
                      description: The keys of one Kubernetes resource, or other keys with the same first segment.
                      properties:
                        bytes:
                          description: Size of all revisions of the prefix's keys, before compression.
                          format: int64
                          type: integer
                        keys:
                          description: Keys that exist.
                          format: int64
                          type: integer
                        liveBytes:
                          description: The part of `bytes` in current versions. A compaction frees the rest.
                          format: int64
                          type: integer
                        prefix:
                          description: Such as `/registry/configmaps/`. Empty for the keys that have no prefix.
                          type: string
                      required:
                      - bytes
                      - keys
                      - liveBytes
                      - prefix
                      type: object
                    type: array
                  time:
                    description: Time of the measurement.
                    format: date-time
                    type: string
                required:
                - prefixes
                - time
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
          rule: (has(oldSelf.status) && oldSelf.status.readyReplicas == 0 && oldSelf.spec.replicas > 0) || (self.spec.security.runAsUser == oldSelf.spec.security.runAsUser && (has(self.spec.security.user) && self.spec.security.user == 'Platform') == (has(oldSelf.spec.security.user) && oldSelf.spec.security.user == 'Platform'))
        - message: spec.bootstrap must not be removed before the store has started
          rule: has(self.spec.bootstrap) || !has(oldSelf.spec.bootstrap) || (has(oldSelf.status) && (has(oldSelf.status.clusterID) || (has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.reason == 'VolumeNotEmpty'))))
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
