//! Turns the kernel's cumulative counts of dropped SYNs into reports with the names of workloads.
//! Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use slimfaas_ebpf::contract::Identity;
use slimfaas_ebpf::policy::GuardOutcome;
use slimfaas_kubernetes::node::objects::PodOwner;
use slimfaas_model::agent::Denial;

/// The SYNs of one caller that a function's guard dropped on one port for one reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KernelDenial {
    /// Workload of the guarded pods.
    pub function: Identity,
    /// Workload of the caller; `NONE` without a valid tag.
    pub caller: Identity,
    /// Listening port.
    pub port: u16,
    /// Reason for dropping the SYNs.
    pub outcome: GuardOutcome,
    /// SYNs since the entry was last evicted, including retransmissions.
    pub count: u64,
    /// Source address of the latest SYN.
    pub source: IpAddr,
    /// Time since the latest SYN.
    pub age: Duration,
}

/// Returns the denials between two readings of the kernel's map.
pub(crate) fn between(
    before: &[KernelDenial],
    after: &[KernelDenial],
    workloads: &BTreeMap<Identity, PodOwner>,
) -> Vec<Denial> {
    let key = |denial: &KernelDenial| (denial.function, denial.caller, denial.port, denial.outcome);
    let reported: BTreeMap<_, _> = before
        .iter()
        .map(|denial| (key(denial), denial.count))
        .collect();
    let report = |denial: &KernelDenial| {
        // An entry that was evicted starts again from zero.
        let count = reported
            .get(&key(denial))
            .and_then(|old| denial.count.checked_sub(*old))
            .unwrap_or(denial.count);
        let function = workloads.get(&denial.function).filter(|_| count > 0)?;
        Some(Denial {
            namespace: function.namespace.to_string(),
            function: function.name.to_string(),
            caller: workloads
                .get(&denial.caller)
                .map_or_else(|| denial.source.to_string(), PodOwner::printable_name),
            reason: denial.outcome.as_str().to_owned(),
            count,
        })
    };
    after.iter().filter_map(report).collect()
}
