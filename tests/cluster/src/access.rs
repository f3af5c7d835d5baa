//! Credentials: a certificate authority, one certificate for all servers, and a token for each
//! component. Authorization is Node and RBAC, as on other clusters, so each component has the user
//! name that its default role expects.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};

use super::layout::{ADMINISTRATOR, ClusterDir, ClusterNode, IpFamily, NAME, api_address};

/// Users of the API server.
pub const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
pub const SCHEDULER: &str = "system:kube-scheduler";
pub const PROXY: &str = "system:kube-proxy";
pub const DNS: &str = "system:coredns";
/// User of metrics-server, KEDA and Karpenter.
pub const AUTOSCALERS: &str = "autoscalers";

pub fn kubelet(node: ClusterNode) -> String {
    format!("system:node:{}", node.name())
}

/// Names of the API server inside the cluster.
const API_NAMES: &[&str] = &[
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
    "localhost",
    "127.0.0.1",
];

/// Writes the certificates, a kubeconfig for each user, and the API server's file of tokens.
pub fn create(dir: &ClusterDir, nodes: impl Iterator<Item = ClusterNode> + Clone) -> Result<()> {
    create_certificates(dir, nodes.clone()).context("cannot create certificates")?;

    let mut tokens_csv = String::new();
    let components = [
        ADMINISTRATOR,
        CONTROLLER_MANAGER,
        SCHEDULER,
        PROXY,
        DNS,
        AUTOSCALERS,
    ]
    .map(str::to_owned);

    for user in components.into_iter().chain(nodes.map(kubelet)) {
        // Each read yields a new UUID with 122 random bits, which is enough for a token.
        let token = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        let token = token.trim();
        let group = match &*user {
            ADMINISTRATOR | AUTOSCALERS => "system:masters",
            user if user.starts_with("system:node:") => "system:nodes",
            // The roles of the other components are bound to their user names.
            _ => "",
        };

        // The columns are token, user name, UID and groups.
        tokens_csv.push_str(&format!("{token},{user},{user},\"{group}\"\n"));
        write_kubeconfig(dir, &user, token)?;
    }

    write_private(&dir.access("tokens.csv"), &tokens_csv)
}

/// Writes `ca.crt`, and `cluster.crt` with its key: the API server and the kubelets serve with it,
/// the API server is a client of the kubelets with it, and the key signs the tokens of service
/// accounts.
fn create_certificates(dir: &ClusterDir, nodes: impl Iterator<Item = ClusterNode>) -> Result<()> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, NAME);
    let authority_key = KeyPair::generate()?;
    let authority_certificate = authority.self_signed(&authority_key)?;
    fs::write(dir.access("ca.crt"), authority_certificate.pem())?;

    let mut alt_names: Vec<String> = API_NAMES.iter().map(ToString::to_string).collect();
    alt_names.push(IpFamily::primary().api_service().to_owned());
    for node in nodes {
        alt_names.extend([node.name(), node.address().to_string()]);
    }

    let mut parameters = CertificateParams::new(alt_names)?;
    // Kubernetes takes the common name as the user, and the organization as the group.
    let subject = &mut parameters.distinguished_name;
    subject.push(DnType::CommonName, "kube-apiserver");
    subject.push(DnType::OrganizationName, "system:masters");
    parameters.use_authority_key_identifier_extension = true;
    parameters.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];

    let key = KeyPair::generate()?;
    let certificate = parameters.signed_by(&key, &Issuer::new(authority, authority_key))?;
    write_private(&dir.access("cluster.crt"), &certificate.pem())?;
    write_private(&dir.access("cluster.pub"), &key.public_key_pem())?;
    write_private(&dir.access("cluster.key"), &key.serialize_pem())
}

/// Writes the file [`ClusterDir::kubeconfig`] of a user.
pub fn write_kubeconfig(dir: &ClusterDir, user: &str, token: &str) -> Result<()> {
    let config = kubeconfig(user, token, &dir.access("ca.crt"));
    write_private(&dir.kubeconfig(user), &config)
}

fn kubeconfig(user: &str, token: &str, authority: &Path) -> String {
    format!(
        "apiVersion: v1
kind: Config
clusters:
- name: {NAME}
  cluster: {{ server: 'https://{server}', certificate-authority: '{}' }}
users:
- name: {user}
  user: {{ token: {token} }}
contexts:
- name: {NAME}
  context: {{ cluster: {NAME}, user: '{user}' }}
current-context: {NAME}
",
        authority.display(),
        server = api_address(),
    )
}

fn write_private(file: &Path, content: &str) -> Result<()> {
    fs::write(file, content).with_context(|| format!("cannot write {}", file.display()))?;
    fs::set_permissions(file, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    Ok(())
}
