# Rendered from the Helm chart by deploy/manifests/render.sh. docs/operations/kubernetes.md explains how to apply it.
---
# Source: slimfaas/templates/priority.yaml
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: slimfaas-slimfaas
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
value: 1000000
description: Lets a SlimFaas gateway start on a full node, since sleeping workloads need it to wake.
---
# Source: slimfaas/charts/agent/templates/namespace.yaml
apiVersion: v1
kind: Namespace
metadata:
  name: "slimfaas-agents"
  labels:
    app.kubernetes.io/name: slimfaas-agent
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
    # Agents need capabilities and hostPath volumes. Run nothing else here: any pod could mount their keys.
    pod-security.kubernetes.io/enforce: privileged
    # Keeps the gateway and its Jobs out, even if the Namespace gets SlimFaas/Group.
    slimfaas.io/served-by: none
---
# Source: slimfaas/charts/agent/templates/namespace.yaml
# GKE admits the system's priority classes outside kube-system only under a quota.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: slimfaas-agent
  namespace: "slimfaas-agents"
  labels:
    app.kubernetes.io/name: slimfaas-agent
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: ["system-node-critical"]}
---
# Source: slimfaas/templates/disruption.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: slimfaas
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  maxUnavailable: 1
  # An unready pod serves no traffic and must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: slimfaas
---
# Source: slimfaas/charts/agent/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: slimfaas-agent
  namespace: "slimfaas-agents"
  labels:
    app.kubernetes.io/name: slimfaas-agent
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
automountServiceAccountToken: false
---
# Source: slimfaas/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: slimfaas
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
    # Node agents treat the pods of this ServiceAccount as gateways, in the namespaces where it may scale workloads.
    slimfaas.io/gateway: "true"
  annotations:
    # Node agents guard the pods of the namespaces with this label.
    slimfaas.io/namespace-label: "slimfaas.io/served-by=default"
# Pods must opt in to the token, as the gateway's pods do.
automountServiceAccountToken: false
---
# Source: slimfaas/charts/agent/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-agent
  labels:
    app.kubernetes.io/name: slimfaas-agent
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
rules:
  # Pods define identities and guards. Labelled ServiceAccounts identify gateways.
  - apiGroups: [""]
    resources: [pods, serviceaccounts]
    verbs: [list, watch]
  # Connections to the Services of sleeping functions are redirected to a gateway.
  - apiGroups: [""]
    resources: [services]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  # Determines the namespaces in which a gateway has authority.
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
  # A change of RBAC triggers new reviews. Without this rule, agents repeat their reviews periodically.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [roles, rolebindings, clusterroles, clusterrolebindings]
    verbs: [list, watch]
  # Annotations of namespaces define groups. Deleting the agents' namespace uninstalls them.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [list, watch]
