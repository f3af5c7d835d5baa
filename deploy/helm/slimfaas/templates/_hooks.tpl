{{/*
Not empty under Helm, Flux and Argo CD, which know the kinds of the cluster. A plain `helm template` knows only API groups,
and its output goes to tools that would run a hook at once.
*/}}
{{- define "slimfaas.runsHooks" -}}
{{- if .Capabilities.APIVersions.Has "batch/v1/Job" }}true{{ end }}
{{- end }}

{{/*
The template of a hook's pod, which has one container with the gateway's resources. Takes a dict of:
- root: the root context;
- name: the name of the hook;
- serviceAccount: the pod's ServiceAccount, or empty if it needs no token;
- container: the container's name, image and command, and any env.
*/}}
{{- define "slimfaas.hookPod" -}}
{{- $values := .root.Values -}}
metadata:
  {{- /*
  The gateways' Services must not select this pod. A sidecar would keep it from ending, so it does not get the value
  podAnnotations, which may ask for one.
  */}}
  {{- $labels := dict "app.kubernetes.io/name" .name "sidecar.istio.io/inject" "false" }}
  {{- $annotations := dict "SlimFaas/Function" "false" }}
  {{- include "slimfaas.podMetadata" (list (dict "Values" (pick $values "podLabels")) $labels $annotations) | nindent 2 }}
spec:
  restartPolicy: Never
  {{- with .serviceAccount }}
  serviceAccountName: {{ . }}
  {{- end }}
  automountServiceAccountToken: {{ not (empty .serviceAccount) }}
  enableServiceLinks: false
  {{- with include "slimfaas.imagePullSecrets" .root }}
  {{- nindent 2 . }}
  {{- end }}
  {{- with include "slimfaas.auxiliaryScheduling" .root }}
  {{- trim . | nindent 2 }}
  {{- end }}
  securityContext:
    {{- include "slimfaas.podSecurityContext" (list .root "runAsUser" "runAsGroup") | nindent 4 }}
  containers:
    - {{ toYaml .container | indent 6 | trim }}
      {{- with $values.image.pullPolicy }}
      imagePullPolicy: {{ . }}
      {{- end }}
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources: {{- toYaml $values.resources | nindent 8 }}
{{- end }}

{{/* The metadata of an object of the hook that waits for an installation. Takes a list of the root context and a namespace. */}}
{{- define "slimfaas.waitMetadata" -}}
name: slimfaas-wait-ready
namespace: {{ last . | quote }}
labels: {{- include "slimfaas.labels" (first .) | nindent 2 }}
annotations:
  helm.sh/hook: post-install,post-upgrade
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  argocd.argoproj.io/hook: Skip
{{- end }}
