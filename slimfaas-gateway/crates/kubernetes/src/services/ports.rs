//! Assigns a port on the gateways to each target of a Service. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use slimfaas_kube_objects::services::slice::ServiceSlice;
use slimfaas_model::function::FunctionId;
use slimfaas_model::hash::stable_hash;
use slimfaas_model::service::ServiceTarget;
use slimfaas_model::share::{Headroom, Share};
use slimfaas_platform::clock::Instant;

use super::decide::SwitchedFunction;

/// Time for which a released port stays with its function. A slow kube-proxy still sends that
/// function's connections to the port, and a gateway with a slow watch still relays them to it.
const RESERVATION: Duration = Duration::from_secs(60);

/// The last function of each port that the gateways have closed, and the time of that.
#[derive(Default)]
pub(super) struct ReleasedPorts(BTreeMap<u16, (FunctionId, Instant)>);

impl ReleasedPorts {
    /// Notes the ports that only `former` has.
    pub(super) fn record(
        &mut self,
        former: &BTreeMap<u16, ServiceTarget>,
        current: &BTreeMap<u16, ServiceTarget>,
        now: Instant,
    ) {
        for (port, target) in former {
            if !current.contains_key(port) {
                self.0.insert(*port, (target.function.clone(), now));
            }
        }
    }

    /// Returns the ports that `id` must not get yet, each with its last function.
    fn reserved_for_others(&self, id: &FunctionId, now: Instant) -> BTreeMap<u16, &FunctionId> {
        let mut reserved = BTreeMap::new();
        for (port, (owner, released_at)) in &self.0 {
            if owner != id && now < *released_at + RESERVATION {
                reserved.insert(*port, owner);
            }
        }
        reserved
    }
}

/// The ports of the gateways, as one function finds them.
pub(super) struct PortPool<'a> {
    pub(super) range: RangeInclusive<u16>,
    /// The target of each port on which the gateways listen.
    pub(super) recorded: &'a BTreeMap<u16, ServiceTarget>,
    /// All other functions with Services.
    pub(super) others: &'a BTreeMap<FunctionId, SwitchedFunction>,
    pub(super) released: &'a ReleasedPorts,
    pub(super) now: Instant,
    pub(super) has_several_namespaces: bool,
}

impl PortPool<'_> {
    /// Returns the ports of a function's targets. The new targets get free ones if all of them can.
    pub(super) fn assign(
        &self,
        id: &FunctionId,
        state: &SwitchedFunction,
        targets: &BTreeSet<ServiceTarget>,
    ) -> BTreeMap<ServiceTarget, u16> {
        let mut ports = BTreeMap::new();
        let mut new_targets = Vec::new();
        for target in targets {
            if let Some(port) = self.current_port(target, state) {
                ports.insert(target.clone(), port);
            } else {
                new_targets.push(target.clone());
            }
        }

        if !new_targets.is_empty() {
            let free = self.free_ports(id, state, new_targets.len());
            ports.extend(new_targets.into_iter().zip(free));
        }
        ports
    }

    fn current_port(&self, target: &ServiceTarget, state: &SwitchedFunction) -> Option<u16> {
        if let Some(chosen) = state.ports.get(target)
            && self
                .recorded
                .get(chosen)
                .is_none_or(|owner| owner == target)
        {
            return Some(*chosen);
        }

        // A new leader continues with the port in the slices.
        written_ports(state).find(|port| self.recorded.get(port) == Some(target))
    }

    /// Returns `count` ports, or none. The search starts at the hash of the function's id, so that
    /// a gateway that has missed a release rarely gives that port to another function.
    fn free_ports(&self, id: &FunctionId, own: &SwitchedFunction, count: usize) -> Vec<u16> {
        let mut taken = self.released.reserved_for_others(id, self.now);
        for (owner, state) in self.others.iter().chain([(id, own)]) {
            let ports = written_ports(state).chain(state.ports.values().copied());
            taken.extend(ports.map(|port| (port, owner)));
        }
        taken.retain(|port, _| self.range.contains(port));

        let total = self.range.len();
        let mut share = Share::new(total as u64, taken.len() as u64);
        if self.has_several_namespaces {
            // A namespace never takes more than it leaves free for others.
            let owners = taken.values();
            let used = owners
                .filter(|owner| owner.namespace == id.namespace)
                .count();
            share = share.leaving(Headroom::Half, used as u64);
        }
        if !share.admits(count as u64) {
            return Vec::new();
        }

        let hash = stable_hash(&[id.to_string().as_bytes()]);
        let first = usize::try_from(hash % total as u64).unwrap_or_default();
        let candidates = self.range.clone().cycle().skip(first);
        candidates
            .filter(|port| !taken.contains_key(port))
            .take(count)
            .collect()
    }
}

