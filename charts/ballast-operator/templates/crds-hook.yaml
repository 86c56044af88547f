{{- /*
Upgrades the CRDs, which Helm only installs. The Job also runs before an install, because the CRDs
of an uninstalled release remain.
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
{{- if include "ballast-operator.enabled" (list . "upgradeCRDs") }}
{{ include "ballast-operator.hookJob" (dict
  "root" .
  "task" "crds"
  "events" "pre-install,pre-upgrade"
  "args" (list "crds" "--apply")
  "rules" (include "ballast-operator.crdRules" .)) }}
{{- end }}
