//! Turns the kernel's cumulative counts of dropped SYNs into reports with the names of workloads.
//! Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use slimfaas_ebpf::contract::Identity;
use slimfaas_ebpf::policy::GuardOutcome;
use slimfaas_kube_objects::object::PodOwner;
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

impl KernelDenial {
    /// Returns the fields that identify the entry in the kernel's map.
    fn key(&self) -> impl Ord {
        (self.function, self.caller, self.port, self.outcome)
    }

    /// Describes `count` of the SYNs. Returns `None` if the function no longer exists.
    fn report(&self, count: u64, workloads: &BTreeMap<Identity, PodOwner>) -> Option<Denial> {
        let function = workloads.get(&self.function)?;
        let caller = match workloads.get(&self.caller) {
            Some(workload) => workload.printable_name(),
            None => self.source.to_string(),
        };

        Some(Denial {
            namespace: function.namespace.to_string(),
            function: function.name.to_string(),
            caller,
            reason: self.outcome.as_str().to_owned(),
            count,
        })
    }
}

/// Returns the denials between two readings of the kernel's map.
pub(crate) fn between(
    before: &[KernelDenial],
    after: &[KernelDenial],
    workloads: &BTreeMap<Identity, PodOwner>,
) -> Vec<Denial> {
    let earlier_counts: BTreeMap<_, _> = before
        .iter()
        .map(|denial| (denial.key(), denial.count))
        .collect();

    let mut reports = Vec::new();
    for denial in after {
        let earlier = earlier_counts.get(&denial.key()).copied().unwrap_or(0);
        // An entry that was evicted starts again from zero.
        let count = denial.count.checked_sub(earlier).unwrap_or(denial.count);
        if count > 0
            && let Some(report) = denial.report(count, workloads)
        {
            reports.push(report);
        }
    }
    reports
}
