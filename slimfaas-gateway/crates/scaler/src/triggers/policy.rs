//! Converts trigger values to replicas, within the limits of `Behavior`.

use std::collections::VecDeque;
use std::time::Duration;

use slimfaas_model::spec::{MetricType, PolicyKind, ScalePolicy, ScaleSpec};

/// A quotient this little above a whole number is that number: 1.1 ÷ 0.1 is 11, not 12.
const ROUNDING: f64 = 1e-9;
/// Entries of the history that are closer together are merged, which bounds its length.
const HISTORY_STEP: Duration = Duration::from_secs(1);
/// The longest window and period that an annotation may ask for.
const HISTORY_MAX: Duration = Duration::from_secs(3600);

/// One trigger at one moment.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct TriggerReading {
    pub metric_type: MetricType,
    pub threshold: f64,
    /// The trigger has a `Source`, so its value exists while the function has no pods.
    pub is_external: bool,
    /// The query's result; `None`, never zero, if it is unavailable, stale or misconfigured.
    pub value: Option<f64>,
}

/// Returns the replicas that the triggers ask for; at least the current ones if a trigger is
/// unavailable.
///
/// At zero replicas the result is `None`, unless `from_zero` is set and an external trigger has a
/// value above zero.
pub(crate) fn replicas_by_triggers(
    triggers: &[TriggerReading],
    current: u32,
    from_zero: bool,
) -> Option<u32> {
    if current == 0 {
        let external = triggers
            .iter()
            .filter(|trigger| from_zero && trigger.is_external);
        return external
            .filter_map(|trigger| trigger.replicas(0))
            .max()
            .filter(|replicas| *replicas > 0);
    }

    // An unavailable trigger never scales down.
    triggers
        .iter()
        .map(|trigger| trigger.replicas(current).unwrap_or(current))
        .max()
}

impl TriggerReading {
    fn replicas(&self, current: u32) -> Option<u32> {
        let value = self
            .value
            .filter(|value| value.is_finite() && *value >= 0.0)?;
        if !self.threshold.is_finite() || self.threshold <= 0.0 {
            return None;
        }

        let share = value / self.threshold;
        let replicas = match self.metric_type {
            MetricType::AverageValue => share,
            MetricType::Value => share * f64::from(current.max(1)),
        };

        // The cast saturates.
        Some((replicas * (1.0 - ROUNDING)).ceil() as u32)
    }
}

/// Past recommendations of one function's triggers, and the changes that they caused.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScaleHistory {
    wanted: VecDeque<Wanted>,
    /// Replicas added at each time; negative if they were removed.
    changes: VecDeque<(Duration, i64)>,
}

/// The range of the recommendations within one [`HISTORY_STEP`].
#[derive(Clone, Copy, Debug)]
struct Wanted {
    at: Duration,
    lowest: u32,
    highest: u32,
}

impl ScaleHistory {
    /// The replicas that `Behavior` and the limits allow now. `now` is the time since any fixed
    /// moment.
    ///
    /// - Up: at most the lowest number wanted in the window of `ScaleUp`; down: at least the
    ///   highest in that of `ScaleDown`, as HPA does. A new history goes below what it finds only
    ///   after that window.
    /// - With several policies, the most permissive applies to scale-up and the least permissive to
    ///   scale-down, as in SlimFaas (.NET).
    pub(crate) fn allowed(
        &mut self,
        now: Duration,
        current: u32,
        wanted: u32,
        replicas_min: u32,
        spec: &ScaleSpec,
    ) -> u32 {
        let replicas_max = spec.replicas_max.unwrap_or(u32::MAX).max(replicas_min);
        let wanted = wanted.clamp(replicas_min, replicas_max);

        let target = self.stabilize(now, current, wanted, spec);
        let allowed = if target > current {
            let policies = spec.scale_up.policies.iter();
            let limits = policies.map(|policy| self.upper_limit(now, current, policy));
            limits.max().unwrap_or(target).clamp(current, target)
        } else {
            let policies = spec.scale_down.policies.iter();
            let limits = policies.map(|policy| self.lower_limit(now, current, policy));
            limits.max().unwrap_or(target).clamp(target, current)
        };

        allowed.clamp(replicas_min, replicas_max)
    }

