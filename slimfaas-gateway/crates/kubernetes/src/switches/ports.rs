//! Assigns each function the port on which the gateways accept the connections to its Services.
//! Pure.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use slimfaas_model::function::FunctionId;

use super::decide::SwitchedFunction;

/// The ports of the gateways, as one function finds them.
pub(super) struct PortPool<'a> {
    pub(super) range: RangeInclusive<u16>,
    /// The owner of each port on which the gateways listen.
    pub(super) recorded: &'a BTreeMap<u16, FunctionId>,
    /// All other functions with Services.
    pub(super) others: &'a BTreeMap<FunctionId, SwitchedFunction>,
    pub(super) has_several_namespaces: bool,
}

impl PortPool<'_> {
    /// Returns a function's port, or chooses a free one. The search starts at the `hash` of its id,
    /// so that a port which a slow proxy still uses is rarely given to another function.
    pub(super) fn port_for(
        &self,
        id: &FunctionId,
        state: &SwitchedFunction,
        hash: u64,
    ) -> Option<u16> {
        self.current_port(id, state)
            .or_else(|| self.free_port(id, hash))
    }

    fn current_port(&self, id: &FunctionId, state: &SwitchedFunction) -> Option<u16> {
        if let Some(chosen) = state.port
            && self.recorded.get(&chosen).is_none_or(|owner| owner == id)
        {
            return Some(chosen);
        }

        // A new leader continues with the port in the slices.
        let mut written = state.slices.values().map(|slice| slice.gateway_port);
        written.find(|port| self.recorded.get(port) == Some(id))
    }

    fn free_port(&self, id: &FunctionId, hash: u64) -> Option<u16> {
        let total = self.range.len();
        let taken = self.taken();

        // A namespace never takes more than it leaves free for others.
        let used = taken
            .values()
            .filter(|owner| owner.namespace == id.namespace)
            .count();
        if self.has_several_namespaces && used >= total - taken.len() {
            return None;
        }

        let first = usize::try_from(hash % total as u64).ok()?;
        let mut candidates = self.range.clone().cycle().skip(first).take(total);
        candidates.find(|port| !taken.contains_key(port))
    }

    /// Returns the ports that other functions have in their slices, or are about to write.
    fn taken(&self) -> BTreeMap<u16, &FunctionId> {
        let slices = self.others.values().flat_map(|state| state.slices.values());
        let written = slices.map(|slice| (slice.gateway_port, &slice.function));
        let chosen = self
            .others
            .iter()
            .filter_map(|(owner, state)| Some((state.port?, owner)));

        written
            .chain(chosen)
            .filter(|(port, _)| self.range.contains(port))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_port(port: Option<u16>) -> SwitchedFunction {
        let mut state = SwitchedFunction::default();
        state.port = port;
        state
    }

    /// Checks the port from 10 to 13 for a function of `shop`, whose search starts at 13.
    #[track_caller]
    fn check(chosen: Option<u16>, taken: &[(&str, u16)], expected: Option<u16>) {
        let mut recorded = BTreeMap::new();
        let mut others = BTreeMap::new();
        for &(namespace, port) in taken {
            let owner = FunctionId::new(namespace, &port.to_string());
            recorded.insert(port, owner.clone());
            others.insert(owner, with_port(Some(port)));
        }
        let pool = PortPool {
            range: 10..=13,
            recorded: &recorded,
            others: &others,
            has_several_namespaces: true,
        };

        let port = pool.port_for(&FunctionId::new("shop", "orders"), &with_port(chosen), 3);

        assert_eq!(port, expected);
    }

    #[test]
    fn keeps_a_port_unless_another_function_owns_it() {
        check(Some(11), &[], Some(11));
        check(Some(11), &[("blog", 11)], Some(13));
    }

    #[test]
    fn takes_the_next_free_port() {
        check(None, &[], Some(13));
        check(None, &[("blog", 13)], Some(10));
        check(None, &[("a", 10), ("b", 11), ("c", 12), ("d", 13)], None);
    }

    #[test]
    fn a_namespace_leaves_as_many_ports_as_it_takes() {
        check(None, &[("blog", 10), ("shop", 11)], Some(13));
        check(None, &[("shop", 10), ("shop", 11)], None);
    }
}
