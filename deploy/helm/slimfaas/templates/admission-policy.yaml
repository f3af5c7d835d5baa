{{- with include "slimfaas.namespaceLabel" . }}
{{- $name := printf "slimfaas-%s" $.Release.Namespace }}
{{- $routeOwner := printf "slimfaas-services.%s" $.Release.Namespace }}
{{- $label := splitList "=" . }}
{{- $groups := list "" "apps" "batch" "discovery.k8s.io" "events.k8s.io" }}

{{- /* By resource: the one field of the spec and the one annotation that an update may change, and the value that stops it. */}}
{{- $fields := dict "cronjobs.batch" "suspend" "cronjobs.batch/status" "suspend" "jobs.batch" "suspend" }}
{{- $annotations := dict "pods" "controller.kubernetes.io/pod-deletion-cost" "jobs.batch" "SlimFaas/Held" }}
{{- $_ := set $annotations "statefulsets.apps/status" "slimfaas.io/uninstalling" }}
{{- $stops := dict "cronjobs.batch" true }}
{{- range $row := include "slimfaas.kindRows" $ | fromJsonArray }}
{{- $groups = append $groups $row.group }}
{{- with $row.stop }}
{{- $resource := printf "%s.%s" $row.resource $row.group }}
{{- $_ := set (hasKey . "field" | ternary $fields $annotations) $resource (.field | default .annotation) }}
{{- $_ := set $stops $resource .value }}
{{- end }}
{{- end }}

