apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: storebackups.ballast.dev
spec:
  group: ballast.dev
  names:
    categories:
    - ballast
    kind: StoreBackup
    plural: storebackups
    shortNames:
    - stb
    singular: storebackup
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.clusterRef.name
      name: Cluster
      type: string
    - jsonPath: .status.conditions[?(@.type=='Succeeded')].status
      name: Succeeded
      type: string
    - jsonPath: .status.conditions[?(@.type=='Succeeded')].reason
      name: Reason
      type: string
    - jsonPath: .status.revision
      name: Revision
      type: integer
    - jsonPath: .status.size
      name: Size
      type: string
    - jsonPath: .status.completionTime
      name: Completed
      type: date
    - jsonPath: .status.location.path
      name: Path
      priority: 1
      type: string
    - jsonPath: .status.message
      name: Message
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: One backup of a StoreCluster. Deleting the object deletes the backup's file.
        properties:
          spec:
            description: What to back up. Immutable.
            properties:
              clusterRef:
                description: The StoreCluster to back up, in the same namespace. It says where backups are kept.
                properties:
                  name:
                    description: Name of the StoreCluster.
                    maxLength: 253
                    minLength: 1
                    type: string
                required:
                - name
                type: object
            required:
            - clusterRef
            type: object
          status:
            description: How the backup went.
            properties:
              clusterUID:
                description: UID of the StoreCluster that was backed up.
                type: string
              completionTime:
                description: When it ended, either way.
                format: date-time
                type: string
              conditions:
                default: []
                description: 'Succeeded: Unknown while pending or running, then True or False for good.'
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
              failedAttempts:
                description: Pods that were started for it and failed.
                format: int32
                type: integer
              location:
                description: Where the file is.
                properties:
                  claimName:
                    description: Name of the PersistentVolumeClaim.
                    type: string
                  path:
                    description: Path below the claim's root.
                    type: string
                required:
                - claimName
                - path
                type: object
              message:
                description: 'One sentence for people: what it waits for, or why it failed.'
                type: string
              observedGeneration:
                description: Generation of the spec this status speaks of.
                format: int64
                type: integer
              podSettings:
                description: |-
                  User, placement and resources of the pod that wrote the file, kept for the pod that removes
                  it when the StoreCluster is gone.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              revision:
                description: Revision the backup holds, read from the file itself.
                format: int64
                type: integer
              sha256:
                description: SHA-256 of the whole file, hexadecimal.
                type: string
              size:
                description: Size of the file as people read it.
                type: string
              sizeBytes:
                description: Size of the file.
                format: int64
                type: integer
              startTime:
                description: When the work began.
                format: date-time
                type: string
              totalKeys:
                description: Number of records in the file.
                format: int64
                type: integer
            type: object
        required:
        - spec
        title: StoreBackup
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be no longer than 56 characters, since a pod is named after it
          rule: self.metadata.name.size() <= 56
        - message: spec must not change after creation
          rule: self.spec == oldSelf.spec
    served: true
    storage: true
    subresources:
      status: {}
