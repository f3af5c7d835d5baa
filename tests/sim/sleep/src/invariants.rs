//! The guarantees of sleep, one in each module. `overlap` and `in_use` hold at all times. The others
//! must come true once the faults have ended.

pub(crate) mod declared;
pub(crate) mod idle;
pub(crate) mod in_use;
pub(crate) mod leftovers;
pub(crate) mod overlap;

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
