apiVersion: apps/v1
kind: StatefulSet
metadata: {name: slimfaas}
spec:
  replicas: 1
  serviceName: slimfaas-peers
  # All at once at first; updates are one by one all the same.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: slimfaas}
  template:
    metadata:
      labels: {app.kubernetes.io/name: slimfaas}
    spec:
      serviceAccountName: slimfaas
      automountServiceAccountToken: true
      # The names of other Services are no options of the gateway.
      enableServiceLinks: false
      # Longer than the gateway takes to leave: 5 seconds until everybody knows, 30 for running requests, 15 to hand over
      # large bodies of queued requests, and some for the store.
      terminationGracePeriodSeconds: 75
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: slimfaas}}
      containers:
        - name: slimfaas
          image: slimfaas:0.1.0
          command: [slimfaas, gateway]
          ports:
            - {name: http, containerPort: 5000}
            - {name: dashboard, containerPort: 5001}
            - {name: peer, containerPort: 3262}
          env:
            - name: SlimFaas__Namespace
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: SlimFaas__Hostname
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: SlimFaas__AdminTokenFile, value: /etc/slimfaas/admin/token}
            - {name: SlimFaas__ViewerTokenFile, value: /etc/slimfaas/admin/viewer-token}
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 1
          livenessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 10
            # A busy node is no reason to cut running requests.
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            # No limit of CPU: with one, a burst waits though the node has time to spare.
            requests: {cpu: 100m, memory: 76Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/slimfaas}
            - {name: admin-token, mountPath: /etc/slimfaas/admin, readOnly: true}
      volumes:
        - name: data
          emptyDir: {}
        # With its entry `token` people administer functions, queues and jobs, with `viewer-token` they only look. Not needed.
        - name: admin-token
          secret: {secretName: slimfaas-admin, optional: true}
