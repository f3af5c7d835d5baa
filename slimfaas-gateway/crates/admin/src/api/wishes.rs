//! Serves the users of a namespace, whom the orchestrator has authorized in place of a token.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use slimfaas_api::report::DAYS_MAX;
use slimfaas_model::scaling::wish::WishVerb;
use slimfaas_orchestrator::WishHandler;
use slimfaas_platform::drain;
use slimfaas_registry::view::Function;

use super::state::Api;
use super::wake;
use crate::history::savings::ReportScope;

impl Api {
    /// Grants wishes and publishes the status of each namespace, until `end`.
    pub fn serve_wishes(self: Arc<Self>, mut end: drain::Watch) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = end.signaled() => {}
                never = self.orchestrator.serve_wishes(&*self) => never,
            }
        })
    }
}

impl WishHandler for Api {
    fn grant<'a>(
        &'a self,
        members: &'a [Arc<Function>],
        verb: WishVerb,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let result = wake::grant(self, members, verb).await;
            result.map_err(|refusal| refusal.to_string())
        })
    }

    fn summarize(&self, members: &[Arc<Function>]) -> Option<String> {
        self.history.summarize(members)
    }

    fn report(&self, namespace: &Arc<str>) -> Option<String> {
        let scope = ReportScope::Tenant(Arc::clone(namespace));
        let report = self.history.report(&scope, DAYS_MAX, &*self.orchestrator);
        serde_json::to_string(&report).ok()
    }

    fn take_changed_namespaces(&self) -> BTreeSet<Arc<str>> {
        self.history.take_changed_namespaces()
    }
}
