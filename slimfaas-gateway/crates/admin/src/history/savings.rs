//! Records how long each group sleeps and what keeps it awake, for `slimfaas report`.
//!
//! `sample` reads the state of a group, `ledger` adds it up, and `causes` words the time awake.
//! Every gateway keeps a ledger, and merges it
//! with the one that the orchestrator stores, so a change of leader needs no handover.

mod causes;
pub mod ledger;
mod sample;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slimfaas_api::report::{DAYS_MAX, GroupReport, RemovedGroups, SavingsReport};
use slimfaas_model::codec::Codec;
use slimfaas_model::scaling::group::{GroupId, GroupPhase, RunMode};
use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::metrics::{Instruments, Reader, Series};
use slimfaas_platform::{clock, drain};
use slimfaas_registry::metrics::group_labels;
use slimfaas_registry::view::{Function, by_group};
use slimfaas_scaler::explain::{present_example, span};
use tokio::time::{sleep, timeout};

use self::ledger::{GroupRecord, SavingsLedger, record_key};
use super::{History, reading_time, views};

/// Time between two samples, and so the largest error of one stop or start.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Samples between two checks of the ledger's size.
const SAMPLES_PER_TRIM: u32 = 30;

/// Time between two saves, and so the most that a crash loses.
const SAVE_INTERVAL: Duration = Duration::from_mins(5);

const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Maximum time for which the last save delays a shutdown.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Savings {
    ledger: SavingsLedger,
    ledger_bytes: usize,
    present: BTreeMap<GroupId, PresentGroup>,
}

/// A group of the last sample. Its counters begin with this process, since a merge would make those
/// of the ledger jump.
#[derive(Default)]
struct PresentGroup {
    key: u64,
    may_be_asleep: bool,
    cpu_core_seconds: f64,
    memory_byte_seconds: f64,
}

/// The groups that a report shows.
pub enum ReportScope {
    /// The groups of all namespaces.
    All,
    /// The groups of one namespace.
    Namespace(Arc<str>),
    /// The groups of a namespace, without the names of callers from other ones.
    Tenant(Arc<str>),
}

impl History {
    /// Samples all groups until `end`, and saves the result through the orchestrator.
    pub fn record_savings(
        self: Arc<Self>,
        orchestrator: Arc<dyn Orchestrator>,
        mut end: drain::Watch,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = end.signaled() => {}
                never = self.keep_sampling(&*orchestrator) => never,
                never = self.keep_saving(&*orchestrator) => never,
            }

