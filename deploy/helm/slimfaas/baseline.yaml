# The Pod Security level `baseline` of Kubernetes 1.34, which templates/admission-policy.yaml applies to the gateway's Jobs.
# The source is https://kubernetes.io/docs/concepts/security/pod-security-standards/#baseline.
- forbids: host namespaces
  expression: "!['hostNetwork', 'hostPID', 'hostIPC'].exists(field, variables.pod.spec[?field].orValue(false))"

- forbids: privileged containers
  expression: >-
    !variables.securityContexts.exists(context,
    context.?privileged.orValue(false) || context.?windowsOptions.?hostProcess.orValue(false))

- forbids: capabilities beyond the default set
  expression: >-
    variables.securityContexts.all(context, context.?capabilities.?add.orValue([]).all(capability, capability in [
    'AUDIT_WRITE', 'CHOWN', 'DAC_OVERRIDE', 'FOWNER', 'FSETID', 'KILL', 'MKNOD', 'NET_BIND_SERVICE', 'SETFCAP', 'SETGID',
    'SETPCAP', 'SETUID', 'SYS_CHROOT']))

- forbids: hostPath volumes
  expression: "!variables.pod.spec.?volumes.orValue([]).exists(volume, has(volume.hostPath))"

- forbids: host ports
  expression: variables.containers.all(container, container.?ports.orValue([]).all(port, port.?hostPort.orValue(0) == 0))

- forbids: a host in probes and lifecycle hooks
  expression: >-
    variables.containers.all(container, [?container.?startupProbe, ?container.?readinessProbe, ?container.?livenessProbe,
    ?container.?lifecycle.?postStart, ?container.?lifecycle.?preStop].all(handler,
    !handler.?httpGet.?host.hasValue() && !handler.?tcpSocket.?host.hasValue()))

- forbids: unconfined AppArmor and seccomp profiles
  expression: >-
    variables.securityContexts.all(context,
    context.?appArmorProfile.?type.orValue('') != 'Unconfined' && context.?seccompProfile.?type.orValue('') != 'Unconfined')
    && variables.pod.metadata.?annotations.orValue({}).all(key,
    !key.startsWith('container.apparmor.security.beta.kubernetes.io/') || variables.pod.metadata.annotations[key] != 'unconfined')

- forbids: custom SELinux users, roles and types
  expression: >-
    variables.securityContexts.all(context, !context.?seLinuxOptions.?user.hasValue() && !context.?seLinuxOptions.?role.hasValue()
    && context.?seLinuxOptions.?type.orValue('') in ['', 'container_t', 'container_init_t', 'container_kvm_t', 'container_engine_t'])

- forbids: an unmasked /proc
  expression: variables.securityContexts.all(context, context.?procMount.orValue('Default') == 'Default')

- forbids: unsafe sysctls
  expression: >-
    variables.pod.spec.?securityContext.?sysctls.orValue([]).all(sysctl, sysctl.name in [
    'kernel.shm_rmid_forced', 'net.ipv4.ip_local_port_range', 'net.ipv4.ip_local_reserved_ports',
    'net.ipv4.ip_unprivileged_port_start', 'net.ipv4.ping_group_range', 'net.ipv4.tcp_fin_timeout', 'net.ipv4.tcp_keepalive_intvl',
    'net.ipv4.tcp_keepalive_probes', 'net.ipv4.tcp_keepalive_time', 'net.ipv4.tcp_rmem', 'net.ipv4.tcp_syncookies',
    'net.ipv4.tcp_wmem'])
