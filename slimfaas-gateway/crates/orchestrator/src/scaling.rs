//! The [`Orchestrator`] trait, with the requests and errors of scaling.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::wish::WishVerb;
use slimfaas_platform::clock::Instant;
use slimfaas_platform::metrics::Instruments;
use slimfaas_registry::view::Function;
use tokio::sync::broadcast;

use crate::logs::{LogError, LogStream, ReplicaLog};

/// A boxed future of an [`Orchestrator`]'s method; none of them is on a request's path.
pub type OrchestratorFuture<'a, T> = BoxFuture<'a, T>;

/// A namespace that this gateway has seen terminate and disappear.
#[derive(Clone, Debug)]
pub struct DeletedNamespace {
    /// Name of the namespace.
    pub name: Arc<str>,
    /// Time at which the gateway saw the deletion, which may have happened much earlier.
    pub seen_at: Instant,
}

/// Serves users through the orchestrator. `members` are those of a group, or a single function.
pub trait WishHandler: Sync {
    /// Acts on a wish that is stored, or returns the reason for its rejection.
    fn grant<'a>(
        &'a self,
        members: &'a [Arc<Function>],
        verb: WishVerb,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Describes a state, in a text that neither time nor traffic changes. `None` until the
    /// scaler has decided.
    fn summarize(&self, members: &[Arc<Function>]) -> Option<String>;

    /// Returns the savings of a namespace's groups as JSON, if they are recorded.
    fn report(&self, _namespace: &Arc<str>) -> Option<String> {
        None
    }

    /// Returns the namespaces whose summaries may have changed since the last call.
    fn take_changed_namespaces(&self) -> BTreeSet<Arc<str>>;
}

/// A source of functions that can also scale them.
pub trait Orchestrator: Send + Sync + 'static {
    /// Requests a number of replicas. Returns once the orchestrator has accepted it and the
    /// registry shows it, not once they run.
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>>;

    /// Stores the end of a hold on a function or a group, in Unix seconds, so that it outlasts
    /// the gateways. `None` ends the hold. The registry shows the result a moment later.
    fn set_hold<'a>(
        &'a self,
        _members: &'a [Arc<Function>],
        _until: Option<i64>,
    ) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(std::future::ready(Err(ScaleError::Unsupported)))
    }

    /// Passes the wishes of users to `handler`, and publishes its summaries, until it is dropped.
    fn serve_wishes<'a>(&'a self, _handler: &'a dyn WishHandler) -> OrchestratorFuture<'a, !> {
        Box::pin(std::future::pending())
    }

    /// Reads the data that a gateway has last passed to [`Self::store_savings`].
    fn load_savings(&self) -> OrchestratorFuture<'_, io::Result<Option<Vec<u8>>>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Stores the data of the report so that it outlasts the gateways, if the orchestrator can.
    fn store_savings(&self, _bytes: Vec<u8>) -> OrchestratorFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the id that tells a namespace from an earlier one of the same name.
    fn namespace_uid(&self, _name: &str) -> Option<Arc<str>> {
        None
    }

    /// Subscribes to the deletions of namespaces that this gateway sees from now on.
    fn deleted_namespaces(&self) -> Option<broadcast::Receiver<DeletedNamespace>> {
        None
    }

    /// Asks the orchestrator whether a namespace of this name exists. No cache answers.
    fn namespace_exists<'a>(&'a self, _name: &'a str) -> OrchestratorFuture<'a, io::Result<bool>> {
        Box::pin(std::future::ready(Ok(true)))
    }

    /// Returns which pods a scale-down would remove, so that the scaler can drain them first.
    /// `None`: they need no drain by the scaler.
    fn removal_order(&self, _function: &Function, _scaling: &Scaling) -> Option<RemovalOrder> {
        None
    }

    /// Prepares the next scale-down to remove `victims`, and undoes that for all other pods. After a
    /// failure, any pod may go.
    fn mark_victims<'a>(
        &'a self,
        _function: &'a FunctionId,
        _victims: &'a BTreeSet<Arc<str>>,
    ) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns whether a dependency that is not a function (a helper process, a plain workload) is
    /// up. `None`: it does not exist.
    fn dependency_ready(
        &self,
        function: &FunctionId,
        name: &slimfaas_model::spec::Dependency,
    ) -> Option<bool>;

    /// Returns whether a Job of this name has a pod that starts or runs on a node, without failing.
    fn is_running_job(&self, _job: &FunctionId) -> bool {
        false
    }

    /// Returns whether a Job of this name runs only because a dry run has not suspended its CronJob.
    fn would_be_skipped(&self, _job: &FunctionId) -> bool {
        false
    }

    /// Returns the name of one object that is too large to read, for each namespace that has any.
    fn oversized_objects(&self) -> BTreeMap<Arc<str>, Arc<str>> {
        BTreeMap::new()
    }

    /// Returns why a workload, function or not, lacks ready replicas, if the orchestrator knows.
    /// Sends no request.
    fn start_failure(&self, _workload: &FunctionId) -> Option<StartFailure> {
        None
    }

    /// Returns why a helper process is not ready, if it has exited.
    fn process_failure(&self, _name: &str) -> Option<StartFailure> {
        None
    }

    /// Returns the name of the scaling leader's Lease, while no gateway is known to hold it.
    fn expired_lease(&self) -> Option<String> {
        None
    }

    /// Returns the field manager that has set a function to `replicas`, if it is known and is not a
    /// gateway.
    fn replicas_manager(&self, _function: &FunctionId, _replicas: u32) -> Option<Arc<str>> {
        None
    }

    /// Opens the log of one of a function's replicas.
    fn logs<'a>(
        &'a self,
        _function: &'a FunctionId,
        _wanted: &'a ReplicaLog,
    ) -> OrchestratorFuture<'a, Result<LogStream, LogError>> {
        let error = LogError::Refused(
            "this gateway does not run the functions: see their own output".to_owned(),
        );
        Box::pin(std::future::ready(Err(error)))
    }

    /// Reports a problem that the function's owner must fix, if the orchestrator supports such
    /// reports.
    fn report_attention(&self, _function: &FunctionId, _text: &str) {}

    /// Declares the metrics that only this orchestrator has.
    fn register_metrics(&self, _instruments: &Instruments) {}

    /// Returns whether node agents can guard the pods of this orchestrator.
    fn supports_guards(&self) -> bool {
        false
    }

    /// Reports that the guard of a function's pods was restored (`is_guarded`) or lost.
    fn report_protection(&self, _function: &FunctionId, _is_guarded: bool, _text: &str) {}
}

