//! Kubernetes Events on workloads: changes of replicas, and problems with annotations.

use std::collections::VecDeque;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::runtime::events::{Event, EventType};
use parking_lot::Mutex;
use slimfaas_config::plural::counted;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::Conflict;
use slimfaas_model::problem::Problem;
use slimfaas_model::share::{Headroom, Share};
use slimfaas_model::spec::FunctionSpec;
use slimfaas_orchestrator::Scaling;
use tokio::sync::Notify;

/// Maximum number of queued Events; more are dropped, since they are only informational.
/// One namespace gets at most half.
const WAITING_MAX: u64 = 512;

/// Maximum length of an Event's note, in bytes. The API allows 1024.
const NOTE_MAX: usize = 1000;

/// Maximum length of an Event's action, in bytes. The API allows 128.
const ACTION_MAX: usize = 120;

/// Queues Events without waiting.
#[derive(Default)]
pub(crate) struct EventQueue {
    /// The Events of each namespace that has any, in the order of the namespaces' turns.
    queues: Mutex<VecDeque<VecDeque<QueuedEvent>>>,
    added: Notify,
}

pub(crate) struct QueuedEvent {
    pub(crate) about: ObjectReference,
    pub(crate) event: Event,
}

/// A problem of a workload, with the reason of its Event.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ProblemEvent {
    reason: &'static str,
    pub(crate) problem: Problem,
}

impl ProblemEvent {
    pub(crate) fn invalid(problem: Problem) -> Self {
        Self {
            reason: "InvalidConfiguration",
            problem,
        }
    }

    /// Describes a conflict of the function with this `spec`. Withholding consent is no mistake.
    pub(crate) fn of_conflict(conflict: &Conflict, spec: &FunctionSpec) -> Self {
        let problem = conflict.to_problem_for(spec);
        if !conflict.lacks_consent() {
            return Self::invalid(problem);
        }
        Self {
            reason: "NotSafeToStop",
            problem,
        }
    }
}

impl EventQueue {
    fn push(&self, event: QueuedEvent) {
        let namespace = &event.about.namespace;
        let mut queues = self.queues.lock();
        let total: usize = queues.iter().map(VecDeque::len).sum();
        let own = queues
            .iter_mut()
            .find(|queue| queue[0].about.namespace == *namespace);

        let held = own.as_ref().map_or(0, |queue| queue.len());
        let share = Share::new(WAITING_MAX, total as u64).leaving(Headroom::Half, held as u64);
        if !share.admits(1) {
            tracing::warn!(
                namespace,
                "dropped a Kubernetes Event: {held} are already queued"
            );
            return;
        }

        match own {
            Some(queue) => queue.push_back(event),
            None => queues.push_back([event].into()),
        }
        self.added.notify_one();
    }

    fn pop(&self) -> Option<QueuedEvent> {
        let mut queues = self.queues.lock();
        let mut queue = queues.pop_front()?;
        let event = queue.pop_front();
        if !queue.is_empty() {
            queues.push_back(queue);
        }
        event
    }

    pub(crate) async fn next(&self) -> QueuedEvent {
        loop {
            if let Some(event) = self.pop() {
                return event;
            }
            self.added.notified().await;
        }
    }

    pub(crate) fn scaled(&self, about: ObjectReference, scaling: &Scaling) {
        let Scaling { from, to, .. } = *scaling;
        let reason = if to > from { "ScaledUp" } else { "ScaledDown" };
        let mut note = format!(
            "from {from} to {}: {}",
            counted(to, "replica"),
            scaling.reason
        );
        // `kubectl exec` and `kubectl logs` wake nothing, and do not say why they find no pod.
        if to == 0 {
            let FunctionId { namespace, name } = &scaling.function;
            note += &format!("; `slimfaas wake {name}.{namespace}` starts it");
        }

        // The recorder merges events with the same action, so the action contains the numbers.
        self.send(
            about,
            EventType::Normal,
            reason,
            format!("Scale{from}To{to}"),
            note,
        );
    }

    pub(crate) fn not_scaled(&self, about: ObjectReference, to: u32, error: &str) {
        self.send(
            about,
            EventType::Warning,
            "NotScaled",
            format!("ScaleTo{to}"),
            error.to_owned(),
        );
    }

    /// Queues a warning that an object could not be stopped for sleep, or restored after it.
    pub(crate) fn write_failed(&self, about: ObjectReference, text: &str) {
        self.send_text(about, EventType::Warning, "NotScaled", text);
    }

