//! Permit accounting for concurrency limits that hold across all gateways.
//!
//! A permit allows one request in flight. Each permit is owned by one gateway, which uses it
//! without coordination. The gateway's `concurrency_limit` module transfers permits between
//! gateways; this crate only counts them. Read it in this order:
//!
//! 1. [`Permits`] counts one limit. Requests acquire permits through [`FunctionPermits`], and wait
//!    in its [`SlotQueue`].
//! 2. [`Allocation`] divides each limit among the [`Gateways`].
//! 3. [`FunctionLimits`] combines the limits of a function and its pods. Its [`LedgerGuard`]
//!    applies transfers.
//! 4. [`PermitSharing`] holds the lease, and the functions that lack permits.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod allocation;
mod counter;
mod ledger;
mod limits;
mod queue;
mod sharing;

pub use allocation::{Allocation, Gateways};
pub use counter::{ExhaustedLimit, FunctionPermits, Permits};
pub use ledger::{PermitScope, ReservationId, UnreturnedPermits};
pub use limits::{FunctionLimits, LedgerGuard, LimitedPod, Reservation, Shortage};
pub use queue::{SlotQueue, Waiter};
pub use sharing::PermitSharing;
