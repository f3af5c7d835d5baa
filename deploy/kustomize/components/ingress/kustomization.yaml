# The gateway behind an ingress controller. Change the host, and add your class and certificate, by a patch.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [ingress.yaml]
patches:
  # Tells the clients behind the controller apart. Narrow it to the controller's pods if you can, and always together with
  # `nodeport`, whose external clients arrive from a node's address (docs/operations/kubernetes.md#behind-an-ingress).
  - target: {kind: StatefulSet, name: slimfaas}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: SlimFaas__TrustedProxies, value: "10.0.0.0/8,172.16.0.0/12,192.168.0.0/16,100.64.0.0/10,fc00::/7"}
