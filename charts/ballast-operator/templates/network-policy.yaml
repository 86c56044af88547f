{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "ballast-operator.metadata" (list . "operator" dict) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "ballast-operator.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
  - ports: [{port: metrics}]
    {{- with .Values.networkPolicy.metricsFrom }}
    from: {{ toJson . }}
    {{- end }}
  egress:
  {{- include "ballast-operator.apiServerEgress" . | nindent 2 }}
  # The members' client and metrics ports.
  - ports: [{port: 2379}, {port: 2381}]
    to:
    - podSelector:
        matchLabels:
          app.kubernetes.io/name: ballast
          app.kubernetes.io/component: store
      {{- with .Values.watchNamespaces }}
      namespaceSelector:
        matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}
      {{- else }}
      namespaceSelector: {}
      {{- end }}
  # The state of the stores' archivers and mirrors.
  - ports: [{port: 2381}]
    to:
    {{- range list (dict "ballast.dev/archiver" "true") (dict "app.kubernetes.io/name" "ballast" "app.kubernetes.io/component" "mirror") }}
    - podSelector:
        matchLabels: {{ toJson . }}
      {{- with $.Values.watchNamespaces }}
      namespaceSelector:
        matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}
      {{- else }}
      namespaceSelector: {}
      {{- end }}
    {{- end }}
{{- end }}
