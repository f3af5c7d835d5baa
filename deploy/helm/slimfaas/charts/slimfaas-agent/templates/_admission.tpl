{{/* Both charts have a copy of this file, because either can be installed without the other. A test compares them. */}}

{{/* Not empty if the cluster has the admission policy of this name, and its binding. */}}
{{- define "slimfaas.hasPolicy" -}}
{{- $api := "admissionregistration.k8s.io/v1" }}
{{- if and (lookup $api "ValidatingAdmissionPolicy" "" .) (lookup $api "ValidatingAdmissionPolicyBinding" "" .) }}true{{ end }}
{{- end }}

{{/* A CEL condition: an update leaves a map as it is. Takes a list of the map's path in the object, and the keys that may change. */}}
{{- define "slimfaas.celUnchanged" -}}
{{- $path := first . -}}
variables.versions.all(version, version{{ $path }}.all(key, key in [{{ last . }}] || object{{ $path }}[?key] == oldObject{{ $path }}[?key]))
{{- end }}

{{/* The metadata of each copy of the admission policy of this name, as a JSON array. */}}
{{- define "slimfaas.policyCopies" -}}
{{- $name := . }}
{{- /* The ClusterRole must never be bound without the policy. Argo CD creates an earlier wave first, and deletes it last. */}}
{{- $copies := list (dict "name" $name "annotations" (dict "argocd.argoproj.io/sync-wave" "-1")) }}

{{- /*
Helm creates the policy last, and a hook would be replaced in each upgrade. So a hook creates a temporary copy, which stays if
the release fails. Helm deletes a hook only when it runs one of the same name. Argo CD and `helm template` can look up nothing.
*/}}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
{{- $temporary := printf "%s.install" $name }}
{{- $hasPolicy := include "slimfaas.hasPolicy" $name }}
{{- $hasTemporary := include "slimfaas.hasPolicy" $temporary }}
{{- if not (or $hasPolicy $hasTemporary) }}
{{- $creation := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-weight" "1" }}
{{- $copies = append $copies (dict "name" $temporary "annotations" $creation) }}
{{- end }}
{{- if or $hasTemporary (not $hasPolicy) }}
{{- $deletion := dict "helm.sh/hook" "post-install,post-upgrade,post-delete" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- /* Kustomize, as a post-renderer, rejects two objects of one name and namespace. The API server ignores this namespace. */}}
{{- $copies = append $copies (dict "name" $temporary "namespace" "kube-system" "annotations" $deletion) }}
{{- end }}
{{- end }}
{{- toJson $copies }}
{{- end }}
