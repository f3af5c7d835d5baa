{{- with include "slimfaas.namespaceLabel" . }}
{{- if semverCompare "<1.30.0-0" $.Capabilities.KubeVersion.Version }}
{{- fail "the cluster-wide installation needs Kubernetes 1.30: upgrade the cluster, or set clusterWide=false" }}
{{- end }}
{{- $name := printf "slimfaas-%s" $.Release.Namespace }}
{{- $label := splitList "=" . }}
{{- $named := prepend $.Values.namespaces $.Release.Namespace }}
{{- $rows := include "slimfaas.kindRows" $ | fromJsonArray }}
# RBAC cannot select namespaces by a label, so these rules apply everywhere. The policy below restricts them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
rules:
  {{- include "slimfaas.rules" $ | nindent 2 }}
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list, watch]
  {{- if include "slimfaas.wakesByServices" $ }}
  {{- include "slimfaas.serviceRules" $ | nindent 2 }}
  # The ClusterRoleBinding owns the EndpointSlices of labelled namespaces, so that they are deleted with it.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterrolebindings]
    resourceNames: [{{ $name }}]
    verbs: [get]
  {{- end }}
  {{- if $.Values.releaseRequests.enabled }}
  {{- include "slimfaas.resizeRules" $ | nindent 2 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: {{ $.Release.Namespace | quote }}}
---
# In a namespace that is not served, the gateway may only undo its sleep. Above all, it may run no pod there.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchExpressions:
        - {key: {{ first $label | quote }}, operator: NotIn, values: [{{ last $label | quote }}]}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: {{ toJson $named }}}
    resourceRules:
      - apiGroups: ["", apps, batch, discovery.k8s.io{{ range $rows }}, {{ .group | quote }}{{ end }}]
        apiVersions: ["*"]
        resources: ["*/*"]
        operations: [CREATE, UPDATE, DELETE]
        scope: Namespaced
  matchConditions:
    - name: gateway
      expression: request.userInfo.username == 'system:serviceaccount:{{ $.Release.Namespace }}:slimfaas'
  variables:
    {{- if include "slimfaas.isDefault" $ }}
    # A selector cannot match annotations.
    - name: joinsByGroup
      expression: >-
        has(namespaceObject.metadata.annotations) && 'SlimFaas/Group' in namespaceObject.metadata.annotations
        && !('{{ first $label }}' in namespaceObject.metadata.labels)
    {{- end }}
    - name: subresource
      expression: "has(request.subResource) ? request.subResource : ''"
    - name: addsReplicas
      expression: >-
        variables.subresource == 'scale' && request.resource.resource != 'replicasets'
        && object.spec.?replicas.orValue(0) >= oldObject.spec.?replicas.orValue(0)
    # A changed owner would let the garbage collector delete the object.
    - name: keepsRelations
      expression: >-
        request.operation == 'UPDATE' && request.resource.resource == 'cronjobs' && variables.subresource == ''
        && object.metadata.?ownerReferences.orValue([]) == oldObject.metadata.?ownerReferences.orValue([])
        && object.metadata.?finalizers.orValue([]) == oldObject.metadata.?finalizers.orValue([])
        && object.metadata.?labels.orValue({}) == oldObject.metadata.?labels.orValue({})
    - name: suspensionManagers
      expression: >-
        oldObject.metadata.?managedFields.orValue([]).filter(entry,
        entry.?fieldsV1[?'f:spec'][?'f:suspend'].hasValue()).map(entry, entry.manager)
    - name: disownsCronJob
      expression: variables.keepsRelations && object.spec == oldObject.spec && 'slimfaas' in variables.suspensionManagers
    # The owner's suspension has a field manager. That of a gateway has none, or one of ours.
    - name: resumesCronJob
      expression: >-
        variables.keepsRelations && oldObject.spec.suspend && !object.spec.suspend && (size(variables.suspensionManagers) == 0
        || variables.suspensionManagers.exists(manager, manager in ['slimfaas', 'slimfaas-sleep']))
        && object.spec.jobTemplate == oldObject.spec.jobTemplate && object.spec.schedule == oldObject.spec.schedule
    {{- range $number, $row := $rows }}
    {{- with $row.stop }}
    {{- $isField := hasKey . "field" }}
    {{- $key := .field | default .annotation }}
    {{- $changed := ternary "?spec" "metadata.?annotations" $isField }}
    {{- $kept := ternary "metadata.?annotations" "?spec" $isField }}
    {{- $managed := ternary "[?'f:spec']" "[?'f:metadata'][?'f:annotations']" $isField }}
    {{- $old := printf "variables.oldFields%d" $number }}
    {{- $new := printf "variables.newFields%d" $number }}
    - name: oldFields{{ $number }}
      expression: dyn(oldObject.{{ $changed }}.orValue({}))
    - name: newFields{{ $number }}
      expression: dyn(object.{{ $changed }}.orValue({}))
    - name: stopManagers{{ $number }}
      expression: >-
        oldObject.metadata.?managedFields.orValue([]).filter(entry,
        entry.?fieldsV1{{ $managed }}[?'f:{{ $key }}'].hasValue()).map(entry, entry.manager)
    # As for a CronJob: only the row's field may change, and only away from a gateway's stop.
    - name: resumesKind{{ $number }}
      expression: >-
        request.operation == 'UPDATE' && variables.subresource == ''
        && request.resource.group == '{{ $row.group }}' && request.resource.resource == '{{ $row.resource }}'
        && object.metadata.?ownerReferences.orValue([]) == oldObject.metadata.?ownerReferences.orValue([])
        && object.metadata.?finalizers.orValue([]) == oldObject.metadata.?finalizers.orValue([])
        && object.metadata.?labels.orValue({}) == oldObject.metadata.?labels.orValue({})
        && object.{{ $kept }}.orValue({}) == oldObject.{{ $kept }}.orValue({})
        && {{ $old }}.all(key, key == '{{ $key }}' || key in {{ $new }})
        && {{ $new }}.all(key, key == '{{ $key }}' || (key in {{ $old }} && {{ $old }}[key] == {{ $new }}[key]))
        && ({{ $old }} == {{ $new }} || ('{{ $key }}' in {{ $old }} && {{ $old }}['{{ $key }}'] == {{ toJson .value }}))
        && (size(variables.stopManagers{{ $number }}) == 0
        || variables.stopManagers{{ $number }}.exists(manager, manager in ['slimfaas', 'slimfaas-sleep']))
    {{- end }}
    {{- end }}
    # RBAC restricts the name.
    - name: changesRecords
      expression: request.resource.resource == 'configmaps' && request.operation != 'CREATE'
    - name: deletesOwnObject
      expression: >-
        request.operation == 'DELETE' && oldObject.metadata.?ownerReferences.orValue([]).exists(owner,
        owner.kind == 'ClusterRoleBinding' && owner.name == '{{ $name }}')
  validations:
    - expression: >-
        {{- if include "slimfaas.isDefault" $ }}
        variables.joinsByGroup ||
        {{- end }}
        variables.addsReplicas || variables.disownsCronJob || variables.resumesCronJob || variables.changesRecords
        || variables.deletesOwnObject
        {{- range $number, $row := $rows }}{{ if $row.stop }} || variables.resumesKind{{ $number }}{{ end }}{{ end }}
      reason: Forbidden
      message: {{ printf "this namespace has not opted in: it lacks the label %s" . | quote }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
