//! The messages between node agents and gateways: an agent posts a report, and the gateway replies.
//!
//! Agents and gateways may run different versions, so both messages are JSON and unknown fields are
//! ignored.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::example::UseExample;
use crate::scaling::freeze::PodReport;

/// Path on a gateway's HTTP port that receives a [`NodeReport`].
pub const REPORT_PATH: &str = "/agent/report";

/// Maximum size of a [`NodeReport`] as JSON: enough for a thousand pods with long names.
pub const REPORT_BYTES_MAX: u64 = 1 << 20;

/// CPU usage above which a pod is busy. Idle servers use about a hundredth of a CPU or less.
pub const BUSY_CPUS: f64 = 0.1;

/// Time after the last use for which a busy pod delays a stop. A program may spin for ever.
pub const WORK_DELAY_MAX: Duration = Duration::from_hours(1);

/// The state of one node, restricted to the namespaces that the receiving gateway has authority
/// over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// Name of the node.
    pub node: String,
    /// The agent is being uninstalled, so the node will stop tagging connections.
    pub is_leaving: bool,
    /// Pods whose annotations ask for a guard.
    pub guards: Vec<GuardReport>,
    /// Pods whose annotations allow freezing.
    pub freezable: Vec<PodReport>,
    /// Connections that guards have dropped since the previous report.
    pub denials: Vec<Denial>,
    /// The direct connections of all counted pods.
    pub connections: Vec<PodConnections>,
    /// The id of each EndpointSlice's closing whose redirects are in force on this node.
    pub closings: Vec<u64>,
    /// The id of each EndpointSlice for whose Service this node sends connections to a ready pod.
    pub handovers: Vec<u64>,
    /// Number of working nodes that should have an agent, so that a gateway notices one that has
    /// never reported.
    pub agents: u32,
}

/// The connections to a pod that bypass the gateways, without probes and scrapes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodConnections {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod's function.
    pub function: String,
    /// Name of the pod.
    pub pod: String,
    /// Number of connections and commands that are in use.
    pub open: u32,
    /// Number of further open connections: idle ones, and those of gateways, the node and monitors.
    pub passive: u32,
    /// A number that changes with each use; zero if there was none.
    pub version: u64,
    /// Milliseconds since that last change.
    pub idle_ms: u64,
    /// The callers of [`Self::open`] as `namespace/workload`, or else the latest ones.
    pub callers: Vec<String>,
    /// Further callers of the last minute, which [`Self::callers`] leaves out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_callers: Vec<String>,
    /// The latest addresses of the last minute's callers that are no pods, without those that
    /// `SlimFaas/RelayedCallers` lists. A process of any node has the address of the pod's node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// The oldest use that is open, or else the latest one.
    pub example: Option<UseExample>,
    /// Names of the other members of the pod's group that are connected, or were in the last
    /// minute. Their connections are part of no other field but `passive`.
    pub members: Vec<String>,
    /// The work inside the pod, which is no use: it delays a stop, and wakes nothing.
    pub work: PodWork,
    /// In a dry run, the part that each calling workload and the latest other caller have in the
    /// use, the latest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub by_caller: Vec<CallerActivity>,
}

/// The use of a pod by one caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CallerActivity {
    /// The caller, as in [`PodConnections::callers`].
    pub name: String,
    /// Its part of [`PodConnections::open`].
    pub open: u32,
    /// Milliseconds since its last use.
    pub idle_ms: u64,
}

impl PodConnections {
    /// Removes the use by workloads that run only because of a dry run. `would_be_stopped` gets a
    /// namespace and a name.
    pub fn ignore_callers(&mut self, would_be_stopped: impl Fn(&str, &str) -> bool) {
        let is_ignored = |caller: &str| {
            let workload = caller.split_once('/');
            workload.is_some_and(|(namespace, name)| would_be_stopped(namespace, name))
        };
        self.members
            .retain(|name| !would_be_stopped(&self.namespace, name));
        self.callers.retain(|caller| !is_ignored(caller));
        self.example.take_if(|example| is_ignored(&example.caller));

        let (ignored, counted): (Vec<_>, Vec<_>) = std::mem::take(&mut self.by_caller)
            .into_iter()
            .partition(|caller| is_ignored(&caller.name));
        for caller in &ignored {
            self.open = self.open.saturating_sub(caller.open);
        }
        if let Some(latest) = counted.first() {
            self.idle_ms = latest.idle_ms;
        } else if self.open == 0 && !ignored.is_empty() {
            self.version = 0;
        }
    }

