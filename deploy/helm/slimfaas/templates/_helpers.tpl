{{/* Selector labels of the gateway. There is one gateway in a namespace, so they omit the release name. */}}
{{- define "slimfaas.selector" -}}
app.kubernetes.io/name: slimfaas
{{- end }}

{{- define "slimfaas.metadata" -}}
name: slimfaas
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "slimfaas.labels" . | nindent 2 }}
{{- end }}

{{- define "slimfaas.labels" -}}
{{ include "slimfaas.selector" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The label by which namespaces join; empty if none can. */}}
{{- define "slimfaas.namespaceLabel" -}}
{{- if .Values.clusterWide }}
{{- .Values.namespaceLabel }}
{{- else if ne .Values.namespaceLabel "slimfaas.io/served-by=default" }}
{{- fail "namespaceLabel needs clusterWide=true: without it, the gateway serves only its own namespace" }}
{{- end }}
{{- end }}

{{/* Not empty if the annotation SlimFaas/Group makes a Namespace join this installation. */}}
{{- define "slimfaas.isDefault" -}}
{{- if eq (include "slimfaas.namespaceLabel" .) "slimfaas.io/served-by=default" }}true{{ end }}
{{- end }}

{{/* The value `policy` as JSON, for the gateways, the agents and the admission policy; empty if it is disabled. */}}
{{- define "slimfaas.namespacePolicy" -}}
{{- $policy := .Values.policy }}
{{- if $policy.enabled }}
{{- $label := include "slimfaas.namespaceLabel" . | required "policy needs clusterWide=true" | splitList "=" }}
{{- if not (or $policy.matchLabels $policy.dryRun) }}
{{- fail "this policy would put every namespace to sleep: set policy.matchLabels, or policy.dryRun=true" }}
{{- end }}
{{- $labels := dict }}
{{- range $key, $value := $policy.matchLabels }}
{{- $_ := set $labels $key (toString $value) }}
{{- end }}
{{- $annotations := dict }}
{{- range $key, $value := $policy.annotations }}
{{- $_ := set $annotations $key (kindIs "map" $value | ternary (toJson $value) (toString $value)) }}
{{- end }}
{{- if hasKey $annotations "SlimFaas/DryRun" }}
{{- fail "policy.annotations must not have SlimFaas/DryRun: set policy.dryRun, which the API server enforces too" }}
{{- end }}
{{- if $policy.dryRun }}
{{- $_ := set $annotations "SlimFaas/DryRun" "true" }}
{{- end }}
{{- $system := list "kube-*" "*-system" "openshift" "openshift-*" "gke-*" "slimfaas-test-*" }}
{{- $except := concat $system (list .Release.Namespace .Values.agent.namespace) }}
{{- $joins := dict "key" (first $label) "value" (last $label) }}
{{- dict "matchLabels" $labels "except" $except "joins" $joins "annotations" $annotations | toJson }}
{{- else if $policy.dryRun }}
{{- fail "policy.dryRun has no effect without policy.enabled=true: set both, or neither" }}
{{- end }}
{{- end }}

{{/* Not empty if Services wake their workloads. */}}
{{- define "slimfaas.wakesByServices" -}}
{{- $enabled := .Values.services.enabled }}
{{- if eq (toString $enabled) "auto" | ternary .Values.clusterWide $enabled }}true{{ end }}
{{- end }}

{{/* The volume of the store: claim, ephemeral or none. */}}
{{- define "slimfaas.storage" -}}
{{- if .Values.persistence.enabled }}
{{- .Values.persistence.ephemeral | ternary "ephemeral" "claim" }}
{{- else if .Values.persistence.ephemeral }}
{{- fail "persistence.enabled=false means no store, and persistence.ephemeral=true a store in an emptyDir: set only one of them" }}
{{- else }}none
{{- end }}
{{- end }}

{{/*
Fails if the gateways' claims could not be bound. They would stay Pending, and Kubernetes lets nobody change their class.
A denied lookup fails the release, and only a cluster administrator can certainly read StorageClasses. `helm template` and Argo CD
can look up nothing.
*/}}
{{- define "slimfaas.checkStorageClass" -}}
{{- if and .Values.clusterWide (lookup "v1" "Namespace" "" "kube-system") }}
{{- $wanted := .Values.persistence.storageClass }}
{{- $names := list }}
{{- $isAvailable := false }}
{{- range (lookup "storage.k8s.io/v1" "StorageClass" "" "").items }}
{{- $names = append $names .metadata.name }}
{{- $annotations := .metadata.annotations | default dict }}
{{- $isDefault := has "true" (pick $annotations "storageclass.kubernetes.io/is-default-class" "storageclass.beta.kubernetes.io/is-default-class" | values) }}
{{- $isAvailable = or $isAvailable (eq .metadata.name $wanted) (and $isDefault (not $wanted)) }}
{{- end }}

{{- /* The claims of an earlier installation are used again, and volumes that were created by hand need no StorageClass. */}}
{{- if not $isAvailable }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace "data-slimfaas-0" }}
{{- $isAvailable = eq (dig "status" "phase" "" $claim) "Bound" }}
{{- range (lookup "v1" "PersistentVolume" "" "").items }}
{{- $isAvailable = or $isAvailable (and (eq .status.phase "Available") (eq (.spec.storageClassName | default "") $wanted)) }}
{{- end }}
{{- end }}

