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
            description: The store to back up. Immutable.
            properties:
              clusterRef:
                description: The StoreCluster to back up, in the same namespace. Its `spec.backup` sets the destination.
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
            description: Progress and result of the backup.
            properties:
              clusterUID:
                description: UID of the StoreCluster that was backed up.
                type: string
              completionTime:
                description: Time at which the backup succeeded or failed.
                format: date-time
                type: string
              conditions:
                default: []
                description: 'The Succeeded condition: Unknown while pending or running, then permanently True or False.'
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
                description: Number of backup pods that failed and were retried.
                format: int32
                type: integer
              location:
                description: Location of the file.
                properties:
                  claimName:
                    description: Name of the PersistentVolumeClaim.
                    type: string
                  path:
                    description: Path relative to the root of the volume.
                    type: string
                required:
                - claimName
                - path
                type: object
              message:
                description: Human-readable summary of the backup's progress or failure.
                type: string
              observedGeneration:
                description: Generation of the spec that this status describes.
                format: int64
                type: integer
              podSettings:
                description: |-
                  User, placement and resources of the pod that wrote the file. Used to remove the file after
                  the StoreCluster is deleted.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              revision:
                description: Revision of the backup, read from the file.
                format: int64
                type: integer
              sha256:
                description: SHA-256 of the whole file, hexadecimal.
                type: string
              size:
                description: Size of the file in human-readable form.
                type: string
              sizeBytes:
                description: Size of the file in bytes.
                format: int64
                type: integer
              startTime:
                description: Time at which the backup started.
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
