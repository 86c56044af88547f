{{- $monitor := .Values.metrics.podMonitor }}
{{- if $monitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "ballast-operator.metadata" (list . "operator" $monitor.labels) | nindent 2 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "ballast-operator.selector" . | nindent 6 }}
  podMetricsEndpoints:
  - port: metrics
    interval: {{ $monitor.interval | default "30s" }}
    # Keeps each store's namespace, which the operator's own would replace.
    honorLabels: true
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "ballast-operator.metadata" (list . "members" $monitor.labels) | nindent 2 }}
spec:
  namespaceSelector:
    {{- with .Values.watchNamespaces }}
    matchNames: {{ toJson . }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/name: ballast
      app.kubernetes.io/component: store
  podMetricsEndpoints:
  - port: metrics
    interval: {{ $monitor.interval | default "30s" }}
    relabelings:
    # etcd's rules and dashboards expect one job per cluster, with "etcd" in its name.
    - sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_ballast_dev_cluster]
      separator: /
      targetLabel: job
      replacement: ballast-etcd/$1
    # They also expect members to differ only by instance. A pod's name outlasts its address.
    - sourceLabels: [__meta_kubernetes_pod_name]
      targetLabel: instance
    - action: labeldrop
      regex: pod
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "ballast-operator.metadata" (list . "archivers" $monitor.labels) | nindent 2 }}
spec:
  namespaceSelector:
    {{- with .Values.watchNamespaces }}
    matchNames: {{ toJson . }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels:
      ballast.dev/archiver: "true"
  podMetricsEndpoints:
  - port: metrics
    interval: {{ $monitor.interval | default "30s" }}
    relabelings:
    # Without "etcd" in its job, etcd's rules do not count the archiver as a member.
    - sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_ballast_dev_cluster]
      separator: /
      targetLabel: job
      replacement: ballast-archiver/$1
    - sourceLabels: [__meta_kubernetes_pod_name]
      targetLabel: instance
    - action: labeldrop
      regex: pod
{{- end }}
