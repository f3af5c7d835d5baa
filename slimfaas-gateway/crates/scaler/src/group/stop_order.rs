//! Orders the stop of a group, so that no member loses what it calls while it still has pods.
//!
//! Callers stop first, and members that call each other in a cycle stop together. Connections do
//! not show everything: a job may connect to its database only at its end. So workers also stop
//! before servers, and servers before stores, unless a connection shows the opposite.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_model::scaling::group::MemberRole;

/// A member that has pods, or is about to.
pub(super) struct RunningMember<'a> {
    pub name: &'a str,
    pub role: MemberRole,
    /// Names of the members that call this one.
    pub callers: &'a BTreeSet<String>,
    /// False if the member stays up or is frozen.
    pub wants_to_stop: bool,
}

/// The order among the running members of one group.
pub(super) struct StopOrder<'a> {
    members: BTreeMap<&'a str, RunningMember<'a>>,
    /// The members that call each one, directly or not, and the member itself.
    transitive_callers: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// The stage in which each member stops: the latest role among its transitive callers.
    stages: BTreeMap<&'a str, MemberRole>,
}

impl<'a> StopOrder<'a> {
    pub(super) fn of(running: Vec<RunningMember<'a>>) -> Self {
        let members: BTreeMap<_, _> = running
            .into_iter()
            .map(|member| (member.name, member))
            .collect();

        let mut transitive_callers = BTreeMap::new();
        let mut stages = BTreeMap::new();
        for (name, member) in &members {
            let callers = transitive_callers_of(member, &members);
            let stage = callers
                .iter()
                .map(|caller| members[caller].role)
                .fold(member.role, Ord::max);
            stages.insert(*name, stage);
            transitive_callers.insert(*name, callers);
        }

        Self {
            members,
            transitive_callers,
            stages,
        }
    }

    /// Returns a member whose pods must be gone before the member of this name stops.
    pub(super) fn predecessor(&self, name: &str) -> Option<&'a str> {
        let member = self.members.get(name)?;
        let earlier = self.predecessors(member).next()?;
        Some(earlier.name)
    }

    /// Returns a [`Self::predecessor`] that is going to stop.
    pub(super) fn stopping_predecessor(&self, name: &str) -> Option<&'a str> {
        let member = self.members.get(name)?;
        let earlier = self
            .predecessors(member)
            .find(|other| self.will_stop(other))?;
        Some(earlier.name)
    }

    fn predecessors(&self, member: &RunningMember<'_>) -> impl Iterator<Item = &RunningMember<'a>> {
        self.members
            .values()
            .filter(move |other| self.precedes(other, member))
    }

    fn will_stop(&self, member: &RunningMember<'_>) -> bool {
        member.wants_to_stop && self.predecessors(member).all(|other| other.wants_to_stop)
    }

    fn precedes(&self, other: &RunningMember<'_>, member: &RunningMember<'_>) -> bool {
        let is_caller = self.transitive_callers[member.name].contains(other.name);
        if !other.wants_to_stop {
            let may_fetch_work =
                other.role == MemberRole::Worker && member.role == MemberRole::Store;
            return is_caller || may_fetch_work;
        }

        let is_callee = self.transitive_callers[other.name].contains(member.name);
        if is_caller {
            return !is_callee;
        }

        // A member that waits for one that stays up would delay the later stages for ever.
        self.stages[other.name] < self.stages[member.name] && !self.is_kept_up(other)
    }

    fn is_kept_up(&self, member: &RunningMember<'_>) -> bool {
        let callers = &self.transitive_callers[member.name];
        callers
            .iter()
            .any(|caller| !self.members[caller].wants_to_stop)
    }
}

fn transitive_callers_of<'a>(
    start: &RunningMember<'a>,
    members: &BTreeMap<&'a str, RunningMember<'a>>,
) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::from([start.name]);
    let mut unvisited = vec![start];
    while let Some(member) = unvisited.pop() {
        // A worker's job may call anything, also the members that watch the worker.
        if member.role == MemberRole::Worker {
            continue;
        }

        for caller in member
            .callers
            .iter()
            .filter_map(|name| members.get(name.as_str()))
        {
            if reached.insert(caller.name) {
                unvisited.push(caller);
            }
        }
    }
    reached
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    /// Stops members step by step, and returns the names in each step. A name's first letter gives
    /// its role: `w` for workers and `d` for stores. A member whose name ends with `!` stays up.
    fn steps(names: &str, calls: &[(&str, &str)]) -> Vec<String> {
        let mut running: BTreeMap<&str, BTreeSet<String>> = names
            .split(' ')
            .map(|name| (name, BTreeSet::new()))
            .collect();
        for (caller, callee) in calls {
            running
                .entry(callee)
                .or_default()
                .insert((*caller).to_owned());
        }

        let mut steps = Vec::new();
        loop {
            let order = StopOrder::of(
                running
                    .iter()
                    .map(|(name, callers)| member(name, callers))
                    .collect(),
            );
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

    fn member<'a>(name: &'a str, callers: &'a BTreeSet<String>) -> RunningMember<'a> {
        let role = match &name[..1] {
            "w" => MemberRole::Worker,
            "d" => MemberRole::Store,
            _ => MemberRole::Server,
        };
        RunningMember {
            name,
            role,
            callers,
            wants_to_stop: !name.ends_with('!'),
        }
    }

    #[test]
    fn roles_order_members_without_connections() {
        assert_eq!(
            steps("api db front worker", &[]),
            ["worker", "api front", "db"]
        );
    }

    #[test]
    fn callers_stop_first_and_a_cycle_together() {
        let calls = [("a", "b"), ("b", "c"), ("c", "b"), ("c", "e")];
        assert_eq!(steps("a b c e", &calls), ["a", "b c", "e"]);
    }

    #[test]
    fn a_connection_outweighs_the_role_except_for_workers() {
        assert_eq!(steps("auth db", &[("db", "auth")]), ["db", "auth"]);
        assert_eq!(steps("api worker", &[("api", "worker")]), ["worker", "api"]);
    }

    #[test]
    fn a_member_that_stays_up_keeps_only_what_it_needs() {
        assert_eq!(steps("api db!", &[("api", "db!")]), ["api"]);
        assert_eq!(steps("a! b db1 db2", &[("a!", "b"), ("b", "db1")]), ["db2"]);
        assert_eq!(steps("api db worker!", &[]), ["api"]);
    }

    #[test]
    fn a_partial_scale_down_waits_only_for_members_that_will_stop() {
        let no_callers = BTreeSet::new();
        let front = BTreeSet::from(["front!".to_owned()]);
        let api = BTreeSet::from(["api".to_owned()]);

        let order = StopOrder::of(vec![member("db!", &no_callers), member("w", &no_callers)]);
        assert_eq!(order.stopping_predecessor("db!"), Some("w"));

        let order = StopOrder::of(vec![
            member("front!", &no_callers),
            member("api", &front),
            member("db!", &api),
        ]);
        assert_eq!(order.stopping_predecessor("db!"), None);
    }

    const NAMES: &[&str] = &["a", "b", "c", "d1", "d2", "w1", "w2"];

    proptest! {
        #[test]
        fn no_call_graph_leaves_a_member_behind(
            calls in prop::collection::vec((select(NAMES), select(NAMES)), 0..14),
        ) {
            let stopped = steps(&NAMES.join(" "), &calls).join(" ");
            prop_assert_eq!(stopped.split(' ').count(), NAMES.len());
        }
    }
}