fn written_ports(state: &SwitchedFunction) -> impl Iterator<Item = u16> {
    let targets = state.slices.values().flat_map(ServiceSlice::targets);
    targets.map(|(port, _)| port)
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    fn target(function: &FunctionId, pod_port: u16) -> ServiceTarget {
        ServiceTarget {
            function: function.clone(),
            pod_port: Some(pod_port),
            pod: None,
            role_service: None,
            includes_unready_pods: false,
        }
    }

    fn with_port(id: &FunctionId, port: Option<u16>) -> SwitchedFunction {
        let mut state = SwitchedFunction::default();
        state.ports.extend(port.map(|port| (target(id, 0), port)));
        state
    }

    /// Assigns ports from 10 to 13 to `count` targets in `shop`; the first one has `chosen`.
    fn assign(count: u16, chosen: Option<u16>, taken: &[(&str, u16)]) -> Vec<u16> {
        let mut recorded = BTreeMap::new();
        let mut others = BTreeMap::new();
        for &(namespace, port) in taken {
            let owner = FunctionId::new(namespace, &port.to_string());
            recorded.insert(port, target(&owner, 0));
            others.insert(owner.clone(), with_port(&owner, Some(port)));
        }
        let pool = PortPool {
            range: 10..=13,
            recorded: &recorded,
            others: &others,
            released: &ReleasedPorts::default(),
            now: clock::now(),
            has_several_namespaces: true,
        };

        let id = FunctionId::new("shop", "orders");
        let targets = (0..count).map(|port| target(&id, port)).collect();
        pool.assign(&id, &with_port(&id, chosen), &targets)
            .into_values()
            .collect()
    }

    #[test]
    fn keeps_a_port_unless_another_function_owns_it() {
        assert_eq!(assign(1, Some(11), &[]), [11]);
        assert_ne!(assign(1, Some(11), &[("blog", 11)])[0], 11);
    }

    #[test]
    fn each_target_gets_a_free_port() {
        let ports = assign(2, None, &[]);
        assert_ne!(ports[0], ports[1]);

        let taken = [("a", 10), ("b", 11), ("c", 13), ("d", 12)];
        assert_eq!(assign(1, None, &taken[..3]), [12]);
        assert!(assign(1, None, &taken).is_empty());
    }

    #[test]
    fn a_released_port_stays_with_its_function_for_a_while() {
        let orders = FunctionId::new("shop", "orders");
        let sibling = FunctionId::new("shop", "billing");
        let thief = FunctionId::new("rival", "thief");

        let released_at = clock::now();
        let former = BTreeMap::from([(10, target(&orders, 80)), (11, target(&orders, 81))]);
        let mut released = ReleasedPorts::default();
        released.record(&former, &BTreeMap::new(), released_at);

        for (id, range, elapsed, expected) in [
            (&thief, 10..=11, RESERVATION / 2, 0),
            (&thief, 10..=11, RESERVATION, 1),
            (&orders, 10..=11, Duration::ZERO, 1),
            // The reserved ports count towards the share of their namespace.
            (&thief, 10..=13, Duration::ZERO, 1),
            (&sibling, 10..=13, Duration::ZERO, 0),
        ] {
            let pool = PortPool {
                range,
                recorded: &BTreeMap::new(),
                others: &BTreeMap::new(),
                released: &released,
                now: released_at + elapsed,
                has_several_namespaces: true,
            };
            let targets = BTreeSet::from([target(id, 80)]);
            let ports = pool.assign(id, &SwitchedFunction::default(), &targets);
            assert_eq!(ports.len(), expected, "{id} after {elapsed:?}");
        }
    }

    #[test]
    fn a_namespace_leaves_as_many_ports_as_it_takes() {
        assert_eq!(assign(1, None, &[("blog", 10), ("shop", 11)]).len(), 1);
        assert!(assign(1, None, &[("shop", 10), ("shop", 11)]).is_empty());
        assert_eq!(assign(3, Some(11), &[]), [11]);
    }
}
