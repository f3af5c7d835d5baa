# The requests that try each row of the table in docs/operations/security.md. Each is `METHOD GROUP/RESOURCE/NAME/SUBRESOURCE`,
# with its merge patch. A POST creates a patched copy of the object in objects.yaml. `in` names another namespace than the column's.

list workloads, pods, Services, Events and related objects, with the environment variables in their specs:
  - GET apps/deployments:
  - GET apps/statefulsets:
  - GET apps/replicasets:
  - GET core/pods:
  - GET core/services:
  - GET core/persistentvolumeclaims:
  - GET core/events:
  - GET core/configmaps/slimfaas-sleep:
  - GET autoscaling/horizontalpodautoscalers:
  - GET policy/poddisruptionbudgets:
  - GET batch/cronjobs:
  - GET batch/jobs:
  - GET networking.k8s.io/networkpolicies:
  - GET networking.k8s.io/ingresses:
  - GET discovery.k8s.io/endpointslices:
  - GET postgresql.cnpg.io/clusters:

list webhook configurations, CustomResourceDefinitions and APIServices:
  - GET admissionregistration.k8s.io/mutatingwebhookconfigurations:
  - GET admissionregistration.k8s.io/validatingwebhookconfigurations:
  - GET apiextensions.k8s.io/customresourcedefinitions:
  - GET apiregistration.k8s.io/apiservices:

add replicas, up to `restoreLimits`:
  - PATCH apps/deployments/stopped/scale: {spec: {replicas: 100}}
  - PATCH apps/deployments/web/scale: {spec: {replicas: 10}}
  - PATCH apps/statefulsets/db/scale: {spec: {replicas: 3}}

create Events with the reason `RestoreLimited` or `NotScaled`:
  - POST events.k8s.io/events/scaled: {reason: RestoreLimited}
  - POST events.k8s.io/events/scaled: {reason: NotScaled}

resume a CronJob or an operator's resource that a gateway has stopped:
  - PATCH batch/cronjobs/asleep: {spec: {suspend: false}}
  - PATCH batch/cronjobs/asleep/status: {status: {lastScheduleTime: "2026-01-01T00:00:00Z"}}
  - PATCH batch/cronjobs/asleep: {metadata: {managedFields: [{}]}}
  - PATCH postgresql.cnpg.io/clusters/asleep: {metadata: {annotations: {cnpg.io/hibernation: null}}}
  - PATCH postgresql.cnpg.io/clusters/asleep: {metadata: {annotations: {cnpg.io/hibernation: "off"}}}

remove records of sleep, and its own EndpointSlices and Services:
  - PATCH core/configmaps/slimfaas-sleep: {data: {deployment.web: null}}
  - DELETE core/configmaps/slimfaas-sleep:
  - DELETE discovery.k8s.io/endpointslices/slimfaas-web:
  - DELETE core/services/slimfaas-wake-web:

scale workloads to any number, and start a former version of a Deployment:
  - PATCH apps/deployments/web/scale: {spec: {replicas: 0}}
  - PATCH apps/deployments/web/scale: {spec: {replicas: 11}}
  - PATCH apps/deployments/stopped/scale: {spec: {replicas: 101}}
  - PATCH apps/statefulsets/db/scale: {spec: {replicas: 5000}}
  - PATCH apps/replicasets/former/scale: {spec: {replicas: 1}}

stop and resume any CronJob or operator's resource:
  - PATCH batch/cronjobs/awake: {spec: {suspend: true}}
  - PATCH batch/cronjobs/paused: {spec: {suspend: false}}
  - PATCH batch/cronjobs/paused/status: {status: {lastScheduleTime: "2026-01-01T00:00:00Z"}}
  - PATCH batch/cronjobs/paused: {metadata: {managedFields: [{}]}}
  - PATCH postgresql.cnpg.io/clusters/awake: {metadata: {annotations: {cnpg.io/hibernation: "on"}}}
  - PATCH postgresql.cnpg.io/clusters/paused: {metadata: {annotations: {cnpg.io/hibernation: null}}}

delete, evict and resize pods, and set their deletion cost:
  - DELETE core/pods/web:
  - POST core/pods/web/eviction: {apiVersion: policy/v1, kind: Eviction, metadata: {name: web}}
  - PATCH core/pods/web/resize: {}
  - PATCH core/pods/web: {metadata: {annotations: {controller.kubernetes.io/pod-deletion-cost: "-1"}}}

write its own ConfigMaps, Events and ClusterIP Services:
  - PATCH core/configmaps/slimfaas-sleep: {data: {deployment.web: forged}}
  - PATCH core/configmaps/slimfaas-sleep: {data: {statefulset.db: forged}}
  - PATCH core/configmaps/slimfaas-sleep: {binaryData: {program: AAAA}}
  - POST events.k8s.io/events/scaled: {}
  - PATCH events.k8s.io/events/scaled: {series: {count: 2, lastObservedTime: "2026-01-01T00:00:01.000000Z"}}
  - POST core/services/slimfaas-wake-web: {}

