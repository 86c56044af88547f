{{- /*
Upgrades the CRDs, which Helm only installs. The Job also runs before an install, because the CRDs
of an uninstalled release remain. The operator of release 0.1.0 lacks the command.
*/ -}}
{{- define "ballast-operator.crdRules" -}}
- apiGroups: ["apiextensions.k8s.io"]
  resources: ["customresourcedefinitions"]
  verbs: ["get", "create", "patch"]
  resourceNames:
  {{- range $path, $_ := .Files.Glob "crds/*.yaml" }}
  - {{ base $path | trimSuffix ".yaml" }}.ballast.dev
  {{- end }}
{{- end }}
{{- if and (include "ballast-operator.enabled" (list . "upgradeCRDs")) (ne (toString .Values.image.tag) "0.1.0") }}
{{ include "ballast-operator.hookJob" (dict
  "root" .
  "task" "crds"
  "events" "pre-install,pre-upgrade"
  "args" (list "crds" "--apply")
  "rules" (include "ballast-operator.crdRules" .)) }}
{{- end }}
