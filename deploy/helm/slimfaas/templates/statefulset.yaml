{{- $storage := include "slimfaas.storage" . }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace "slimfaas" }}
{{- if and (not $installed) (eq $storage "claim") }}
{{- include "slimfaas.checkStorageClass" . }}
{{- end }}
{{- with $installed }}
{{- $class := dig "spec" "storageClassName" "" (.spec.volumeClaimTemplates | default (list dict) | first) }}
{{- $hasOtherClass := and (eq $storage "claim") (ne $class $.Values.persistence.storageClass) }}
{{- if or (eq (empty .spec.volumeClaimTemplates) (eq $storage "claim")) $hasOtherClass }}
{{- fail "Kubernetes cannot change the volumes of the installed StatefulSet: keep the values of `persistence`, or follow docs/reference/kubernetes.md#change-the-storage" }}
{{- end }}
{{- range (first .spec.template.spec.containers).env }}
{{- if and (eq .name "SlimFaas__NamespaceLabel") (not $.Values.clusterWide) (not (hasKey $.Values.agent "enabled")) }}
{{- fail "clusterWide=false would remove the node agents, and open all private pods: set agent.enabled to true or false" }}
{{- end }}
{{- end }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "slimfaas.metadata" . | nindent 2 }}
spec:
  {{- with .Values.replicas }}
  replicas: {{ . }}
  {{- end }}
  serviceName: slimfaas-peers
  # Pods start in parallel; updates still replace them one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "slimfaas.selector" . | nindent 6 }}
  template:
    metadata:
      {{- $selector := include "slimfaas.selector" . | fromYaml }}
      {{- $annotations := dict }}
      {{- if eq $storage "none" }}
      {{- /* The Cluster Autoscaler keeps the node of a pod with an emptyDir. This one holds only events in transit. */}}
      {{- $_ := set $annotations "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "data" }}
      {{- end }}
      {{- include "slimfaas.podMetadata" (list . $selector $annotations) | nindent 6 }}
    spec:
      serviceAccountName: slimfaas
      automountServiceAccountToken: true
      # Keeps Service environment variables from being read as options.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with include "slimfaas.imagePullSecrets" . }}
      {{- nindent 6 . }}
      {{- end }}
      {{- with .Values.priorityClassName | default (include "slimfaas.ownPriorityClass" .) }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "slimfaas.podSecurityContext" (list . "runAsUser" "runAsGroup" "fsGroup") | nindent 8 }}
        fsGroupChangePolicy: OnRootMismatch
      topologySpreadConstraints:
        {{- if .Values.topologySpreadConstraints }}
        {{- include "slimfaas.topologySpreadConstraints" (list . $selector) | nindent 8 }}
        {{- else }}
        # Karpenter enforces even a preferred spread, so that one must allow all gateways on one node. The scheduler still
        # prefers the node with the fewest.
        - maxSkew: {{ eq .Values.spread.nodes "DoNotSchedule" | ternary 1 (.Values.replicas | default 3) }}
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: {{ .Values.spread.nodes }}
          {{- if eq .Values.spread.nodes "DoNotSchedule" }}
          # Excludes unschedulable nodes from the spread.
          nodeTaintsPolicy: Honor
          {{- end }}
          labelSelector:
            matchLabels: {{- include "slimfaas.selector" . | nindent 14 }}
        {{- with .Values.spread.zones }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ . }}
          labelSelector:
            matchLabels: {{- include "slimfaas.selector" $ | nindent 14 }}
        {{- end }}
        {{- end }}
      containers:
        - name: slimfaas
          image: {{ include "slimfaas.image" (list . .Values.image) | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command: [slimfaas, gateway]
          ports:
            - {name: http, containerPort: 5000}
            - {name: dashboard, containerPort: 5001}
            - {name: peer, containerPort: 3262}
          env:
            - name: SlimFaas__Namespace
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: SlimFaas__Hostname
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if .Values.peerKey.existingSecret }}
            - {name: SlimFaas__Peer__KeyFile, value: /etc/slimfaas/peer/key}
            {{- end }}
            {{- if .Values.adminToken.existingSecret }}
            - {name: SlimFaas__AdminTokenFile, value: /etc/slimfaas/admin/token}
            {{- end }}
            - {name: SlimFaas__ViewerTokenFile, value: /etc/slimfaas/admin/viewer-token}
            {{- if eq $storage "none" }}
            - {name: SlimFaas__Store__Directory, value: none}
            {{- end }}
            {{- with include "slimfaas.scopeEnv" . }}
            {{- trim . | nindent 12 }}
            {{- end }}
            {{- if and (include "slimfaas.wakesByServices" .) .Values.services.policyKinds }}
            - name: SlimFaas__Services__PolicyKinds
              value: >-
                {{- range .Values.services.policyKinds }}
                {{ .group }}/{{ .version }}/{{ .kind }}/{{ .resource }}/{{ .scope }},
                {{- end }}
            {{- end }}
            {{- if .Values.releaseRequests.enabled }}
            - {name: SlimFaas__ReleaseRequests__Percent, value: {{ .Values.releaseRequests.percent | quote }}}
            {{- end }}
            {{- include "slimfaas.checkHosts" . }}
            {{- with .Values.functionDomains }}
            - {name: SlimFaas__FunctionDomains, value: {{ join "," . | quote }}}
            {{- end }}
            {{- with include "slimfaas.allowedHosts" . }}
            - {name: SlimFaas__AllowedHosts, value: {{ . | quote }}}
            {{- end }}
            {{- with include "slimfaas.proxyNamespace" . }}
            - {name: SlimFaas__ProxyNamespaces, value: {{ . | quote }}}
            {{- end }}
            {{- with include "slimfaas.trustedProxies" . }}
            - {name: SlimFaas__TrustedProxies, value: {{ . | quote }}}
            {{- end }}
            {{- if and .Values.clusterWide (hasKey (.Values.agent.monitoring | default dict) "callers") }}
            # An empty value would select the default.
            - {name: SlimFaas__MonitoringCallers, value: {{ join "," .Values.agent.monitoring.callers | default "," | quote }}}
            {{- end }}
            {{- with .Values.waitingPageTemplate }}
            # Kubernetes expands $(NAME) in a value, unless the dollar sign is doubled.
            - {name: SlimFaas__WaitingPageTemplate, value: {{ replace "$" "$$" . | quote }}}
            {{- end }}
            {{- range .Values.extraEnv }}
            {{- if not (and (eq .name "SlimFaas__AllowedHosts") .value) }}
            {{- list . | toYaml | nindent 12 }}
            {{- end }}
            {{- end }}
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 1
            # A probe waits behind a client's burst of connections, and an unready gateway would refuse all other clients.
            timeoutSeconds: 5
          # Opening a large store after a crash can outlast the liveness probe.
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          livenessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 10
            # Tolerates a full accept queue on a busy node, because a restart would abort requests in flight.
            timeoutSeconds: 15
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: {{ eq $storage "none" | ternary "/tmp" "/var/lib/slimfaas" }}}
            {{- if .Values.peerKey.existingSecret }}
            - {name: peer-key, mountPath: /etc/slimfaas/peer, readOnly: true}
            {{- end }}
            - {name: admin-token, mountPath: /etc/slimfaas/admin, readOnly: true}
      volumes:
        {{- if eq $storage "none" }}
        - name: data
          emptyDir: {}
        {{- else if eq $storage "ephemeral" }}
        - name: data
          emptyDir: {sizeLimit: {{ .Values.persistence.size | quote }}}
        {{- end }}
        {{- with .Values.peerKey.existingSecret }}
        - name: peer-key
          secret: {secretName: {{ . | quote }}}
        {{- end }}
        # Optional. The entry `token` grants admin access, and `viewer-token` read-only access.
        - name: admin-token
          secret: {secretName: {{ .Values.adminToken.existingSecret | default "slimfaas-admin" | quote }}, optional: true}
  {{- with .Values.persistence }}
  {{- if eq $storage "claim" }}
  # With `whenScaled: Delete`, scaling to zero would delete every copy of the queues.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources: {requests: {storage: {{ .size | quote }}}}
  {{- end }}
  {{- end }}
