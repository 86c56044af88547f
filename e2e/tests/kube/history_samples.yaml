# An object of each kind that kube-apiserver stores. A kind that it does not serve is skipped.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: default}
automountServiceAccountToken: false
imagePullSecrets: [{name: db}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: web}
data: {empty: "", "on": "yes", count: "1_000", mode: "0755", day: "2027-01-05", text: "a\n\tb\e\n"}
binaryData: {bytes: AP8=}
---
apiVersion: v1
kind: Secret
metadata: {name: db}
stringData: {password: hunter2, empty: ""}
---
apiVersion: v1
kind: Endpoints
metadata: {name: web}
subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]
---
apiVersion: v1
kind: Event
metadata: {name: web}
involvedObject: {kind: Pod, namespace: shop, name: web}
eventTime: "2027-01-05T14:02:00.120000Z"
reportingComponent: example.com/test
reportingInstance: one
action: Test
reason: Tested
---
apiVersion: v1
kind: Node
metadata: {name: n1}
spec: {taints: [{key: a, effect: NoSchedule}]}
status: {capacity: {cpu: 1500m, memory: 1Gi}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: web}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], csi: {driver: web, volumeHandle: a}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: web}
spec: {accessModes: [ReadWriteOnce], storageClassName: "", resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {runAsUser: 0}
  volumes:
  - {name: config, configMap: {name: web, items: [{key: text, path: text}]}}
  - {name: scratch, emptyDir: {}}
  containers:
  - name: web
    image: "web:1"
    args: ["", --verbose]
    env: [{name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}]
    resources: {limits: {cpu: 0.5, memory: 64Mi}}
    livenessProbe: {httpGet: {port: http}}
    readinessProbe: {tcpSocket: {port: 80}}
---
apiVersion: v1
kind: PodTemplate
metadata: {name: web}
template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: web}
spec:
  replicas: 0
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, ports: [{port: 80, targetPort: http}]}
---
apiVersion: v1
kind: LimitRange
metadata: {name: web}
spec: {limits: [{type: Container, max: {cpu: 2}}]}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: web}
spec: {hard: {services.loadbalancers: 0}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: web}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: [things]}
  reinvocationPolicy: Never
  mutations: [{patchType: JSONPatch, jsonPatch: {expression: "[]"}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: web}
spec: {policyName: web}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: web}
webhooks:
- name: hook.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {namespace: shop, name: web, path: /check}}
  rules: [{apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: ["*"]}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: web}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: [things]}
  validations: [{expression: "true"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: web}
spec: {policyName: web, validationActions: [Warn]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: web}
webhooks:
- name: hook.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {namespace: shop, name: web, path: /check}}
  rules: [{apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: ["*"]}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget, shortNames: [wd]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    selectableFields: [{jsonPath: .size}]
    additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .size}]
    schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer, default: 1}}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: regions.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {plural: regions, kind: Region}
  conversion:
    strategy: Webhook
    webhook: {conversionReviewVersions: [v1], clientConfig: {service: {namespace: shop, name: web}}}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: [{name: Load, type: number, jsonPath: .load}]
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
  - {name: v2, served: false, storage: false, schema: {openAPIV3Schema: {type: object}}}
---
apiVersion: example.com/v1
kind: Widget
metadata: {name: web}
---
apiVersion: example.com/v1
kind: Region
metadata: {name: north}
load: 0.25
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.local.example.org}
spec: {group: local.example.org, version: v1, groupPriorityMinimum: 100, versionPriority: 10}
---
apiVersion: apps/v1
kind: ControllerRevision
metadata: {name: web}
revision: 0
data: {spec: {replicas: 1}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: "web:1"}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: "web:1", args: [serve]}]}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  maxReplicas: 3
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  metrics: [{type: Pods, pods: {metric: {name: a}, target: {type: AverageValue, averageValue: 1k}}}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: web}
spec:
  schedule: "@daily"
  jobTemplate:
    spec: {template: {spec: {restartPolicy: Never, containers: [{name: web, image: "web:1"}]}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: web}
spec: {template: {spec: {restartPolicy: Never, containers: [{name: web, image: "web:1"}]}}}
---
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: web}
spec:
  signerName: example.com/test
  usages: [client auth]
  request: "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHTk1FRUNBUUF3RGpFTU1Bb0dBMVVFQXd3\
    RGQyVmlNQ293QlFZREsyVndBeUVBS2RzL1M2T1RuV0x3dVBKSAoyaDZUQTdPSnlBNGxGaFlGdk5WZlZndEVH\
    U21nQURBRkJnTXJaWEFEUVFBRXVuK01RUkp5NktlZXlqak5SN1hBCm4vbE1BYTBrb0tkRURnU0dHemFuRkZY\
    RXM0eDZrOEtxOUlrMVY0TDU2Ty9uSllEcFZmMklmMi9lNWxQM09kMEIKLS0tLS1FTkQgQ0VSVElGSUNBVEUg\
    UkVRVUVTVC0tLS0tCg=="
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: web}
spec: {holderIdentity: "", renewTime: "2027-01-05T14:02:00.000000Z"}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web}
addressType: IPv4
endpoints: [{addresses: [192.0.2.1], conditions: {ready: false}}]
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: web}
spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {}}}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: web}
spec: {priorityLevelConfiguration: {name: web}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules:
  - host: example.com
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: web}
spec: {controller: example.com/test}
---
apiVersion: networking.k8s.io/v1
kind: IPAddress
metadata: {name: "2001:db8::1"}
spec: {parentRef: {resource: services, namespace: shop, name: web}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec: {podSelector: {}, ingress: [{}], egress: [{to: [{namespaceSelector: {}}]}]}
---
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: web}
spec: {cidrs: [192.0.2.0/24]}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: web}
handler: web
overhead: {podFixed: {cpu: 10m}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {maxUnavailable: 0, selector: {}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: web}
rules: [{apiGroups: [""], resources: [pods], verbs: [get, list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: web}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: web}
subjects: [{kind: ServiceAccount, namespace: shop, name: default}, {kind: User, name: ada}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: web}
rules: [{apiGroups: [""], resources: [pods], verbs: [get, list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: web}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: web}
subjects: [{kind: ServiceAccount, namespace: shop, name: default}, {kind: User, name: ada}]
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: web}
spec: {config: [{opaque: {driver: example.com, parameters: {mode: fast}}}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: web}
spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: web, count: 2}}]}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: web}
spec: {spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: web, count: 2}}]}}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: web}
spec:
  driver: example.com
  nodeName: n1
  pool: {name: web, generation: 0, resourceSliceCount: 1}
  devices: [{name: gpu, attributes: {fast: {bool: false}}, capacity: {memory: {value: 1Gi}}}]
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: web}
value: -5
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: web}
spec: {attachRequired: false}
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: n1}
spec: {drivers: [{name: web, nodeID: n1}]}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: web}
storageClassName: web
capacity: 1Ti
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: web}
provisioner: example.com/test
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: web}
spec: {attacher: web, nodeName: n1, source: {persistentVolumeName: web}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: web}
driverName: web
parameters: {iops: "100"}
