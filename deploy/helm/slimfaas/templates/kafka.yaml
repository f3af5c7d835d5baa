{{- if .Values.kafka.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "slimfaas.kafkaMetadata" . | nindent 2 }}
spec:
  # More replicas share the partitions.
  replicas: {{ .Values.kafka.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: slimfaas-kafka}
  template:
    metadata:
      # The name keeps the connector out of its namespace's group.
      {{- $labels := dict "app.kubernetes.io/name" "slimfaas-kafka" "app.kubernetes.io/component" "kafka" }}
      {{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9090" }}
      {{- include "slimfaas.podMetadata" (list . $labels $annotations) | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      # Keeps Service environment variables from being read as options.
      enableServiceLinks: false
      {{- with include "slimfaas.imagePullSecrets" . }}
      {{- nindent 6 . }}
      {{- end }}
      {{- include "slimfaas.auxiliaryScheduling" . | trim | nindent 6 }}
      {{- if .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{- include "slimfaas.topologySpreadConstraints" (list . $labels) | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "slimfaas.podSecurityContext" (list . "runAsUser" "runAsGroup") | nindent 8 }}
      containers:
        - name: kafka
          image: {{ include "slimfaas.image" (list . .Values.kafka.image) | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command: [slimfaas-kafka]
          ports:
            - {name: metrics, containerPort: 9090}
          envFrom:
            - configMapRef: {name: slimfaas-kafka, optional: true}
            - secretRef: {name: slimfaas-kafka, optional: true}
          {{- with .Values.kafka.extraEnv }}
          env: {{- toYaml . | nindent 12 }}
          {{- end }}
          livenessProbe:
            httpGet: {path: /health, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {{- toYaml .Values.kafka.resources | nindent 12 }}
---
# A source of SlimFaas/Scale: the lag of consumer groups.
apiVersion: v1
kind: Service
metadata:
  {{- include "slimfaas.kafkaMetadata" . | nindent 2 }}
spec:
  selector: {app.kubernetes.io/name: slimfaas-kafka}
  ports:
    - {name: metrics, port: 9090, targetPort: metrics}
{{- $namespaces := list .Release.Namespace }}
{{- range dig "monitoring" "callers" (list "monitoring/*") .Values.agent }}
{{- $namespaces = append $namespaces (splitList "/" . | first) }}
{{- end }}
---
# The metrics name the topics and receivers of all tenants. A guard would also reject the gateways, which scrape as external callers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "slimfaas.kafkaMetadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: slimfaas-kafka}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchExpressions:
              - {key: kubernetes.io/metadata.name, operator: In, values: {{ uniq $namespaces | toJson }}}
{{- end }}
