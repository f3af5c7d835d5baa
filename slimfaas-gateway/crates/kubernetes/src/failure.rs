//! Derives why pods are not created or do not start, from the status of objects and from Events.
//! Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ContainerStatus, Event, Pod, PodSpec, PodStatus};
use slimfaas_model::failure::FailureSeverity::{Broken, Delayed, Slow};
use slimfaas_model::failure::StartFailure;

use crate::Uid;

/// Maximum number of objects whose latest Event is kept; the oldest is evicted first.
const EVENTS_MAX: usize = 1024;

/// Parts of the `FailedMount` messages that mean a mistake in the manifest. Other mounts often
/// succeed when retried.
const MISSING_VOLUME_SOURCE: [&str; 3] = [
    "\" not found",
    "references non-existent",
    "hostPath type check failed",
];

/// Returns why a pod does not run, as far as its status shows.
pub(crate) fn pod_failure(pod: &Pod) -> Option<StartFailure> {
    let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    if let Some(reason) = &status.reason {
        // The kubelet has evicted or rejected the pod, and its controller creates another.
        return Some(StartFailure::new(Delayed, reason, text(&status.message)));
    }
    let mut conditions = status.conditions.iter().flatten();
    if let Some(denied) =
        conditions.find(|found| found.type_ == "PodScheduled" && found.status == "False")
    {
        return Some(StartFailure::new(
            Delayed,
            text(&denied.reason),
            text(&denied.message),
        ));
    }
    let mut conditions = status.conditions.iter().flatten();
    if let Some(gated) = conditions.find(|found| text(&found.reason) == "ReadinessGatesNotReady") {
        return Some(StartFailure::new(
            Slow,
            text(&gated.reason),
            text(&gated.message),
        ));
    }
    let must_keep_running = spec
        .restart_policy
        .as_deref()
        .is_none_or(|policy| policy == "Always");
    let init = status.init_container_statuses.iter().flatten();
    let init = init.filter_map(|container| container_failure("init container", container, false));
    let main = status.container_statuses.iter().flatten();
    let main =
        main.filter_map(|container| container_failure("container", container, must_keep_running));
    init.chain(main).max_by_key(|failure| failure.severity)
}

fn container_failure(
    kind: &str,
    container: &ContainerStatus,
    must_keep_running: bool,
) -> Option<StartFailure> {
    let state = container.state.as_ref().filter(|_| !container.ready)?;
    let name = &container.name;
    let last_exit = state
        .terminated
        .as_ref()
        .or_else(|| container.last_state.as_ref()?.terminated.as_ref());
    if let Some(waiting) = &state.waiting {
        match text(&waiting.reason) {
            "" | "ContainerCreating" | "PodInitializing" => return None,
            // The message of a back-off only has its duration.
            "CrashLoopBackOff" if last_exit.is_some() => {}
            reason => {
                return Some(StartFailure::new(
                    Broken,
                    reason,
                    &format!("{kind} {name}: {}", text(&waiting.message)),
                ));
            }
        }
    }
    let exit = last_exit
        .filter(|exit| exit.exit_code != 0 || must_keep_running || state.waiting.is_some())?;
    // The kubelet restarts a container at once after its first exit, and any attempt that runs may
    // succeed.
    let severity = match (state.running.is_some(), container.restart_count) {
        (true, ..=1) => Slow,
        (true, _) | (false, 0) => Delayed,
        (false, _) => Broken,
    };
    let details = exit
        .message
        .as_ref()
        .map_or_else(String::new, |message| format!(": {message}"));
    let back_off = if severity == Broken {
        " (CrashLoopBackOff)"
    } else {
        ""
    };
    let message = format!(
        "{kind} {name} ended with exit code {}{back_off}{details}",
        exit.exit_code
    );
    Some(StartFailure::new(
        severity,
        exit.reason.as_deref().unwrap_or("Error"),
        &message,
    ))
}

/// The step that a pod has to complete next. It explains a start for which Kubernetes reports no
/// error.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PendingStep {
    /// The named scheduler has to choose a node.
    Scheduling(String),
    /// The kubelet of the named node has to accept the pod.
    Admission(String),
    /// The named container has to be created.
    Creation(String),
    /// The named init container has to end or, if it is a sidecar, to pass its probes.
    Initialization(String),
    /// The named container has to pass its probes.
    Probes(String),
    /// All containers are ready; only the node can keep the pod from being ready.
    Node,
}

