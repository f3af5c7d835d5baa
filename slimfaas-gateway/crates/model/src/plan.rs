//! Resolves what a function asks for, and what surrounds it, into what will happen.
//!
//! [`FunctionPlan::resolve`] is the only place where features are combined. The gateway, the node
//! agent and `slimfaas check` all call it, and the status, `slimfaas why` and the dashboard show
//! its conflicts.
//!
//! Read `input` and `conflict` first. `port`, `traffic`, `load` and `sleep` then decide one
//! part of the plan each, and `mesh` reports what a service mesh breaks.
//! `docs/reference/compatibility.md` lists the result for each pair of features.

mod conflict;
mod input;
mod load;
mod mesh;
mod port;
mod sleep;
mod traffic;

pub use self::conflict::{
    Conflict, DataLoss, FreezeConflict, FurtherRisk, Ineligible, Mesh, MeshEffect, PolicyConflict,
    PortAmbiguity, PreventedStop, ReleaseConflict,
};
pub use self::input::{
    AgentSupport, BoundService, ClaimRisk, ContainerPort, GatewayTraits, PlanInput, PodData,
    PodPorts, PodTraits, ResizeTraits, ServiceBinding, ServicePort, ServiceSupport, ServiceTraits,
    TargetPort, WorkloadLifecycle, WorkloadTraits,
};
pub use self::load::LoadSignal;
pub use self::port::PortChoice;
pub use self::sleep::{PodDrain, ScaleToZero, SleepMethod};
pub use self::traffic::{
    POD_NAMES_MAX, RoutePath, ServiceRoute, TrafficPath, WAKE_PORTS_MAX, WakePort,
};
use crate::problem::Problem;
use crate::spec::FunctionSpec;

/// How one function is reached, scaled and put to sleep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FunctionPlan {
    /// The port of the pods that receives calls; `None` if the orchestrator assigns addresses.
    pub port: Option<u16>,
    /// The ways to the function besides the gateway's own routes.
    pub traffic: TrafficPath,
    /// The signals that add replicas.
    pub load: LoadSignal,
    /// The treatment of the pods while the function is idle.
    pub sleep: SleepMethod,
    /// The service mesh that the pods are in. Its policies would take a gateway for the caller, so
    /// the gateways forward nothing from the function's Services.
    pub mesh: Option<Mesh>,
    /// The data that a stop resets, and to whose loss `SlimFaas/SafeToStop` consents.
    pub accepted_loss: Option<DataLoss>,
    /// The features that do not work as configured. The other fields hold what happens instead.
    pub conflicts: Vec<Conflict>,
}

impl FunctionPlan {
    /// Resolves the plan. A conflict disables a feature, never the function.
    pub fn resolve(input: &PlanInput<'_>) -> Self {
        let mut conflicts = Vec::new();
        traffic::check_protocol(input, &mut conflicts);

        let port = port::resolve(input, &mut conflicts);
        let traffic = traffic::resolve(input, port, &mut conflicts);
        let load = load::resolve(input, &traffic, &mut conflicts);
        let sleep = sleep::resolve(input, &traffic, &mut conflicts);
        mesh::check(input, &traffic, &mut conflicts);

        Self {
            port,
            traffic,
            load,
            sleep,
            mesh: input.replica_mesh,
            accepted_loss: sleep::accepted_loss(input),
            conflicts,
        }
    }

    /// Returns the conflicts that the status lists as problems of the function with this `spec`.
    pub fn problems(&self, spec: &FunctionSpec) -> impl Iterator<Item = Problem> {
        self.conflicts
            .iter()
            .filter(|conflict| !conflict.has_own_status())
            .map(move |conflict| conflict.to_problem_for(spec))
    }

    /// Returns whether the only effect of a conflict is that the function cannot sleep on demand.
    pub fn only_limits_ability(&self, conflict: &Conflict) -> bool {
        match conflict {
            Conflict::HostPort
            | Conflict::HostNetwork
            | Conflict::NetworkPolicy(_)
            | Conflict::WakingNeedsAgents
            | Conflict::GroupNeedsServices
            | Conflict::GroupUnreachable => true,
            // These Services bypass a rule, or fail, while the function is awake.
            Conflict::NoEligibleService { reason, .. } => !matches!(
                reason,
                Ineligible::PrivatePaths
                    | Ineligible::LimitsSynchronousCalls
                    | Ineligible::AdmitsOnlyGateway
            ),
            // In a mesh, a Service without a selector never has endpoints.
            Conflict::Mesh { effect, .. } if *effect == MeshEffect::StaysUp => {
                let mut routes = self.traffic.routes.iter();
                routes.all(|route| route.path != RoutePath::Proxied)
            }
            _ => false,
        }
    }

    /// Returns whether nothing names a port for the function's calls, so it may take none.
    pub fn lacks_port(&self) -> bool {
        let mut conflicts = self.conflicts.iter();
        conflicts.any(|conflict| matches!(conflict, Conflict::NoPort { .. }))
    }

    /// Returns why the pods are never frozen although the function asks for it.
    pub fn freeze_conflict(&self) -> Option<FreezeConflict> {
        self.conflicts.iter().find_map(|conflict| match conflict {
            Conflict::NeverFrozen(reason) => Some(*reason),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_problem_of_a_member_names_its_group_annotation() {
        for (group, conflict, expected) in [
            (None, Conflict::HostPort, "SlimFaas/WakeOnService"),
            (Some("shop"), Conflict::HostPort, "SlimFaas/Group"),
            (Some("shop"), Conflict::MayBeCluster, "SlimFaas/SafeToStop"),
        ] {
            let spec = FunctionSpec {
                group: group.map(Into::into),
                ..FunctionSpec::default()
            };
            let mut plan = FunctionPlan::resolve(&PlanInput::standalone(&spec));
            plan.conflicts = vec![conflict];

            let problem = plan.problems(&spec).next().unwrap();
            assert_eq!(problem.key, expected);
        }
    }
}