{{- if not $isAvailable }}
{{- $missing := empty $wanted | ternary "default StorageClass" (print "StorageClass " $wanted) }}
{{- $choice := empty $names | ternary "install a storage provisioner" (print "set persistence.storageClass to one of " (join ", " $names)) }}
{{- fail (printf "the gateways need volumes for their queue, but the cluster has no %s: %s. If you need only sleep and synchronous calls, set persistence.enabled=false" $missing $choice) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The reference of an image. Takes a list of the root context and the image's values. */}}
{{- define "slimfaas.image" -}}
{{- printf "%s:%s" (last .).repository ((last .).tag | default (first .).Chart.AppVersion) }}
{{- end }}

{{/* The field imagePullSecrets of a pod; empty without such Secrets. */}}
{{- define "slimfaas.imagePullSecrets" -}}
{{- with .Values.image.pullSecrets -}}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The name of the PriorityClass that the chart creates; empty if it creates none. */}}
{{- define "slimfaas.ownPriorityClass" -}}
{{- if and (not .Values.priorityClassName) (or .Values.clusterWide .Values.releaseRequests.enabled) -}}
slimfaas-{{ .Release.Namespace }}
{{- end }}
{{- end }}

{{/* The rows of `workloadKinds` and of `operators`, as a JSON array. */}}
{{- define "slimfaas.kindRows" -}}
{{- $rows := .Values.workloadKinds | default list }}
{{- range .Values.operators }}
{{- $rows = append $rows (get ($.Files.Get "operators.yaml" | fromYaml) .) }}
{{- end }}
{{- toJson $rows }}
{{- end }}

{{/* The value of SlimFaas__WorkloadKinds: a list of names, unless a row has more than its four names. */}}
{{- define "slimfaas.workloadKinds" -}}
{{- $kinds := list }}
{{- $needsJson := false }}
{{- range include "slimfaas.kindRows" . | fromJsonArray }}
{{- $kinds = append $kinds (printf "%s/%s/%s/%s" .group .version .kind .resource) }}
{{- $needsJson = or $needsJson (gt (len .) 4) }}
{{- end }}
{{- ternary (include "slimfaas.kindRows" .) (join "," $kinds) $needsJson }}
{{- end }}

{{/* The entries of `env` that decide what the gateways can wake. */}}
{{- define "slimfaas.scopeEnv" -}}
{{- range .Values.extraEnv }}
{{- if regexMatch "^(?i)SlimFaas__Namespace(Label|Policy)" .name }}
{{- fail (printf "extraEnv has %s, which node agents would not see: use the value namespaceLabel or policy" .name) }}
{{- end }}
{{- end }}
{{- with include "slimfaas.workloadKinds" . }}
- {name: SlimFaas__WorkloadKinds, value: {{ . | quote }}}
{{- end }}
{{- with include "slimfaas.namespaceLabel" . }}
- {name: SlimFaas__NamespaceLabel, value: {{ . | quote }}}
{{- end }}
{{- with include "slimfaas.namespacePolicy" . }}
- {name: SlimFaas__NamespacePolicy, value: {{ . | quote }}}
{{- end }}
{{- if include "slimfaas.wakesByServices" . }}
- {name: SlimFaas__Services__Ports, value: {{ .Values.services.ports | quote }}}
{{- end }}
{{- end }}

{{- define "slimfaas.kafkaMetadata" -}}
name: slimfaas-kafka
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "slimfaas.labels" . | nindent 2 }}
{{- end }}

{{/* Fields of a pod's securityContext. Takes a list of the root context and the names of the ids that the pod needs. */}}
{{- define "slimfaas.podSecurityContext" -}}
{{- $root := first . -}}
runAsNonRoot: true
{{- range $name := rest . }}
{{- $id := index ($root.Values.podSecurityContext | default dict) $name }}
{{- if eq (toString $id) "auto" }}
{{- if not ($root.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
{{ $name }}: 65532
{{- end }}
{{- else if not (kindIs "invalid" $id) }}
{{ $name }}: {{ int64 $id }}
{{- end }}
{{- end }}
seccompProfile: {type: RuntimeDefault}
{{- with ($root.Values.podSecurityContext | default dict).seLinuxOptions }}
seLinuxOptions: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/*
Labels and annotations of a pod. Takes a list of the root context, and the labels and the annotations that no value can
replace. Pods stay out of service meshes, whose proxies hide the identity of callers, unless the values say otherwise.
*/}}
{{- define "slimfaas.podMetadata" -}}
{{- $values := (first .).Values }}
{{- $labels := dict "sidecar.istio.io/inject" "false" "istio.io/dataplane-mode" "none" }}
{{- $annotations := dict "linkerd.io/inject" "disabled" -}}
labels: {{- mergeOverwrite $labels ($values.podLabels | default dict) (index . 1) | toYaml | nindent 2 }}
annotations: {{- mergeOverwrite $annotations ($values.podAnnotations | default dict) (index . 2) | toYaml | nindent 2 }}
{{- end }}

{{/*
Scheduling of the pods that are no gateways. They get only the node affinity: an anti-affinity that keeps gateways apart
could leave them no node.
*/}}
{{- define "slimfaas.auxiliaryScheduling" -}}
{{- $fields := pick .Values "priorityClassName" "nodeSelector" "tolerations" }}
{{- $_ := set $fields "affinity" (pick (.Values.affinity | default dict) "nodeAffinity") }}
{{- range $name, $value := $fields }}
{{- if $value }}
{{ dict $name $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The value `topologySpreadConstraints`. Takes a list of the root context and the labels that are selected by default. */}}
{{- define "slimfaas.topologySpreadConstraints" -}}
{{- $selector := dict "labelSelector" (dict "matchLabels" (last .)) }}
{{- $constraints := list }}
{{- range (first .).Values.topologySpreadConstraints }}
{{- $constraints = append $constraints (hasKey . "labelSelector" | ternary . (merge (dict) . $selector)) }}
{{- end }}
{{- toYaml $constraints }}
{{- end }}
