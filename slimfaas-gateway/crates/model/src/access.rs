//! Who may call what.
//!
//! [`caller`] is who asks, and [`visibility`] and [`path`] are what a function allows. [`callback`]
//! restricts where results are sent, and [`credentials`] recognizes the secrets in a request.

pub mod callback;
pub mod caller;
pub mod credentials;
pub mod path;
pub mod visibility;
