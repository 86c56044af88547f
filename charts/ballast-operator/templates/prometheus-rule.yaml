{{- $values := .Values.metrics.rules }}
{{- if $values.enabled }}
{{- $rules := .Files.Get "files/alerts.yaml"
  | replace "BACKUP_MAX_AGE_HOURS" ($values.backupMaxAgeHours | default 26 | toString)
  | fromYamlArray }}
{{- $unknown := $values.disabled | default list }}
{{- $runbooks := $values.runbookUrl | default "docs/runbooks.md" }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "ballast-operator.metadata" (list . "alerts" $values.labels) | nindent 2 }}
spec:
  groups:
  - name: ballast
    rules:
    {{- range $rules }}
    {{- if has .alert $unknown }}
    {{- $unknown = without $unknown .alert }}
    {{- else }}
    {{- $_ := set .annotations "runbook_url" (printf "%s#%s" $runbooks (lower .alert)) }}
    {{- list . | toYaml | nindent 4 }}
    {{- end }}
    {{- end }}
{{- with $unknown }}
{{- fail (printf "metrics.rules.disabled: there is no alert named %s" (first .)) }}
{{- end }}
{{- end }}