impl PendingStep {
    pub(crate) fn of(spec: &PodSpec, status: &PodStatus) -> Self {
        let Some(node) = &spec.node_name else {
            return Self::Scheduling(text(&spec.scheduler_name).to_owned());
        };
        let Some(main) = &status.container_statuses else {
            return Self::Admission(node.clone());
        };
        let init = status
            .init_container_statuses
            .as_deref()
            .unwrap_or_default();
        let runs = |found: &ContainerStatus| {
            found
                .state
                .as_ref()
                .is_some_and(|state| state.running.is_some())
        };
        if let Some(running) = init.iter().rfind(|found| !found.ready && runs(found)) {
            return Self::Initialization(running.name.clone());
        }
        match init.iter().chain(main).find(|found| !found.ready) {
            Some(found) if runs(found) => Self::Probes(found.name.clone()),
            Some(found) => Self::Creation(found.name.clone()),
            None => Self::Node,
        }
    }

    pub(crate) fn is_admitted(&self) -> bool {
        !matches!(self, Self::Scheduling(_) | Self::Admission(_))
    }

    pub(crate) fn explain(&self) -> StartFailure {
        let (reason, message) = match self {
            Self::Scheduling(name) => (
                "NotScheduled",
                format!("scheduler {name} has not chosen a node"),
            ),
            Self::Admission(name) => (
                "NotAdmitted",
                format!("node {name} has not reported the pod"),
            ),
            Self::Creation(name) => (
                "ContainerCreating",
                format!("container {name} waits for its image, volumes or postStart hook"),
            ),
            Self::Initialization(name) => (
                "PodInitializing",
                format!("init container {name} is still running"),
            ),
            Self::Probes(name) => (
                "ContainersNotReady",
                format!("container {name} has not passed its probes"),
            ),
            Self::Node => (
                "PodNotReady",
                "all containers were last reported ready; check the pod's node".to_owned(),
            ),
        };
        StartFailure::new(Slow, reason, &message)
    }
}

/// Returns when the kubelet evicted or rejected a pod, in Unix seconds; `None` if it has not.
pub(crate) fn evicted_at(pod: &Pod) -> Option<i64> {
    let status = pod
        .status
        .as_ref()
        .filter(|status| status.reason.is_some())?;
    let transitions = status
        .conditions
        .iter()
        .flatten()
        .filter_map(|found| found.last_transition_time.as_ref());
    transitions
        .chain(&pod.metadata.creation_timestamp)
        .map(|time| time.0.as_second())
        .max()
}

/// Returns the explanation that applies if a Deployment lacks pods. StatefulSets and Jobs only
/// report it in Events.
pub(crate) fn deployment_failure(deployment: &Deployment) -> Option<StartFailure> {
    let mut conditions = deployment
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    if let Some(failed) = conditions.find(|found| {
        matches!(
            text(&found.reason),
            "FailedCreate" | "ReplicaSetCreateError"
        )
    }) {
        return Some(StartFailure::new(
            Broken,
            text(&failed.reason),
            text(&failed.message),
        ));
    }
    let paused = || {
        StartFailure::new(
            Broken,
            "DeploymentPaused",
            "Deployment is paused; run `kubectl rollout resume`",
        )
    };
    deployment.spec.as_ref()?.paused?.then(paused)
}

fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

/// An Event with a cause that the status of its object does not show.
pub(crate) struct StartEvent {
    uid: Uid,
    about: Uid,
    /// Time of the last occurrence, in Unix seconds.
    at: i64,
    failure: StartFailure,
}

impl StartEvent {
    /// Converts an Event, or returns `None` if it does not concern a start.
    pub(crate) fn of(event: Event) -> Option<Self> {
        let (reason, message) = (text(&event.reason), text(&event.message));
        let severity = match reason {
            "FailedCreate" => Broken,
            "FailedMount"
                if MISSING_VOLUME_SOURCE
                    .iter()
                    .any(|part| message.contains(part)) =>
            {
                Broken
            }
            "FailedCreatePodSandBox" if event.count > Some(1) => Broken,
            "FailedMount"
            | "FailedAttachVolume"
            | "FailedMapVolume"
            | "FailedCreatePodSandBox"
            | "NetworkNotReady"
            | "FailedCreatePodContainer"
            | "FailedPrepareDynamicResources"
            | "FailedPostStartHook" => Delayed,
            "Unhealthy" | "Pulling" => Slow,
            _ => return None,
        };
        Some(Self {
            failure: StartFailure::new(severity, reason, message),
            uid: event.metadata.uid?.into(),
            about: event.involved_object.uid?.into(),
            at: event
                .last_timestamp
                .or(event.metadata.creation_timestamp)?
                .0
                .as_second(),
        })
    }
}

/// The latest [`StartEvent`] of each object. Events outlive their causes, so they only explain what
/// a status confirms.
#[derive(Default)]
pub(crate) struct StartEvents(BTreeMap<Uid, StartEvent>);

