//! Answers the queries of other gateways, which [`crate::peers`] sends.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use serde::Serialize;
use slimfaas_model::function::FunctionId;
use slimfaas_peer::{CallKind, PeerNetwork, PeerService, ServiceError, ServiceFuture};

use super::state::Api;
use super::{debug, history};
use crate::peers::StatusQuery;

impl Api {
    /// Lets the other gateways read this one's counts and history.
    pub fn answer_peers(self: &Arc<Self>, network: &PeerNetwork) {
        let service = StatusService(Arc::downgrade(self));
        network.register(CallKind::Status, Arc::new(service));
    }
}

/// The reference is weak, because the [`Api`] holds a client of the network that holds this service.
struct StatusService(Weak<Api>);

impl PeerService for StatusService {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            let query = serde_json::from_slice(&request).map_err(service_error)?;
            let api = self.0.upgrade();
            let api = api.ok_or_else(|| service_error("the gateway has stopped"))?;

            // Services run on Raft's thread, and tenants choose the size of an answer.
            let threads = match query {
                // A tenant's PromQL must not delay the status.
                StatusQuery::Samples { .. } => api.threads.query.clone(),
                _ => api.threads.peers.clone(),
            };
            match threads.run(move || Ok(answer(&api, query))).await {
                Ok(answer) => Ok(answer),
                Err(rejection) => Err(service_error(rejection.name())),
            }
        })
    }
}

fn answer(api: &Api, query: StatusQuery) -> Bytes {
    match query {
        StatusQuery::Traffic { from } => encode(&api.stream.traffic.page(from)),
        StatusQuery::Steps { from } => encode(&api.history.steps_page(from)),
        StatusQuery::History { namespace, name } => {
            let id = FunctionId::new(&namespace, &name);
            encode(&history::own_function_report(api, &id))
        }
        StatusQuery::Group { namespace, member } => {
            let member = FunctionId::new(&namespace, &member);
            encode(&history::own_group_report(api, &member))
        }
        StatusQuery::Samples { scope, query } => encode(&debug::answer_peer(api, &scope, query)),
    }
}

fn encode(answer: &impl Serialize) -> Bytes {
    let json = serde_json::to_vec(answer).expect("the answers have no complex keys");
    json.into()
}

fn service_error(error: impl ToString) -> ServiceError {
    ServiceError(error.to_string())
}
