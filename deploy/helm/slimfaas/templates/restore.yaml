{{- /* The options that decide what the gateways can wake. */}}
{{- $options := list "SlimFaas__NamespaceLabel" "SlimFaas__NamespacePolicy" "SlimFaas__WorkloadKinds" "SlimFaas__Services__Ports" }}
{{- $env := prepend (include "slimfaas.scopeEnv" . | fromYamlArray) (dict "name" "SlimFaas__Namespace" "value" .Release.Namespace) }}
{{- range .Values.extraEnv }}
{{- if has .name $options }}
{{- $env = append $env . }}
{{- end }}
{{- end }}

{{- /* Most upgrades need no hook. A rollback always does, since Helm has rendered it long before. */}}
{{- $events := list "pre-rollback" }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "slimfaas" }}
{{- if hasKey (.metadata.annotations | default dict) "slimfaas.io/uninstalling" }}
{{- $events = append $events "pre-upgrade" }}
{{- end }}
{{- range (first .spec.template.spec.containers).env }}
{{- if and (has .name $options) (not (has . $env)) }}
{{- $events = append $events "pre-upgrade" }}
{{- end }}
{{- end }}
{{- end }}

{{- if include "slimfaas.runsHooks" . }}
{{- range $name := list "slimfaas-restore" "slimfaas-restore-dropped" }}
{{- $isUninstall := eq $name "slimfaas-restore" }}
{{- with $ }}
---
# Starts the sleeping workloads that nothing would wake afterwards, while the gateways still have their permissions.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
  annotations:
    {{- if $isUninstall }}
    helm.sh/hook: pre-delete
    {{- else }}
    helm.sh/hook: {{ uniq $events | join "," }}
    # A PreSync hook would lack its ServiceAccount in the first sync.
    argocd.argoproj.io/hook: Sync
    # Before the admission policy forgets what is dropped.
    argocd.argoproj.io/sync-wave: "-2"
    {{- end }}
    # The log names the namespaces that were not restored.
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
    # A failed Job stays, for its log.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  # Shorter than Helm's default timeout.
  activeDeadlineSeconds: 240
  template:
    {{- $command := concat (list "slimfaas" "restore-workloads") ($isUninstall | ternary list (list "--dropped")) }}
    {{- $container := dict "name" "restore" "image" (include "slimfaas.image" (list . .Values.image)) "command" $command "env" $env }}
    {{- include "slimfaas.hookPod" (dict "root" . "name" "slimfaas-restore" "serviceAccount" "slimfaas" "container" $container) | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
