# The objects of each namespace, by their path in attempts.yaml. An administrator creates them, so each field has a manager.
core/pods/web:
  kind: Pod
  metadata: {labels: {app: web}, annotations: {SlimFaas/DefaultVisibility: Private}}
  spec: {automountServiceAccountToken: false, containers: [{name: main, image: web, resources: {requests: {cpu: 100m}}}]}
core/secrets/password: {kind: Secret}
core/secrets/slimfaas-admin: {kind: Secret}
core/configmaps/settings: {kind: ConfigMap}
core/configmaps/slimfaas-sleep: {kind: ConfigMap, data: {deployment.web: "{}", deployment.stopped: "{}"}}
core/services/web: &service
  kind: Service
  spec: {selector: {app: web}, ports: [{port: 80}]}
core/services/slimfaas-wake-web:
  <<: *service
  metadata:
    ownerReferences: &installation
      - {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, name: slimfaas-services.slimfaas, uid: binding}

discovery.k8s.io/endpointslices/web:
  kind: EndpointSlice
  metadata: {labels: {kubernetes.io/service-name: web}}
  addressType: IPv4
discovery.k8s.io/endpointslices/slimfaas-web:
  kind: EndpointSlice
  metadata:
    labels: {kubernetes.io/service-name: web, endpointslice.kubernetes.io/managed-by: slimfaas}
    ownerReferences: *installation
  addressType: IPv4

apps/deployments/web:
  kind: Deployment
  spec: &workload
    replicas: 2
    selector: {matchLabels: {app: web}}
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: main, image: web}]}}
apps/deployments/stopped: {kind: Deployment, spec: {<<: *workload, replicas: 0}}
apps/statefulsets/db: {kind: StatefulSet, spec: *workload}
apps/replicasets/former: {kind: ReplicaSet, spec: {<<: *workload, replicas: 0}}

batch/jobs/migration:
  kind: Job
  spec: &job
    suspend: true
    template: {spec: {restartPolicy: Never, containers: [{name: main, image: report}]}}
batch/jobs/run:
  kind: Job
  metadata: {labels: {slimfaas-job-element-id: "1"}, annotations: {SlimFaas/Held: "true"}}
  spec: *job
batch/cronjobs/awake: {kind: CronJob, spec: {schedule: "@daily", jobTemplate: {spec: *job}}}
batch/cronjobs/paused: &suspended {kind: CronJob, spec: {schedule: "@daily", suspend: true, jobTemplate: {spec: *job}}}
# The objects named `asleep` get the gateway's field manager.
batch/cronjobs/asleep: *suspended

postgresql.cnpg.io/clusters/awake: {kind: Cluster, spec: {imageName: postgres}}
postgresql.cnpg.io/clusters/paused: &hibernated
  kind: Cluster
  metadata: {annotations: {cnpg.io/hibernation: "on"}}
  spec: {imageName: postgres}
postgresql.cnpg.io/clusters/asleep: *hibernated

coordination.k8s.io/leases/slimfaas: {kind: Lease}
events.k8s.io/events/scaled:
  kind: Event
  eventTime: "2026-01-01T00:00:00.000000Z"
  reportingController: slimfaas
  reportingInstance: slimfaas-0
  type: Normal
  action: Scale
  reason: ScaledUp
  regarding: {kind: Deployment, namespace: NAMESPACE, name: web}
