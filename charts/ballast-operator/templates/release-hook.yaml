{{- /*
Removes the operator's finalizers after an uninstall. A running operator would add them again, so
the Job runs after the release is deleted and needs its own permissions.
*/ -}}
{{- define "ballast-operator.releaseHook" -}}
annotations:
  helm.sh/hook: post-delete
  helm.sh/hook-weight: {{ quote . }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- if .Values.releaseOnUninstall }}
{{- $name := printf "%s-release" (include "ballast-operator.name" .) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "ballast-operator.releaseHook" 0 | nindent 2 }}
{{- range .Values.watchNamespaces | default (list "") }}
{{- $kind := empty . | ternary "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $.Release.Namespace }}-{{ $name }}
  {{- with . }}
  namespace: {{ . }}
  {{- end }}
  {{- include "ballast-operator.releaseHook" 0 | nindent 2 }}
rules:
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters", "storebackups"]
  verbs: ["list", "patch"]
# To remove the owner reference from claims with `whenDeleted: Retain`.
- apiGroups: [""]
  resources: ["persistentvolumeclaims"]
  verbs: ["get", "patch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $.Release.Namespace }}-{{ $name }}
  {{- with . }}
  namespace: {{ . }}
  {{- end }}
  {{- include "ballast-operator.releaseHook" 1 | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ $.Release.Namespace }}-{{ $name }}
subjects:
- kind: ServiceAccount
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  {{- include "ballast-operator.releaseHook" 2 | nindent 2 }}
spec:
  activeDeadlineSeconds: 240
  template:
    spec:
      restartPolicy: OnFailure
      serviceAccountName: {{ $name }}
      {{- include "ballast-operator.podSettings" . | trim | nindent 6 }}
      containers:
      - name: release
        image: {{ include "ballast-operator.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: ["/usr/local/bin/ballast-operator"]
        args: ["release", "--watch-namespaces={{ join "," .Values.watchNamespaces }}"]
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: ["ALL"]
        resources:
          {{- toYaml .Values.resources | nindent 10 }}
{{- end }}
