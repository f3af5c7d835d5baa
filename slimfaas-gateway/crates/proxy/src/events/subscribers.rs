//! Finds the functions and external addresses to which a publisher may send an event.

use std::collections::HashSet;
use std::sync::Arc;

use slimfaas_config::EventTarget;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::access::visibility::{SubscriptionMode, Visibility};
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_registry::view::{Endpoint, Function};

use super::address::EventAddress;
use crate::authorize::call::AuthorizedCall;
use crate::authorize::delivery::AuthorizedDelivery;
use crate::context::connection::Connection;
use crate::rejection::Rejection;

/// An address outside the cluster that subscribes to one event.
pub(super) struct ExternalTarget {
    event: String,
    visibility: Visibility,
    endpoint: Arc<Endpoint>,
    /// The gateway's namespace, whose callers may publish to a private target.
    namespace: String,
}

impl ExternalTarget {
    pub(super) fn new(target: &EventTarget, namespace: &str) -> Self {
        let url = &target.url;
        let endpoint = Endpoint::new(&url.origin().into(), url.clone(), UpstreamProtocol::Http1);
        Self {
            event: target.event.clone(),
            visibility: target.visibility,
            endpoint: Arc::new(endpoint),
            namespace: namespace.to_owned(),
        }
    }

    fn authorize(
        &self,
        publisher: &Caller,
    ) -> Option<(AuthorizedDelivery<'static>, Arc<Endpoint>)> {
        let authorized = AuthorizedDelivery::external(self.visibility, publisher, &self.namespace)?;
        Some((authorized, Arc::clone(&self.endpoint)))
    }
}

/// The destination of one delivery.
pub(super) enum DeliveryTarget {
    Replica(AuthorizedCall, Arc<Endpoint>),
    External(AuthorizedDelivery<'static>, Arc<Endpoint>),
    /// The function has no replica, or waits for a dependency.
    Asleep(AuthorizedCall),
}

impl DeliveryTarget {
    /// Returns all ready replicas, each address once: a URL template may have one for all of them.
    pub(super) fn all_of(subscriber: AuthorizedCall) -> Vec<Self> {
        if !subscriber.function().is_serving {
            return vec![Self::Asleep(subscriber)];
        }

        let endpoints = &subscriber.function().endpoints;
        let mut urls = HashSet::with_capacity(endpoints.len());
        let mut targets = Vec::with_capacity(endpoints.len());
        for endpoint in endpoints.iter() {
            let is_new = urls.insert(&endpoint.direct().url);
            if is_new {
                targets.push(Self::Replica(subscriber.clone(), Arc::clone(endpoint)));
            }
        }
        targets
    }

    pub(super) fn endpoint_id(&self) -> Option<u64> {
        match self {
            Self::Replica(_, endpoint) | Self::External(_, endpoint) => Some(endpoint.id),
            Self::Asleep(_) => None,
        }
    }

    /// Returns whether an event may arrive at this target, now or after a wake.
    pub(super) fn can_receive(&self) -> bool {
        match self {
            Self::Replica(..) | Self::External(..) => true,
            Self::Asleep(subscriber) => {
                let function = subscriber.function();
                function.spec.wake_on_event || !function.endpoints.is_empty()
            }
        }
    }
}

/// The authorized receivers of one event.
pub(super) struct Subscribers {
    /// Functions to whose replicas the event is broadcast.
    pub(super) functions: Vec<AuthorizedCall>,
    /// Functions in whose queues the event is stored.
    pub(super) stored: Vec<AuthorizedCall>,
    pub(super) external: Vec<(AuthorizedDelivery<'static>, Arc<Endpoint>)>,
    /// The event's namespace is listed, so there is no further subscriber.
    pub(super) is_complete: bool,
}

impl Subscribers {
    /// Finds the subscribers that `caller` may publish to. If there is none, records a denial for
    /// each private one.
    pub(super) fn find(
        connection: &Connection,
        targets: &[ExternalTarget],
        caller: &Caller,
        address: &EventAddress,
        path: &RequestPath<'_>,
    ) -> Result<Self, Rejection> {
        let view = connection.gateway().registry.view();
        let event = &*address.subscription;
        let is_complete = view.listing().covers(&address.namespace);

        // The namespaces in a fixed list of functions are only parts of their names.
        let is_scoped = connection.gateway().tenancy.is_cluster_wide();
        let candidates = || {
            view.iter()
                .filter(|function| !is_scoped || function.id.namespace == address.namespace)
        };

        let mut authorized: Vec<_> = candidates()
            .filter_map(|function| AuthorizedCall::event(function, caller, event, path))
            .collect();
        authorized
            .sort_unstable_by(|(left, _), (right, _)| left.function().id.cmp(&right.function().id));

        let mut functions = Vec::new();
        let mut stored = Vec::new();
        for (subscriber, mode) in authorized {
            match mode {
                SubscriptionMode::Broadcast => functions.push(subscriber),
                SubscriptionMode::Stored => stored.push(subscriber),
            }
        }

        let external: Vec<_> = targets
            .iter()
            .filter(|target| target.event == event && *target.namespace == *address.namespace)
            .filter_map(|target| target.authorize(caller))
            .collect();

        if functions.is_empty() && stored.is_empty() && external.is_empty() {
            if !is_complete {
                return Err(Rejection::NotListed);
            }

            // An operator may publish to every subscriber, so asking in that name finds the
            // functions that have denied this caller.
            for function in candidates() {
                if AuthorizedCall::event(function, &Caller::Operator, event, path).is_some() {
                    connection.record_denial(caller, function);
                }
            }
            return Err(Rejection::NotFound);
        }
        Ok(Self {
            functions,
            stored,
            external,
            is_complete,
        })
    }

    /// Returns the functions that an external publisher would not have reached.
    pub(super) fn private(
        &self,
        event: &str,
        path: &RequestPath<'_>,
    ) -> impl Iterator<Item = &Arc<Function>> {
        let subscribers = self.functions.iter().chain(&self.stored);
        let functions = subscribers.map(AuthorizedCall::function);
        functions.filter(move |function| {
            AuthorizedCall::event(function, &Caller::Outside, event, path).is_none()
        })
    }

    /// Returns the number of broadcast deliveries. A sleeping function counts as one.
    pub(super) fn deliveries(&self) -> usize {
        let replicas: usize = self
            .functions
            .iter()
            .map(|subscriber| subscriber.function().endpoints.len().max(1))
            .sum();
        replicas + self.external.len()
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::access::visibility::EventSubscription;
    use slimfaas_model::function::FunctionId;
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    #[test]
    fn a_sleeping_subscriber_is_a_receiver_only_if_events_wake_it() {
        for wake_on_event in [false, true] {
            let subscription = EventSubscription {
                event: "reload".to_owned(),
                visibility: Visibility::Public,
                mode: SubscriptionMode::Broadcast,
            };
            let spec = FunctionSpec {
                subscribe_events: vec![subscription],
                wake_on_event,
                ..FunctionSpec::default()
            };
            let id = FunctionId::new("demo", "f");
            let registry = Registry::new("demo");
            registry.put(FunctionReport {
                spec: Arc::new(spec),
                ..FunctionReport::deployment(id.clone())
            });

            let view = registry.view();
            let function = view.function(&id).unwrap();
            let path = RequestPath::new("/");
            let (subscriber, _) =
                AuthorizedCall::event(function, &Caller::Operator, "reload", &path).unwrap();

            let targets = DeliveryTarget::all_of(subscriber);
            assert_eq!(targets[0].can_receive(), wake_on_event);
        }
    }
}
