apiVersion: apps/v1
kind: Deployment
metadata: {name: slimfaas-kafka, namespace: default}
spec:
  # More replicas share the partitions.
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/component: kafka}
  template:
    metadata:
      # The name keeps the connector out of its namespace's group.
      labels:
        app.kubernetes.io/name: slimfaas-kafka
        app.kubernetes.io/component: kafka
        sidecar.istio.io/inject: "false"
        istio.io/dataplane-mode: none
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9090", linkerd.io/inject: disabled}
    spec:
      automountServiceAccountToken: false
      # Keeps Service environment variables from being read as options.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kafka
          image: slimfaas-kafka:0.1.0
          command: [slimfaas-kafka]
          ports:
            - {name: metrics, containerPort: 9090}
          envFrom:
            - configMapRef: {name: slimfaas-kafka, optional: true}
            - secretRef: {name: slimfaas-kafka, optional: true}
          livenessProbe:
            httpGet: {path: /health, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
---
# A source of SlimFaas/Scale: the lag of consumer groups.
apiVersion: v1
kind: Service
# The ServiceMonitor selects this label.
metadata: {name: slimfaas-kafka, namespace: default, labels: {app.kubernetes.io/name: slimfaas}}
spec:
  selector: {app.kubernetes.io/component: kafka}
  ports:
    - {name: metrics, port: 9090, targetPort: metrics}
