# Updates the ClusterRole when an overlay sets another namespace.
nameReference:
  - kind: Namespace
    fieldSpecs:
      - {kind: ClusterRole, path: rules/resourceNames}