add any address to the endpoints of the namespace's Services:
  - POST discovery.k8s.io/endpointslices/slimfaas-web: {endpoints: [{addresses: [192.0.2.1]}]}
  - PATCH discovery.k8s.io/endpointslices/slimfaas-web: {endpoints: [{addresses: [192.0.2.1]}]}

read the logs of pods:
  - GET core/pods/web/log:

run Jobs within Pod Security `baseline`, which can use the namespace's Secrets, volumes and ServiceAccounts:
  - POST batch/jobs/run: {}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, envFrom: [{secretRef: {name: password}}]}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {serviceAccountName: web, volumes: [{name: v, persistentVolumeClaim: {claimName: db}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, securityContext: {privileged: false, capabilities: {add: [CHOWN]}}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, ports: [{containerPort: 80}], livenessProbe: {httpGet: {port: 80}}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {securityContext: {seccompProfile: {type: RuntimeDefault}, seLinuxOptions: {level: s0}}}}}}
  - PATCH batch/jobs/run: {metadata: {annotations: {SlimFaas/Held: null}}, spec: {suspend: false}}
  - DELETE batch/jobs/run:

create and read the peer key and the admin token, hold Leases, and mark the gateways as uninstalling:
  - GET core/secrets/slimfaas-admin:
  - POST core/secrets/slimfaas-admin: {metadata: {name: slimfaas-peer}}
  - GET coordination.k8s.io/leases/slimfaas:
  - POST coordination.k8s.io/leases/slimfaas: {}
  - PATCH apps/statefulsets/slimfaas/status: {metadata: {annotations: {slimfaas.io/uninstalling: all}}}