    /// Counts each of [`Self::members`] that fails `is_member` as a caller with an open connection.
    /// Agents do not know which kinds of workloads the gateway scales.
    pub fn count_non_members(&mut self, is_member: impl Fn(&str) -> bool) {
        for name in self.members.extract_if(.., |name| !is_member(name)) {
            self.callers.push(format!("{}/{name}", self.namespace));
            self.open = self.open.saturating_add(1);
            self.version = self.version.max(1);
        }
    }
}

/// The work inside a pod that a stop would interrupt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PodWork {
    /// The pod or its agent has only just started.
    #[default]
    Unmeasured,
    /// The agent sees no work.
    Idle,
    /// The agent sees work of this kind.
    Busy(WorkKind),
}

/// The evidence that a pod is busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum WorkKind {
    /// The pod uses more than [`BUSY_CPUS`].
    Cpu,
    /// A process that descends from `kubectl exec`, or a container of `kubectl debug`, is running.
    Process,
    /// The pod has more processes than the agent lists, so one of `kubectl exec` may be running.
    Unobserved,
}

/// The state of a pod's guard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardReport {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod's function.
    pub function: String,
    /// Name of the pod.
    pub pod: String,
    /// Reason why the guard is not in force; `None` if it is.
    pub problem: Option<String>,
}

/// Connection attempts of one caller that a function's guard has dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denial {
    /// Namespace of the function.
    pub namespace: String,
    /// Name of the function.
    pub function: String,
    /// The caller as `namespace/workload`, or its address if it is not identified.
    pub caller: String,
    /// The rule that denied the caller.
    pub reason: String,
    /// Number of dropped SYNs.
    pub count: u64,
}

/// A gateway's reply to a [`NodeReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReportReply {
    /// For each entry of [`NodeReport::freezable`], whether the pod may be frozen; `None` if the
    /// gateway does not serve it. Positions are used instead of names, so that a reply cannot refer
    /// to another tenant's pod.
    pub may_freeze: Vec<Option<bool>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_of_a_caller_that_would_sleep_is_no_use_and_hides_no_other_caller() {
        let callers = [("preview/web", 5, 0), ("bi/export", 0, 7000)];
        let by_caller = callers.map(|(name, open, idle_ms)| CallerActivity {
            name: name.to_owned(),
            open,
            idle_ms,
        });

        for (asleep, open, idle_ms, version) in [
            (&[][..], 5, 0, 9),
            (&["preview"], 0, 7000, 9),
            (&["bi"], 5, 0, 9),
            (&["preview", "bi"], 0, 0, 0),
        ] {
            let mut report = PodConnections {
                open: 5,
                version: 9,
                by_caller: by_caller.to_vec(),
                ..PodConnections::default()
            };
            report.ignore_callers(|namespace, _| asleep.contains(&namespace));

            let found = (report.open, report.idle_ms, report.version);
            assert_eq!(found, (open, idle_ms, version), "{asleep:?}");
        }
    }

    #[test]
    fn a_caller_of_a_kind_that_is_not_scaled_counts_as_use() {
        let mut report = PodConnections {
            namespace: "shop".into(),
            members: vec!["rollout".into(), "web".into()],
            ..PodConnections::default()
        };

        report.count_non_members(|_| true);
        assert_eq!((report.open, report.version), (0, 0));

        report.count_non_members(|name| name == "web");
        assert_eq!((report.open, report.version), (1, 1));
        assert_eq!(report.callers, ["shop/rollout"]);
        assert_eq!(report.members, ["web"]);
    }
}
