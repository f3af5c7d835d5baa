//! The values of access control.
//!
//! [`visibility`] and [`path`] describe what a function allows to each [`caller`]. [`callback`]
//! restricts where results are sent, and [`credentials`] recognizes the secrets in a request.

pub mod callback;
pub mod caller;
pub mod credentials;
pub mod path;
pub mod visibility;