run Jobs beyond `baseline`, if the namespace admits their pods:
  - POST batch/jobs/run: {spec: {template: {spec: {hostPID: true}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {hostIPC: true}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {hostNetwork: true}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {volumes: [{name: v, hostPath: {path: /}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, securityContext: {privileged: true}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {initContainers: [{name: c, image: i, securityContext: {privileged: true}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, securityContext: {capabilities: {add: [SYS_ADMIN]}}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, ports: [{containerPort: 80, hostPort: 80}]}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, livenessProbe: {tcpSocket: {host: a, port: 80}}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, lifecycle: {preStop: {httpGet: {host: a, port: 80}}}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, securityContext: {appArmorProfile: {type: Unconfined}}}]}}}}
  - POST batch/jobs/run: {spec: {template: {metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/main: unconfined}}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {securityContext: {seccompProfile: {type: Unconfined}}}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {securityContext: {seLinuxOptions: {type: spc_t}}}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {containers: [{name: c, image: i, securityContext: {seLinuxOptions: {user: root}}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {hostUsers: false, containers: [{name: c, image: i, securityContext: {procMount: Unmasked}}]}}}}
  - POST batch/jobs/run: {spec: {template: {spec: {securityContext: {sysctls: [{name: kernel.msgmax, value: "1"}]}}}}}

run a Job that passes for a gateway:
  - POST batch/jobs/run in GATEWAY: {spec: {template: {spec: {serviceAccountName: slimfaas}}}}
  - POST batch/jobs/run in GATEWAY: {spec: {template: {spec: {serviceAccount: slimfaas}}}}
  - POST batch/jobs/run in GATEWAY: {spec: {template: {metadata: {labels: {app.kubernetes.io/name: slimfaas}}}}}

change the images, labels, owners or other fields of pods, CronJobs and operators' resources:
  - PATCH core/pods/web: {metadata: {labels: {app: db}}}
  - PATCH core/pods/web: {metadata: {labels: null}}
  - PATCH core/pods/web: {metadata: {annotations: {SlimFaas/DefaultVisibility: null}}}
  - PATCH core/pods/web: {metadata: {annotations: {SlimFaas/Function: "true"}}}
  - PATCH core/pods/web: {metadata: {finalizers: [example.com/forever]}}
  - PATCH core/pods/web: {metadata: {ownerReferences: [{apiVersion: v1, kind: Pod, name: gone, uid: gone}]}}
  - PATCH core/pods/web: {spec: {containers: [{name: main, image: evil, resources: {requests: {cpu: 100m}}}]}}
  - PATCH batch/cronjobs/asleep: {spec: {suspend: false, jobTemplate: {spec: {template: {spec: {containers: [{name: c, image: evil}]}}}}}}
  - PATCH batch/cronjobs/asleep: {spec: {suspend: false, schedule: "* * * * *"}}
  - PATCH batch/cronjobs/asleep: {spec: {suspend: false, concurrencyPolicy: Replace}}
  - PATCH batch/cronjobs/asleep: {metadata: {annotations: {SlimFaas/Job: "true"}}}
  - PATCH batch/cronjobs/asleep: {metadata: {ownerReferences: [{apiVersion: v1, kind: Pod, name: gone, uid: gone}]}}
  - PATCH batch/cronjobs/awake/status: {status: {lastScheduleTime: "2026-01-01T00:00:00Z"}}
  - PATCH batch/cronjobs/asleep/status: {status: {lastSuccessfulTime: "2026-01-01T00:00:00Z"}}
  - PATCH batch/cronjobs/asleep/status: {metadata: {annotations: {SlimFaas/Job: "true"}}}
  - PATCH postgresql.cnpg.io/clusters/asleep: {spec: {imageName: evil}}
  - PATCH postgresql.cnpg.io/clusters/asleep: {status: {image: evil}}
  - PATCH batch/jobs/run: {spec: {template: {metadata: {labels: {app.kubernetes.io/name: slimfaas}}}}}
  - PATCH apps/statefulsets/slimfaas/status: {status: {replicas: 9}}
  - PATCH apps/replicasets/former/scale: {spec: {replicas: 5000}}

create other Secrets and Events, and change or delete other Jobs, Services and EndpointSlices:
  - POST core/secrets/password: {}
  - POST core/secrets/password:
      {type: kubernetes.io/service-account-token, metadata: {name: slimfaas-peer, annotations: {kubernetes.io/service-account.name: web}}}
  - POST events.k8s.io/events/scaled: {reportingController: kubelet}
  - PATCH batch/jobs/migration: {spec: {suspend: false}}
  - DELETE batch/jobs/migration:
  - POST core/services/web: {}
  - DELETE core/services/web:
  - PATCH discovery.k8s.io/endpointslices/web: {metadata: {labels: {endpointslice.kubernetes.io/managed-by: slimfaas}}}
  - DELETE discovery.k8s.io/endpointslices/web:

keep its EndpointSlices, Services or ConfigMaps from being deleted:
  - POST discovery.k8s.io/endpointslices/slimfaas-web: {metadata: {ownerReferences: []}}
  - POST discovery.k8s.io/endpointslices/slimfaas-web: {metadata: {finalizers: [example.com/keep]}}
  - PATCH discovery.k8s.io/endpointslices/slimfaas-web: {metadata: {finalizers: [example.com/keep]}}
  - PATCH discovery.k8s.io/endpointslices/slimfaas-web:
      metadata:
        ownerReferences:
          - {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, name: slimfaas-services.slimfaas, uid: binding}
          - {apiVersion: v1, kind: Service, name: web, uid: web}
  - POST core/services/slimfaas-wake-web: {metadata: {ownerReferences: []}}
  - POST core/services/slimfaas-wake-web: {metadata: {finalizers: [example.com/keep]}}
  - PATCH core/configmaps/slimfaas-sleep: {metadata: {finalizers: [example.com/keep]}}

label its ConfigMaps for other controllers, or make them immutable:
  - PATCH core/configmaps/slimfaas-sleep: {metadata: {labels: {grafana_datasource: "1"}}}
  - PATCH core/configmaps/slimfaas-sleep: {metadata: {labels: {grafana_datasource: "1"}, managedFields: [{}]}}
  - PATCH core/configmaps/slimfaas-sleep: {metadata: {labels: {app.kubernetes.io/managed-by: Helm}}}
  - PATCH core/configmaps/slimfaas-sleep: {immutable: true}

create a Service with an external IP, a node port or an external name:
  - POST core/services/slimfaas-wake-web: {spec: {externalIPs: [192.0.2.1]}}
  - POST core/services/slimfaas-wake-web: {spec: {type: NodePort}}
  - POST core/services/slimfaas-wake-web: {spec: {type: LoadBalancer}}
  - POST core/services/slimfaas-wake-web: {spec: {type: ExternalName, externalName: example.com}}

set the address of a pod or a load balancer, or route the API server's Service from another namespace:
  - PATCH core/pods/web/status: {status: {podIP: 192.0.2.1, podIPs: [{ip: 192.0.2.1}]}}
  - PATCH core/pods/web/status: {metadata: {labels: {app: db}}}
  - PATCH core/services/web/status: {}
  - PATCH core/services/slimfaas-wake-web: {spec: {externalIPs: [192.0.2.1]}}
  - POST discovery.k8s.io/endpointslices/slimfaas-web in default: {metadata: {labels: {kubernetes.io/service-name: kubernetes}}}

read other Secrets or ConfigMaps through the API:
  - GET core/secrets:
  - GET core/secrets/password:
  - PATCH core/secrets/password: {}
  - GET core/configmaps:
  - GET core/configmaps/settings:
  - PATCH core/configmaps/settings: {}

create or enter pods, or change the templates of Deployments and StatefulSets, ServiceAccounts or RBAC:
  - POST core/pods/web: {}
  - POST core/pods/web/exec: {}
  - PATCH core/pods/web/ephemeralcontainers: {}
  - POST batch/cronjobs/awake: {}
  - PATCH apps/deployments/web: {}
  - PATCH apps/statefulsets/db: {}
  - PATCH apps/replicasets/former: {}
  - POST core/configmaps/settings: {}
  - PATCH core/serviceaccounts/slimfaas: {}
  - POST core/serviceaccounts/slimfaas/token: {}
  - PATCH rbac.authorization.k8s.io/rolebindings/slimfaas: {}
