{{- /*
Removes the operator's finalizers after an uninstall. A running operator would add them again, so
the Job runs after the release is deleted and needs its own permissions.
*/ -}}
{{- define "ballast-operator.releaseRules" -}}
- apiGroups: ["ballast.dev"]
  resources: ["storeclusters", "storebackups"]
  verbs: ["list", "patch"]
# To remove the owner reference from claims that outlast their StoreCluster.
- apiGroups: [""]
  resources: ["persistentvolumeclaims"]
  verbs: ["get", "list", "patch"]
{{- end }}
{{- if .Values.releaseOnUninstall }}
{{ include "ballast-operator.hookJob" (dict
  "root" .
  "task" "release"
  "events" "post-delete"
  "args" (list "release" (printf "--watch-namespaces=%s" (join "," .Values.watchNamespaces)))
  "namespaces" .Values.watchNamespaces
  "rules" (include "ballast-operator.releaseRules" .)) }}
{{- end }}
