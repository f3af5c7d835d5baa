# Denies the gateway's changes of workloads, as a policy does that reserves them for a GitOps tool.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: "${NAMESPACE}"}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [apps], apiVersions: ["*"], resources: ["*/*"], operations: [UPDATE]}
  validations:
    - expression: request.userInfo.username != 'system:serviceaccount:${NAMESPACE}:slimfaas'
      message: workloads are managed by GitOps
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: "${NAMESPACE}"}
spec: {policyName: "${NAMESPACE}", validationActions: [Deny]}
