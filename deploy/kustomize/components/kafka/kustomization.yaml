# The Kafka connector: records of topics call functions (docs/guides/kafka.md). Its options are the entries of the ConfigMap and
# the Secret `slimfaas-kafka`, which you create.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [kafka.yaml]
