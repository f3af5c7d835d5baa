//! Addresses and names.
//!
//! [`address`], [`host`], [`network`] and [`percent`] are their syntax. A [`client`] and a [`peer`]
//! are the parties that an address identifies.

pub mod address;
pub mod client;
pub mod host;
pub mod network;
pub mod peer;
pub mod percent;
