//! Drains the pods that a scale-down removes, before the orchestrator is asked to remove them.
//!
//! The leader chooses the victims, cordons them on every gateway, and scales once no gateway has a
//! call on them. A gateway reads its counters after it has set the cordon, so no call can begin
//! unseen. If the orchestrator may remove any pod, all pods have to be idle at once.

mod victims;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::{Orchestrator, RemovalOrder, ScaleError, Scaling};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::cordon::{BusyPods, Cordon, CordonChange, PodCalls};
use slimfaas_registry::live::Live;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::view::Function;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use self::victims::Candidate;

/// Interval at which the gateways are asked for their calls.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Lease of a cordon.
const LEASE: Duration = Duration::from_secs(15);

/// Time for which idle victims wait for busy ones, so that short calls cause no extra step.
const PARTIAL_STEP_AFTER: Duration = Duration::from_secs(2);

/// Maximum time for which new calls wait so that all pods become idle.
const PAUSE_MAX: Duration = Duration::from_millis(500);
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Lease of the cordon of a pause. It bounds the wait of calls for a slow controller.
const PAUSE_LEASE: Duration = Duration::from_secs(3);

/// Interval at which a cordon is renewed during the scale request.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);

/// Time before the first pause. It doubles after each one that was too short for the calls.
const PAUSE_BACKOFF_MIN: Duration = Duration::from_secs(5);
const PAUSE_BACKOFF_MAX: Duration = Duration::from_secs(300);

/// The other gateways, which have registries of their own.
pub trait CordonPeers: Send + Sync + 'static {
    /// Applies `change` on each peer, and returns the sum of their calls. Fails with
    /// [`ScaleError::PeerUnreachable`] if a peer that may have calls does not reply.
    fn change_cordon<'a>(
        &'a self,
        function: &'a FunctionId,
        change: &'a CordonChange,
    ) -> BoxFuture<'a, Result<BusyPods, ScaleError>>;
}

/// One scale-down.
pub(crate) struct ScaleDown {
    pub(crate) registry: Arc<Registry>,
    pub(crate) orchestrator: Arc<dyn Orchestrator>,
    pub(crate) peers: Option<Arc<dyn CordonPeers>>,
    /// The replicas that the scaler wants by now.
    pub(crate) wanted: watch::Receiver<u32>,
}

/// The state of a drain between two rounds.
struct DrainProgress {
    began: Instant,
    /// The present victims, with the time since which they are cordoned.
    cordoned: BTreeMap<Arc<str>, Instant>,
    /// The pods that the orchestrator was told to remove next.
    marked: BTreeSet<Arc<str>>,
    /// That request has failed, so the orchestrator may remove any pod.
    has_marking_failed: bool,
    next_pause: Instant,
    pause_backoff: Duration,
}

/// The result of one round of a drain.
enum DrainRound {
    /// The function can be scaled to this count, which removes these pods.
    Drained {
        replicas: u32,
        victims: BTreeSet<Arc<str>>,
    },
    /// The victims were marked, which takes time, so they must be checked once more.
    Marked,
    Busy,
}

impl ScaleDown {
    /// Drains pods and scales. If only some victims become idle, `scaling.to` is raised so that it
    /// removes only those.
    pub(crate) async fn run(self, scaling: &mut Scaling) -> Result<(), ScaleError> {
        let function = self.registry.view().function(&scaling.function).cloned();
        let to_drain = function
            .filter(|function| self.orchestrator.removal_order(function, scaling).is_some());
        let Some(function) = to_drain else {
            return self.orchestrator.scale(scaling).await;
        };

        let result = self.drain_and_scale(scaling, &function.live).await;
        function.live.set_draining(false);
        if result.is_err() {
            // The cordon of a peer that misses this expires.
            let _ = self.change_cordon(scaling, &CordonChange::Clear).await;

            // A mark that remains is removed by the next scale-down.
            let no_victims = BTreeSet::new();
            let _ = self
                .orchestrator
                .mark_victims(&function.id, &no_victims)
                .await;
        }
        result
    }

    async fn drain_and_scale(&self, scaling: &mut Scaling, live: &Live) -> Result<(), ScaleError> {
        let to = scaling.to;
        let mut wanted = self.wanted.clone();
        let superseded = async move {
            // Any other lower count waits for the next step, or a falling load would restart the
            // drain again and again.
            let supersedes = |replicas: &u32| *replicas > to || (*replicas == 0 && to > 0);
            match wanted.wait_for(supersedes).await.map(|replicas| *replicas) {
                Ok(0) => ScaleError::ReplicasChanged,
                Ok(_) => ScaleError::CalledMeanwhile,
                Err(_closed) => ScaleError::FunctionRemoved,
            }
        };

        tokio::select! {
            biased; // an outdated decision is not executed
            error = superseded => return Err(error),
            drained = self.drain(scaling, live) => drained?,
        }

        tokio::select! {
            biased;
            result = self.orchestrator.scale(scaling) => result,
            never = self.renew_cordon(scaling) => never,
        }
    }

