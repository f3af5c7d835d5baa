# One gateway that serves the functions of its own namespace. To install it elsewhere, list this directory in a
# kustomization of your own and say there which `namespace:` (docs/reference/kubernetes.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# A RoleBinding must name the namespace of its ServiceAccount, so there has to be one here.
namespace: default
resources: [rbac.yaml, service.yaml, statefulset.yaml, disruption.yaml]
labels:
  - pairs: {app.kubernetes.io/name: slimfaas}
