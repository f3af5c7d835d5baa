//! The CPU and memory requests of a function's pods.
//!
//! [`quantity`] parses their values.

pub mod quantity;

use std::iter::Sum;
use std::ops::Add;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An amount of CPU and memory requests. Arithmetic saturates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "ResourceAmounts")]
pub struct Resources {
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
    /// Bytes of memory.
    pub memory_bytes: u64,
}

impl Resources {
    /// Returns the larger amount of CPU, and the larger one of memory.
    #[must_use]
    pub fn max_of_each(self, other: Self) -> Self {
        Self {
            cpu_millis: self.cpu_millis.max(other.cpu_millis),
            memory_bytes: self.memory_bytes.max(other.memory_bytes),
        }
    }

    /// Returns whether both amounts are zero.
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// Combines the CPU amounts and the memory amounts of `self` and `other`.
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            cpu_millis: combine(self.cpu_millis, other.cpu_millis),
            memory_bytes: combine(self.memory_bytes, other.memory_bytes),
        }
    }

    /// Returns `count` times the amounts.
    #[must_use]
    pub fn times(self, count: u64) -> Self {
        Self {
            cpu_millis: self.cpu_millis.saturating_mul(count),
            memory_bytes: self.memory_bytes.saturating_mul(count),
        }
    }
}

impl Add for Resources {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.zip(other, u64::saturating_add)
    }
}

impl Sum for Resources {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        amounts.fold(Self::default(), Add::add)
    }
}

/// The state of a function's requests. All zero outside of Kubernetes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FunctionResources {
    /// Requests of the pod template. All pods of an operator's resource are one replica.
    pub per_replica: Resources,
    /// Requests that frozen pods have released, as their kubelets confirm.
    pub released: Resources,
    /// A thawed pod does not get its requests back, and has to be replaced.
    pub has_starved_pod: bool,
}
