{{- /* Only this installation has two ways to join, so only here does the label say that a namespace has functions. */}}
{{- if include "slimfaas.isDefault" . }}
{{- $name := printf "slimfaas-%s.namespaces" .Release.Namespace }}
---
# Refuses a change to a Namespace that is meant for its group, and would harm its functions.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
spec:
  # This prevents mistakes and is no boundary, so an error must not block anything.
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [namespaces]
        operations: [UPDATE]
  matchConditions:
    - name: active
      expression: "!has(object.metadata.deletionTimestamp)"
  variables:
    - name: versions
      expression: "[oldObject, object]"
    - name: isOwn
      expression: request.name == '{{ .Release.Namespace }}'
    - name: isUnlabelled
      expression: variables.versions.all(version, !version.metadata.?labels[?'slimfaas.io/served-by'].hasValue())
    - name: removesGroup
      expression: >-
        oldObject.metadata.?annotations[?'SlimFaas/Group'].hasValue() && !object.metadata.?annotations[?'SlimFaas/Group'].hasValue()
    - name: isServedForFunctions
      expression: >-
        variables.isOwn || variables.versions.all(version, version.metadata.?labels[?'slimfaas.io/served-by'].orValue('') == 'default')
    - name: beginsDryRun
      expression: >-
        oldObject.metadata.?annotations[?'SlimFaas/DryRun'].orValue('false').trim().lowerAscii() == 'false'
        && object.metadata.?annotations[?'SlimFaas/DryRun'].orValue('false').trim().lowerAscii() != 'false'
  validations:
    - expression: variables.isOwn || !(variables.removesGroup && variables.isUnlabelled)
      reason: Forbidden
      messageExpression: >-
        'without SlimFaas/Group, the namespace would leave SlimFaas, and any private functions would accept all connections. First run
        `kubectl label namespace ' + request.name + ' slimfaas.io/served-by=default`. To leave, remove that label afterwards'
    - expression: "!(variables.beginsDryRun && variables.isServedForFunctions)"
      reason: Forbidden
      messageExpression: >-
        'this namespace is served for its functions and jobs, and a dry run would start none of them. Try it in another namespace'
        + (variables.isOwn ? '' : '. If it has none, first run `kubectl label namespace ' + request.name + ' slimfaas.io/served-by-`')
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
