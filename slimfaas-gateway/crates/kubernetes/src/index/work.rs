//! Estimates the work that a namespace causes, before any of it is done. Pure.
//!
//! The budget of memory bounds all that is linear in a namespace's objects. This file bounds the
//! products, and the schedules, which are small but slow to evaluate. It counts steps, such as the
//! comparison of one label, instead of time, so that all gateways reach the same result however
//! busy they are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_registry::listing::{Excess, NAMESPACE_SCHEDULES_MAX};

use super::{Index, parse};

/// Maximum steps for the plans of all functions of a namespace. They are resolved in turns.
const TOTAL_STEPS_MAX: usize = 50_000_000;

/// Maximum steps of a computation that is not interrupted: one plan, or one pass of the scaler.
pub(super) const UNINTERRUPTED_STEPS_MAX: usize = 1_000_000;

/// Steps for one direct or indirect dependency, which a pass of the scaler follows many times.
const STEPS_PER_DEPENDENCY: usize = 20;

/// Pairs of a group's members that the scaler compares in one step.
const MEMBER_PAIRS_PER_STEP: usize = 4;

type SpecsByName<'a> = BTreeMap<&'a str, Vec<Arc<FunctionSpec>>>;

pub(super) fn check(index: &Index, namespace: &Arc<str>) -> Result<(), Excess> {
    let services = index.services.in_namespace(namespace);
    let service_ports: usize = services.map(|facts| facts.traits.ports.len().max(1)).sum();
    let port_steps = index.policies.steps_per_port(&index.workloads, namespace);

    let mut specs = SpecsByName::new();
    let mut steps = 0_usize;
    let mut schedules = 0_usize;
    for tracked in index.workloads.in_namespace(namespace) {
        let workload = &tracked.workload;
        let spec = match &tracked.parsed {
            Some(parsed) if !index.outdated.contains(&workload.id) => {
                Some(Arc::clone(&parsed.spec))
            }
            _ => parse::spec(index, workload),
        };
        let (Some(spec), Some(function)) = (spec, &workload.function) else {
            continue;
        };

        let ports = function.pod.ports.all.len().max(1);
        steps += service_ports;
        if spec.wakes_on_service {
            steps += ports * port_steps;
        }
        if steps > TOTAL_STEPS_MAX || ports * service_ports > UNINTERRUPTED_STEPS_MAX {
            return Err(Excess::Selectors);
        }
        schedules += spec.durable.schedules.len();
        specs.entry(&workload.id.name).or_default().push(spec);
    }

    if schedules > NAMESPACE_SCHEDULES_MAX {
        return Err(Excess::Schedules);
    }
    if scaler_steps(&specs) > UNINTERRUPTED_STEPS_MAX {
        return Err(Excess::Dependencies);
    }
    Ok(())
}

/// Counts the steps of a decision for all functions. Stops counting once they are too many.
fn scaler_steps(specs: &SpecsByName<'_>) -> usize {
    let mut group_sizes = BTreeMap::<&str, usize>::new();
    for group in specs
        .values()
        .flatten()
        .filter_map(|spec| spec.group.as_deref())
    {
        *group_sizes.entry(group).or_default() += 1;
    }
    let pairs: usize = group_sizes.values().map(|size| size * size).sum();

    let mut steps = pairs / MEMBER_PAIRS_PER_STEP;
    for name in specs.keys() {
        if steps > UNINTERRUPTED_STEPS_MAX {
            break;
        }
        steps += STEPS_PER_DEPENDENCY * reachable_dependencies(specs, name);
    }
    steps
}

/// Counts the entries of `SlimFaas/DependsOn` of a function, and of all that it depends on.
fn reachable_dependencies(specs: &SpecsByName<'_>, function: &str) -> usize {
    let mut reached = BTreeSet::from([function]);
    let mut unvisited = vec![function];
    let mut count = 0;

    while let Some(name) = unvisited.pop() {
        let named = specs.get(name).into_iter().flatten();
        for dependency in named.flat_map(|spec| &spec.depends_on) {
            count += 1;
            if let Dependency::Workload(name) = dependency
                && reached.insert(name)
            {
                unvisited.push(name);
            }
        }
    }
    count
}
