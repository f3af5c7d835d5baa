//! Everything that a gateway answers itself: its HTTP API, the dashboard, and the store's socket.
//!
//! Function calls never enter this crate; they stay in [`slimfaas_proxy`]. Read it in this order:
//!
//! 1. `api` has the routes, whose handlers share an [`Api`].
//! 2. `history` records the events of each function, and explains its state. Its
//!    [`savings_ledger`] adds up the sleep of groups.
//! 3. `peers` asks the other gateways for their counts and histories, and `merge` combines them.
//! 4. `openapi` describes the gateway's routes, and merges the documents of functions.
//! 5. [`store_admin`] serves `slimfaas store`.
#![deny(missing_docs, clippy::missing_errors_doc)]

mod api;
mod history;
mod merge;
mod openapi;
mod peers;
pub mod store_admin;

pub use self::api::dashboard::{Dashboard, dashboard_link};
pub use self::api::stream::{StatusSources, StatusStream, StatusWorker, status_channel};
pub use self::api::token::{RoleToken, RoleTokens, create_token_file};
pub use self::api::{Api, ApiThreads, ClickLimit, job_log_readers};
pub use self::history::History;
pub use self::history::savings::{ReportScope, ledger as savings_ledger};
pub use self::openapi::ApiDocuments;
pub use self::peers::StatusPeers;
