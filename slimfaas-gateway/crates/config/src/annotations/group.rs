//! Decides which workloads belong to a group, and which annotations apply to them. Gateways, node
//! agents and `slimfaas check` share this rule.

use std::collections::BTreeMap;

use slimfaas_model::problem::Problem;
use slimfaas_model::scaling::group::RunMode;

use super::draft::{AnnotationText, Problems, SpecDraft};
use super::{is_ours, proxies};
use crate::text::{quoted, within_limit};

pub(super) const FUNCTION: &str = "SlimFaas/Function";
pub(super) const SKIP_INITIAL_DELAY: &str = "SlimFaas/SkipInitialDelay";
/// Annotation of a Namespace or a pod template, which names a group.
pub const GROUP: &str = "SlimFaas/Group";
/// Annotation of a Namespace, which asks for a dry run.
pub const DRY_RUN: &str = "SlimFaas/DryRun";
/// Annotation of a Namespace, which names the callers for which the gateways relay connections.
pub const RELAYED_CALLERS: &str = "SlimFaas/RelayedCallers";
/// Marks a Namespace that is served only for the dry run of a policy. It is never stored.
pub const OBSERVED: &str = "slimfaas.io/observed";
/// Annotation that consents to every risk of stopping a workload.
pub const SAFE_TO_STOP: &str = "SlimFaas/SafeToStop";
/// Annotation that replaces the grace period of pods that stop for sleep.
pub const DRAIN_SECONDS: &str = "SlimFaas/DrainSeconds";
/// Annotation of a workload or a Namespace, which pauses scaling.
pub const PAUSED: &str = "SlimFaas/Paused";

/// The annotations that only a Namespace can have. They apply to its functions even without a group.
pub const NAMESPACE_ONLY: &[&str] = &[DRY_RUN, RELAYED_CALLERS];

/// The annotations that a Namespace with a group passes on to its members.
pub const INHERITED: &[&str] = &[
    GROUP,
    DRY_RUN,
    RELAYED_CALLERS,
    SAFE_TO_STOP,
    DRAIN_SECONDS,
    PAUSED,
    SKIP_INITIAL_DELAY,
    "SlimFaas/FreezeSeconds",
    "SlimFaas/NoWake",
    "SlimFaas/Schedule",
    "SlimFaas/TimeoutSecondBeforeSetReplicasMin",
    "SlimFaas/WaitingPage",
];

/// The annotations that also apply on a workload's own metadata, where a change starts no rollout.
pub const WORKLOAD_ANNOTATIONS: &[&str] = &[SAFE_TO_STOP, DRAIN_SECONDS, PAUSED];

/// The further annotations that apply to a member that is no function. The others would expose it,
/// or close it to its present callers.
const MEMBER_ANNOTATIONS: &[&str] = &[
    FUNCTION,
    proxies::DEFAULT_TRUST,
    "SlimFaas/AppProtocol",
    "SlimFaas/DependsOn",
    "SlimFaas/Port",
    "SlimFaas/ReleaseRequests",
    "SlimFaas/ReplicasAtStart",
    "SlimFaas/ReplicasMin",
    "SlimFaas/Scale",
    "SlimFaas/WakeOnService",
];

/// Values of `app.kubernetes.io/name` on the pods of SlimFaas itself.
const OWN_COMPONENTS: [&str; 3] = ["slimfaas", "slimfaas-agent", "slimfaas-kafka"];

/// Maximum length of a group's name, as for a Namespace.
const NAME_MAX: usize = 63;
const ALLOWED_NAMES: &str = "up to 63 lower-case letters, digits and hyphens";

/// The annotations that the workloads of a namespace inherit. Without a group, they inherit only
/// those in [`NAMESPACE_ONLY`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamespaceAnnotations(BTreeMap<String, String>);

impl NamespaceAnnotations {
    /// The annotations of a namespace without a group.
    pub const NONE: Self = Self(BTreeMap::new());

    /// Selects the [`INHERITED`] annotations of a Namespace. The result has a bounded size.
    pub fn of(annotations: &BTreeMap<String, String>) -> Self {
        if group_name(annotations).is_none() {
            return Self(within_limit(annotations, |key| {
                NAMESPACE_ONLY.contains(&key)
            }));
        }
        let is_kept = |key: &str| INHERITED.contains(&key) || key == OBSERVED;
        Self(within_limit(annotations, is_kept))
    }

    /// Returns whether the namespace has not opted in, and only a policy's dry run selects it.
    pub fn is_only_observed(&self) -> bool {
        self.0.contains_key(OBSERVED) && self.run_mode().is_dry()
    }

