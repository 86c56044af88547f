{{- /*
Stops an install or an upgrade while stores exist that this operator would not manage. It renders
nothing. `lookup` finds nothing under `helm template`, so the manual has a command for that case.
*/ -}}
{{- $floor := "0.6.0" }}
{{- $api := "ballast.dev/v1alpha1" }}
{{- $hasCRD := .Capabilities.APIVersions.Has (print $api "/StoreCluster") }}
{{- if and $hasCRD (not .Values.allowOlderStores) }}
{{- $older := list }}
{{- range $namespace := .Values.watchNamespaces | default (list "") }}
{{- range $store := (lookup $api "StoreCluster" $namespace "").items }}

{{- /* What the members have reported counts before a tag, which may be any text. */}}
{{- $releases := list }}
{{- range dig "status" "members" list $store }}
{{- with .release }}{{ $releases = append $releases . }}{{ end }}
{{- end }}
{{- if not $releases }}
{{- $tag := regexFind ":[^:/]+$" ($store.spec.image | default "" | splitList "@" | first) }}
{{- $tag = empty $store.spec.image | ternary $store.spec.version (trimPrefix ":" $tag) }}
{{- $releases = list $tag }}
{{- end }}

{{- range $releases }}
{{- $release := regexFind "^v?0[.][1-9][0-9]{0,2}" (toString .) }}
{{- if and $release (semverCompare (print "<" $floor) $release) }}
{{- $older = append $older (printf "%s/%s" $store.metadata.namespace $store.metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- with $older }}
{{- fail (printf "this operator does not manage stores of a release before %s, and these run one: %s. Read \"Upgrade from an older release\" in docs/operate/upgrading.md, and set allowOlderStores=true to go on" $floor (uniq . | join ", ")) }}
{{- end }}
{{- end }}
