//! Orders the stop of a group, so that no member loses what it calls while it still has pods.
//!
//! Callers stop first. Members that call each other in a cycle stop together, unless `DependsOn`
//! orders them. Members of which neither calls the other stop by their [`StopStage`].

use std::collections::{BTreeMap, BTreeSet};

/// The order of members that no dependency and no connection relates.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StopStage {
    WithoutClaim,
    /// A job may connect to its database only at its end.
    WithClaim,
}

/// Names of the members that need a member.
#[derive(Clone, Default)]
pub(crate) struct MemberCallers {
    /// The members that name it in `SlimFaas/DependsOn`.
    pub declared: BTreeSet<String>,
    /// The members that have connected to it since they started.
    pub observed: BTreeSet<String>,
}

/// A member that has pods, or is about to.
pub(super) struct RunningMember<'a> {
    pub name: &'a str,
    pub stage: StopStage,
    pub callers: &'a MemberCallers,
    /// False if the member stays up or is frozen.
    pub wants_to_stop: bool,
}

/// The order among the running members of one group.
pub(super) struct StopOrder<'a> {
    members: BTreeMap<&'a str, RunningMember<'a>>,
    /// The relation of the declared dependencies.
    declared: CallRelation<'a>,
    /// The relation of the declared dependencies and the observed connections.
    known: CallRelation<'a>,
    /// The stage in which each member stops: the latest one among itself and its callers.
    stages: BTreeMap<&'a str, StopStage>,
    /// The members that neither stay up nor have a caller that does.
    stopping: BTreeSet<&'a str>,
    /// The first of those in each stage. Any other member would delay the later stages for ever.
    first_by_stage: BTreeMap<StopStage, &'a str>,
}

impl<'a> StopOrder<'a> {
    pub(super) fn of(running: Vec<RunningMember<'a>>) -> Self {
        let members: BTreeMap<_, _> = running
            .into_iter()
            .map(|member| (member.name, member))
            .collect();
        let declared = CallRelation::of(&members, |callers| callers.declared.iter());
        let known = CallRelation::of(&members, |callers| {
            callers.declared.union(&callers.observed)
        });

        let mut stages = BTreeMap::new();
        let mut stopping = BTreeSet::new();
        let mut first_by_stage = BTreeMap::new();
        for (name, member) in &members {
            let mut callers = known.callers[name].iter().map(|caller| &members[caller]);
            let stage = callers
                .clone()
                .map(|caller| caller.stage)
                .fold(member.stage, Ord::max);
            stages.insert(*name, stage);

            if callers.all(|caller| caller.wants_to_stop) {
                stopping.insert(*name);
                first_by_stage.entry(stage).or_insert(*name);
            }
        }

        Self {
            members,
            declared,
            known,
            stages,
            stopping,
            first_by_stage,
        }
    }

    /// Returns a member whose pods must be gone before the member of this name stops.
    pub(super) fn predecessor(&self, name: &str) -> Option<&'a str> {
        self.predecessors(self.members.get(name)?).min()
    }

    /// Returns a [`Self::predecessor`] that is going to stop.
    pub(super) fn stopping_predecessor(&self, name: &str) -> Option<&'a str> {
        self.predecessors(self.members.get(name)?)
            .filter(|other| self.stopping.contains(other))
            .min()
    }

    /// Returns whether another member that stays up calls the member of this name.
    pub(super) fn has_staying_caller(&self, name: &str) -> bool {
        let mut callers = self.known.callers.get(name).into_iter().flatten();
        callers.any(|caller| *caller != name && !self.members[caller].wants_to_stop)
    }

    /// Returns the callers that precede a member, and one member of each earlier stage. A scan of
    /// all members would make each decision for a group quadratic.
    fn predecessors(&self, member: &RunningMember<'_>) -> impl Iterator<Item = &'a str> {
        let callers = self.known.callers[member.name].iter();
        let earlier_stages = self.first_by_stage.range(..self.stages[member.name]);

        callers
            .filter(move |caller| self.precedes(&self.members[*caller], member))
            .chain(earlier_stages.map(|(_, first)| first))
            .copied()
    }

    fn precedes(&self, caller: &RunningMember<'_>, member: &RunningMember<'_>) -> bool {
        let relation = if self.declared.calls(caller, member) {
            &self.declared
        } else {
            &self.known
        };
        !caller.wants_to_stop || !relation.calls(member, caller)
    }
}

/// The transitive closure of the calls between members.
struct CallRelation<'a> {
    /// The members that call each one, directly or not, and the member itself.
    callers: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

impl<'a> CallRelation<'a> {
    fn of<I: Iterator<Item = &'a String>>(
        members: &BTreeMap<&'a str, RunningMember<'a>>,
        direct_callers: impl Fn(&'a MemberCallers) -> I,
    ) -> Self {
        let mut callers = BTreeMap::new();
        for start in members.values() {
            let mut reached = BTreeSet::from([start.name]);
            let mut unvisited = vec![start];
            while let Some(member) = unvisited.pop() {
                let names = direct_callers(member.callers);
                for caller in names.filter_map(|name| members.get(name.as_str())) {
                    if reached.insert(caller.name) {
                        unvisited.push(caller);
                    }
                }
            }
            callers.insert(start.name, reached);
        }
        Self { callers }
    }