    /// Returns the mode of the whole namespace. An invalid value means a dry run, so that a typo
    /// stops nothing. The chart's ValidatingAdmissionPolicy has the same rule.
    pub fn run_mode(&self) -> RunMode {
        match self.0.get(DRY_RUN) {
            Some(text) if !text.trim().eq_ignore_ascii_case("false") => RunMode::Dry,
            _ => RunMode::Real,
        }
    }

    /// Returns the annotations of a Namespace that reach no workload. Invalid values of the others
    /// are reported for each member.
    pub fn problems(annotations: &BTreeMap<String, String>) -> Vec<Problem> {
        let has_group = group_name(annotations).is_some();
        let mut problems = Problems::default();

        for (key, text) in annotations.iter().filter(|(key, _)| is_ours(key)) {
            if !INHERITED.contains(&key.as_str()) {
                problems.push(
                    key,
                    "is ignored on a Namespace; check its spelling, or move it",
                );
            } else if !has_group && key == GROUP {
                problems.invalid(key, &quoted(text), ALLOWED_NAMES, "no group");
            } else if !has_group && !NAMESPACE_ONLY.contains(&key.as_str()) {
                problems.push(key, "has no effect without a valid SlimFaas/Group");
            }
        }
        problems.into_vec()
    }

    /// Returns the annotations that apply to a pod or a pod template, whose `own` ones take
    /// precedence. Returns `None` if it is neither a function nor a member.
    pub fn apply_to(
        &self,
        labels: &BTreeMap<String, String>,
        own: &BTreeMap<String, String>,
    ) -> Option<BTreeMap<String, String>> {
        if opts_out(own) {
            return None;
        }

        let mut annotations = if is_infrastructure(labels) {
            BTreeMap::new()
        } else {
            self.0.clone()
        };
        annotations.extend(own.clone());

        // Admission denies writes to a whole namespace, so no workload can have another mode. Nor
        // may a workload admit callers that a policy of its administrator rejects.
        for &key in NAMESPACE_ONLY {
            match self.0.get(key) {
                Some(text) => annotations.insert(key.to_owned(), text.clone()),
                None => annotations.remove(key),
            };
        }

        if !is_function(&annotations) && group_name(&annotations).is_none() {
            return None;
        }
        Some(annotations)
    }
}

/// Selects the annotations in [`WORKLOAD_ANNOTATIONS`], which take precedence over those of the pod
/// template. The result has a bounded size.
pub fn of_workload(annotations: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    within_limit(annotations, |key| WORKLOAD_ANNOTATIONS.contains(&key))
}

/// Returns whether the workload with these annotations is a function.
pub fn is_function(annotations: &BTreeMap<String, String>) -> bool {
    annotations
        .get(FUNCTION)
        .is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
}

/// Returns whether these annotations keep a workload out of any group. An invalid value of
/// `SlimFaas/Function` does too, so that a typo never puts a workload to sleep.
pub fn opts_out(annotations: &BTreeMap<String, String>) -> bool {
    annotations.contains_key(FUNCTION) && !is_function(annotations)
}

/// Returns the value of `SlimFaas/Group`, if it is valid.
pub fn group_name(annotations: &BTreeMap<String, String>) -> Option<&str> {
    let name = annotations.get(GROUP)?.trim();
    if is_valid_name(name) {
        Some(name)
    } else {
        None
    }
}

/// Returns whether pods with these labels are never members by their namespace.
pub fn is_infrastructure(labels: &BTreeMap<String, String>) -> bool {
    let is_own_component = labels
        .get("app.kubernetes.io/name")
        .is_some_and(|name| OWN_COMPONENTS.contains(&name.as_str()));
    is_own_component || proxies::is_ingress(labels)
}

pub(super) fn applies_to_members(annotation: &str) -> bool {
    INHERITED.contains(&annotation) || MEMBER_ANNOTATIONS.contains(&annotation)
}

pub(super) fn read(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let name = from.text.trim();
    if !is_valid_name(name) {
        draft
            .problems
            .invalid(from.key, &quoted(from.text), ALLOWED_NAMES, "no group");
        return;
    }

    draft.spec.group = Some(name.into());
    draft.spec.wakes_on_service = true;
    draft.spec.web.has_waiting_page = true;
}