            if self.has_groups() {
                let saved = timeout(LAST_SAVE_TIMEOUT, self.save_ledger(&*orchestrator)).await;
                if let Err(error) = saved.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                    tracing::warn!(%error, "failed to save the report; it may lose five minutes");
                }
            }
        })
    }

    async fn keep_sampling(&self, orchestrator: &dyn Orchestrator) -> ! {
        loop {
            for _ in 0..SAMPLES_PER_TRIM {
                self.sample_groups(orchestrator);
                sleep(SAMPLE_INTERVAL).await;
            }
            self.trim_ledger();
        }
    }

    async fn keep_saving(&self, orchestrator: &dyn Orchestrator) -> ! {
        loop {
            let pause = if !self.has_groups() {
                SAMPLE_INTERVAL
            } else if let Err(error) = self.save_ledger(orchestrator).await {
                tracing::warn!(%error, "failed to load or save the report; will retry");
                RETRY_DELAY
            } else {
                SAVE_INTERVAL
            };
            sleep(pause).await;
        }
    }

    fn has_groups(&self) -> bool {
        !self.savings.lock().present.is_empty()
    }

    /// Reads before it writes, so that a new gateway continues the stored ledger. If two gateways
    /// race, the next save repairs the lost update.
    async fn save_ledger(&self, orchestrator: &dyn Orchestrator) -> io::Result<()> {
        if let Some(bytes) = orchestrator.load_savings().await? {
            match SavingsLedger::from_row(bytes.into()) {
                Ok(stored) => self.savings.lock().ledger.merge(stored),
                Err(error) => {
                    tracing::warn!(%error, "replacing the stored report, which is corrupt")
                }
            }
        }

        self.sample_groups(orchestrator);
        self.trim_ledger();
        let bytes = self.savings.lock().ledger.to_row();
        orchestrator.store_savings(bytes).await
    }

    fn trim_ledger(&self) {
        let mut savings = self.savings.lock();
        savings.ledger_bytes = savings.ledger.trim(unix_secs());
    }

    /// Charges the time since the last sample to the present state of each group.
    pub fn sample_groups(&self, orchestrator: &dyn Orchestrator) {
        let view = Arc::clone(&self.registry.view());
        let now = unix_secs();
        let mut savings = self.savings.lock();
        let mut previous = std::mem::take(&mut savings.present);

        for (id, members) in view.groups() {
            let mode = members[0].spec.run_mode;
            let mut group = previous.remove(&id).unwrap_or_default();
            group.key = key_of(&id, mode, orchestrator);

            let sample = sample::read(&members, group.may_be_asleep);
            if let Some(sample) = &sample {
                group.may_be_asleep = sample.may_be_asleep;
            }

            let record = savings.ledger.entry(&id.namespace, group.key, now);
            if mode.is_dry() {
                record.mark_as_dry();
            }
            let secs = record.observe(sample.as_ref(), now);
            if let (Some(sample), RunMode::Real) = (sample, mode) {
                let released = sample.released.times(secs);
                group.cpu_core_seconds += released.cpu_millis as f64 / 1000.0;
                group.memory_byte_seconds += released.memory_bytes as f64;
            }
            savings.present.insert(id, group);
        }
        savings
            .ledger
            .forget_removed(|namespace| view.listing().covers(namespace), now);
    }

    /// Adds up the samples of the last `days`.
    pub fn report(
        &self,
        scope: &ReportScope,
        days: u64,
        orchestrator: &dyn Orchestrator,
    ) -> SavingsReport {
        let view = Arc::clone(&self.registry.view());
        let (functions, tenant) = match scope {
            ReportScope::All => (view.functions(), None),
            ReportScope::Namespace(name) => (view.functions_in(name), None),
            ReportScope::Tenant(name) => (view.functions_in(name), Some(&**name)),
        };

        let mut unread_namespaces = views::unread_namespaces(&view, orchestrator);
        if let ReportScope::Namespace(name) | ReportScope::Tenant(name) = scope {
            unread_namespaces.retain(|namespace| *namespace.name == **name);
        }

        let now = unix_secs();
        let mut groups = Vec::new();
        let mut existing = BTreeSet::new();
        let mut now_dry = BTreeSet::new();
        for (id, members) in by_group(functions) {
            let mode = members[0].spec.run_mode;
            let key = key_of(&id, mode, orchestrator);
            let record = self.savings.lock().ledger.get(&id.namespace, key).cloned();
            let record = record.unwrap_or_else(|| GroupRecord::new(now));
            existing.insert(key);
            if mode.is_dry() {
                now_dry.insert(key_of(&id, RunMode::Real, orchestrator));
            }

            let mut report = GroupReport {
                name: id.name.to_string(),
                namespace: id.namespace.to_string(),
                mode,
                requests: sample::requests(&members),
                obstacle: sample::member_that_stays_up(&members),
                warnings: sample::warnings(&members),
                ..record.report(days, now)
            };
            // The last sample may precede the first call.
            report.was_called |= sample::was_called(&members);
            report.freed_share = freed_share(&report);
            let timeout = members[0].live.planned().idle_timeout;
            let recorded = record.causes(days, now);
            causes::add_to(&mut report, &recorded, &specs_of(&members), timeout, tenant);
            groups.push(report);
        }

        let ledger = &self.savings.lock().ledger;
        let removed = match scope {
            ReportScope::All => {
                ledger.removed(|_, key| !existing.contains(&key), &now_dry, days, now)
            }
            ReportScope::Namespace(name) => {
                let is_removed =
                    |namespace: &str, key| namespace == &**name && !existing.contains(&key);
                ledger.removed(is_removed, &now_dry, days, now)
            }
            // A namespace of the same name may have been another tenant's.
            ReportScope::Tenant(_) => RemovedGroups::default(),
        };
        let single = functions
            .iter()
            .filter(|function| function.spec.group.is_none());
        SavingsReport {
            until: now * 1000,
            single_functions: single.count(),
            unread_namespaces,
            groups,
            removed,
        }
    }

    /// Returns the report's advice for the group of `members`, with the cause that it concerns.
    pub(crate) fn remedy_for(&self, members: &[Arc<Function>]) -> Option<String> {
        let member = members.first()?;
        let id = member.group()?;
        // The causes are those of the past, which that period or another change may have ended.
        let decision = member.live.planned();
        let phase = decision.group.as_ref().map(|group| group.phase);
        if decision.calendar.mode.is_off() || phase == Some(GroupPhase::Asleep) {
            return None;
        }
        let now = unix_secs();

        let savings = self.savings.lock();
        let key = savings.present.get(&id)?.key;
        let record = savings.ledger.get(&id.namespace, key)?;
        let mut report = record.report(DAYS_MAX, now);
        let timeout = decision.idle_timeout;
        let recorded = record.causes(DAYS_MAX, now);
        causes::add_to(&mut report, &recorded, &specs_of(members), timeout, None);

        let (main, _seconds) = recorded.first()?;
        let remedy = causes::next_step(&report, main)?;
        let cause = report.obstacle?;
        let observed = span(Duration::from_secs(report.observed_seconds));
        Some(format!(
            "In {observed} of observation, it has rarely slept. The main cause: {cause}. {remedy}"
        ))
    }

    /// Returns the advice for a function outside of any group, if requests have kept it awake
    /// since the Unix time `awake_since_ms`. Such a function has no report.
    pub(crate) fn remedy_for_function(
        &self,
        function: &Function,
        awake_since_ms: u64,
    ) -> Option<String> {
        let now = reading_time();
        let awake_for = Duration::from_millis(now.unix_millis.saturating_sub(awake_since_ms));

        // One long request or a hold is no sign of a monitor.
        let kept_up_at = self
            .records
            .lock()
            .functions
            .get(&function.id)?
            .kept_up_at();
        let renewed_for = Duration::from_millis(now.unix_millis.saturating_sub(kept_up_at));
        let timeout = function.live.planned().idle_timeout;
        if awake_for.min(renewed_for) < timeout.saturating_mul(causes::TIMEOUTS_OBSERVED_MIN) {
            return None;
        }

        let example = present_example(function, now)?;
        let remedy = causes::monitor_remedy(&example);
        Some(format!(
            "It has not slept for {}, since requests keep arriving. {}",
            span(awake_for),
            remedy
                .as_deref()
                .unwrap_or("If a monitor sends them, see SlimFaas/NoWake.")
        ))
    }

    /// Declares the counters of the requests that groups have saved, and the size of their record.
    pub fn register_savings(self: &Arc<Self>, instruments: &Instruments) {
        instruments.observe(Arc::clone(self)).value(
            "slimfaas_report_bytes",
            "Size of the data of the report; the largest namespaces lose their oldest days at 740 KiB.",
            |history| history.savings.lock().ledger_bytes,
        );
        instruments
            .per_workload()
            .observe(Arc::clone(self))
            .counter(
                "slimfaas_group_saved_cpu_core_seconds_total",
                "CPU requests that the group's stopped and frozen pods have left to others, over time.",
                each_group(|group| group.cpu_core_seconds),
            )
            .counter(
                "slimfaas_group_saved_memory_byte_seconds_total",
                "Memory requests that the group's stopped and frozen pods have left to others, over \
                 time.",
                each_group(|group| group.memory_byte_seconds),
            );
    }
}

fn each_group(read: fn(&PresentGroup) -> f64) -> impl Reader<Arc<History>> {
    move |history: &Arc<History>, series: &Series<'_>| {
        for (id, group) in &history.savings.lock().present {
            series.observe(&group_labels(id.clone()), read(group));
        }
    }
}

fn key_of(id: &GroupId, mode: RunMode, orchestrator: &dyn Orchestrator) -> u64 {
    let uid = orchestrator.namespace_uid(&id.namespace);
    record_key(&uid.unwrap_or_default(), &id.name, mode)
}

fn specs_of(members: &[Arc<Function>]) -> causes::MemberSpecs<'_> {
    members
        .iter()
        .map(|member| (&*member.id.name, &*member.spec))
        .collect()
}

fn unix_secs() -> u64 {
    clock::unix_millis() / 1000
}

fn freed_share(group: &GroupReport) -> Option<f64> {
    let requested = group.released.weight() + group.remaining.weight();
    if requested > 0.0 {
        Some(group.released.weight() / requested)
    } else if group.observed_seconds > 0 {
        Some(group.asleep_seconds as f64 / group.observed_seconds as f64)
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
