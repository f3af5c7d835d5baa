//! Reports the scaler's decisions to the metrics and the history.

use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_scaler::ScaleObserver;
use slimfaas_scaler::decide::{Decision, Reason};
use slimfaas_table::cluster::ScaleError;
use slimfaas_table::view::Function;
use slimfaas_telemetry::metrics::Metrics;

use crate::history::History;

/// The observers of the scaler.
pub(super) struct ScaleLog {
    pub(super) metrics: Arc<Metrics>,
    pub(super) history: Arc<History>,
}

impl ScaleObserver for ScaleLog {
    fn decided(&self, function: &FunctionId, from: u32, to: u32, reason: &Reason) {
        self.metrics.scale_decided(function, from, to, reason.as_str());
    }

    fn refused(&self, function: &FunctionId, error: &ScaleError) {
        self.history.refused(function, error);
    }

    fn explained(&self, decisions: &[(Arc<Function>, Decision)], leads: bool) {
        self.history.decided(decisions, leads);
    }
}
