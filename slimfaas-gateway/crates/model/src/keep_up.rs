//! The one form of all settings that keep a workload up without calls. Pure.

use crate::scaling::schedule::WakeMode;
use crate::spec::{FunctionSpec, Pause};

/// The combined effect of these settings on one function or member, at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeepUp {
    /// The strongest setting in force; never [`KeepUpSetting::WakeUp`], which has no duration.
    pub setting: Option<KeepUpSetting>,
    /// Replicas that run without any use.
    pub replicas: u32,
}

/// A setting that keeps a workload up, the weakest first. It converts to the metric label `reason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
pub enum KeepUpSetting {
    /// `SlimFaas/ReplicasMin`.
    #[strum(serialize = "replicas_min")]
    Minimum,
    /// `ReplicasMin` in an entry of the schedule.
    #[strum(serialize = "replicas_min")]
    ScheduledMinimum,
    /// A `WakeUp` time of the schedule.
    #[strum(serialize = "schedule")]
    WakeUp,
    /// An `Awake` period of the schedule.
    #[strum(serialize = "scheduled_awake")]
    AwakePeriod,
    /// A person's hold, as by `slimfaas wake --for`.
    #[strum(serialize = "held")]
    Hold,
    /// `SlimFaas/Paused=Up`.
    #[strum(serialize = "paused")]
    Pause,
}

impl KeepUp {
    /// Combines the annotations with the present state of the schedule and of a hold.
    pub fn new(spec: &FunctionSpec, mode: WakeMode, mut scheduled_min: Option<u32>) -> Self {
        // Times of day apply on every day, so a weekend or a holiday has to overrule them.
        if mode.is_off() {
            scheduled_min.take_if(|replicas| *replicas > 0);
        }

        let replicas = scheduled_min.unwrap_or(spec.replicas_min);
        let setting = match mode {
            _ if spec.pause == Some(Pause::Up) => Some(KeepUpSetting::Pause),
            WakeMode::Held => Some(KeepUpSetting::Hold),
            WakeMode::Awake => Some(KeepUpSetting::AwakePeriod),
            _ if replicas == 0 => None,
            _ if scheduled_min.is_some() => Some(KeepUpSetting::ScheduledMinimum),
            _ => Some(KeepUpSetting::Minimum),
        };
        Self { setting, replicas }
    }

    /// Returns the effect of the annotations without a schedule or a hold.
    pub fn unscheduled(spec: &FunctionSpec) -> Self {
        Self::new(spec, WakeMode::OnDemand, None)
    }

    /// Returns the setting if it counts as a request in flight, and so extends to the group and to
    /// dependencies. A minimum keeps only its own replicas, which may be frozen.
    pub fn as_use(self) -> Option<KeepUpSetting> {
        self.setting
            .filter(|setting| *setting >= KeepUpSetting::AwakePeriod)
    }
}

#[cfg(test)]
mod tests {
    use super::KeepUpSetting::{AwakePeriod, Hold, Minimum, ScheduledMinimum};
    use super::WakeMode::{Awake, Held, Off, OnClick, OnDemand};
    use super::*;

    #[test]
    fn the_strongest_setting_applies() {
        for (replicas_min, mode, scheduled_min, setting, replicas) in [
            (0, OnDemand, None, None, 0),
            (2, OnDemand, None, Some(Minimum), 2),
            (2, OnDemand, Some(3), Some(ScheduledMinimum), 3),
            (2, Off, Some(3), Some(Minimum), 2),
            (2, Off, Some(0), None, 0),
            (0, OnClick, Some(3), None, 0),
            (2, Awake, None, Some(AwakePeriod), 2),
            (0, Held, Some(3), Some(Hold), 3),
        ] {
            let mut spec = FunctionSpec {
                replicas_min,
                ..FunctionSpec::default()
            };
            let found = KeepUp::new(&spec, mode, scheduled_min);
            assert_eq!((found.setting, found.replicas), (setting, replicas));
            assert_eq!(found.as_use().is_some(), mode.keeps_awake());

            spec.pause = Some(Pause::Up);
            let paused = KeepUp::new(&spec, mode, scheduled_min);
            assert_eq!(paused.as_use(), Some(KeepUpSetting::Pause));
        }
    }
}
