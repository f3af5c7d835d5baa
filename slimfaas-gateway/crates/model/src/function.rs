//! Identifies functions and the kind of their workload.

use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use crate::codec::record;
use crate::scaling::operator::OperatorRow;

record! {
    /// The namespace and name of a function, job or workload. Cheap to clone.
    #[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct FunctionId {
        /// Kubernetes namespace.
        pub namespace: Arc<str>,
        /// Name within the namespace.
        pub name: Arc<str>,
    }
}

impl FunctionId {
    /// Creates an id from copies of both strings.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// Returns `name.namespace`, which means this function or job for every caller.
    pub fn qualified_name(&self) -> String {
        format!("{}.{}", self.name, self.namespace)
    }

    /// Returns the shortest name for a caller whose plain names mean the namespace `home`.
    pub fn name_from(&self, home: &str) -> String {
        if *self.namespace == *home {
            self.name.to_string()
        } else {
            self.qualified_name()
        }
    }

    /// Returns the id under which the store keeps one part of this workload, apart from its queue
    /// and its runs.
    pub fn part(&self, part: StoredPart) -> Self {
        Self {
            namespace: Arc::clone(&self.namespace),
            name: format!("{}{}", self.name, part.suffix()).into(),
        }
    }

    /// Returns the workload of which this id is a [`Self::part`], or else the id itself.
    pub fn owner(&self) -> Self {
        Self::new(
            &self.namespace,
            self.name.split('~').next().unwrap_or_default(),
        )
    }

    /// Returns whether this id is a result of [`Self::part`].
    pub fn is_part(&self, part: StoredPart) -> bool {
        self.name.ends_with(part.suffix())
    }
}

/// A part of a workload that has an id of its own in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredPart {
    /// The queue of a function's result callbacks to other servers.
    Callbacks,
    /// The cron schedules of a function.
    Schedules,
    /// The idempotency keys of all jobs of a namespace.
    JobKeys,
}

impl StoredPart {
    /// Returns the suffix of the id's name, which is part of the storage format. No workload has
    /// `~` in its name.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::Callbacks => "~callbacks",
            Self::Schedules => "~schedules",
            Self::JobKeys => "~job-keys",
        }
    }
}

impl fmt::Display for FunctionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The kind of workload; `PodType` in the status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkloadKind {
    /// A Kubernetes Deployment.
    Deployment,
    /// A Kubernetes StatefulSet.
    StatefulSet,
    /// A custom resource, such as an Argo Rollout.
    Custom(&'static CustomKind),
}

/// A custom resource that gateways can stop and start.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct CustomKind {
    /// API group, such as `argoproj.io`.
    pub group: String,
    /// API version, such as `v1alpha1`.
    pub version: String,
    /// The `kind` in manifests, such as `Rollout`.
    pub kind: String,
    /// Name of the resource in URLs and Roles, such as `rollouts`.
    pub plural: String,
    /// `None` for a resource with `spec.replicas`, `spec.template` and a `scale` subresource.
    pub operator: Option<OperatorRow>,
}

impl CustomKind {
    /// Keeps this description until the process ends, so that kinds are free to copy. A gateway
    /// only does so for the kinds in its configuration.
    pub fn leak(self) -> WorkloadKind {
        WorkloadKind::Custom(Box::leak(Box::new(self)))
    }
}

impl WorkloadKind {
    /// Returns the row of a kind that is stopped through its operator.
    pub fn operator_row(self) -> Option<&'static OperatorRow> {
        match self {
            Self::Deployment | Self::StatefulSet => None,
            Self::Custom(custom) => custom.operator.as_ref(),
        }
    }

    /// Returns the Kubernetes `kind`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Deployment => "Deployment",
            Self::StatefulSet => "StatefulSet",
            Self::Custom(custom) => &custom.kind,
        }
    }
}
