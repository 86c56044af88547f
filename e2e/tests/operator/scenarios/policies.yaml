# A namespace's label `policies` chooses among these. The first changes pods by server-side apply.
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicy
metadata: {name: label-pods}
spec:
  matchConstraints:
    namespaceSelector: {matchExpressions: [{key: policies, operator: In, values: [labels, all]}]}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  reinvocationPolicy: Never
  mutations:
    - patchType: ApplyConfiguration
      applyConfiguration:
        expression: "Object{metadata: Object.metadata{labels: {'cost-centre': 'stores'}}}"
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicyBinding
metadata: {name: label-pods}
spec: {policyName: label-pods}
---
# As on OpenShift, a pod without a user gets that of its namespace, and any other is refused.
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicy
metadata: {name: assign-user}
spec:
  matchConstraints:
    namespaceSelector: {matchExpressions: [{key: policies, operator: In, values: [all]}]}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  reinvocationPolicy: Never
  matchConditions:
    - {name: no-user, expression: "!has(object.spec.securityContext.runAsUser)"}
  mutations:
    - patchType: ApplyConfiguration
      applyConfiguration:
        expression: >-
          Object{spec: Object.spec{securityContext:
            Object.spec.securityContext{runAsUser: 1000710000, fsGroup: 1000710000}}}
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicyBinding
metadata: {name: assign-user}
spec: {policyName: assign-user}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: require-user}
spec:
  matchConstraints:
    namespaceSelector: {matchExpressions: [{key: policies, operator: In, values: [all]}]}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  validations:
    - expression: object.spec.securityContext.runAsUser == 1000710000
      message: runAsUser must be the user of the namespace
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: require-user}
spec: {policyName: require-user, validationActions: [Deny]}
