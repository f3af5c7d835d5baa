//! Memory estimates and budgets for parsed API documents. Pure.

use std::cell::Cell;

use serde_json::Value;

/// Minimum size of a parsed object, in bytes.
const OBJECT_BYTES: usize = 640;

/// Estimates the memory of a text once it is parsed, in bytes.
pub(super) fn tree_bytes(text: &[u8]) -> usize {
    text.len() + text.iter().filter(|byte| matches!(byte, b'{' | b'[')).count() * OBJECT_BYTES
}

/// Memory budget for inlined copies, which could otherwise expand a small document into a huge one.
pub(super) struct CopyBudget(Cell<usize>);

impl CopyBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self(Cell::new(bytes))
    }

    /// Copies `value`. Returns `Null` if the budget is exhausted, which makes the document unusable.
    pub(super) fn of(&self, value: &Value) -> Value {
        if self.is_exhausted() {
            return Value::Null;
        }
        self.0.set(self.0.get().saturating_sub(tree_bytes(value.to_string().as_bytes())));
        if self.is_exhausted() { Value::Null } else { value.clone() }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.0.get() == 0
    }
}