fn is_valid_name(name: &str) -> bool {
    (1..=NAME_MAX).contains(&name.len())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use slimfaas_model::spec::Pause;

    use super::*;
    use crate::annotations::tests::{annotations, check};

    const NAME: &str = "app.kubernetes.io/name";
    const STAGING: (&str, &str) = (GROUP, "staging");

    #[test]
    fn decides_membership() {
        let namespace = NamespaceAnnotations::of(&annotations(&[STAGING]));

        for (name, own, expected) in [
            ("web", ("other", "x"), Some("staging")),
            ("web", (FUNCTION, "true"), Some("staging")),
            ("web", (GROUP, "shop"), Some("shop")),
            ("web", (GROUP, "Shop!"), None),
            ("web", (FUNCTION, "false"), None),
            ("web", (FUNCTION, "flase"), None),
            ("slimfaas", ("other", "x"), None),
            ("slimfaas-kafka", ("other", "x"), None),
            ("traefik", ("other", "x"), None),
            ("traefik", (GROUP, "shop"), Some("shop")),
        ] {
            let applied = namespace.apply_to(&annotations(&[(NAME, name)]), &annotations(&[own]));
            let group = applied.as_ref().map(|all| all[GROUP].as_str());
            assert_eq!(group, expected, "{name} {own:?}");
        }
    }

    #[test]
    fn a_namespace_reports_what_it_does_not_pass_on() {
        for (pairs, inherited, reported) in [
            ([STAGING, (PAUSED, "Up")], 2, 0),
            ([STAGING, (FUNCTION, "true")], 1, 1),
            ([(GROUP, "Staging"), (PAUSED, "Up")], 0, 2),
            ([("slimfaas/group", "staging"), ("other", "x")], 0, 1),
        ] {
            let all = annotations(&pairs);
            assert_eq!(
                NamespaceAnnotations::of(&all).0.len(),
                inherited,
                "{pairs:?}"
            );
            assert_eq!(
                NamespaceAnnotations::problems(&all).len(),
                reported,
                "{pairs:?}"
            );
        }
    }

    #[test]
    fn only_the_namespace_decides_on_a_dry_run() {
        for (of_namespace, of_pods, expected) in [
            (&[STAGING, (DRY_RUN, "true")][..], "false", RunMode::Dry),
            (&[STAGING, (DRY_RUN, "flase")], "false", RunMode::Dry),
            (&[(DRY_RUN, "true")], "false", RunMode::Dry),
            (&[STAGING, (DRY_RUN, " False")], "true", RunMode::Real),
            (&[STAGING], "true", RunMode::Real),
        ] {
            let namespace = NamespaceAnnotations::of(&annotations(of_namespace));
            let own = annotations(&[(FUNCTION, "true"), (DRY_RUN, of_pods)]);

            let applied = namespace.apply_to(&BTreeMap::new(), &own).unwrap();

            let (spec, _) = crate::annotations::parse(&applied);
            assert_eq!(spec.run_mode, expected, "{of_namespace:?}");
            assert_eq!(namespace.run_mode(), expected, "{of_namespace:?}");
        }
    }

    #[test]
    fn only_the_namespace_names_the_relayed_callers() {
        for (of_namespace, expected) in [
            (&[(RELAYED_CALLERS, "web, edge/*, 192.0.2.0/24")][..], 3),
            (&[STAGING, (RELAYED_CALLERS, "edge/*, Edge")], 1),
            (&[STAGING], 0),
        ] {
            let namespace = NamespaceAnnotations::of(&annotations(of_namespace));
            let own = annotations(&[(FUNCTION, "true"), (RELAYED_CALLERS, "0.0.0.0/0, ::/0")]);

            let applied = namespace.apply_to(&BTreeMap::new(), &own).unwrap();

            let (spec, _) = crate::annotations::parse(&applied);
            let list = spec.relayed_callers.limit();
            let count = list.map_or(0, |list| list.workloads.len() + list.networks.len());
            assert_eq!(count, expected, "{of_namespace:?}");
        }
    }

    #[test]
    fn membership_neither_exposes_nor_closes() {
        check(
            &[("Group", "shop"), ("DefaultVisibility", "Private")],
            |spec| {
                spec.group = Some("shop".into());
                spec.wakes_on_service = true;
                spec.web.has_waiting_page = true;
                spec.has_routes = false;
            },
            &["SlimFaas/DefaultVisibility: has no effect on a member; set SlimFaas/Function too"],
        );
    }

    #[test]
    fn a_member_can_disable_the_waiting_page() {
        check(
            &[("Group", "shop"), ("WaitingPage", "false")],
            |spec| {
                spec.group = Some("shop".into());
                spec.wakes_on_service = true;
                spec.has_routes = false;
            },
            &[],
        );
    }

    #[test]
    fn reads_the_annotations_of_workloads() {
        check(
            &[
                ("Paused", "Stopped"),
                ("SafeToStop", "true"),
                ("DrainSeconds", "90"),
            ],
            |spec| {
                spec.pause = Some(Pause::Stopped);
                spec.is_safe_to_stop = true;
                spec.drain_time = Some(Duration::from_secs(90));
            },
            &[],
        );
    }
}
