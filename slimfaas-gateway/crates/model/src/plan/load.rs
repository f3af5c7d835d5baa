//! Decides which signals add replicas to a function.

use super::conflict::Conflict;
use super::input::PlanInput;
use super::traffic::TrafficPath;

/// The signals by which the gateways scale a function beyond the replicas of its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadSignal {
    /// Replica limit of scaling by the calls that the gateways see; `None` if they are not
    /// measured.
    pub demand_max: Option<u32>,
    /// The gateways evaluate queries over metrics.
    pub has_triggers: bool,
}

pub(super) fn resolve(
    input: &PlanInput<'_>,
    traffic: &TrafficPath,
    conflicts: &mut Vec<Conflict>,
) -> LoadSignal {
    let spec = input.spec;
    let load = LoadSignal {
        demand_max: spec.scales_by_demand(),
        has_triggers: spec.has_triggers(),
    };

    let grows_by_demand = load
        .demand_max
        .is_some_and(|max| max > spec.replicas_at_start);
    let has_other_signal = load.has_triggers || input.autoscaler.is_some();
    if grows_by_demand && !has_other_signal && traffic.is_switched() {
        conflicts.push(Conflict::DemandBypassed);
    }

    load
}
