//! The command lines of the API server and its etcd.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

use super::layout::{ClusterDir, ClusterNode, IpFamily};
use super::words;

/// The API server's process.
pub const API_SERVER: &str = "kube-apiserver";
/// The port of etcd's clients, on loopback.
pub const ETCD_PORT: u16 = 10379;

/// Logs the requests of service accounts, which a test compares with the gateway's Role, and all
/// changes of replicas.
const AUDIT_POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- { level: RequestResponse, verbs: [patch, update], \
    resources: [{ group: apps, resources: ['deployments/scale'] }] }
- { level: None, userGroups: ['system:serviceaccounts:kube-system'] }
- { level: Metadata, userGroups: ['system:serviceaccounts'] }
- { level: None }
";

pub fn audit_log(dir: &ClusterDir) -> PathBuf {
    dir.logs().join("audit.log")
}

/// Returns the command line of etcd.
pub fn etcd(dir: &ClusterDir, binary: &Path) -> Vec<String> {
    // It has no authentication, so it listens on loopback, where no pod reaches it. Its data does
    // not outlive the cluster.
    words(&format!(
        "{etcd}
        --data-dir={data}
        --listen-client-urls=http://127.0.0.1:{ETCD_PORT}
        --advertise-client-urls=http://127.0.0.1:{ETCD_PORT}
        --listen-peer-urls=http://127.0.0.1:10380
        --initial-advertise-peer-urls=http://127.0.0.1:10380
        --initial-cluster=default=http://127.0.0.1:10380
        --unsafe-no-fsync",
        etcd = binary.display(),
        data = dir.path().join("etcd").display(),
    ))
}

/// Writes the audit policy, and returns the command line of kube-apiserver.
pub fn prepare(dir: &ClusterDir, binary: &Path) -> Result<Vec<String>> {
    fs::write(dir.access("audit-policy.yaml"), AUDIT_POLICY)?;

    // Privileged pods are allowed because the node agent needs capabilities. The `requestheader`
    // and `proxy-client` flags enable aggregated APIs, which the autoscalers register.
    Ok(words(&format!(
        "{server}
        --etcd-servers=http://127.0.0.1:{ETCD_PORT}
        --bind-address={address}
        --advertise-address={address}
        --secure-port=6443
        --service-cluster-ip-range={services}
        --tls-cert-file={access}/cluster.crt
        --tls-private-key-file={access}/cluster.key
        --client-ca-file={access}/ca.crt
        --token-auth-file={access}/tokens.csv
        --authorization-mode=Node,RBAC
        --enable-admission-plugins=NodeRestriction
        --service-account-issuer=https://kubernetes.default.svc.cluster.local
        --service-account-key-file={access}/cluster.pub
        --service-account-signing-key-file={access}/cluster.key
        --kubelet-certificate-authority={access}/ca.crt
        --kubelet-client-certificate={access}/cluster.crt
        --kubelet-client-key={access}/cluster.key
        --kubelet-preferred-address-types=InternalIP
        --requestheader-client-ca-file={access}/ca.crt
        --requestheader-allowed-names=kube-apiserver
        --requestheader-username-headers=X-Remote-User
        --requestheader-group-headers=X-Remote-Group
        --requestheader-extra-headers-prefix=X-Remote-Extra-
        --proxy-client-cert-file={access}/cluster.crt
        --proxy-client-key-file={access}/cluster.key
        --allow-privileged=true
        --profiling=false
        --audit-policy-file={access}/audit-policy.yaml
        --audit-log-path={audit_log}",
        server = binary.display(),
        services = IpFamily::join(IpFamily::service_network),
        address = ClusterNode::FIRST.address(),
        access = dir.path().join("access").display(),
        audit_log = audit_log(dir).display(),
    )))
}
