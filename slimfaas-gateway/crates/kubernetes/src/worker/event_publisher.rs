//! The task that sends the queued Events to the API server.

use std::sync::Arc;

use kube::runtime::events::{Recorder, Reporter};
use slimfaas_platform::drain;

use crate::events::QueuedEvent;
use crate::state::KubeOrchestrator;

/// Publishes queued Events until the drain, with this gateway's pod as their reporter. Drops
/// the Events of each namespace that is in a dry run.
pub(super) async fn run(kube: Arc<KubeOrchestrator>, mut end: drain::Watch) {
    let client = kube.clients.background.clone();
    let reporter = Reporter {
        controller: "slimfaas".to_owned(),
        instance: Some(kube.options.pod_name.clone()),
    };
    let recorder = Recorder::new(client, reporter);

    loop {
        let QueuedEvent { about, event } = tokio::select! {
            biased;
            () = end.signaled() => return,
            next = kube.events.next() => next,
        };
        let namespace = about.namespace.as_deref();
        if namespace.is_some_and(|name| kube.index().namespaces.is_dry(name)) {
            continue;
        }

        // Events are informational, so a failure is logged and not retried. An RBAC denial has
        // a separate log line, which names the missing rule.
        if let Err(error) = recorder.publish(&event, &about).await
            && !kube.permissions.report_if_denied(&error)
        {
            tracing::warn!(
                %error,
                reason = event.reason,
                "failed to create a Kubernetes Event"
            );
        }
    }
}