    /// Records a recommendation, and moves `current` as far as all those in the stabilization
    /// windows agree.
    fn stabilize(&mut self, now: Duration, current: u32, wanted: u32, spec: &ScaleSpec) -> u32 {
        // Without a history, the current replicas count as recently wanted.
        let is_new = self.wanted.is_empty() && !spec.scale_down.stabilization.is_zero();
        let held = if is_new { wanted.max(current) } else { wanted };

        let lowest = self
            .wanted_within(spec.scale_up.stabilization, now)
            .map(|past| past.lowest)
            .fold(wanted, u32::min);
        let highest = self
            .wanted_within(spec.scale_down.stabilization, now)
            .map(|past| past.highest)
            .fold(held, u32::max);

        self.remember(now, wanted, held);
        current.clamp(lowest, highest)
    }

    fn wanted_within(&self, window: Duration, now: Duration) -> impl Iterator<Item = &Wanted> {
        self.wanted
            .iter()
            .filter(move |past| now.saturating_sub(past.at) < window)
    }

    /// Records a change that the triggers asked for and the orchestrator accepted. Wake-ups do not
    /// count.
    pub(crate) fn changed(&mut self, now: Duration, from: u32, to: u32) {
        let change = i64::from(to) - i64::from(from);
        expire(&mut self.changes, now, |(at, _)| *at);
        match self.changes.back_mut() {
            Some((at, sum)) if now.saturating_sub(*at) < HISTORY_STEP => *sum += change,
            _ => self.changes.push_back((now, change)),
        }
    }

    fn remember(&mut self, now: Duration, lowest: u32, highest: u32) {
        expire(&mut self.wanted, now, |past| past.at);
        match self.wanted.back_mut() {
            Some(last) if now.saturating_sub(last.at) < HISTORY_STEP => {
                last.lowest = last.lowest.min(lowest);
                last.highest = last.highest.max(highest);
            }
            _ => self.wanted.push_back(Wanted {
                at: now,
                lowest,
                highest,
            }),
        }
    }

    fn upper_limit(&self, now: Duration, current: u32, policy: &ScalePolicy) -> u32 {
        let start = self.replicas_before(policy.period, now, current);
        saturate(start + allowance(policy, start))
    }

    fn lower_limit(&self, now: Duration, current: u32, policy: &ScalePolicy) -> u32 {
        let start = self.replicas_before(policy.period, now, current);
        saturate(start - allowance(policy, start))
    }

    /// Returns the replicas at the start of the `period` that ends now.
    fn replicas_before(&self, period: Duration, now: Duration, current: u32) -> i64 {
        let added: i64 = self
            .changes
            .iter()
            .filter(|(at, _)| now.saturating_sub(*at) < period)
            .map(|(_, change)| change)
            .sum();
        (i64::from(current) - added).max(0)
    }
}

/// Returns the replicas that a policy may add or remove in a period that began with `start`.
fn allowance(policy: &ScalePolicy, start: i64) -> i64 {
    let value = i64::from(policy.value);
    match policy.kind {
        PolicyKind::Pods => value,
        PolicyKind::Percent if value == 0 => 0,
        // At least one, or a percentage would never leave zero or remove the last replica.
        PolicyKind::Percent => (start * value + 99).div_euclid(100).max(1),
    }
}

fn saturate(replicas: i64) -> u32 {
    u32::try_from(replicas.max(0)).unwrap_or(u32::MAX)
}

/// Removes what no window or period covers any more.
fn expire<T>(history: &mut VecDeque<T>, now: Duration, at: impl Fn(&T) -> Duration) {
    while let Some(oldest) = history.front()
        && now.saturating_sub(at(oldest)) >= HISTORY_MAX
    {
        history.pop_front();
    }
}