    fn calls(&self, caller: &RunningMember<'_>, callee: &RunningMember<'_>) -> bool {
        self.callers[callee.name].contains(caller.name)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    /// Pairs of a caller and its callee.
    type Calls<'a> = &'a [(&'a str, &'a str)];

    fn callers_of(name: &str, declared: Calls<'_>, observed: Calls<'_>) -> MemberCallers {
        let select = |calls: Calls<'_>| {
            let incoming = calls.iter().filter(|(_, callee)| *callee == name);
            incoming.map(|(caller, _)| (*caller).to_owned()).collect()
        };
        MemberCallers {
            declared: select(declared),
            observed: select(observed),
        }
    }

    /// Stops members step by step, and returns the names in each step.
    fn steps(names: &str, declared: Calls<'_>, observed: Calls<'_>) -> Vec<String> {
        let mut running: BTreeMap<&str, MemberCallers> = names
            .split(' ')
            .map(|name| (name, callers_of(name, declared, observed)))
            .collect();

        let mut steps = Vec::new();
        loop {
            let members = running.iter().map(|(name, callers)| member(name, callers));
            let order = StopOrder::of(members.collect());
            let stopped: Vec<&str> = running
                .keys()
                .copied()
                .filter(|name| !name.ends_with('!') && order.predecessor(name).is_none())
                .collect();
            if stopped.is_empty() {
                return steps;
            }

            steps.push(stopped.join(" "));
            running.retain(|name, _| !stopped.contains(name));
        }
    }

    /// The first letter of a name gives the stage. A member whose name ends with `!` stays up.
    fn member<'a>(name: &'a str, callers: &'a MemberCallers) -> RunningMember<'a> {
        let stage = match &name[..1] {
            "d" => StopStage::WithClaim,
            _ => StopStage::WithoutClaim,
        };
        RunningMember {
            name,
            stage,
            callers,
            wants_to_stop: !name.ends_with('!'),
        }
    }

    #[test]
    fn stages_order_members_without_connections() {
        assert_eq!(steps("api db front", &[], &[]), ["api front", "db"]);
    }

    #[test]
    fn callers_stop_first_and_a_cycle_together() {
        let calls = [("a", "b"), ("b", "c"), ("c", "b"), ("c", "e")];
        assert_eq!(steps("a b c e", &[], &calls), ["a", "b c", "e"]);
        assert_eq!(steps("a b c e", &calls, &[]), ["a", "b c", "e"]);
    }

    #[test]
    fn a_dependency_outweighs_a_connection_which_outweighs_a_claim() {
        let observed = [("db", "auth")];
        assert_eq!(steps("auth db", &[], &observed), ["db", "auth"]);
        assert_eq!(
            steps("auth db", &[("auth", "db")], &observed),
            ["auth", "db"]
        );
    }

    #[test]
    fn a_member_that_stays_up_keeps_only_what_it_needs() {
        assert_eq!(steps("api db!", &[], &[("api", "db!")]), ["api"]);
        assert_eq!(
            steps("a! b db1 db2", &[("a!", "b")], &[("b", "db1")]),
            ["db2"]
        );
        assert_eq!(steps("api db u!", &[], &[]), ["api", "db"]);
    }

    #[test]
    fn a_partial_scale_down_waits_only_for_members_that_will_stop() {
        let calls = [("front!", "api"), ("api", "db!")];
        let no_callers = MemberCallers::default();
        let of_api = callers_of("api", &[], &calls);
        let of_db = callers_of("db!", &[], &calls);

        let order = StopOrder::of(vec![member("db!", &no_callers), member("w", &no_callers)]);
        assert_eq!(order.stopping_predecessor("db!"), Some("w"));

        let order = StopOrder::of(vec![
            member("front!", &no_callers),
            member("api", &of_api),
            member("db!", &of_db),
        ]);
        assert_eq!(order.stopping_predecessor("db!"), None);
    }

    const NAMES: &[&str] = &["a", "b", "c", "d1", "d2", "u1", "u2"];

    fn calls() -> impl Strategy<Value = Vec<(&'static str, &'static str)>> {
        prop::collection::vec((select(NAMES), select(NAMES)), 0..14)
    }

    proptest! {
        #[test]
        fn no_call_graph_leaves_a_member_behind(declared in calls(), observed in calls()) {
            let stopped = steps(&NAMES.join(" "), &declared, &observed).join(" ");
            prop_assert_eq!(stopped.split(' ').count(), NAMES.len());
        }

        #[test]
        fn a_dependency_outlives_its_dependent(mut declared in calls(), observed in calls()) {
            // This leaves no cycle.
            declared.retain(|(dependent, dependency)| dependent > dependency);

            let steps = steps(&NAMES.join(" "), &declared, &observed);

            let step_of = |name: &str| steps.iter().position(|step| step.contains(name)).unwrap();
            for (dependent, dependency) in declared {
                prop_assert!(step_of(dependent) < step_of(dependency), "{steps:?}");
            }
        }
    }
}
