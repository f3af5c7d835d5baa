//! Scaling by metrics (`SlimFaas/Scale`), without I/O: scraped text becomes samples, a trigger's query makes one number
//! of them, and the policy makes replicas of the numbers.
//!
//! Read `promql` for the queries that are understood, then `samples`, `eval` and `policy`.

pub mod eval;
pub(crate) mod policy;
pub mod promql;
pub mod samples;

#[cfg(test)]
mod tests;