    /// Keeps the cordon in force, since a slow scale request may still remove its pods.
    async fn renew_cordon(&self, scaling: &Scaling) -> ! {
        loop {
            sleep(RENEW_INTERVAL).await;
            // The request cannot be withdrawn if a peer misses this.
            let _ = self.change_cordon(scaling, &CordonChange::Renew).await;
        }
    }

    /// Waits until pods can be removed safely, and records them in `scaling`.
    async fn drain(&self, scaling: &mut Scaling, live: &Live) -> Result<(), ScaleError> {
        let mut progress = DrainProgress::new(clock::now());

        loop {
            match self.run_round(scaling, &mut progress).await? {
                DrainRound::Drained { replicas, victims } => {
                    scaling.to = replicas;
                    scaling.victims = victims;
                    return Ok(());
                }
                DrainRound::Marked => {}
                DrainRound::Busy => sleep(POLL_INTERVAL).await,
            }

            if !live.is_draining() && progress.age() > PARTIAL_STEP_AFTER {
                live.set_draining(true);
                info!(
                    function = %scaling.function, from = scaling.from, to = scaling.to,
                    "waiting for calls to end before scaling down"
                );
            }
        }
    }

    async fn run_round(
        &self,
        scaling: &Scaling,
        progress: &mut DrainProgress,
    ) -> Result<DrainRound, ScaleError> {
        let busy = self.change_cordon(scaling, &CordonChange::Keep).await?;

        let function = self.registry.view().function(&scaling.function).cloned();
        let function = function.ok_or(ScaleError::FunctionRemoved)?;
        if function.replicas_requested != scaling.from {
            return Err(ScaleError::ReplicasChanged);
        }

        let order = match self.orchestrator.removal_order(&function, scaling) {
            Some(order) if !progress.has_marking_failed => order,
            _ => RemovalOrder::Unknown,
        };
        let candidates = candidates(&function, &busy, progress);
        match victims::choose(&candidates, &order, scaling.from, scaling.to) {
            Some(victims) => {
                self.drain_victims(&function, scaling, victims, progress)
                    .await
            }
            None => self.drain_all(&function, scaling, &busy, progress).await,
        }
    }

    /// Cordons `victims`, which the orchestrator removes in this order.
    async fn drain_victims(
        &self,
        function: &Function,
        scaling: &Scaling,
        victims: Vec<Arc<str>>,
        progress: &mut DrainProgress,
    ) -> Result<DrainRound, ScaleError> {
        let cordon = cordon_of(victims.iter().cloned().collect(), scaling.to);
        let busy = self.change_cordon(scaling, &cordon).await?;
        progress.record_cordon(&victims);

        let timeout = function.spec.longest_timeout();
        let drained: BTreeSet<Arc<str>> = victims
            .iter()
            .take_while(|pod| {
                victims::is_drained(busy.get(pod), progress.cordoned_for(pod), timeout)
            })
            .cloned()
            .collect();

        let still_busy = u32::try_from(victims.len() - drained.len()).unwrap_or(u32::MAX);
        let replicas = scaling.to.saturating_add(still_busy);
        if still_busy > 0 {
            let removes_pods = !drained.is_empty() && replicas < scaling.from;
            if !removes_pods || progress.age() < PARTIAL_STEP_AFTER {
                return Ok(DrainRound::Busy);
            }
        }

        if drained != progress.marked {
            self.mark(scaling, drained, progress).await?;
            return Ok(DrainRound::Marked);
        }

        if still_busy > 0 {
            // The busy pods serve again until the scaler asks for the next step.
            let cordon = cordon_of(drained.clone(), replicas);
            self.change_cordon(scaling, &cordon).await?;
        }
        Ok(DrainRound::Drained {
            replicas,
            victims: drained,
        })
    }

    async fn mark(
        &self,
        scaling: &Scaling,
        victims: BTreeSet<Arc<str>>,
        progress: &mut DrainProgress,
    ) -> Result<(), ScaleError> {
        let function = &scaling.function;
        match self.orchestrator.mark_victims(function, &victims).await {
            Ok(()) => progress.marked = victims,
            Err(error) if error.is_superseded() => return Err(error),
            Err(error) => {
                warn!(
                    %function, %error,
                    "failed to choose the pods of a scale-down; it waits until all pods are idle"
                );
                progress.has_marking_failed = true;
            }
        }
        Ok(())
    }

