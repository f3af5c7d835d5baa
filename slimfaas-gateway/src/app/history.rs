//! Reports the scaler's decisions to the metrics and the history.

use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::ScaleError;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_scaler::ScaleObserver;
use slimfaas_scaler::decide::{Decision, Reason};

use crate::history::History;

/// The observers of the scaler.
pub(super) struct ScaleLog {
    pub(super) registry: Arc<Registry>,
    pub(super) history: Arc<History>,
}

impl ScaleObserver for ScaleLog {
    fn decided(&self, function: &FunctionId, from: u32, to: u32, reason: &Reason) {
        if let Some(function) = self.registry.view().function(function) {
            function.live.stats.count_scaling(from, to, reason);
        }
    }

    fn refused(&self, function: &FunctionId, error: &ScaleError) {
        self.history.refused(function, error);
    }

    fn explained(&self, decisions: &[(Arc<Function>, Decision)], is_scaling_leader: bool) {
        self.history.decided(decisions, is_scaling_leader);
    }
}
