//! A stand-in for a gateway, which records the agent's reports and allows or forbids freezing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use serde_json::json;
use slimfaas_model::agent::NodeReport;
use slimfaas_tests::backend::{Backend, ok};

pub(super) struct FakeGateway {
    pub(super) address: SocketAddr,
    backend: Backend,
    is_allowed: Arc<AtomicBool>,
}

impl FakeGateway {
    /// Starts a gateway that forbids freezing. It votes on more pods than it is asked about.
    pub(super) fn start() -> Result<Self> {
        let is_allowed = Arc::new(AtomicBool::new(false));
        let vote = Arc::clone(&is_allowed);
        let backend = Backend::start(move |_| {
            let votes = [vote.load(Ordering::SeqCst); 8];
            ok(&json!({"mayFreeze": votes}).to_string())
        })?;
        Ok(Self {
            address: backend.address,
            backend,
            is_allowed,
        })
    }

    pub(super) fn allow(&self, is_allowed: bool) {
        self.is_allowed.store(is_allowed, Ordering::SeqCst);
    }

    /// Returns all reports so far, oldest first.
    pub(super) fn reports(&self) -> Vec<NodeReport> {
        self.backend
            .requests()
            .iter()
            .filter_map(|request| serde_json::from_slice(&request.body).ok())
            .collect()
    }
}
