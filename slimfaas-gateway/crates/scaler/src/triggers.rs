//! Scaling by metrics (`SlimFaas/Scale`): scraped text becomes samples, a trigger's query reduces
//! them to one number, and the policy turns the numbers into replicas. Pure.
//!
//! Read `promql` for the queries that are understood, then `samples`, `eval` and `policy`.

pub mod eval;
pub(crate) mod policy;
pub mod promql;
pub mod samples;

#[cfg(test)]
mod tests;
