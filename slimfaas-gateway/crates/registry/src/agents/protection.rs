//! Tracks whether the kernel guards a function's pods, and which callers were denied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
pub use slimfaas_model::status::{DeniedCaller, ProtectionState, ProtectionStatus};
use slimfaas_platform::clock::Tick;

use crate::agents::{AGENT_TIMEOUT, AgentPresence};
use crate::pod::Pod;

/// Maximum number of denied callers that are kept for a function.
const DENIED_MAX: usize = 8;
/// Retention of a denied caller in milliseconds: one day.
const DENIED_TTL_MS: u64 = 24 * 60 * 60 * 1000;

const NO_AGENTS: &str =
    "Only the gateway checks callers. Install the node agent to guard direct connections to pods.";
const NO_REPORT: &str = "its node does not report a guard. Check that the node's agent runs with \
    the current keys and version and can reach the gateway, that the gateway has a RoleBinding in \
    the function's namespace, and that the pod has the function's annotations";
const UNAUTHENTICATED: &str = "This gateway cannot authenticate the node agents, so guards are \
    unconfirmed and may drop its calls. Check that the gateway's node runs an agent with the \
    current keys and version.";
const PENDING: &str = "Node agents confirm the guard of each pod once it runs.";
const GUARDED: &str = "The kernel guards all ready pods.";

/// The reported guards and the denied callers of one function.
#[derive(Default)]
pub struct Protection(Mutex<ProtectionRecord>);

#[derive(Default)]
struct ProtectionRecord {
    /// Each pod's guard, with the time at which it was reported or first awaited.
    pods: BTreeMap<Arc<str>, (PodGuard, Tick)>,
    status: Option<ProtectionStatus>,
    /// The last state other than `Pending`.
    settled: Option<ProtectionState>,
    /// Denied callers, oldest first.
    denied: Vec<DeniedCaller>,
    generation: u64,
}

enum PodGuard {
    Awaited,
    InForce,
    Failed(String),
}

impl Protection {
    /// Records an agent's report on a pod. `problem` is the reason why its guard is not in force.
    pub fn report(&self, pod: &str, problem: Option<String>, now: Tick) {
        let guard = problem.map_or(PodGuard::InForce, PodGuard::Failed);
        self.0.lock().pods.insert(pod.into(), (guard, now));
    }

    /// Updates the status; `pods` is `None` if the function wants no guard. Returns the status if
    /// protection was lost or restored.
    pub fn update(
        &self,
        pods: Option<&[Pod]>,
        agents: AgentPresence,
        now: Tick,
    ) -> Option<ProtectionStatus> {
        let mut record = self.0.lock();

        let tracked = match pods {
            Some(pods) if agents != AgentPresence::Absent => pods,
            _ => &[],
        };
        record
            .pods
            .retain(|name, _| tracked.iter().any(|pod| pod.name == *name));

        let status = pods.map(|pods| record.assess(pods, agents, now));
        if status != record.status {
            record.generation += 1;
            record.status = status;
        }

        record.settle()
    }

    /// Returns the status of the last update; `None` if the function wants no guard, or the
    /// orchestrator has no guards.
    pub fn status(&self) -> Option<ProtectionStatus> {
        self.0.lock().status.clone()
    }

    /// Returns whether the state is [`ProtectionState::Unprotected`].
    pub fn is_unprotected(&self) -> bool {
        let state = self.0.lock().status.as_ref().map(|status| status.state);
        state == Some(ProtectionState::Unprotected)
    }

    /// Records denied attempts. Addresses are evicted before workloads, so that a scan cannot hide
    /// a workload.
    pub fn deny(&self, mut new: DeniedCaller) {
        let mut record = self.0.lock();
        record.generation += 1;
        let denied = &mut record.denied;
        denied.retain(|old| is_recent(old, new.at));

        let repeated = denied
            .iter()
            .position(|old| old.caller == new.caller && old.reason == new.reason);
        if let Some(index) = repeated {
            let old = denied.remove(index);
            new.count = new.count.saturating_add(old.count);
        }
        denied.push(new);

        if denied.len() > DENIED_MAX {
            let oldest_address = denied.iter().position(|old| !is_workload(old));
            denied.remove(oldest_address.unwrap_or(0));
        }
    }

    /// Returns the callers denied in the day before `now` (Unix milliseconds), newest first.
    pub fn denied(&self, now: u64) -> Vec<DeniedCaller> {
        let record = self.0.lock();
        let recent = record.denied.iter().filter(|caller| is_recent(caller, now));
        recent.rev().cloned().collect()
    }

    /// Returns a number that changes with the status and with each denial.
    pub fn generation(&self) -> u64 {
        self.0.lock().generation
    }
}

impl ProtectionRecord {
    /// Returns the status of the least protected pod, and starts the wait for reports on new pods.
    fn assess(&mut self, pods: &[Pod], agents: AgentPresence, now: Tick) -> ProtectionStatus {
        if agents == AgentPresence::Absent {
            return status(ProtectionState::GatewayOnly, NO_AGENTS);
        }

        let mut is_pending = !pods.iter().any(Pod::is_ready);
        for pod in pods.iter().filter(|pod| pod.is_ready()) {
            let entry = self.pods.entry(Arc::clone(&pod.name));
            let (guard, since) = entry.or_insert((PodGuard::Awaited, now));

            if let Some(message) = guard.problem(&pod.name, since.until(now), agents) {
                return status(ProtectionState::Unprotected, &message);
            }
            if matches!(guard, PodGuard::Awaited) {
                is_pending = true;
            }
        }

        if is_pending {
            status(ProtectionState::Pending, PENDING)
        } else {
            status(ProtectionState::Guarded, GUARDED)
        }
    }

