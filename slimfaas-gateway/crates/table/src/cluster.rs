//! Where functions come from and how they are scaled. Each implementation writes the table and owns nothing above it.

pub mod jobs;
pub mod logs;
pub mod seen_runs;

use futures::future::BoxFuture;
use slimfaas_model::function::FunctionId;

use crate::cluster::logs::{LogError, LogStream, ReplicaLog};

/// A boxed future of a [`Cluster`]'s method; none of them is on a request's path.
pub type ClusterFuture<'a, T> = BoxFuture<'a, T>;

/// A source of functions that can also scale them.
pub trait Cluster: Send + Sync + 'static {
    /// Requests a number of replicas. Returns once the cluster has accepted it and the table shows it, not once they
    /// run.
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> ClusterFuture<'a, Result<(), ScaleError>>;

    /// Whether a dependency that is not a function (a helper process, a plain workload) is up.
    /// `None`: it does not exist.
    fn dependency_ready(&self, function: &FunctionId, name: &slimfaas_model::spec::Dependency) -> Option<bool>;

    /// The output of a function's replicas.
    fn logs<'a>(
        &'a self,
        _function: &'a FunctionId,
        _wanted: &'a ReplicaLog,
    ) -> ClusterFuture<'a, Result<LogStream, LogError>> {
        let error = LogError::Refused("this gateway does not run the functions: see their own output".to_owned());
        Box::pin(std::future::ready(Err(error)))
    }

    /// Tells the owners of a function, where the cluster has a place for that, what they have to do.
    fn report_attention(&self, _function: &FunctionId, _text: &str) {}
}

/// A change of a function's replicas.
#[derive(Clone, Debug)]
pub struct Scaling {
    pub function: FunctionId,
    /// The requested replicas that the decision was based on.
    pub from: u32,
    pub to: u32,
    /// For people.
    pub reason: String,
}

#[derive(Debug, thiserror::Error)]
pub enum ScaleError {
    #[error("this cluster cannot scale: its functions are a fixed list")]
    Unsupported,
    #[error("no function {0} in this cluster")]
    Unknown(FunctionId),
    /// Another client has changed them since; the table will show it.
    #[error("its replicas were changed since this was decided")]
    Outdated,
    #[error("scaling refused: {0}")]
    Refused(String),
}
