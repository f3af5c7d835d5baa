{{- /* Only this installation has two ways to join, so only here does the label say that a namespace has functions. */}}
{{- if include "slimfaas.isDefault" . }}
{{- $name := printf "slimfaas-%s.namespaces" .Release.Namespace }}
---
# Refuses to begin a dry run in a namespace that is served for its functions, because it would start none of them.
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
        operations: [CREATE, UPDATE]
  variables:
    - name: isOwn
      expression: request.name == '{{ .Release.Namespace }}'
    - name: isServedForFunctions
      expression: >-
        variables.isOwn || object.metadata.?labels[?'slimfaas.io/served-by'].orValue('') == 'default'
    - name: beginsDryRun
      expression: >-
        (oldObject == null || oldObject.metadata.?annotations[?'SlimFaas/DryRun'].orValue('false').trim().lowerAscii() == 'false')
        && object.metadata.?annotations[?'SlimFaas/DryRun'].orValue('false').trim().lowerAscii() != 'false'
  validations:
    - expression: "!(variables.beginsDryRun && variables.isServedForFunctions)"
      reason: Forbidden
      messageExpression: >-
        'this namespace is served for its functions and jobs, and a dry run would start none of them. Try it in another namespace'
        + (variables.isOwn ? '' : '. If it has none, leave out the label, or first run `kubectl label namespace ' + request.name + ' slimfaas.io/served-by-`')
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
