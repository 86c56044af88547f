{{- if include "ballast-operator.enabled" (list . "aggregateRoles") }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ include "ballast-operator.name" . }}-view
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters", "storeclusters/scale", "storeclusters/status", "storebackups", "storebackups/status", "storerestores", "storerestores/status"]
  verbs: ["get", "list", "watch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ include "ballast-operator.name" . }}-edit
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters", "storeclusters/scale", "storebackups"]
  verbs: ["create", "update", "patch", "delete", "deletecollection"]
---
# A restore in place discards writes and brings old passwords back, so `edit` does not give it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ include "ballast-operator.name" . }}-admin
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: ["ballast.dev"]
  resources: ["storerestores"]
  verbs: ["create", "update", "patch", "delete", "deletecollection"]
{{- end }}
