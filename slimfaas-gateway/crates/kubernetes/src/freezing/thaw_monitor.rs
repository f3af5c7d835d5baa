//! Compares the pods of freezable functions with the reports of their agents, for the checks in
//! `index::thaws`.

use std::collections::BTreeSet;

use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock;
use slimfaas_platform::clock::Tick;

use crate::index::Index;
use crate::state::KubeOrchestrator;

#[derive(Default)]
pub(crate) struct ThawMonitor {
    /// The functions with pods that may be frozen.
    functions: BTreeSet<FunctionId>,
}

impl ThawMonitor {
    pub(crate) fn is_idle(&self) -> bool {
        self.functions.is_empty()
    }

    /// Starts or ends the monitoring of a function that has changed.
    pub(crate) fn track(&mut self, index: &Index, id: &FunctionId) {
        if index.replicas(id).has_freezable_pods() {
            self.functions.insert(id.clone());
        } else {
            self.functions.remove(id);
        }
    }

    /// Checks all pods, and returns the functions whose reports or probes have changed.
    pub(crate) fn check_all(&self, kube: &KubeOrchestrator) -> BTreeSet<FunctionId> {
        let view = kube.registry.view();
        let now = Tick::of(clock::now());

        let mut changed = BTreeSet::new();
        for function in self.functions.iter().filter_map(|id| view.function(id)) {
            let thaw_status = |pod: &str| function.live.freezing.thaw_status(pod);
            if kube.index_mut().check_thaws(&function.id, thaw_status, now) {
                changed.insert(function.id.clone());
            }
        }
        changed
    }
}
