# A volume for each gateway, of the default storage class. Kubernetes does not change the claims of a StatefulSet that
# exists: docs/kubernetes.md says how to get there from the base.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: slimfaas}
      spec:
        # Keeps the data for a gateway that is recreated.
        persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
        volumeClaimTemplates:
          - metadata: {name: data}
            spec:
              accessModes: [ReadWriteOnce]
              resources: {requests: {storage: 2Gi}}
        template:
          spec:
            volumes:
              - {name: data, $patch: delete}
