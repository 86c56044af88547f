apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "ballast-operator.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- if .Values.watchNamespaces }}
{{- range .Values.watchNamespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "ballast-operator.name" $ }}
  namespace: {{ . }}
  labels:
    {{- include "ballast-operator.labels" $ | nindent 4 }}
rules:
{{ include "ballast-operator.rules" $ }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "ballast-operator.name" $ }}
  namespace: {{ . }}
  labels:
    {{- include "ballast-operator.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "ballast-operator.name" $ }}
subjects:
- kind: ServiceAccount
  name: {{ include "ballast-operator.serviceAccount" $ }}
  namespace: {{ $.Release.Namespace }}
{{- end }}
{{- else }}
{{- /* The operator repeats this check, because `lookup` finds nothing under `helm template`. */}}
{{- $own := printf "%s-%s" .Release.Namespace (include "ballast-operator.name" .) }}
{{- if not (lookup "rbac.authorization.k8s.io/v1" "ClusterRoleBinding" "" $own) }}
{{- range (lookup "rbac.authorization.k8s.io/v1" "ClusterRoleBinding" "" "").items }}
{{- if eq (dig "labels" "app.kubernetes.io/name" "" .metadata) "ballast-operator" }}
{{- fail (printf "another release already watches all namespaces (ClusterRoleBinding %s): two operators would replace each other's pods" .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ include "ballast-operator.name" . }}
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
rules:
{{ include "ballast-operator.rules" . }}
# To find another release that watches all namespaces.
- apiGroups: ["rbac.authorization.k8s.io"]
  resources: ["clusterrolebindings"]
  verbs: ["list"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}-{{ include "ballast-operator.name" . }}
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .Release.Namespace }}-{{ include "ballast-operator.name" . }}
subjects:
- kind: ServiceAccount
  name: {{ include "ballast-operator.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
{{- end }}
{{- if .Values.leaderElection }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "ballast-operator.name" . }}-leader
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
rules:
- apiGroups: ["coordination.k8s.io"]
  resources: ["leases"]
  verbs: ["create"]
- apiGroups: ["coordination.k8s.io"]
  resources: ["leases"]
  resourceNames: [{{ include "ballast-operator.name" . | quote }}]
  verbs: ["get", "update"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "ballast-operator.name" . }}-leader
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "ballast-operator.name" . }}-leader
subjects:
- kind: ServiceAccount
  name: {{ include "ballast-operator.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
{{- end }}
