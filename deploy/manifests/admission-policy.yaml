# Rendered from the Helm chart by deploy/manifests/render.sh. docs/operations/kubernetes.md explains how to apply it.
---
# Source: slimfaas/templates/admission-policy.yaml
# RBAC can neither select namespaces by a label nor look into an object. This policy does both, and rejects each write of
# the gateway that it does not list. docs/operations/security.md#the-gateways-token describes the result.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: slimfaas-slimfaas
  annotations:
    argocd.argoproj.io/sync-wave: "-1"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: ["","apps","batch","discovery.k8s.io","events.k8s.io"]
        apiVersions: ["*"]
        resources: ["*/*"]
        operations: [CREATE, UPDATE, DELETE]
        scope: Namespaced
  matchConditions:
    - name: gateway
      expression: request.userInfo.username == 'system:serviceaccount:slimfaas:slimfaas'
  variables:
    # The namespace. These are the rules of slimfaas-gateway/crates/kube-objects/src/namespaces.rs.
    - name: joinsByPolicy
      expression: >-
        false
    # The gateway cannot run without writing to its own namespace.
    - name: isDry
      expression: >-
        request.namespace != 'slimfaas'
        && (has(namespaceObject.metadata.annotations) && 'SlimFaas/DryRun' in namespaceObject.metadata.annotations
        ? namespaceObject.metadata.annotations['SlimFaas/DryRun'].trim().lowerAscii() != 'false'
        : false)
    - name: joinsByItself
      expression: >-
        request.namespace == 'slimfaas'
        || ('slimfaas.io/served-by' in namespaceObject.metadata.labels
        ? namespaceObject.metadata.labels['slimfaas.io/served-by'] == 'default'
        : has(namespaceObject.metadata.annotations) && 'SlimFaas/Group' in namespaceObject.metadata.annotations)
    # A dry run is like a namespace that has left: the gateway may only undo an earlier sleep.
    - name: isServed
      expression: (variables.joinsByItself || variables.joinsByPolicy) && !variables.isDry
    # The request.
    # As in `pods` or `deployments.apps/scale`.
    - name: resource
      expression: >-
        request.resource.resource + (request.resource.group == '' ? '' : '.' + request.resource.group)
        + (has(request.subResource) ? '/' + request.subResource : '')
    # The object before and after the request, as far as it exists.
    - name: versions
      expression: "[oldObject, object].filter(version, version != null)"
    # Scaling.
    - name: scalesWorkload
      expression: variables.resource.endsWith('/scale') && variables.resource != 'replicasets.apps/scale'
    - name: oldReplicas
      expression: oldObject.spec.?replicas.orValue(0)
    - name: newReplicas
      expression: object.spec.?replicas.orValue(0)
    - name: startsFormerVersion
      expression: variables.resource == 'replicasets.apps/scale' && variables.oldReplicas == 0 && variables.newReplicas == 1
    # Updates of pods, Jobs, CronJobs and the resources of operators. All else stays as it is: a changed template or image
    # would run any program, a label would move a pod into a Service, and an owner would get the object garbage-collected.
    - name: field
      expression: >-
        {"cronjobs.batch":"suspend","cronjobs.batch/status":"suspend","jobs.batch":"suspend"}[?variables.resource].orValue('')
    - name: annotation
      expression: >-
        {"jobs.batch":"SlimFaas/Held","pods":"controller.kubernetes.io/pod-deletion-cost","statefulsets.apps/status":"slimfaas.io/uninstalling"}[?variables.resource].orValue('')
    - name: changesOnlyItsField
      expression: >-
        request.operation == 'UPDATE' && (variables.field != '' || variables.annotation != '')
        && variables.versions.all(version, version.all(key, key in ['metadata', 'spec'] || object[?key] == oldObject[?key]))
        && variables.versions.all(version, version.metadata.all(key, key in ['annotations', 'generation', 'managedFields'] || object.metadata[?key] == oldObject.metadata[?key]))
        && variables.versions.all(version, version.metadata.?annotations.orValue({}).all(key, key in [variables.annotation] || object.metadata.?annotations.orValue({})[?key] == oldObject.metadata.?annotations.orValue({})[?key]))
        && variables.versions.all(version, version.?spec.orValue({}).all(key, key in [variables.field] || object.?spec.orValue({})[?key] == oldObject.?spec.orValue({})[?key]))
    # Kubernetes would start a missed run when a CronJob is resumed.
    - name: skipsRuns
      expression: >-
        variables.resource == 'cronjobs.batch/status' && oldObject.spec.?suspend.orValue(false)
        && variables.versions.all(version, version.metadata.all(key, key in ['managedFields'] || object.metadata[?key] == oldObject.metadata[?key]))
        && variables.versions.all(version, version.?status.orValue({}).all(key, key in ['lastScheduleTime'] || object.?status.orValue({})[?key] == oldObject.?status.orValue({})[?key]))
    # The gateway's own objects. RBAC restricts the names of its ConfigMaps.
    - name: isOwnSlice
      expression: >-
        variables.resource == 'endpointslices.discovery.k8s.io' && variables.versions.all(slice,
        slice.metadata.?labels[?'endpointslice.kubernetes.io/managed-by'].orValue('') == 'slimfaas')
    - name: isWakeService
      expression: variables.resource == 'services' && request.name.startsWith('slimfaas-wake-')
    - name: isRun
      expression: variables.versions.all(job, job.metadata.?labels[?'slimfaas-job-element-id'].hasValue())
    - name: isOwnEvent
      expression: >-
        variables.resource == 'events.events.k8s.io'
        && variables.versions.all(event, event.?reportingController.orValue('') == 'slimfaas')
    # Kubernetes would fill a Secret of another type with the token of any ServiceAccount.
    - name: createsOwnSecret
      expression: >-
        variables.resource == 'secrets' && request.operation == 'CREATE'
        && request.name in ['slimfaas-peer', 'slimfaas-admin'] && object.type == 'Opaque'
    # Undoing a sleep. The record cannot be a parameter of this policy: where it is missing, the API server would either
    # skip the policy, or reject the requests of all users.
    - name: addsReplicas
      expression: variables.scalesWorkload && variables.newReplicas >= variables.oldReplicas
    - name: stopValue
      expression: >-
        {'cronjobs.batch': dyn(true), }[?variables.resource]
    - name: oldValue
      expression: >-
        variables.field != '' ? oldObject.?spec[?variables.field] : oldObject.metadata.?annotations[?variables.annotation]
    - name: newValue
      expression: >-
        variables.field != '' ? object.?spec[?variables.field] : object.metadata.?annotations[?variables.annotation]
    - name: managers
      expression: >-
        oldObject.metadata.?managedFields.orValue([]).filter(entry,
        entry.?fieldsV1[?'f:spec'][?('f:' + variables.field)].hasValue()
        || entry.?fieldsV1[?'f:metadata'][?'f:annotations'][?('f:' + variables.annotation)].hasValue()).map(entry, entry.manager)
    # The owner's stop has a field manager. That of a gateway has none, or one of ours, which a second update removes.
    - name: resumes
      expression: >-
        (variables.skipsRuns || (variables.stopValue != optional.none() && variables.changesOnlyItsField
        && (variables.oldValue == variables.stopValue || variables.oldValue == variables.newValue)))
        && (size(variables.managers) == 0 || variables.managers.exists(manager, manager in ['slimfaas', 'slimfaas-sleep']))
    - name: removesRecords
      expression: >-
        variables.resource == 'configmaps' && (request.operation == 'DELETE' || (request.operation == 'UPDATE'
        && variables.versions.all(version, version.all(key, key in ['metadata', 'data'] || object[?key] == oldObject[?key]))
        && variables.versions.all(version, version.metadata.all(key, key in ['managedFields'] || object.metadata[?key] == oldObject.metadata[?key]))
        && object.?data.orValue({}).all(key, object.data[?key] == oldObject.?data[?key])))
    - name: reportsRestore
      expression: >-
        variables.isOwnEvent && request.operation == 'CREATE' && object.?reason.orValue('') in ['RestoreLimited', 'NotScaled']
    - name: deletesOwnRoute
      expression: >-
        request.operation == 'DELETE' && oldObject.metadata.?ownerReferences.orValue([]).exists(owner,
        owner.kind == 'ClusterRoleBinding' && owner.name == 'slimfaas-services.slimfaas')
    # Kubernetes deletes the gateway's EndpointSlices and Services with one of these owners.
    - name: installationOwners
      expression: >-
        object.metadata.?ownerReferences.orValue([]).filter(owner, owner.apiVersion == 'rbac.authorization.k8s.io/v1'
        && owner.kind + '/' + owner.name in ['ClusterRoleBinding/slimfaas-services.slimfaas', 'RoleBinding/slimfaas-services'])
    # The labels that a request adds to a ConfigMap. Those that a mutating webhook adds have no field manager.
    - name: labels
      expression: object.metadata.?labels.orValue({})
    - name: addsForeignLabel
      expression: >-
        variables.labels.exists(key, !(key == 'app.kubernetes.io/managed-by' && variables.labels[key] == 'slimfaas')
        && (oldObject == null || oldObject.metadata.?labels[?key] != variables.labels[?key])
        && (!has(object.metadata.managedFields)
        || object.metadata.managedFields.exists(entry, entry.?fieldsV1[?'f:metadata'][?'f:labels'][?('f:' + key)].hasValue())))
    # The pod of a new Job.
    - name: createsJob
      expression: variables.resource == 'jobs.batch' && request.operation == 'CREATE'
    - name: pod
      expression: object.spec.template
    - name: containers
      expression: variables.pod.spec.containers + variables.pod.spec.?initContainers.orValue([])
    - name: securityContexts
      expression: >-
        (variables.containers + [variables.pod.spec]).filter(part, has(part.securityContext)).map(part, part.securityContext)
  validations:
    # Where the gateway may write.
    - expression: >-
        variables.isServed || variables.addsReplicas || variables.resumes || variables.removesRecords || variables.deletesOwnRoute
        || variables.reportsRestore
      reason: Forbidden
      message: "this namespace has not opted in: it is in a dry run, or lacks the label slimfaas.io/served-by=default"
    # The field of an operator's resource may be a number of replicas too.
    - expression: >-
        variables.isServed || (variables.scalesWorkload
        ? variables.newReplicas <= (variables.oldReplicas == 0 ? 100 : 10)
        : !variables.resumes || type(variables.newValue.orValue('')) != int || variables.newValue.value() <= 100)
      reason: Forbidden
      # The gateway reads the limit from this message, and restores that many.
      messageExpression: >-
        variables.scalesWorkload && variables.oldReplicas > 0
        ? 'this namespace has not opted in, so restoreLimits allow 10 replicas for a running workload'
        : 'this namespace has not opted in, so restoreLimits allow 100 replicas for a stopped workload'
    # What it may write.
    - expression: >-
        variables.resource == 'jobs.batch'
        ? variables.isRun && (request.operation != 'UPDATE' || variables.changesOnlyItsField)
        : variables.scalesWorkload || variables.startsFormerVersion || variables.changesOnlyItsField || variables.skipsRuns
        || variables.isOwnSlice || variables.isWakeService || variables.isOwnEvent || variables.createsOwnSecret
        || variables.resource in ['configmaps', 'pods/resize', 'pods/eviction']
        || (variables.resource == 'pods' && request.operation == 'DELETE')
      reason: Forbidden
      message: the gateway may change only its own objects and the fields that sleep needs; a mutating webhook may have changed others
    # A route that outlived an uninstall would divert traffic with no gateway left to correct it.
    - expression: >-
        request.operation == 'DELETE' || !(variables.isOwnSlice || variables.isWakeService)
        || (size(variables.installationOwners) > 0 && object.metadata.ownerReferences.all(owner,
        owner in variables.installationOwners || (oldObject != null && owner in oldObject.metadata.?ownerReferences.orValue([]))))
      reason: Forbidden
      message: an EndpointSlice or Service of the gateway must be owned by its installation
    - expression: >-
        request.operation == 'DELETE' || !(variables.isOwnSlice || variables.isWakeService || variables.resource == 'configmaps')
        || object.metadata.?finalizers.orValue([]).all(finalizer,
        oldObject != null && finalizer in oldObject.metadata.?finalizers.orValue([]))
      reason: Forbidden
      message: the gateway may not add a finalizer
    # Other controllers load the ConfigMaps that have their label, and an immutable one could record no sleep.
    - expression: >-
        variables.resource != 'configmaps' || request.operation == 'DELETE'
        || !(variables.addsForeignLabel || object.?immutable.orValue(false))
      reason: Forbidden
      message: the gateway may not label a ConfigMap or make it immutable
    # An external IP would take over the connections to any address (CVE-2020-8554).
    - expression: >-
        !variables.isWakeService || request.operation == 'DELETE'
        || (object.spec.type == 'ClusterIP' && !has(object.spec.externalIPs))
      reason: Forbidden
      message: a Service of the gateway may have no address other than its cluster IP
    # The Service `kubernetes` is the whole cluster's, even if the namespace `default` is served.
    - expression: >-
        !variables.isOwnSlice || request.operation == 'DELETE' || request.namespace != 'default'
        || object.metadata.labels[?'kubernetes.io/service-name'].orValue('') != 'kubernetes'
      reason: Forbidden
      message: the gateway may not route the Service of the API server
    # What its Jobs may be. These rules keep the default reason, Invalid, with which a run fails instead of being retried.
    # Agents know a gateway by its ServiceAccount, and Services by its label.
    - expression: >-
        !variables.createsJob || request.namespace != 'slimfaas'
        || (variables.pod.spec.?serviceAccountName.orValue('') != 'slimfaas'
        && variables.pod.metadata.?labels[?'app.kubernetes.io/name'].orValue('') != 'slimfaas')
      message: a Job may not have the gateway's ServiceAccount or name label
    - expression: "!variables.createsJob || (!['hostNetwork', 'hostPID', 'hostIPC'].exists(field, variables.pod.spec[?field].orValue(false)))"
      message: Pod Security baseline forbids host namespaces
    - expression: "!variables.createsJob || (!variables.securityContexts.exists(context, context.?privileged.orValue(false) || context.?windowsOptions.?hostProcess.orValue(false)))"
      message: Pod Security baseline forbids privileged containers
    - expression: "!variables.createsJob || (variables.securityContexts.all(context, context.?capabilities.?add.orValue([]).all(capability, capability in [ 'AUDIT_WRITE', 'CHOWN', 'DAC_OVERRIDE', 'FOWNER', 'FSETID', 'KILL', 'MKNOD', 'NET_BIND_SERVICE', 'SETFCAP', 'SETGID', 'SETPCAP', 'SETUID', 'SYS_CHROOT'])))"
      message: Pod Security baseline forbids capabilities beyond the default set
    - expression: "!variables.createsJob || (!variables.pod.spec.?volumes.orValue([]).exists(volume, has(volume.hostPath)))"
      message: Pod Security baseline forbids hostPath volumes
    - expression: "!variables.createsJob || (variables.containers.all(container, container.?ports.orValue([]).all(port, port.?hostPort.orValue(0) == 0)))"
      message: Pod Security baseline forbids host ports
    - expression: "!variables.createsJob || (variables.containers.all(container, [?container.?startupProbe, ?container.?readinessProbe, ?container.?livenessProbe, ?container.?lifecycle.?postStart, ?container.?lifecycle.?preStop].all(handler, !handler.?httpGet.?host.hasValue() && !handler.?tcpSocket.?host.hasValue())))"
      message: Pod Security baseline forbids a host in probes and lifecycle hooks
    - expression: "!variables.createsJob || (variables.securityContexts.all(context, context.?appArmorProfile.?type.orValue('') != 'Unconfined' && context.?seccompProfile.?type.orValue('') != 'Unconfined') && variables.pod.metadata.?annotations.orValue({}).all(key, !key.startsWith('container.apparmor.security.beta.kubernetes.io/') || variables.pod.metadata.annotations[key] != 'unconfined'))"
      message: Pod Security baseline forbids unconfined AppArmor and seccomp profiles
    - expression: "!variables.createsJob || (variables.securityContexts.all(context, !context.?seLinuxOptions.?user.hasValue() && !context.?seLinuxOptions.?role.hasValue() && context.?seLinuxOptions.?type.orValue('') in ['', 'container_t', 'container_init_t', 'container_kvm_t', 'container_engine_t']))"
      message: Pod Security baseline forbids custom SELinux users, roles and types
    - expression: "!variables.createsJob || (variables.securityContexts.all(context, context.?procMount.orValue('Default') == 'Default'))"
      message: Pod Security baseline forbids an unmasked /proc
    - expression: "!variables.createsJob || (variables.pod.spec.?securityContext.?sysctls.orValue([]).all(sysctl, sysctl.name in [ 'kernel.shm_rmid_forced', 'net.ipv4.ip_local_port_range', 'net.ipv4.ip_local_reserved_ports', 'net.ipv4.ip_unprivileged_port_start', 'net.ipv4.ping_group_range', 'net.ipv4.tcp_fin_timeout', 'net.ipv4.tcp_keepalive_intvl', 'net.ipv4.tcp_keepalive_probes', 'net.ipv4.tcp_keepalive_time', 'net.ipv4.tcp_rmem', 'net.ipv4.tcp_syncookies', 'net.ipv4.tcp_wmem']))"
      message: Pod Security baseline forbids unsafe sysctls
---
# Source: slimfaas/templates/admission-policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: slimfaas-slimfaas
  annotations:
    argocd.argoproj.io/sync-wave: "-1"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
spec:
  policyName: slimfaas-slimfaas
  validationActions: [Deny]
