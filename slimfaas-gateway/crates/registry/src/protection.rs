//! Tracks whether the kernel guards a function's pods, and which callers were denied.

use std::collections::BTreeMap;
use std::sync::Arc;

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
const NO_REPORT: &str = "its node does not report a guard. Check that the node's agent runs with the current keys and \
    version and can reach the gateway, that the gateway has a RoleBinding in the function's namespace, and that the \
    pod has the function's annotations";
const UNAUTHENTICATED: &str = "This gateway cannot authenticate the node agents, so guards are unconfirmed and may \
    drop its calls. Check that the gateway's node runs an agent with the current keys and version.";

/// The reported guards and the denied callers of one function.
#[derive(Default)]
pub struct Protection {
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
    pub fn report(&mut self, pod: &str, problem: Option<String>, now: Tick) {
        self.pods.insert(
            pod.into(),
            (problem.map_or(PodGuard::InForce, PodGuard::Failed), now),
        );
    }

    /// Updates the status; `pods` is `None` if the function wants no guard. Returns the status if
    /// protection was lost or restored.
    pub fn update(
        &mut self,
        pods: Option<&[Pod]>,
        agents: AgentPresence,
        now: Tick,
    ) -> Option<ProtectionStatus> {
        use ProtectionState::{GatewayOnly, Guarded, Pending, Unprotected};
        let tracked = pods
            .filter(|_| agents != AgentPresence::Absent)
            .unwrap_or_default();
        self.pods
            .retain(|name, _| tracked.iter().any(|pod| pod.name == *name));
        let status = pods.map(|pods| self.assess(pods, agents, now));
        self.generation += u64::from(status != self.status);
        self.status = status;
        let status = self
            .status
            .as_ref()
            .filter(|status| status.state != Pending)?;
        match (self.settled.replace(status.state), status.state) {
            (Some(Unprotected), Unprotected) => None,
            (_, Unprotected) | (Some(Guarded), GatewayOnly) | (Some(Unprotected), Guarded) => {
                Some(status.clone())
            }
            _ => None,
        }
    }

    fn assess(&mut self, pods: &[Pod], agents: AgentPresence, now: Tick) -> ProtectionStatus {
        let status = |state, message: &str| ProtectionStatus {
            state,
            message: message.to_owned(),
        };
        if agents == AgentPresence::Absent {
            return status(ProtectionState::GatewayOnly, NO_AGENTS);
        }
        let mut is_pending = !pods.iter().any(Pod::is_ready);
        for pod in pods.iter().filter(|pod| pod.is_ready()) {
            let (guard, at) = &*self
                .pods
                .entry(Arc::clone(&pod.name))
                .or_insert((PodGuard::Awaited, now));
            is_pending |= matches!(guard, PodGuard::Awaited);
            let message = match guard {
                PodGuard::Failed(problem) => format!("Pod {} is not guarded: {problem}.", pod.name),
                _ if at.until(now) < AGENT_TIMEOUT => continue,
                _ if agents == AgentPresence::Unauthenticated => UNAUTHENTICATED.to_owned(),
                _ => format!("Pod {} may be unguarded: {NO_REPORT}.", pod.name),
            };
            return ProtectionStatus {
                state: ProtectionState::Unprotected,
                message,
            };
        }
        match is_pending {
            true => status(
                ProtectionState::Pending,
                "Node agents confirm the guard of each pod once it runs.",
            ),
            false => status(
                ProtectionState::Guarded,
                "The kernel guards all ready pods.",
            ),
        }
    }

    /// Returns the status of the last update; `None` if the function wants no guard, or the cluster
    /// has no guards.
    pub fn status(&self) -> Option<ProtectionStatus> {
        self.status.clone()
    }

    /// Returns whether the state is [`ProtectionState::Unprotected`].
    pub fn is_unprotected(&self) -> bool {
        self.status
            .as_ref()
            .is_some_and(|status| status.state == ProtectionState::Unprotected)
    }

