{{- /* A CRD's own rules can reject an object, but cannot warn. */ -}}
{{- if and (include "ballast-operator.enabled" (list . "warnEvenReplicas")) (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
{{- $name := printf "%s-%s-replicas" .Release.Namespace (include "ballast-operator.name" .) }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
    - apiGroups: ["ballast.dev"]
      apiVersions: ["*"]
      operations: ["CREATE", "UPDATE"]
      resources: ["storeclusters", "storeclusters/scale"]
    {{- with .Values.watchNamespaces }}
    namespaceSelector:
      matchExpressions:
      - key: kubernetes.io/metadata.name
        operator: In
        values: {{ toJson . }}
    {{- end }}
  variables:
  # A Scale omits 0, which is hibernation.
  - name: replicas
    expression: object.?spec.?replicas.orValue(0)
  - name: unchanged
    expression: oldObject != null && oldObject.?spec.?replicas.orValue(0) == variables.replicas
  validations:
  - expression: variables.replicas == 0 || variables.replicas % 2 == 1 || variables.unchanged
    messageExpression: >-
      string(variables.replicas) + ' members tolerate no more failures than ' +
      string(variables.replicas - 1) + '; use an odd number of replicas'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: ["Warn"]
{{- end }}
