# A topic calls a function, and the function publishes an event (docs/guides/kafka.md). Not part of `base`, because it brings a
# broker: one to try this with, which loses everything with its pod. Needs the chart's
# `kafka.enabled`, in the same namespace.
#
#   kubectl apply --filename deploy/examples/kafka.yaml
#   kubectl rollout restart deployment/slimfaas-kafka      # reads the options below
#   kubectl exec -i deployment/kafka -- /opt/kafka/bin/kafka-console-producer.sh \
#     --bootstrap-server localhost:9092 --topic orders <<< '{"order": 7}'
#   kubectl get events --field-selector reason=ScaledUp    # `checkout` was started by the record
apiVersion: v1
kind: ConfigMap
metadata: {name: slimfaas-kafka}
data:
  Kafka__BootstrapServers: kafka:9092
  SlimFaasKafka__Bindings__0__Topic: orders
  SlimFaasKafka__Bindings__0__ConsumerGroupId: checkout
  SlimFaasKafka__Bindings__0__FunctionName: checkout
  SlimFaasKafka__Bindings__0__Deliver: Async
  # The example function calls this URL, which publishes the event `com.example.paid`.
  SlimFaasKafka__Bindings__0__Path: /call?method=POST&url=http://slimfaas:5000/publish-event/com.example.paid
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: checkout}
spec:
  selector:
    matchLabels: {app: checkout}
  template:
    metadata:
      labels: {app: checkout}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
        # Limits asynchronous calls only; `Parallel` of a binding limits the requests of the connector.
        SlimFaas/NumberParallelRequest: "10"
        # Its own event, to see one. Usually another function subscribes.
        SlimFaas/SubscribeEvents: "Private:com.example.paid"
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: checkout
          image: slimfaas-example:0.1.0
          env:
            - {name: PORT, value: "8080"}
            - {name: FUNCTION_NAME, value: checkout}
          ports:
            - containerPort: 8080
          readinessProbe:
            httpGet: {path: /health, port: 8080}
            periodSeconds: 1
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: kafka}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: kafka}
  template:
    metadata:
      labels: {app: kafka}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      containers:
        - name: kafka
          image: apache/kafka:4.4.0
          env:
            - {name: KAFKA_NODE_ID, value: "1"}
            - {name: KAFKA_PROCESS_ROLES, value: "broker,controller"}
            - {name: KAFKA_CONTROLLER_QUORUM_VOTERS, value: "1@localhost:9093"}
            - {name: KAFKA_LISTENERS, value: "PLAINTEXT://:9092,CONTROLLER://:9093"}
            - {name: KAFKA_ADVERTISED_LISTENERS, value: "PLAINTEXT://kafka:9092"}
            - {name: KAFKA_CONTROLLER_LISTENER_NAMES, value: CONTROLLER}
            - {name: KAFKA_LISTENER_SECURITY_PROTOCOL_MAP, value: "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT"}
            - {name: KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR, value: "1"}
            - {name: KAFKA_AUTO_CREATE_TOPICS_ENABLE, value: "true"}
          ports:
            - containerPort: 9092
          readinessProbe:
            tcpSocket: {port: 9092}
          resources:
            requests: {cpu: 100m, memory: 512Mi}
            limits: {memory: 1Gi}
---
apiVersion: v1
kind: Service
metadata: {name: kafka}
spec:
  selector: {app: kafka}
  ports:
    - {port: 9092, targetPort: 9092}