    /// Queues a warning that a function or a run needs its owner's attention; `text` is the
    /// explanation.
    pub(crate) fn attention(&self, about: ObjectReference, text: &str) {
        self.send_text(about, EventType::Warning, "NeedsAttention", text);
    }

    /// Queues an Event that the guard of a function's pods was restored.
    pub(crate) fn protected(&self, about: ObjectReference, text: &str) {
        self.send_text(about, EventType::Normal, "Protected", text);
    }

    /// Queues a warning that the guard of a function's pods was lost.
    pub(crate) fn unprotected(&self, about: ObjectReference, text: &str) {
        self.send_text(about, EventType::Warning, "Unprotected", text);
    }

    /// Queues a warning that the API server denied the creation of a Job with `message`.
    pub(crate) fn not_created(&self, about: ObjectReference, message: &str) {
        self.send_text(about, EventType::Warning, "FailedCreate", message);
    }

    pub(crate) fn rollout_failed(&self, about: ObjectReference, cause: Option<&StartFailure>) {
        let outcome = "the new pod template has not become ready";
        let text = match cause {
            Some(cause) => format!("{outcome}: {cause}"),
            None => outcome.to_owned(),
        };
        self.send_text(about, EventType::Warning, "RolloutFailed", &text);
    }

    pub(crate) fn not_resized(&self, about: ObjectReference, text: &str) {
        self.send_text(about, EventType::Warning, "NotResized", text);
    }

    pub(crate) fn replaced(&self, about: ObjectReference, pod: &str) {
        let note = format!("evicted pod {pod}, which did not get its requests back after a thaw");
        self.send(
            about,
            EventType::Normal,
            "Replaced",
            format!("Evict {pod}"),
            note,
        );
    }

    pub(crate) fn problem(&self, about: ObjectReference, event: &ProblemEvent) {
        let problem = &event.problem;
        let action = format!("Read {} {}", problem.key, problem.message);
        self.send(
            about,
            EventType::Warning,
            event.reason,
            action,
            problem.to_string(),
        );
    }

    /// Queues an Event whose text is also its action, so that only equal texts are merged.
    fn send_text(&self, about: ObjectReference, type_: EventType, reason: &str, text: &str) {
        self.send(about, type_, reason, text.to_owned(), text.to_owned());
    }

    fn send(
        &self,
        about: ObjectReference,
        type_: EventType,
        reason: &str,
        action: String,
        note: String,
    ) {
        let event = Event {
            type_,
            reason: reason.to_owned(),
            note: Some(shortened(note, NOTE_MAX)),
            action: shortened(action, ACTION_MAX),
            secondary: None,
        };

        self.push(QueuedEvent { about, event });
    }
}

fn shortened(mut text: String, max: usize) -> String {
    if text.len() > max {
        text.truncate(text.floor_char_boundary(max));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_respect_the_limits_of_the_api() {
        assert_eq!(shortened("é".repeat(3), 5), "éé…");
        assert_eq!(shortened("short".to_owned(), 5), "short");
        assert!(shortened("x".repeat(5000), NOTE_MAX).len() < 1024);
        assert!(shortened("x".repeat(5000), ACTION_MAX).len() < 128);
    }

    #[test]
    fn missing_consent_is_not_an_invalid_configuration() {
        let spec = FunctionSpec::default();
        let of_conflict = |conflict: Conflict| ProblemEvent::of_conflict(&conflict, &spec);
        let typo = Problem::new("SlimFaas/SafeToStop", "expected true or false");

        for (event, expected) in [
            (of_conflict(Conflict::MayBeCluster), "NotSafeToStop"),
            (of_conflict(Conflict::HostPort), "InvalidConfiguration"),
            (ProblemEvent::invalid(typo), "InvalidConfiguration"),
        ] {
            let queue = EventQueue::default();
            queue.problem(ObjectReference::default(), &event);
            assert_eq!(queue.pop().unwrap().event.reason, expected);
        }
    }

    #[test]
    fn a_flood_neither_displaces_nor_delays_the_event_of_another_namespace() {
        let queue = EventQueue::default();
        for namespace in std::iter::repeat_n("flood", 1000).chain(["shop"]) {
            let about = ObjectReference {
                namespace: Some(namespace.to_owned()),
                ..ObjectReference::default()
            };
            queue.attention(about, "text");
        }

        let sent: Vec<_> = std::iter::from_fn(|| queue.pop()?.about.namespace).collect();

        assert_eq!(sent[..3], ["flood", "shop", "flood"]);
        assert_eq!(sent.len(), 257);
    }
}
