# Three gateways on different nodes and, where there are zones, in different zones. The base's PodDisruptionBudget lets
# them be evicted one at a time.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: slimfaas}
    patch: |-
      - {op: replace, path: /spec/replicas, value: 3}
      - op: replace
        path: /spec/template/spec/topologySpreadConstraints
        value:
          - maxSkew: 1
            topologyKey: kubernetes.io/hostname
            whenUnsatisfiable: DoNotSchedule
            # Excludes unschedulable nodes from the spread.
            nodeTaintsPolicy: Honor
            labelSelector: {matchLabels: {app.kubernetes.io/name: slimfaas}}
          - maxSkew: 1
            topologyKey: topology.kubernetes.io/zone
            whenUnsatisfiable: ScheduleAnyway
            labelSelector: {matchLabels: {app.kubernetes.io/name: slimfaas}}
