//! The guarantees of sleep, one in each module. `declared`, `idle` and `leftovers` must come true
//! once the faults have ended, and `explained` holds between faults. The others hold during faults too.

pub(crate) mod busy;
pub(crate) mod consent;
pub(crate) mod daily_runs;
pub(crate) mod declared;
pub(crate) mod explained;
pub(crate) mod idle;
pub(crate) mod in_use;
pub(crate) mod leftovers;
pub(crate) mod missed_runs;
pub(crate) mod overlap;
pub(crate) mod restart;

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SleepViolation {
    /// The module of the invariant, or `panic`.
    pub invariant: &'static str,
    pub problem: String,
}

pub(crate) type Checked = Result<(), SleepViolation>;

pub(crate) fn violated(invariant: &'static str, problem: String) -> Checked {
    Err(SleepViolation { invariant, problem })
}