/// A change of a function's replicas.
#[derive(Clone, Debug)]
pub struct Scaling {
    /// Function to scale.
    pub function: FunctionId,
    /// The requested replicas that the decision was based on.
    pub from: u32,
    /// New replica count.
    pub to: u32,
    /// Human-readable reason for the change.
    pub reason: String,
    /// Names of the pods that the scaler has drained for a scale-down, if it could choose them.
    pub victims: BTreeSet<Arc<str>>,
}

/// The order in which an orchestrator removes the pods of a function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemovalOrder {
    /// The scaler chooses, through [`Orchestrator::mark_victims`] and [`Scaling::victims`].
    Marked {
        /// Pods that go before all others, whatever the scaler chooses.
        first: BTreeSet<Arc<str>>,
        /// The preference among the other pods: the lowest cost should go first. The default is 0.
        costs: BTreeMap<Arc<str>, i32>,
    },
    /// The pod whose name ends with the highest number goes first.
    HighestOrdinal,
    /// Any pod may go.
    Unknown,
}

/// The reason why a function was not scaled.
#[derive(Debug, thiserror::Error)]
pub enum ScaleError {
    /// The orchestrator does not support scaling.
    #[error("this cluster cannot scale: its functions are a fixed list")]
    Unsupported,
    /// The function does not exist.
    #[error("no function {0} in this cluster")]
    Unknown(FunctionId),
    /// Another client changed the replicas after the decision; the registry will reflect that.
    #[error("the replica count changed after the scaling decision")]
    ReplicasChanged,
    /// This gateway stopped leading before the last replica could stop.
    #[error("this gateway is no longer the leader")]
    NotLeader,
    /// The function was removed before its last replica could stop.
    #[error("the function was removed after the scaling decision")]
    FunctionRemoved,
    /// This peer has not reported its calls on the pods that would be removed.
    #[error("the gateway {0} did not report its calls")]
    PeerUnreachable(Arc<str>),
    /// The function was called before its replicas could stop.
    #[error("the function was called after the scaling decision")]
    CalledMeanwhile,
    /// The function's Services could not wake it, for example because a node agent is missing. The
    /// registry will reflect that.
    #[error("the function's Services cannot be switched to the gateways")]
    CannotSwitchServices,
    /// The scale request failed, for this reason.
    #[error("scaling refused: {0}")]
    Refused(String),
    /// Authorization or admission control denied the scale request with this message, so retries
    /// will fail too.
    #[error("{0}")]
    Denied(String),
}

impl ScaleError {
    /// Returns whether later events have overtaken the decision. That is no failure: the scaler
    /// decides again.
    pub fn is_superseded(&self) -> bool {
        match self {
            Self::ReplicasChanged
            | Self::NotLeader
            | Self::FunctionRemoved
            | Self::PeerUnreachable(_)
            | Self::CalledMeanwhile
            | Self::CannotSwitchServices => true,
            Self::Unsupported | Self::Unknown(_) | Self::Refused(_) | Self::Denied(_) => false,
        }
    }
}