---
# Source: slimfaas/templates/cluster-roles.yaml
# RBAC cannot select namespaces by a label, so these rules apply everywhere. admission-policy.yaml restricts them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-slimfaas
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
rules:
  - apiGroups: [apps]
    resources: [deployments, statefulsets]
    verbs: [list, watch]
  - apiGroups: [apps]
    resources: [deployments/scale, statefulsets/scale]
    verbs: [patch]
  # The records of sleep, the wishes of users, and the status. Each is created by server-side apply, for which the name also restricts `create`.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [slimfaas-sleep, slimfaas-wishes, slimfaas-status]
    verbs: [get, list, watch, create, patch, delete]
  # After a broken release during sleep, the last working version is started.
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [list]
  - apiGroups: [apps]
    resources: [replicasets/scale]
    verbs: [patch]
  - apiGroups: [""]
    resources: [pods, services, persistentvolumeclaims]
    verbs: [list, watch]
  - apiGroups: [autoscaling]
    resources: [horizontalpodautoscalers]
    verbs: [list, watch]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [list, watch]
  - apiGroups: [batch]
    resources: [cronjobs]
    verbs: [list, watch]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [get, list, watch]
  # For the deletion cost, by which a scale-down removes idle pods. Never grant pods/status: agents trust the addresses in it.
  - apiGroups: [""]
    resources: [pods]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list, watch]
  # A workload that the API server calls stays up, because a wake needs the API server.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    verbs: [list, watch]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [list, watch]
  - apiGroups: [apiregistration.k8s.io]
    resources: [apiservices]
    verbs: [list, watch]
  # Groups give their workers a longer grace period, suspend their CronJobs during sleep, and skip the missed runs.
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
  - apiGroups: [batch]
    resources: [cronjobs, cronjobs/status]
    verbs: [patch]
  # The annotations of a group. A Role grants this only for its own namespace.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
  # The gateway enforces NetworkPolicies on the connections that it forwards.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  - apiGroups: [cilium.io]
    resources: [ciliumnetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [crd.projectcalico.org]
    resources: [networkpolicies]
    verbs: [list, watch]
  # A Service is not switched if the load balancer of an Ingress targets its pods.
  - apiGroups: [networking.k8s.io]
    resources: [ingresses]
    verbs: [list, watch]
  # Nor is it switched if Istio routes it by subsets.
  - apiGroups: [networking.istio.io]
    resources: [destinationrules]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch, create, patch, delete]
  # During sleep, the names in a headless Service resolve to Services that the gateway creates.
  - apiGroups: [""]
    resources: [services]
    verbs: [create, delete]
  # Under a cluster-wide policy, the gateway relays only the callers that a Namespace names.
  - apiGroups: [cilium.io]
    resources: [ciliumclusterwidenetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [crd.projectcalico.org]
    resources: [globalnetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [adminnetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [baselineadminnetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies]
    verbs: [list, watch]
  # The gateway reads the UID of the owner of its EndpointSlices.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterrolebindings]
    resourceNames: [slimfaas-services.slimfaas]
    verbs: [get]
---
# Source: slimfaas/templates/cluster-roles.yaml
# Commands tell the gateways from a tenant's pods by their binding. This adds the permission to the roles view, edit and admin.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-view.slimfaas
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterrolebindings]
    resourceNames: [slimfaas-slimfaas]
    verbs: [get]
---
# Source: slimfaas/templates/cluster-roles.yaml
# Sleep needs neither Jobs nor logs. A namespace consents to them by a RoleBinding to one of these roles.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-jobs.slimfaas
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
rules:
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [create, patch, delete]
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
---
# Source: slimfaas/templates/cluster-roles.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-logs.slimfaas
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
rules:
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
---
# Source: slimfaas/charts/agent/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: slimfaas-agent
  labels:
    app.kubernetes.io/name: slimfaas-agent
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: slimfaas-agent}
subjects:
  - {kind: ServiceAccount, name: slimfaas-agent, namespace: "slimfaas-agents"}
---
# Source: slimfaas/templates/cluster-roles.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: slimfaas-slimfaas
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: slimfaas-slimfaas}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: "slimfaas"}
---
# Source: slimfaas/templates/cluster-roles.yaml
# This binding grants nothing. It owns the EndpointSlices and wake Services of labelled namespaces, so that Kubernetes deletes
# them at an uninstall, and when `services.enabled` is turned off.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: slimfaas-services.slimfaas
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: slimfaas-slimfaas}
---
# Source: slimfaas/charts/agent/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: slimfaas-agent
  namespace: "slimfaas-agents"
  labels:
    app.kubernetes.io/name: slimfaas-agent
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
rules:
  # The first agent creates the keys. RBAC cannot restrict `create` by resource name.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [slimfaas-agent]
    verbs: [get, list, watch, update]
  # Distinguishes an uninstallation from a restart.
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [slimfaas-agent]
    verbs: [list, watch]
---
# Source: slimfaas/templates/rbac.yaml
# Minimal permissions of the gateway.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: slimfaas
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
rules:
  - apiGroups: [apps]
    resources: [deployments, statefulsets]
    verbs: [list, watch]
  - apiGroups: [apps]
    resources: [deployments/scale, statefulsets/scale]
    verbs: [patch]
  # The records of sleep, the wishes of users, and the status. Each is created by server-side apply, for which the name also restricts `create`.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [slimfaas-sleep, slimfaas-wishes, slimfaas-status]
    verbs: [get, list, watch, create, patch, delete]
  # After a broken release during sleep, the last working version is started.
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [list]
  - apiGroups: [apps]
    resources: [replicasets/scale]
    verbs: [patch]
  - apiGroups: [""]
    resources: [pods, services, persistentvolumeclaims]
    verbs: [list, watch]
  - apiGroups: [autoscaling]
    resources: [horizontalpodautoscalers]
    verbs: [list, watch]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [list, watch]
  - apiGroups: [batch]
    resources: [cronjobs]
    verbs: [list, watch]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [get, list, watch]
  # For the deletion cost, by which a scale-down removes idle pods. Never grant pods/status: agents trust the addresses in it.
  - apiGroups: [""]
    resources: [pods]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [create, patch, delete]
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
  # A restore marks the gateways, so that they put nothing to sleep. This subresource gives no access to the spec.
  - apiGroups: [apps]
    resources: [statefulsets/status]
    resourceNames: [slimfaas]
    verbs: [patch]
  # The Pod Security level, for configured jobs. A Role grants this only for its own namespace.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [slimfaas, slimfaas-store]
    verbs: [get, update]
  # The data of `slimfaas report`.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [slimfaas-report]
    verbs: [get, create, patch]
  # The first gateway creates the peer key and the admin token. RBAC cannot restrict `create` by resource name, but it
  # gives no read access to other Secrets, and grants less than creating Jobs does.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [slimfaas-peer, slimfaas-admin]
    verbs: [get]
