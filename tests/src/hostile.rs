//! Attacks that several suites share: [`forge`] sends forged packets, and [`triggers`] has functions
//! whose scaling triggers attack the gateway.

pub mod forge;
pub mod triggers;
