{{- define "ballast-operator.name" -}}
{{- .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "ballast-operator.serviceAccount" -}}
{{- default (include "ballast-operator.name" .) .Values.serviceAccount.name -}}
{{- end }}

{{- define "ballast-operator.image" -}}
{{- printf "%s:%s" .Values.image.repository (default .Chart.AppVersion .Values.image.tag) -}}
{{- end }}

{{- define "ballast-operator.selector" -}}
app.kubernetes.io/name: ballast-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "ballast-operator.labels" -}}
{{ include "ballast-operator.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Takes a list: the root, a suffix for the name, and extra labels. */}}
{{- define "ballast-operator.metadata" -}}
{{- $root := first . -}}
name: {{ include "ballast-operator.name" $root }}-{{ index . 1 }}
namespace: {{ $root.Release.Namespace }}
labels:
  {{- include "ballast-operator.labels" $root | fromYaml | merge (last . | default dict | deepCopy) | toYaml | nindent 2 }}
{{- end }}

{{/*
Non-empty if a feature with cluster-scoped objects is on. Takes a list: the root, and the name of a
value that defaults to true only if all namespaces are watched.
*/}}
{{- define "ballast-operator.enabled" -}}
{{- $values := (first .).Values }}
{{- $value := get $values (last .) }}
{{- if kindIs "bool" $value | ternary $value (empty $values.watchNamespaces) }}true{{ end }}
{{- end }}

{{/* User and placement of the pods of this chart. */}}
{{- define "ballast-operator.podSettings" -}}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  {{- with .Values.runAsUser }}
  runAsUser: {{ int64 . }}
  runAsGroup: {{ int64 . }}
  {{- end }}
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Egress rules for the API server, which no selector can name, and for DNS. */}}
{{- define "ballast-operator.apiServerEgress" -}}
- ports:
  - {port: 53, protocol: UDP}
  - {port: 53, protocol: TCP}
  # OpenShift's DNS.
  - {port: 5353, protocol: UDP}
  - {port: 5353, protocol: TCP}
  {{- range .Values.networkPolicy.apiServerPorts | default (list 443 6443) }}
  - {port: {{ int . }}}
  {{- end }}
{{- end }}

{{/* The operator's permissions in a watched namespace, one rule per purpose. */}}
{{- define "ballast-operator.rules" -}}
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters", "storebackups", "storerestores"]
  verbs: ["get", "list", "watch"]
# For finalizers and labels.
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters", "storebackups"]
  verbs: ["patch"]
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters/status", "storebackups/status", "storerestores/status"]
  verbs: ["patch"]
# Scheduled backups and their retention.
- apiGroups: ["ballast.dev"]
  resources: ["storebackups"]
  verbs: ["create", "delete"]
# Pods are patched only in their labels and annotations.
- apiGroups: [""]
  resources: ["pods"]
  verbs: ["get", "list", "watch", "create", "patch", "delete"]
# A member that serves is evicted, so that the disruption budget also counts a concurrent drain.
- apiGroups: [""]
  resources: ["pods/eviction"]
  verbs: ["create"]
# The release that a new image holds is read from the log of a check pod.
- apiGroups: [""]
  resources: ["pods/log"]
  verbs: ["get"]
# OpenShift lets only those change an object's owner who may delete it: here, and for budgets.
- apiGroups: [""]
  resources: ["services"]
  verbs: ["get", "list", "watch", "create", "patch", "delete"]
- apiGroups: [""]
  resources: ["persistentvolumeclaims"]
  verbs: ["get", "list", "watch", "create", "patch", "delete"]
# Helper pods get the resources that their namespace demands, and no pod is stopped for one that
# would exceed a quota.
- apiGroups: [""]
  resources: ["limitranges", "resourcequotas"]
  verbs: ["list"]
# Secrets are read by name, and never listed or watched.
- apiGroups: [""]
  resources: ["secrets"]
  verbs: ["get", "create", "patch", "delete"]
- apiGroups: ["cert-manager.io"]
  resources: ["certificates"]
  verbs: ["get", "create", "patch", "delete"]
- apiGroups: ["policy"]
  resources: ["poddisruptionbudgets"]
  verbs: ["get", "create", "patch", "delete"]
{{- if not .Values.watchNamespaces }}
# To find out whether any node can still reach a member's volume, and the members' zones.
- apiGroups: [""]
  resources: ["persistentvolumes"]
  verbs: ["get"]
- apiGroups: [""]
  resources: ["nodes"]
  verbs: ["list"]
# To keep the members on their volumes if a new storageClassName does not exist.
- apiGroups: ["storage.k8s.io"]
  resources: ["storageclasses"]
  verbs: ["get"]
{{- end }}
# Only its events say why a pod does not start, or why a claim gets no volume.
- apiGroups: [""]
  resources: ["events"]
  verbs: ["list"]
- apiGroups: ["events.k8s.io"]
  resources: ["events"]
  verbs: ["create", "patch"]
{{- end }}