impl StartEvents {
    pub(crate) fn put(&mut self, event: StartEvent) {
        if self
            .0
            .get(&event.about)
            .is_none_or(|known| known.at <= event.at)
        {
            self.0.insert(Uid::clone(&event.about), event);
        }
        if self.0.len() > EVENTS_MAX
            && let Some(oldest) = self
                .0
                .values()
                .min_by_key(|event| event.at)
                .map(|event| Uid::clone(&event.about))
        {
            self.0.remove(&oldest);
        }
    }

    pub(crate) fn remove(&mut self, event: &Uid) {
        self.0.retain(|_, known| known.uid != *event);
    }

    /// Returns the latest failure of the pod, StatefulSet or Job with this UID.
    pub(crate) fn about(&self, object: &str) -> Option<&StartFailure> {
        self.0.get(object).map(|event| &event.failure)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_model::failure::FailureSeverity;

    use super::*;

    #[test]
    fn grades_the_states_of_containers() {
        let exit = |code: i32| json!({"terminated": {"exitCode": code, "reason": "Error"}});
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let check = |list: &str, state: Value, restarts: i32, expected: Option<FailureSeverity>| {
            let container = json!({
                "name": "c", "ready": false, "restartCount": restarts, "image": "", "imageID": "",
                "state": state, "lastState": (restarts > 0).then(|| exit(3)),
            });
            let pod = json!({"spec": {"containers": []}, "status": {list: [container]}});
            let failure = pod_failure(&serde_json::from_value(pod.clone()).expect("a pod"));
            assert_eq!(failure.map(|failure| failure.severity), expected, "{pod}");
        };
        for list in ["containerStatuses", "initContainerStatuses"] {
            check(list, waiting("PodInitializing"), 0, None);
            check(list, waiting("ErrImagePull"), 0, Some(Broken));
            check(list, json!({"running": {}}), 0, None);
            check(list, exit(3), 0, Some(Delayed));
            check(list, json!({"running": {}}), 1, Some(Slow));
            check(list, exit(3), 1, Some(Broken));
            check(list, waiting("CrashLoopBackOff"), 1, Some(Broken));
            check(list, json!({"running": {}}), 2, Some(Delayed));
        }
        check("initContainerStatuses", exit(0), 1, None);
        check("containerStatuses", exit(0), 1, Some(Broken));
    }

    #[test]
    fn explains_pods_without_errors() {
        let one =
            |state: &str, ready: bool| json!([{"name": "c", "ready": ready, "state": {state: {}}}]);
        let (waiting, running) = (one("waiting", false), one("running", false));
        let gate = json!({"type": "Ready", "status": "False", "reason": "ReadinessGatesNotReady"});
        for (node, status, expected) in [
            (None, json!({}), "NotScheduled"),
            (Some("n"), json!({}), "NotAdmitted"),
            (
                Some("n"),
                json!({"containerStatuses": waiting}),
                "ContainerCreating",
            ),
            (
                Some("n"),
                json!({"containerStatuses": waiting, "initContainerStatuses": running}),
                "PodInitializing",
            ),
            (
                Some("n"),
                json!({"containerStatuses": running}),
                "ContainersNotReady",
            ),
            (
                Some("n"),
                json!({"containerStatuses": one("running", true)}),
                "PodNotReady",
            ),
            (
                Some("n"),
                json!({"conditions": [gate]}),
                "ReadinessGatesNotReady",
            ),
        ] {
            let pod = json!({"spec": {"containers": [], "nodeName": node}, "status": status});
            let pod: Pod = serde_json::from_value(pod).expect("a pod");
            let step = PendingStep::of(
                pod.spec.as_ref().expect("a spec"),
                pod.status.as_ref().expect("a status"),
            );
            let failure = pod_failure(&pod).unwrap_or_else(|| step.explain());
            assert_eq!((failure.severity, &*failure.reason), (Slow, expected));
        }
    }

    #[test]
    fn keeps_the_latest_event_of_a_limited_number_of_objects() {
        let event = |about: &str, at: i64, reason: &str| StartEvent {
            uid: format!("{about}-{reason}").into(),
            about: about.into(),
            at,
            failure: StartFailure::new(Slow, reason, ""),
        };
        let mut events = StartEvents::default();
        events.put(event("pod", 2, "Pulling"));
        events.put(event("pod", 1, "FailedMount"));
        events.remove(&"pod-FailedMount".into());
        assert_eq!(
            events.about("pod").map(|failure| &*failure.reason),
            Some("Pulling")
        );
        (0..EVENTS_MAX).for_each(|number| events.put(event(&number.to_string(), 3, "Unhealthy")));
        assert_eq!((events.0.len(), events.about("pod")), (EVENTS_MAX, None));
    }
}
