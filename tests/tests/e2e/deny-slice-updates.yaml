# Rejects each change of the gateways' EndpointSlices in one namespace.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: "${NAMESPACE}"}
spec:
  matchConstraints:
    namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: "${NAMESPACE}"}}
    objectSelector: {matchLabels: {endpointslice.kubernetes.io/managed-by: slimfaas}}
    resourceRules:
      - {apiGroups: [discovery.k8s.io], apiVersions: [v1], resources: [endpointslices], operations: [UPDATE]}
  validations: [{expression: "false"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: "${NAMESPACE}"}
spec: {policyName: "${NAMESPACE}", validationActions: [Deny]}
