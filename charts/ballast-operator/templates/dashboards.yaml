{{- $values := .Values.metrics.dashboards }}
{{- if $values.enabled }}
{{- $labels := $values.labels | default (dict "grafana_dashboard" "1") }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "ballast-operator.metadata" (list . "dashboards" $labels) | nindent 2 }}
data:
  {{- (.Files.Glob "dashboards/*.json").AsConfig | nindent 2 }}
{{- end }}
