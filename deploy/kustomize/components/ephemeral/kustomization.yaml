# An emptyDir instead of a persistent volume. WARNING: queued requests, dead letters and job runs are lost with the last
# pod, which for a single gateway means at every upgrade. See docs/reference/kubernetes.md#storage.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: slimfaas}
    patch: |-
      - {op: remove, path: /spec/persistentVolumeClaimRetentionPolicy}
      - {op: remove, path: /spec/volumeClaimTemplates}
      - {op: add, path: /spec/template/spec/volumes/0, value: {name: data, emptyDir: {sizeLimit: 2Gi}}}