    /// Returns the current status if protection was lost or restored since the last settled one.
    fn settle(&mut self) -> Option<ProtectionStatus> {
        let status = self.status.as_ref()?;
        let is_news = match status.state {
            ProtectionState::Pending => return None,
            ProtectionState::Unprotected => self.settled != Some(ProtectionState::Unprotected),
            ProtectionState::GatewayOnly => self.settled == Some(ProtectionState::Guarded),
            ProtectionState::Guarded => self.settled == Some(ProtectionState::Unprotected),
        };

        self.settled = Some(status.state);
        if is_news { Some(status.clone()) } else { None }
    }
}

impl PodGuard {
    /// Explains why the pod counts as unprotected, if it does when this state is `age` old.
    fn problem(&self, pod: &str, age: Duration, agents: AgentPresence) -> Option<String> {
        if let Self::Failed(problem) = self {
            Some(format!("Pod {pod} is not guarded: {problem}."))
        } else if age < AGENT_TIMEOUT {
            None
        } else if agents == AgentPresence::Unauthenticated {
            Some(UNAUTHENTICATED.to_owned())
        } else {
            Some(format!("Pod {pod} may be unguarded: {NO_REPORT}."))
        }
    }
}

fn status(state: ProtectionState, message: &str) -> ProtectionStatus {
    ProtectionStatus {
        state,
        message: message.to_owned(),
    }
}

fn is_recent(denied: &DeniedCaller, now: u64) -> bool {
    now.saturating_sub(denied.at) < DENIED_TTL_MS
}

fn is_workload(denied: &DeniedCaller) -> bool {
    denied.caller.contains('/')
}

#[cfg(test)]
mod tests {
    use super::ProtectionState::{GatewayOnly, Guarded, Pending, Unprotected};
    use super::*;
    use crate::agents::AgentPresence::{Absent, Present, Unauthenticated};
    use crate::pod::PodState;

    fn second(second: u64) -> Tick {
        Tick(second * 1000)
    }

    fn denied(caller: &str, count: u64) -> DeniedCaller {
        DeniedCaller {
            caller: caller.into(),
            reason: String::new(),
            count,
            at: 0,
        }
    }

    #[track_caller]
    fn check_status(protection: &Protection, state: ProtectionState, text: &str) {
        let status = protection.status().unwrap();
        assert_eq!(status.state, state);
        assert!(status.message.contains(text), "{status:?}");
    }

    #[test]
    fn announces_only_lost_and_restored_protection() {
        let ready = [Pod {
            name: "a".into(),
            url: None,
            direct_url: None,
            instance: Default::default(),
            state: PodState::Ready,
            message: None,
        }];
        let pods = Some(ready.as_slice());
        let protection = Protection::default();

        assert_eq!(protection.update(pods, Absent, second(0)), None);
        check_status(&protection, GatewayOnly, "Install");

        assert_eq!(protection.update(pods, Unauthenticated, second(100)), None);
        check_status(&protection, Pending, "confirm");

        protection.report("a", None, second(101));
        assert_eq!(protection.update(pods, Present, second(101)), None);
        check_status(&protection, Guarded, "guards all");

        // The agent stops reporting, and comes back.
        assert!(protection.update(pods, Present, second(131)).is_some());
        check_status(&protection, Unprotected, "Pod a may be unguarded");
        assert_eq!(protection.update(pods, Unauthenticated, second(132)), None);
        check_status(&protection, Unprotected, "cannot authenticate");
        protection.report("a", None, second(133));
        assert!(protection.update(pods, Present, second(133)).is_some());
        check_status(&protection, Guarded, "guards all");

        // The guard fails, and is restored.
        protection.report("a", Some("no cgroup".to_owned()), second(134));
        assert!(protection.update(pods, Present, second(134)).is_some());
        check_status(&protection, Unprotected, "no cgroup");
        protection.report("a", None, second(135));
        assert!(protection.update(pods, Present, second(135)).is_some());
        check_status(&protection, Guarded, "guards all");

        // The agents are uninstalled.
        assert!(protection.update(pods, Absent, second(136)).is_some());
        check_status(&protection, GatewayOnly, "Install");
        assert_eq!(protection.update(pods, Absent, second(999)), None);
        check_status(&protection, GatewayOnly, "Install");

        // The function no longer wants a guard.
        assert_eq!(protection.update(None, Present, second(0)), None);
        assert_eq!(protection.status(), None);
    }

    #[test]
    fn addresses_do_not_evict_denied_workloads() {
        let protection = Protection::default();
        protection.deny(denied("bank/web", 1));
        protection.deny(denied("bank/web", 2));

        for host in 0..100 {
            protection.deny(denied(&format!("192.0.2.{host}"), 1));
        }

        let kept = protection.denied(0);
        assert_eq!(kept.len(), DENIED_MAX);
        assert_eq!(kept.last(), Some(&denied("bank/web", 3)));
        assert!(protection.denied(DENIED_TTL_MS).is_empty());
    }
}
