# The objects that the controller of Argo CD needs in its namespace.
apiVersion: v1
kind: Secret
metadata:
  name: argocd-secret
  labels: {app.kubernetes.io/part-of: argocd}
stringData: {server.secretkey: unused}
---
apiVersion: argoproj.io/v1alpha1
kind: AppProject
metadata: {name: default}
spec:
  sourceRepos: ["*"]
  destinations: [{server: "*", namespace: "*"}]
  clusterResourceWhitelist: [{group: "*", kind: "*"}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: argocd-cm
  labels: {app.kubernetes.io/part-of: argocd}
data:
  # Watching the pods and Events of all other tests would occupy a CPU.
  resource.inclusions: |
    - apiGroups: ["*"]
      kinds: [ConfigMap, CronJob, Deployment, Ingress, Job, PodDisruptionBudget, Role, RoleBinding, Service, ServiceAccount, StatefulSet]
    - apiGroups: ["*"]
      kinds: [ClusterRole, ClusterRoleBinding, PriorityClass, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding]
  # ${SETTING}