    /// Waits for a moment at which all pods are idle, and holds new calls from then on.
    async fn drain_all(
        &self,
        function: &Function,
        scaling: &Scaling,
        busy: &BusyPods,
        progress: &mut DrainProgress,
    ) -> Result<DrainRound, ScaleError> {
        if !progress.cordoned.is_empty() {
            progress.cordoned.clear();
            self.change_cordon(scaling, &CordonChange::Clear).await?;
        }

        // A function that gets new calls is not scaled to zero, so its calls precede the drain.
        let is_stop = scaling.to == 0;
        let without_new_calls = if is_stop {
            progress.age()
        } else {
            Duration::ZERO
        };
        let pods = active_pods(function);
        let timeout = function.spec.longest_timeout();
        let is_drained = |busy: &BusyPods, waited: Duration| {
            pods.iter()
                .all(|pod| victims::is_drained(busy.get(pod), waited, timeout))
        };

        // Steady calls never leave all pods idle by themselves, so they are paused now and then.
        let is_pause_due = !is_stop && clock::now() >= progress.next_pause;
        if !is_drained(busy, without_new_calls) && !is_pause_due {
            return Ok(DrainRound::Busy);
        }

        let step = (scaling.from - scaling.to) as usize;
        let cordon = CordonChange::Set(Cordon {
            pods: pods.clone(),
            removals: if is_stop { pods.len() } else { step },
            replicas: scaling.to,
            lease: if is_stop { LEASE } else { PAUSE_LEASE },
        });
        let pause_end = clock::now() + PAUSE_MAX;
        loop {
            let busy = self.change_cordon(scaling, &cordon).await?;
            let is_pause_over = clock::now() >= pause_end;

            // Streams and overlapping calls may never end, so they delay a scale-down only for the
            // timeout. Queued calls are waited for, since their callers have been acknowledged.
            let is_overdue = is_pause_over
                && function.live.queue().running == 0
                && is_drained(&busy, progress.age());
            if is_overdue || is_drained(&busy, without_new_calls) {
                return Ok(DrainRound::Drained {
                    replicas: scaling.to,
                    victims: BTreeSet::new(),
                });
            }

            if is_pause_over {
                break;
            }
            sleep(PAUSE_POLL_INTERVAL).await;
        }

        debug!(function = %function.id, "calls outlasted a pause; the scale-down waits");
        self.change_cordon(scaling, &CordonChange::Clear).await?;
        progress.back_off();
        Ok(DrainRound::Busy)
    }

    /// Applies `change` on all gateways, and returns the calls that they have afterwards.
    async fn change_cordon(
        &self,
        scaling: &Scaling,
        change: &CordonChange,
    ) -> Result<BusyPods, ScaleError> {
        let mut busy = self.registry.change_cordon(&scaling.function, change);
        if let Some(peers) = &self.peers {
            let on_peers = peers.change_cordon(&scaling.function, change).await?;
            for (pod, calls) in on_peers.iter() {
                busy.add(pod, calls);
            }
        }

        if let Some(function) = self.registry.view().function(&scaling.function) {
            add_stored_reports(function, &mut busy);
        }
        Ok(busy)
    }
}

/// Adds the reports that the store awaits. The gateway that got the 202 may have restarted.
fn add_stored_reports(function: &Function, busy: &mut BusyPods) {
    for pod in &function.pods {
        let calls = PodCalls {
            in_flight: 0,
            awaits_report: function.live.awaits_report_from(pod.instance.id),
        };
        busy.add(&pod.name, calls);
    }
}

impl DrainProgress {
    fn new(now: Instant) -> Self {
        Self {
            began: now,
            cordoned: BTreeMap::new(),
            marked: BTreeSet::new(),
            has_marking_failed: false,
            next_pause: now + PAUSE_BACKOFF_MIN,
            pause_backoff: PAUSE_BACKOFF_MIN,
        }
    }

    fn age(&self) -> Duration {
        clock::now() - self.began
    }

    fn record_cordon(&mut self, victims: &[Arc<str>]) {
        let before = std::mem::take(&mut self.cordoned);
        for pod in victims {
            let since = before.get(pod).copied().unwrap_or_else(clock::now);
            self.cordoned.insert(Arc::clone(pod), since);
        }
    }

    fn cordoned_for(&self, pod: &str) -> Duration {
        let since = self.cordoned.get(pod);
        since.map_or(Duration::ZERO, |since| clock::now() - *since)
    }

    fn back_off(&mut self) {
        self.pause_backoff = (self.pause_backoff * 2).min(PAUSE_BACKOFF_MAX);
        self.next_pause = clock::now() + self.pause_backoff;
    }
}

fn cordon_of(pods: BTreeSet<Arc<str>>, replicas: u32) -> CordonChange {
    CordonChange::Set(Cordon {
        removals: pods.len(),
        pods,
        replicas,
        lease: LEASE,
    })
}

fn active_pods(function: &Function) -> BTreeSet<Arc<str>> {
    let pods = function.pods.iter();
    pods.filter(|pod| pod.state != PodState::Terminating)
        .map(|pod| Arc::clone(&pod.name))
        .collect()
}

fn candidates(function: &Function, busy: &BusyPods, progress: &DrainProgress) -> Vec<Candidate> {
    let now = Tick::of(clock::now());
    let direct = &function.live.direct;

    let pods = function.pods.iter();
    pods.filter(|pod| pod.state != PodState::Terminating)
        .map(|pod| Candidate {
            name: Arc::clone(&pod.name),
            is_ready: pod.is_ready(),
            is_cordoned: progress.cordoned.contains_key(&pod.name),
            calls: busy.get(&pod.name),
            direct_connections: direct.read(std::slice::from_ref(pod), now).open,
        })
        .collect()
}

#[cfg(test)]
mod tests;
