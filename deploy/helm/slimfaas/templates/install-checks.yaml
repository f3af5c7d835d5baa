{{- /*
Hooks by which a failed installation says why. Argo CD skips them, since it shows the state of each pod itself.
*/}}
{{- if include "slimfaas.runsHooks" . }}
{{- $image := include "slimfaas.image" (list . .Values.image) }}
{{- $gateways := lookup "apps/v1" "StatefulSet" .Release.Namespace "slimfaas" }}

{{- /* Each program, with its image and the workload that runs it. */}}
{{- $programs := list (dict "name" "slimfaas" "image" $image "installed" $gateways) }}
{{- if .Values.kafka.enabled }}
{{- $connector := lookup "apps/v1" "Deployment" .Release.Namespace "slimfaas-kafka" }}
{{- $programs = append $programs (dict "name" "slimfaas-kafka" "image" (include "slimfaas.image" (list . .Values.kafka.image)) "installed" $connector) }}
{{- end }}
{{- with .Subcharts.agent }}
{{- $agents := lookup "apps/v1" "DaemonSet" .Values.namespace "slimfaas-agent" }}
{{- $programs = append $programs (dict "name" "slimfaas-agent" "image" (include "slimfaas-agent.image" .) "installed" $agents "pullSecrets" .Values.image.pullSecrets) }}
{{- end }}

{{- range $programs }}
{{- if ne .image (dig "spec" "template" "spec" "containers" (list dict) .installed | first | dig "image" "") }}
{{- /* Of a failed pod without a log, Helm prints only the name. */}}
{{- $shortImage := regexReplaceAll "[^a-z0-9]+" (base .image | splitList "@" | first | lower) "-" }}
{{- $name := print "pull-image-" $shortImage | trunc 63 | trimSuffix "-" }}
{{- $container := dict "name" "image-check" "image" .image "command" (list .name "--version") }}
{{- $pod := include "slimfaas.hookPod" (dict "root" $ "name" "slimfaas-image-check" "container" $container) | fromYaml }}
{{- range .pullSecrets }}
{{- $secrets := append ($pod.spec.imagePullSecrets | default list) (dict "name" .) }}
{{- $_ := set $pod.spec "imagePullSecrets" (uniq $secrets) }}
{{- end }}
---
# Tries a new image before anything uses it. With a wrong one, not even the hooks of an uninstall could run.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- toYaml $pod.metadata.labels | nindent 4 }}
  annotations:
    {{- toYaml $pod.metadata.annotations | nindent 4 }}
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-output-log-policy: hook-failed
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    argocd.argoproj.io/hook: Skip
spec:
  # The kubelet would retry a pull for ever.
  activeDeadlineSeconds: 90
  {{- toYaml $pod.spec | nindent 2 }}
{{- end }}
{{- end }}

{{- /*
Only until the release has worked once. An upgrade replaces one agent after the other, which may take longer than Helm waits.
The Service tells, because runbooks delete the StatefulSet, and the new one may be unready until their next step.
After a failure, Helm's history tells. If that is not in the namespace's Secrets, the failed Job does until it expires.
*/}}
{{- $statuses := list }}
{{- range (lookup "v1" "Secret" .Release.Namespace "").items }}
{{- if and (eq .type "helm.sh/release.v1") (eq (dig "labels" "name" "" .metadata) $.Release.Name) }}
{{- $statuses = append $statuses .metadata.labels.status }}
{{- end }}
{{- end }}
{{- $hasOnlyFailed := and $statuses (not (has "deployed" $statuses)) (not (has "superseded" $statuses)) }}
{{- if or $hasOnlyFailed (not (lookup "v1" "Service" .Release.Namespace "slimfaas")) (lookup "batch/v1" "Job" .Release.Namespace "slimfaas-wait-ready") }}
{{- $command := list "slimfaas" "wait-ready" (print "--namespace=" .Release.Namespace) }}
{{- if .Subcharts.agent }}
{{- $command = append $command (print "--agent-namespace=" .Values.agent.namespace) }}
{{- end }}
---
# Waits until the gateways and the agents are ready, and otherwise names the cause.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "slimfaas.waitMetadata" (list . .Release.Namespace) | nindent 2 }}
    # After its permissions, and after the temporary admission policy is gone.
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Shorter than Helm's default timeout.
  activeDeadlineSeconds: 285
  # A failed Job stays for its log, and so that the next attempt waits too.
  ttlSecondsAfterFinished: 86400
  template:
    {{- $container := dict "name" "wait-ready" "image" $image "command" $command }}
    {{- include "slimfaas.hookPod" (dict "root" . "name" "slimfaas-wait-ready" "serviceAccount" "slimfaas" "container" $container) | nindent 4 }}
{{- if .Subcharts.agent }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "slimfaas.waitMetadata" (list . .Values.agent.namespace) | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [daemonsets]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods, events]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "slimfaas.waitMetadata" (list . .Values.agent.namespace) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas-wait-ready}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
{{- end }}
{{- end }}
