{{/* The annotations of a hook. Takes a list: the events, and the weight. */}}
{{- define "ballast-operator.hook" -}}
annotations:
  helm.sh/hook: {{ first . }}
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/*
A hook's Job, with a ServiceAccount and permissions that last only as long as the hook.
Takes root, task, events, args, rules, and namespaces (empty for the whole cluster).
*/}}
{{- define "ballast-operator.hookJob" -}}
{{- $name := printf "%s-%s" (include "ballast-operator.name" .root) .task }}
{{- $namespace := .root.Release.Namespace -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  {{- include "ballast-operator.hook" (list .events 0) | nindent 2 }}
{{- range .namespaces | default (list "") }}
{{- $kind := empty . | ternary "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $namespace }}-{{ $name }}
  {{- with . }}
  namespace: {{ . }}
  {{- end }}
  {{- include "ballast-operator.hook" (list $.events 0) | nindent 2 }}
rules:
{{ $.rules }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $namespace }}-{{ $name }}
  {{- with . }}
  namespace: {{ . }}
  {{- end }}
  {{- include "ballast-operator.hook" (list $.events 1) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ $namespace }}-{{ $name }}
subjects:
- kind: ServiceAccount
  name: {{ $name }}
  namespace: {{ $namespace }}
{{- end }}
{{- if .root.Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  {{- include "ballast-operator.hook" (list .events 1) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      batch.kubernetes.io/job-name: {{ $name }}
  policyTypes: [Egress]
  egress:
  {{- include "ballast-operator.apiServerEgress" .root | nindent 2 }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  {{- include "ballast-operator.hook" (list .events 2) | nindent 2 }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # A Job that fails deletes its running pod, and keeps those that have ended. So each try has a pod
  # of its own, and the last one ends long before the deadline.
  backoffLimit: 3
  activeDeadlineSeconds: 240
  template:
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}
      {{- include "ballast-operator.podSettings" .root | trim | nindent 6 }}
      containers:
      - name: {{ .task }}
        image: {{ include "ballast-operator.image" .root }}
        imagePullPolicy: {{ .root.Values.image.pullPolicy }}
        command: ["/usr/local/bin/ballast-operator"]
        args: {{ toJson .args }}
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: ["ALL"]
        resources:
          {{- toYaml .root.Values.resources | nindent 10 }}
{{- end }}