{{- range $copy := include "slimfaas.policyCopies" $name | fromJsonArray }}
---
# RBAC can neither select namespaces by a label nor look into an object. This policy does both, and rejects each write of
# the gateway that it does not list. docs/operations/security.md#the-gateways-token describes the result.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $copy.name }}
  {{- with $copy.namespace }}
  namespace: {{ . }}
  {{- end }}
  annotations: {{- toYaml $copy.annotations | nindent 4 }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: {{ uniq $groups | toJson }}
        apiVersions: ["*"]
        resources: ["*/*"]
        operations: [CREATE, UPDATE, DELETE]
        scope: Namespaced
  matchConditions:
    - name: gateway
      expression: request.userInfo.username == 'system:serviceaccount:{{ $.Release.Namespace }}:slimfaas'
  variables:
    # The namespace. These are the rules of slimfaas-gateway/crates/kube-objects/src/namespaces.rs.
    - name: joinsByPolicy
      expression: >-
        {{- with include "slimfaas.namespacePolicy" $ }}
        {{- $policy := fromJson . }}
        !request.namespace.matches('^({{ join "|" $policy.except | replace "*" ".*" }})$')
        {{- range $key, $value := $policy.matchLabels }}
        && namespaceObject.metadata.labels[?{{ toJson $key }}] == optional.of({{ toJson $value }})
        {{- end }}
        && !['slimfaas.io/served-by', '{{ first $label }}'].exists(key, key in namespaceObject.metadata.labels)
        && !(has(namespaceObject.metadata.annotations) && 'SlimFaas/Group' in namespaceObject.metadata.annotations)
        {{- else }}
        false
        {{- end }}
    # The gateway cannot run without writing to its own namespace.
    - name: isDry
      expression: >-
        request.namespace != '{{ $.Release.Namespace }}'
        && (has(namespaceObject.metadata.annotations) && 'SlimFaas/DryRun' in namespaceObject.metadata.annotations
        ? namespaceObject.metadata.annotations['SlimFaas/DryRun'].trim().lowerAscii() != 'false'
        : {{ if $.Values.policy.dryRun }}variables.joinsByPolicy{{ else }}false{{ end }})
    - name: joinsByItself
      expression: >-
        request.namespace == '{{ $.Release.Namespace }}'
        || ('{{ first $label }}' in namespaceObject.metadata.labels
        ? namespaceObject.metadata.labels['{{ first $label }}'] == '{{ last $label }}'
        {{- if include "slimfaas.isDefault" $ }}
        : has(namespaceObject.metadata.annotations) && 'SlimFaas/Group' in namespaceObject.metadata.annotations)
        {{- else }}
        : false)
        {{- end }}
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
        {{ toJson $fields }}[?variables.resource].orValue('')
    - name: annotation
      expression: >-
        {{ toJson $annotations }}[?variables.resource].orValue('')
    - name: changesOnlyItsField
      expression: >-
        request.operation == 'UPDATE' && (variables.field != '' || variables.annotation != '')
        && {{ include "slimfaas.celUnchanged" (list "" "'metadata', 'spec'") }}
        && {{ include "slimfaas.celUnchanged" (list ".metadata" "'annotations', 'generation', 'managedFields'") }}
        && {{ include "slimfaas.celUnchanged" (list ".metadata.?annotations.orValue({})" "variables.annotation") }}
        && {{ include "slimfaas.celUnchanged" (list ".?spec.orValue({})" "variables.field") }}
    # Kubernetes would start a missed run when a CronJob is resumed.
    - name: skipsRuns
      expression: >-
        variables.resource == 'cronjobs.batch/status' && oldObject.spec.?suspend.orValue(false)
        && {{ include "slimfaas.celUnchanged" (list ".metadata" "'managedFields'") }}
        && {{ include "slimfaas.celUnchanged" (list ".?status.orValue({})" "'lastScheduleTime'") }}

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
        { {{- range $resource, $value := $stops }}'{{ $resource }}': dyn({{ toJson $value }}), {{ end -}} }[?variables.resource]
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
        && {{ include "slimfaas.celUnchanged" (list "" "'metadata', 'data'") }}
        && {{ include "slimfaas.celUnchanged" (list ".metadata" "'managedFields'") }}
        && object.?data.orValue({}).all(key, object.data[?key] == oldObject.?data[?key])))
    - name: reportsRestore
      expression: >-
        variables.isOwnEvent && request.operation == 'CREATE' && object.?reason.orValue('') in ['RestoreLimited', 'NotScaled']
    - name: deletesOwnRoute
      expression: >-
        request.operation == 'DELETE' && oldObject.metadata.?ownerReferences.orValue([]).exists(owner,
        owner.kind == 'ClusterRoleBinding' && owner.name == '{{ $routeOwner }}')

    # Kubernetes deletes the gateway's EndpointSlices and Services with one of these owners.
    - name: installationOwners
      expression: >-
        object.metadata.?ownerReferences.orValue([]).filter(owner, owner.apiVersion == 'rbac.authorization.k8s.io/v1'
        && owner.kind + '/' + owner.name in ['ClusterRoleBinding/{{ $routeOwner }}', 'RoleBinding/slimfaas-services'])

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
      message: {{ printf "this namespace has not opted in: it is in a dry run, or lacks the label %s" (join "=" $label) | quote }}
    {{- with $.Values.restoreLimits }}
    # The field of an operator's resource may be a number of replicas too.
    - expression: >-
        variables.isServed || (variables.scalesWorkload
        ? variables.newReplicas <= (variables.oldReplicas == 0 ? {{ int .stopped }} : {{ int .running }})
        : !variables.resumes || type(variables.newValue.orValue('')) != int || variables.newValue.value() <= {{ int .stopped }})
      reason: Forbidden
      # The gateway reads the limit from this message, and restores that many.
      messageExpression: >-
        variables.scalesWorkload && variables.oldReplicas > 0
        ? 'this namespace has not opted in, so restoreLimits allow {{ int .running }} replicas for a running workload'
        : 'this namespace has not opted in, so restoreLimits allow {{ int .stopped }} replicas for a stopped workload'
    {{- else }}
    {{- fail "restoreLimits cannot be null: raise the limits instead" }}
    {{- end }}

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
        !variables.createsJob || request.namespace != '{{ $.Release.Namespace }}'
        || (variables.pod.spec.?serviceAccountName.orValue('') != 'slimfaas'
        && variables.pod.metadata.?labels[?'app.kubernetes.io/name'].orValue('') != 'slimfaas')
      message: a Job may not have the gateway's ServiceAccount or name label
    {{- range $.Files.Get "baseline.yaml" | fromYamlArray }}
    - expression: {{ printf "!variables.createsJob || (%s)" .expression | quote }}
      message: Pod Security baseline forbids {{ .forbids }}
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $copy.name }}
  {{- with $copy.namespace }}
  namespace: {{ . }}
  {{- end }}
  annotations: {{- toYaml $copy.annotations | nindent 4 }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
spec:
  policyName: {{ $copy.name }}
  validationActions: [Deny]
{{- end }}
{{- end }}
