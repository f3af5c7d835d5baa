//! Serves node agents: the identity policy, and which pods they may freeze.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use slimfaas_model::freeze::{FreezeAnswer, MayFreeze, PodReport};
use slimfaas_model::function::FunctionId;
use slimfaas_model::identity::table::{IdentityPolicy, IdentityTable};
use slimfaas_model::identity::{digest, encode};
use slimfaas_model::peer::Peer;
use slimfaas_peer::{CallKind, PeerClient, PeerService, ServiceError, ServiceFuture};
use slimfaas_runtime::clock::{self, Tick};
use slimfaas_runtime::net;
use slimfaas_scaler::WakeHandle;
use slimfaas_table::Table;
use tokio::sync::watch;

/// Maximum time that an agent's long poll waits for a change. It is shorter than the agent's own timeout.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// Poll interval for checking that all gateways have a running node agent.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for asking another gateway whether its connections are tagged. One that does not answer counts as gone.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The query that gateways send each other. Requests of agents are empty or a digest.
const ARE_YOU_TAGGED: &[u8] = b"?";
const YES: &[u8] = b"+";
const NO: &[u8] = b"-";

pub(super) struct AgentService {
    table: watch::Receiver<Arc<IdentityTable>>,
    client: PeerClient,
    membership: watch::Receiver<Arc<[Peer]>>,
}

impl AgentService {
    pub(super) fn new(
        table: watch::Receiver<Arc<IdentityTable>>,
        client: PeerClient,
        membership: watch::Receiver<Arc<[Peer]>>,
    ) -> Self {
        Self { table, client, membership }
    }

    async fn answer(&self, known: &[u8]) -> Bytes {
        let mut table = self.table.clone();
        let changed = async {
            loop {
                let may_guard = self.all_gateways_are_tagged().await;
                let policy = encode(&served(&table.borrow_and_update().policy, may_guard));
                if digest(&policy) != known {
                    return Bytes::from(policy);
                }
                let _waited = tokio::time::timeout(CHECK_INTERVAL, table.changed()).await;
            }
        };
        tokio::time::timeout(POLL_TIMEOUT, changed).await.unwrap_or_default()
    }

    /// Returns whether every gateway's node has an agent. Guards would reject connections of a gateway without one.
    async fn all_gateways_are_tagged(&self) -> bool {
        if !net::kernel_identifies_callers() {
            return false;
        }
        let peers = Arc::clone(&self.membership.borrow());
        let deadline = clock::now() + PEER_TIMEOUT;
        let question = || Bytes::from_static(ARE_YOU_TAGGED);
        let calls = peers.iter().map(|peer| self.client.call(peer.address, CallKind::Agent, question(), deadline));
        let answers = join_all(calls).await;
        answers.into_iter().flatten().all(|answer| answer != NO)
    }
}

impl PeerService for AgentService {
    /// Agents send the digest of their policy, or nothing. The response is empty if the policy has not changed.
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            if request == ARE_YOU_TAGGED {
                return Ok(Bytes::from_static(if net::kernel_identifies_callers() { YES } else { NO }));
            }
            // Before the first list of workloads, all callers would be unknown.
            let listed = self.table.clone().wait_for(|table| !table.policy.known.is_empty()).await.is_ok();
            if !listed {
                return Err(ServiceError("this gateway is shutting down".to_owned()));
            }
            Ok(self.answer(&request).await)
        })
    }
}

/// Records which pods are frozen, and tells agents which ones may be.
pub(super) struct FreezeService {
    pub(super) functions: Arc<Table>,
    /// True if `functions` is complete.
    pub(super) is_listed: watch::Receiver<bool>,
    pub(super) wake: WakeHandle,
}

impl PeerService for FreezeService {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            if !*self.is_listed.borrow() {
                return Err(ServiceError("this gateway does not know the functions yet".to_owned()));
            }
            let reports: Vec<PodReport> =
                serde_json::from_slice(&request).map_err(|error| ServiceError(format!("not a report: {error}")))?;
            let now = Tick::of(clock::now());
            let answer: FreezeAnswer = reports.into_iter().map(|report| self.learn(report, now)).collect();
            serde_json::to_vec(&answer).map(Bytes::from).map_err(|error| ServiceError(error.to_string()))
        })
    }
}

impl FreezeService {
    /// Returns whether the pod may be frozen, or stay so.
    fn learn(&self, report: PodReport, now: Tick) -> bool {
        let PodReport { namespace, function, pod, state } = report;
        let view = self.functions.view();
        let Some(function) = view.function(&FunctionId::new(&namespace, &function)) else { return false };
        if !function.pods.iter().any(|known| *known.name == *pod) {
            return false;
        }
        let is_frozen = state.is_frozen();
        if function.live.freezing.report(&pod, state, now) {
            self.wake.notify(function);
        }
        match function.live.freezing.may_freeze() {
            MayFreeze::No => false,
            MayFreeze::Keep => is_frozen,
            MayFreeze::Yes => true,
        }
    }
}

/// The policy for agents: without guards unless `may_guard`.
fn served(policy: &IdentityPolicy, may_guard: bool) -> IdentityPolicy {
    let mut policy = policy.clone();
    if !may_guard {
        policy.guarded.clear();
        policy.exclusions.clear();
    }
    policy
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::{ExclusionKey, GuardFlags, Identity, IdentityEntry};

    use super::*;

    #[test]
    fn without_tags_nothing_is_guarded() {
        let policy = IdentityPolicy {
            known: [(Identity(5), IdentityEntry::default())].into(),
            guarded: [((Identity(5), 80), GuardFlags(0))].into(),
            exclusions: [ExclusionKey { function: Identity(5), caller: Identity(6) }].into(),
        };
        assert_eq!(served(&policy, true), policy);
        let open = served(&policy, false);
        assert_eq!(open, IdentityPolicy { known: policy.known, ..IdentityPolicy::default() });
    }
}
