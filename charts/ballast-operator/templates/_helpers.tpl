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

{{/* The operator's permissions in a watched namespace, one rule per purpose. */}}
{{- define "ballast-operator.rules" -}}
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters", "storebackups"]
  verbs: ["get", "list", "watch"]
# For finalizers and labels.
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters", "storebackups"]
  verbs: ["patch"]
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters/status", "storebackups/status"]
  verbs: ["patch"]
# Scheduled backups and their retention.
- apiGroups: ["ballast.dev"]
  resources: ["storebackups"]
  verbs: ["create", "delete"]
# Pods are patched only to restore their labels.
- apiGroups: [""]
  resources: ["pods"]
  verbs: ["get", "list", "watch", "create", "patch", "delete"]
- apiGroups: [""]
  resources: ["services", "persistentvolumeclaims"]
  verbs: ["get", "list", "watch", "create", "patch"]
- apiGroups: ["events.k8s.io"]
  resources: ["events"]
  verbs: ["create", "patch"]
{{- end }}
