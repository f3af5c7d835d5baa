# The node agent, which also freezes idle pods (docs/guides/freezing.md). It may then write to the node's cgroups, and sees the
# node's processes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: DaemonSet
      metadata: {name: slimfaas-agent, namespace: slimfaas-agents}
      spec:
        template:
          spec:
            # Lets the agent see open connections to a pod, and pending signals of frozen processes.
            hostPID: true
            containers:
              - name: agent
                env:
                  - {name: SLIMFAAS_WATCHDOG, value: /run/slimfaas}
                  # Idle seconds before a pod is frozen, and before its memory is paged out.
                  - {name: SLIMFAAS_FREEZE_QUIET_SECONDS, value: "90"}
                  - {name: SLIMFAAS_PAGE_OUT_SECONDS, value: "600"}
                volumeMounts:
                  - {name: cgroup, mountPath: /host/cgroup, readOnly: false, mountPropagation: HostToContainer}
                  - {name: watchdog, mountPath: /run/slimfaas}
              # Thaws all pods if the agent fails.
              - name: watchdog
                image: slimfaas-agent:0.1.0
                command: [slimfaas-agent, watchdog]
                env:
                  - {name: SLIMFAAS_WATCHDOG, value: /run/slimfaas}
                securityContext:
                  # The owner of the cgroups' files.
                  runAsUser: 0
                  allowPrivilegeEscalation: false
                  readOnlyRootFilesystem: true
                  capabilities: {drop: [ALL]}
                resources:
                  requests: {cpu: 5m, memory: 8Mi}
                  limits: {memory: 32Mi}
                volumeMounts:
                  - {name: cgroup, mountPath: /host/cgroup, mountPropagation: HostToContainer}
                  - {name: watchdog, mountPath: /run/slimfaas}
            volumes:
              - name: watchdog
                emptyDir: {medium: Memory, sizeLimit: 1Mi}