---
# Source: slimfaas/templates/services.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: slimfaas-services
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
rules:
  # Groups give their workers a longer grace period, suspend their CronJobs during sleep, and skip the missed runs.
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
  - apiGroups: [batch]
    resources: [cronjobs, cronjobs/status]
    verbs: [patch]
  # The annotations of a group. A Role grants this only for its own namespace.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
  # The gateway enforces NetworkPolicies on the connections that it forwards.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  - apiGroups: [cilium.io]
    resources: [ciliumnetworkpolicies]
    verbs: [list, watch]
  - apiGroups: [crd.projectcalico.org]
    resources: [networkpolicies]
    verbs: [list, watch]
  # A Service is not switched if the load balancer of an Ingress targets its pods.
  - apiGroups: [networking.k8s.io]
    resources: [ingresses]
    verbs: [list, watch]
  # Nor is it switched if Istio routes it by subsets.
  - apiGroups: [networking.istio.io]
    resources: [destinationrules]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch, create, patch, delete]
  # During sleep, the names in a headless Service resolve to Services that the gateway creates.
  - apiGroups: [""]
    resources: [services]
    verbs: [create, delete]
  # The RoleBinding owns the EndpointSlices, so that they are deleted with it.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [rolebindings]
    resourceNames: [slimfaas-services]
    verbs: [get]
---
# Source: slimfaas/charts/agent/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: slimfaas-agent
  namespace: "slimfaas-agents"
  labels:
    app.kubernetes.io/name: slimfaas-agent
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas-agent}
subjects:
  - {kind: ServiceAccount, name: slimfaas-agent, namespace: "slimfaas-agents"}
---
# Source: slimfaas/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: slimfaas
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: "slimfaas"}
---
# Source: slimfaas/templates/services.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: slimfaas-services
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas-services}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: "slimfaas"}
---
# Source: slimfaas/templates/service.yaml
apiVersion: v1
kind: Service
metadata:
  name: slimfaas
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  selector:
    app.kubernetes.io/name: slimfaas
  ports:
    - name: http
      port: 5000
      targetPort: http
---
# Source: slimfaas/templates/service.yaml
# The dashboard is for operators, so it stays ClusterIP regardless of the type of the Service above.
apiVersion: v1
kind: Service
metadata:
  name: slimfaas-dashboard
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  selector:
    app.kubernetes.io/name: slimfaas
  ports:
    - {name: dashboard, port: 5001, targetPort: dashboard}
---
# Source: slimfaas/templates/service.yaml
# Headless Service for peer traffic, including pods that are not ready yet.
apiVersion: v1
kind: Service
metadata:
  name: slimfaas-peers
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: slimfaas
  ports:
    - {name: peer, port: 3262, targetPort: peer}
