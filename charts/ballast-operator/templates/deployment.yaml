{{- if and (gt (int .Values.replicas) 1) (not .Values.leaderElection) }}
{{- fail "replicas above 1 need leaderElection: without it all instances act on the same stores" }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "ballast-operator.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ballast-operator.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  {{- if not .Values.leaderElection }}
  # Without a Lease two instances must never overlap.
  strategy:
    type: Recreate
  {{- end }}
  selector:
    matchLabels:
      {{- include "ballast-operator.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "ballast-operator.labels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "ballast-operator.serviceAccount" . }}
      {{- include "ballast-operator.podSettings" . | trim | nindent 6 }}
      containers:
      - name: operator
        image: {{ include "ballast-operator.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: ["/usr/local/bin/ballast-operator"]
        args: ["run"]
        terminationMessagePolicy: FallbackToLogsOnError
        env:
        - name: RUST_LOG
          value: {{ .Values.logLevel | quote }}
        - name: WATCH_NAMESPACES
          value: {{ join "," .Values.watchNamespaces | quote }}
        {{- if not .Values.watchNamespaces }}
        - name: CLUSTER_ROLE_BINDING
          value: {{ .Release.Namespace }}-{{ include "ballast-operator.name" . }}
        {{- end }}
        - name: STORE_REPOSITORY
          value: {{ .Values.store.repository | quote }}
        - name: STORE_PULL_SECRETS
          value: "{{ range .Values.store.imagePullSecrets }}{{ .name }},{{ end }}"
        - name: OPERATOR_IMAGE
          value: {{ include "ballast-operator.image" . | quote }}
        - name: OPERATOR_PULL_POLICY
          value: {{ .Values.image.pullPolicy | quote }}
        - name: LEADER_ELECTION
          value: {{ .Values.leaderElection | quote }}
        - name: LEASE_NAME
          value: {{ include "ballast-operator.name" . | quote }}
        - name: RESYNC_SECONDS
          value: {{ .Values.resyncSeconds | quote }}
        - name: MAX_CONCURRENT_MAINTENANCE
          value: {{ .Values.maxConcurrentMaintenance | int | quote }}
        - name: COMPACTION_PATIENCE_SECONDS
          value: {{ .Values.compactionPatienceSeconds | int | quote }}
        - name: NODE_PATIENCE_SECONDS
          value: {{ .Values.nodePatienceSeconds | int | quote }}
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: POD_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        ports:
        - name: metrics
          containerPort: 8080
        livenessProbe:
          timeoutSeconds: 5
          failureThreshold: 6
          httpGet:
            path: /healthz
            port: metrics
        readinessProbe:
          timeoutSeconds: 5
          httpGet:
            path: /readyz
            port: metrics
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: ["ALL"]
        resources:
          {{- toYaml .Values.resources | nindent 10 }}
