//! The permissions that a namespace does not give by opting in, because sleep does not need them.
//! Pure.
//!
//! An admission policy cannot restrict reads, so the consent is a RoleBinding. The chart provides
//! the ClusterRoles, and binds them nowhere.

/// A permission that a namespace which has joined by a label gives separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NamespaceConsent {
    /// The gateway may run Jobs, and read the logs of pods.
    Jobs,
    /// The gateway may read the logs of pods.
    Logs,
}

impl NamespaceConsent {
    /// Says how `namespace` gives this consent to the installation in the namespace `gateway`.
    pub fn remedy(self, namespace: &str, gateway: &str) -> String {
        let subject = match self {
            Self::Jobs => "jobs",
            Self::Logs => "logs",
        };

        // The store keeps only 256 bytes of the reason why a run has failed.
        format!(
            "{subject} need the namespace's consent: `kubectl create rolebinding \
             slimfaas-{subject} -n {namespace} --clusterrole=slimfaas-{subject}.{gateway} \
             --serviceaccount={gateway}:slimfaas`"
        )
    }
}