---
# Source: slimfaas/charts/agent/templates/daemonset.yaml
apiVersion: apps/v1
kind: DaemonSet
# Agents find their DaemonSet and ServiceAccount by this name.
metadata:
  name: slimfaas-agent
  namespace: "slimfaas-agents"
  labels:
    app.kubernetes.io/name: slimfaas-agent
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: slimfaas-agent}
  updateStrategy:
    type: RollingUpdate
    # Pinned eBPF programs stay active while an agent is replaced.
    rollingUpdate:
      maxUnavailable: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: slimfaas-agent
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations:
        linkerd.io/inject: disabled
    spec:
      serviceAccountName: slimfaas-agent
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: "system-node-critical"
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        seLinuxOptions:
          level: s0
          type: spc_t
      # Lets the agent see how long the threads of a pod wait for a CPU, so that a starved job does not look idle.
      hostPID: true
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      containers:
        - name: agent
          image: "slimfaas-agent:0.1.0"
          command: [slimfaas-agent, run]
          ports:
            - {name: status, containerPort: 3263}
          env:
            - name: SLIMFAAS_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: SLIMFAAS_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Callers that may scrape the metrics of guarded pods.
            - {name: SLIMFAAS_MONITORING_CALLERS, value: "monitoring/*"}
            - {name: SLIMFAAS_HOLD_SECONDS, value: "10"}
          readinessProbe:
            httpGet: {path: /ready, port: status}
            periodSeconds: 5
          # On a busy node, the kernel's verification of the eBPF programs can outlast the liveness probe.
          startupProbe:
            httpGet: {path: /health, port: status}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          livenessProbe:
            httpGet: {path: /health, port: status}
            periodSeconds: 10
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            # Runs as root: other users would need ambient capabilities, which Kubernetes cannot grant.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [BPF, PERFMON, NET_ADMIN]}
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 100m
              memory: 32Mi
          volumeMounts:
            - {name: cgroup, mountPath: /host/cgroup, readOnly: true, mountPropagation: HostToContainer}
            # Not below /sys/fs, where container runtimes' AppArmor profiles deny writes.
            - {name: bpf, mountPath: /host/bpf, mountPropagation: HostToContainer}
      volumes:
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        # Without a bpffs there, enforcement ends with the agent.
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
---
# Source: slimfaas/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: slimfaas
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  replicas: 3
  serviceName: slimfaas-peers
  # Pods start in parallel; updates still replace them one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: slimfaas
  template:
    metadata:
      labels:
        app.kubernetes.io/name: slimfaas
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations:
        linkerd.io/inject: disabled
    spec:
      serviceAccountName: slimfaas
      automountServiceAccountToken: true
      # Keeps Service environment variables from being read as options.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 300
      priorityClassName: "slimfaas-slimfaas"
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
        fsGroupChangePolicy: OnRootMismatch
      topologySpreadConstraints:
        # Karpenter enforces even a preferred spread, so that one must allow all gateways on one node. The scheduler still
        # prefers the node with the fewest.
        - maxSkew: 3
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: slimfaas
      containers:
        - name: slimfaas
          image: "slimfaas:0.1.0"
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
            - {name: SlimFaas__ViewerTokenFile, value: /etc/slimfaas/admin/viewer-token}
            - {name: SlimFaas__NamespaceLabel, value: "slimfaas.io/served-by=default"}
            - {name: SlimFaas__Services__Ports, value: "20000-21999"}
            - name: SlimFaas__Services__PolicyKinds
              value: >-
                cilium.io/v2/CiliumNetworkPolicy/ciliumnetworkpolicies/Namespaced,
                cilium.io/v2/CiliumClusterwideNetworkPolicy/ciliumclusterwidenetworkpolicies/Cluster,
                crd.projectcalico.org/v1/NetworkPolicy/networkpolicies/Namespaced,
                crd.projectcalico.org/v1/GlobalNetworkPolicy/globalnetworkpolicies/Cluster,
                policy.networking.k8s.io/v1alpha1/AdminNetworkPolicy/adminnetworkpolicies/Cluster,
                policy.networking.k8s.io/v1alpha1/BaselineAdminNetworkPolicy/baselineadminnetworkpolicies/Cluster,
                policy.networking.k8s.io/v1alpha2/ClusterNetworkPolicy/clusternetworkpolicies/Cluster,
            # An empty value would select the default.
            - {name: SlimFaas__MonitoringCallers, value: "monitoring/*"}
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 1
            # A probe waits behind a client's burst of connections, and an unready gateway would refuse all other clients.
            timeoutSeconds: 5
          # Opening a large store after a crash can outlast the liveness probe.
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          livenessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 10
            # Tolerates a full accept queue on a busy node, because a restart would abort requests in flight.
            timeoutSeconds: 15
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 100m
              memory: 76Mi
          volumeMounts:
            - {name: data, mountPath: /var/lib/slimfaas}
            - {name: admin-token, mountPath: /etc/slimfaas/admin, readOnly: true}
      volumes:
        # Optional. The entry `token` grants admin access, and `viewer-token` read-only access.
        - name: admin-token
          secret: {secretName: "slimfaas-admin", optional: true}
  # With `whenScaled: Delete`, scaling to zero would delete every copy of the queues.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "2Gi"}}
---
# Source: slimfaas/templates/namespace-admission.yaml
# Refuses to begin a dry run in a namespace that is served for its functions, because it would start none of them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: slimfaas-slimfaas.namespaces
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  # This prevents mistakes and is no boundary, so an error must not block anything.
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [namespaces]
        operations: [CREATE, UPDATE]
  variables:
    - name: isOwn
      expression: request.name == 'slimfaas'
    - name: isServedForFunctions
      expression: >-
        variables.isOwn || object.metadata.?labels[?'slimfaas.io/served-by'].orValue('') == 'default'
    - name: beginsDryRun
      expression: >-
        (oldObject == null || oldObject.metadata.?annotations[?'SlimFaas/DryRun'].orValue('false').trim().lowerAscii() == 'false')
        && object.metadata.?annotations[?'SlimFaas/DryRun'].orValue('false').trim().lowerAscii() != 'false'
  validations:
    - expression: "!(variables.beginsDryRun && variables.isServedForFunctions)"
      reason: Forbidden
      messageExpression: >-
        'this namespace is served for its functions and jobs, and a dry run would start none of them. Try it in another namespace'
        + (variables.isOwn ? '' : '. If it has none, leave out the label, or first run `kubectl label namespace ' + request.name + ' slimfaas.io/served-by-`')
---
# Source: slimfaas/templates/namespace-admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: slimfaas-slimfaas.namespaces
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  policyName: slimfaas-slimfaas.namespaces
  validationActions: [Deny]