    /// Records denied attempts. Addresses are evicted before workloads, so that a scan cannot hide
    /// a workload.
    pub fn deny(&mut self, mut new: DeniedCaller) {
        self.generation += 1;
        self.denied
            .retain(|old| new.at.saturating_sub(old.at) < DENIED_TTL_MS);
        if let Some(same) = self
            .denied
            .iter()
            .position(|old| old.caller == new.caller && old.reason == new.reason)
        {
            new.count = new.count.saturating_add(self.denied.remove(same).count);
        }
        self.denied.push(new);
        if self.denied.len() > DENIED_MAX {
            let address = self.denied.iter().position(|old| !old.caller.contains('/'));
            self.denied.remove(address.unwrap_or(0));
        }
    }

    /// Returns the callers denied in the day before `now` (Unix milliseconds), newest first.
    pub fn denied(&self, now: u64) -> Vec<DeniedCaller> {
        self.denied
            .iter()
            .rev()
            .filter(|old| now.saturating_sub(old.at) < DENIED_TTL_MS)
            .cloned()
            .collect()
    }

    /// Returns a number that changes with the status and with each denial.
    pub fn generation(&self) -> u64 {
        self.generation
    }
}

#[cfg(test)]
mod tests {
    use super::ProtectionState::{GatewayOnly, Guarded, Pending, Unprotected};
    use super::*;
    use crate::agents::AgentPresence::{Absent, Present, Unauthenticated};
    use crate::pod::PodState;

    #[test]
    fn announces_only_lost_and_restored_protection() {
        let pods = [Pod {
            name: "a".into(),
            url: None,
            direct_url: None,
            state: PodState::Ready,
            message: None,
        }];
        let mut protection = Protection::default();
        for (second, agents, report, state, is_announced, text) in [
            (0, Absent, None, GatewayOnly, false, "Install"),
            (100, Unauthenticated, None, Pending, false, "confirm"),
            (101, Present, Some(None), Guarded, false, "guards all"),
            (
                131,
                Present,
                None,
                Unprotected,
                true,
                "Pod a may be unguarded",
            ),
            (
                132,
                Unauthenticated,
                None,
                Unprotected,
                false,
                "cannot authenticate",
            ),
            (133, Present, Some(None), Guarded, true, "guards all"),
            (
                134,
                Present,
                Some(Some("no cgroup")),
                Unprotected,
                true,
                "no cgroup",
            ),
            (135, Present, Some(None), Guarded, true, "guards all"),
            (136, Absent, None, GatewayOnly, true, "Install"),
            (999, Absent, None, GatewayOnly, false, "Install"),
        ] {
            let now = Tick(second * 1000);
            if let Some(problem) = report {
                protection.report("a", problem.map(str::to_owned), now);
            }
            assert_eq!(
                protection.update(Some(&pods), agents, now).is_some(),
                is_announced,
                "{second}"
            );
            let status = protection.status().unwrap();
            assert!(
                status.state == state && status.message.contains(text),
                "{second}: {status:?}"
            );
        }
        assert_eq!(
            (
                protection.update(None, Present, Tick(0)),
                protection.status()
            ),
            (None, None)
        );
    }

    #[test]
    fn addresses_do_not_evict_denied_workloads() {
        let denied = |caller: &str, count| DeniedCaller {
            caller: caller.into(),
            reason: String::new(),
            count,
            at: 0,
        };
        let mut protection = Protection::default();
        protection.deny(denied("bank/web", 1));
        protection.deny(denied("bank/web", 2));
        (0..100).for_each(|host| protection.deny(denied(&format!("192.0.2.{host}"), 1)));
        let kept = protection.denied(0);
        assert_eq!(
            (kept.len(), kept.last()),
            (DENIED_MAX, Some(&denied("bank/web", 3)))
        );
        assert!(protection.denied(DENIED_TTL_MS).is_empty());
    }
}
