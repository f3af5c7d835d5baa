//! Finds the features of a function that the proxy of a service mesh breaks.
//!
//! Nothing here decides about access. A relay is never taken for the caller, whether or not its
//! mesh is recognized.

use super::conflict::{Conflict, Mesh, MeshEffect};
use super::input::{AgentSupport, PlanInput};
use crate::spec::FunctionSpec;

const DIRECT_ACCESS: &str = "SlimFaas/DirectAccess";

pub(super) fn check(input: &PlanInput<'_>, conflicts: &mut Vec<Conflict>) {
    if let Some(mesh) = input.gateway_mesh {
        conflicts.extend(mesh.conflicts_on_gateways(input.spec, input.agents));
    }
    if let Some(mesh) = input.replica_mesh {
        conflicts.extend(mesh.conflicts_on_replicas(input.spec, input.agents));
    }
}

impl Mesh {
    /// Returns the conflicts of a function whose gateways are in this mesh.
    fn conflicts_on_gateways(self, spec: &FunctionSpec, agents: AgentSupport) -> Vec<Conflict> {
        // A gateway with a sidecar serves no function. ztunnel keeps the addresses of callers, and
        // hides only the identities that agents give.
        if self.is_sidecar() || agents == AgentSupport::NotInstalled {
            return Vec::new();
        }

        let mut conflicts = Vec::new();
        if spec.is_guarded() {
            conflicts.push(self.conflict(DIRECT_ACCESS, MeshEffect::RejectedGateway));
        }
        if let Some(annotation) = sleep_by_agents(spec) {
            conflicts.push(self.conflict(annotation, MeshEffect::RejectedReports));
        }
        conflicts
    }

    /// Returns the conflicts of a function whose replicas are in this mesh.
    pub fn conflicts_on_replicas(self, spec: &FunctionSpec, agents: AgentSupport) -> Vec<Conflict> {
        let mut conflicts = Vec::new();
        if spec.is_guarded() && agents != AgentSupport::NotInstalled {
            if !self.is_sidecar() {
                conflicts.push(self.conflict(DIRECT_ACCESS, MeshEffect::RejectedCallers));
            } else if !spec.open_ports.is_empty() {
                conflicts.push(self.conflict("SlimFaas/OpenPorts", MeshEffect::HiddenPorts));
            }
        }

        if let Some(annotation) = sleep_by_agents(spec) {
            conflicts.push(self.conflict(annotation, MeshEffect::UnreliableSleep));
        }
        conflicts
    }

    fn conflict(self, annotation: &'static str, effect: MeshEffect) -> Conflict {
        Conflict::Mesh {
            annotation,
            mesh: self,
            effect,
        }
    }
}

/// Returns the annotation by which a function's sleep depends on node agents.
fn sleep_by_agents(spec: &FunctionSpec) -> Option<&'static str> {
    if spec.group.is_some() {
        Some("SlimFaas/Group")
    } else if spec.wakes_on_service {
        Some("SlimFaas/WakeOnService")
    } else if spec.freeze_for.is_some() {
        Some("SlimFaas/FreezeSeconds")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::Mesh::{IstioAmbient, IstioSidecar, Linkerd};
    use super::MeshEffect::{
        HiddenPorts, RejectedCallers, RejectedGateway, RejectedReports, UnreliableSleep,
    };
    use super::*;
    use crate::access::visibility::{DirectAccess, Visibility};

    /// Checks the effects of a mesh on the gateways' pods, and on the function's own.
    #[track_caller]
    fn check_effects(
        spec: &FunctionSpec,
        mesh: Mesh,
        on_gateway: &[MeshEffect],
        on_replica: &[MeshEffect],
    ) {
        let input = PlanInput {
            gateway_mesh: Some(mesh),
            replica_mesh: Some(mesh),
            ..PlanInput::standalone(spec)
        };

        let mut conflicts = Vec::new();
        check(&input, &mut conflicts);
        let effects: Vec<MeshEffect> = conflicts
            .iter()
            .map(|conflict| match conflict {
                Conflict::Mesh { effect, .. } => *effect,
                other => panic!("{other}"),
            })
            .collect();
        assert_eq!(effects, [on_gateway, on_replica].concat());
    }

    #[test]
    fn reports_only_the_features_that_a_mesh_breaks() {
        let public = FunctionSpec::default();
        check_effects(&public, Linkerd, &[], &[]);
        check_effects(&public, IstioAmbient, &[], &[]);

        let mut private = FunctionSpec {
            default_visibility: Visibility::Private,
            ..FunctionSpec::default()
        };
        check_effects(&private, Linkerd, &[], &[]);
        check_effects(
            &private,
            IstioAmbient,
            &[RejectedGateway],
            &[RejectedCallers],
        );

        let without_agents =
            IstioAmbient.conflicts_on_gateways(&private, AgentSupport::NotInstalled);
        assert_eq!(without_agents, []);

        private.open_ports.push("9090".to_owned());
        check_effects(&private, IstioSidecar, &[], &[HiddenPorts]);

        private.direct_access = DirectAccess::Open;
        check_effects(&private, IstioAmbient, &[], &[]);

        let switched = FunctionSpec {
            wakes_on_service: true,
            ..FunctionSpec::default()
        };
        check_effects(&switched, Linkerd, &[], &[UnreliableSleep]);
        check_effects(
            &switched,
            IstioAmbient,
            &[RejectedReports],
            &[UnreliableSleep],
        );
    }

    #[test]
    fn the_conflict_of_a_member_names_its_group_annotation() {
        let member = FunctionSpec {
            group: Some("shop".into()),
            wakes_on_service: true,
            ..FunctionSpec::default()
        };

        let conflicts = Linkerd.conflicts_on_replicas(&member, AgentSupport::Available);

        assert_eq!(conflicts[0].annotation(), "SlimFaas/Group");
    }
}
