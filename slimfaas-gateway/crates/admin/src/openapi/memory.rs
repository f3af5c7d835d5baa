//! Memory estimates and budgets for parsed API documents. Pure.

use std::cell::Cell;

use serde_json::Value;

/// Minimum size of a parsed object in bytes: one node of a B-tree.
pub(super) const OBJECT_BYTES: usize = 640;

/// Size of a parsed value in bytes, with the spare capacity of its container and the allocation of
/// a short string.
pub(super) const VALUE_BYTES: usize = 96;

/// Estimates the memory of a text once it is parsed, in bytes. Every key and value follows a
/// punctuation mark.
pub(super) fn tree_bytes(text: &[u8]) -> usize {
    text.iter()
        .map(|byte| match byte {
            b'{' => OBJECT_BYTES,
            b'[' => 2 * VALUE_BYTES,
            b',' | b':' => VALUE_BYTES,
            _ => 1,
        })
        .sum()
}

/// Budget in bytes for what normalization adds to a document. Nothing is refunded, so it limits the
/// work too. Exhaustion is final, and makes the document unusable.
pub(super) struct GrowthBudget(Cell<usize>);

impl GrowthBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self(Cell::new(bytes))
    }

    /// Charges `bytes`. Returns false if the budget is exhausted.
    pub(super) fn spend(&self, bytes: usize) -> bool {
        self.0.set(self.0.get().saturating_sub(bytes));
        !self.is_exhausted()
    }

    /// Copies `value`. Returns `Null` if the budget is exhausted.
    pub(super) fn copy(&self, value: &Value) -> Value {
        // Measuring a value is work too.
        if self.is_exhausted() {
            return Value::Null;
        }

        let bytes = VALUE_BYTES + tree_bytes(value.to_string().as_bytes());
        if self.spend(bytes) {
            value.clone()
        } else {
            Value::Null
        }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.0.get() == 0
    }
}
