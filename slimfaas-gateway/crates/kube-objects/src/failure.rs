//! Derives why pods are not created or do not start, from the status of objects and from Events.
//! Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{
    ContainerStateTerminated, ContainerStatus, Event, Pod, PodSpec, PodStatus,
};
use slimfaas_model::failure::FailureSeverity::{AwaitsNode, Broken, CrashLoop, Delayed, Slow};
use slimfaas_model::failure::{FailureSeverity, StartFailure};

use crate::object::Uid;

/// Maximum number of objects whose latest Event is kept; the oldest is evicted first.
const EVENTS_MAX: usize = 1024;

/// Parts of the kubelet's errors that are usual in a node's first minute, and end without a repair.
const NEW_NODE_ERRORS: &[&str] = &[
    // All pods pull their images at once.
    "pull QPS exceeded",
    // The kubelet's watches are starting.
    "services have not yet been read",
    "failed to sync secret cache",
    "failed to sync configmap cache",
];

/// The expected behaviour of a container.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ContainerRole {
    Init,
    /// A main container that must keep running.
    Server,
    /// A main container that may complete, as in a Job.
    Task,
}

/// Returns why a pod does not run, as far as its status shows.
pub fn pod_failure(pod: &Pod) -> Option<StartFailure> {
    let spec = pod.spec.as_ref()?;
    let status = pod.status.as_ref()?;

    if let Some(reason) = &status.reason {
        // The kubelet has evicted or rejected the pod, and its controller creates another.
        return Some(StartFailure::new(Delayed, reason, text(&status.message)));
    }
    condition_failure(status).or_else(|| worst_container_failure(spec, status))
}

fn condition_failure(status: &PodStatus) -> Option<StartFailure> {
    let conditions = status.conditions.as_ref()?;
    let unschedulable = conditions
        .iter()
        .find(|condition| condition.type_ == "PodScheduled" && condition.status == "False");
    let gated = conditions
        .iter()
        .find(|condition| text(&condition.reason) == "ReadinessGatesNotReady");

    let (severity, condition) = match unschedulable {
        Some(condition) => (Delayed, condition),
        None => (Slow, gated?),
    };
    Some(StartFailure::new(
        severity,
        text(&condition.reason),
        text(&condition.message),
    ))
}

fn worst_container_failure(spec: &PodSpec, status: &PodStatus) -> Option<StartFailure> {
    let main_role = match spec.restart_policy.as_deref() {
        None | Some("Always") => ContainerRole::Server,
        Some(_) => ContainerRole::Task,
    };

    let init = status.init_container_statuses.iter().flatten();
    let main = status.container_statuses.iter().flatten();
    let of_init = init.filter_map(|container| container_failure(container, ContainerRole::Init));
    let of_main = main.filter_map(|container| container_failure(container, main_role));
    of_init
        .chain(of_main)
        .max_by_key(|failure| failure.severity)
}

/// Explains why a container is not ready, by its waiting reason or else its last exit. Returns
/// `None` if it is ready or starting normally.
fn container_failure(container: &ContainerStatus, role: ContainerRole) -> Option<StartFailure> {
    if container.ready {
        return None;
    }

    let state = container.state.as_ref()?;
    // Once the kubelet restarts a container, its exit moves from `state` to `last_state`.
    let last_exit = state
        .terminated
        .as_ref()
        .or_else(|| container.last_state.as_ref()?.terminated.as_ref());
    let subject = match role {
        ContainerRole::Init => format!("init container {}", container.name),
        ContainerRole::Server | ContainerRole::Task => format!("container {}", container.name),
    };

    let Some(waiting) = &state.waiting else {
        let exit = last_exit?;
        // Init containers and tasks are meant to exit; for a server, even exit code 0 is a failure.
        if exit.exit_code == 0 && role != ContainerRole::Server {
            return None;
        }
        return Some(exit_failure(&subject, container, exit));
    };

    match (text(&waiting.reason), last_exit) {
        // A missing reason (read as empty) and these two are part of a normal start.
        ("" | "ContainerCreating" | "PodInitializing", _) => None,
        // The back-off's message only has its duration, whereas the last exit has the cause.
        ("CrashLoopBackOff", Some(exit)) => Some(exit_failure(&subject, container, exit)),
        (reason, _) => {
            let message = format!("{subject}: {}", text(&waiting.message));
            Some(StartFailure::new(
                setup_severity(&message),
                reason,
                &message,
            ))
        }
    }
}

/// Classifies the kubelet's failure to set up a container.
fn setup_severity(message: &str) -> FailureSeverity {
    if NEW_NODE_ERRORS.iter().any(|error| message.contains(error)) {
        Delayed
    } else {
        Broken
    }
}

fn exit_failure(
    subject: &str,
    container: &ContainerStatus,
    exit: &ContainerStateTerminated,
) -> StartFailure {
    // The kubelet restarts a container at once after its first exit, and any attempt that runs may
    // succeed.
    let severity = match (is_running(container), container.restart_count) {
        (true, ..=1) => Slow,
        (true, _) | (false, 0) => Delayed,
        (false, _) => CrashLoop,
    };

    let mut message = format!("{subject} ended with exit code {}", exit.exit_code);
    if severity == CrashLoop {
        message += " (CrashLoopBackOff)";
    }
    if let Some(details) = &exit.message {
        message += &format!(": {details}");
    }

    let reason = exit.reason.as_deref().unwrap_or("Error");
    StartFailure::new(severity, reason, &message)
}

fn is_running(container: &ContainerStatus) -> bool {
    container
        .state
        .as_ref()
        .is_some_and(|state| state.running.is_some())
}

/// The step that a pod has to complete next. It explains a start for which Kubernetes reports no
/// error.
#[derive(Clone, Debug, PartialEq)]
pub enum PendingStep {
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
    NodeReadiness,
}

impl PendingStep {
    /// Finds the step that a pod has not completed yet.
    pub fn of(spec: &PodSpec, status: &PodStatus) -> Self {
        let Some(node) = &spec.node_name else {
            return Self::Scheduling(text(&spec.scheduler_name).to_owned());
        };
        let Some(main) = &status.container_statuses else {
            return Self::Admission(node.clone());
        };

        // Sidecars keep running, so the last running init container is the one that blocks.
        let init = status.init_container_statuses.iter().flatten();
        let initializing = init
            .clone()
            .rfind(|container| !container.ready && is_running(container));
        if let Some(container) = initializing {
            return Self::Initialization(container.name.clone());
        }

        match init.chain(main).find(|container| !container.ready) {
            Some(container) if is_running(container) => Self::Probes(container.name.clone()),
            Some(container) => Self::Creation(container.name.clone()),
            None => Self::NodeReadiness,
        }
    }

    /// Returns whether the kubelet of a node has admitted the pod.
    pub fn is_admitted(&self) -> bool {
        !matches!(self, Self::Scheduling(_) | Self::Admission(_))
    }

    /// Describes this step as the cause of a slow start.
    pub fn explain(&self) -> StartFailure {
        let (reason, message) = match self {
            Self::Scheduling(scheduler) => (
                "NotScheduled",
                format!("scheduler {scheduler} has not chosen a node"),
            ),
            Self::Admission(node) => (
                "NotAdmitted",
                format!("node {node} has not reported the pod"),
            ),
            Self::Creation(container) => (
                "ContainerCreating",
                format!("container {container} waits for its image, volumes or postStart hook"),
            ),
            Self::Initialization(container) => (
                "PodInitializing",
                format!("init container {container} is still running"),
            ),
            Self::Probes(container) => (
                "ContainersNotReady",
                format!("container {container} has not passed its probes"),
            ),
            Self::NodeReadiness => (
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
        .filter_map(|condition| condition.last_transition_time.as_ref());
    transitions
        .chain(&pod.metadata.creation_timestamp)
        .map(|time| time.0.as_second())
        .max()
}

/// Returns why a Deployment cannot create pods, or `None` if the object shows no cause.
pub(crate) fn deployment_failure(deployment: &Deployment) -> Option<StartFailure> {
    let mut conditions = deployment
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    // The API server rejected a pod or the ReplicaSet, for example because of a quota.
    let failed_creation = conditions.find(|condition| {
        matches!(
            text(&condition.reason),
            "FailedCreate" | "ReplicaSetCreateError"
        )
    });
    if let Some(condition) = failed_creation {
        let reason = text(&condition.reason);
        let message = text(&condition.message);
        return Some(StartFailure::new(Broken, reason, message));
    }

    let spec = deployment.spec.as_ref()?;
    if spec.paused == Some(true) {
        let message = "Deployment is paused; run `kubectl rollout resume`";
        return Some(StartFailure::new(Broken, "DeploymentPaused", message));
    }
    None
}

fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

/// An Event with a cause that the status of its object does not show.
pub struct StartEvent {
    uid: Uid,
    about: Uid,
    namespace: String,
    /// Time of the last occurrence, in Unix seconds.
    at: i64,
    failure: StartFailure,
}

impl StartEvent {
    /// Converts an Event, or returns `None` if it does not concern a start.
    pub fn of(event: Event) -> Option<Self> {
        let severity = event_severity(&event)?;
        let time = event.last_timestamp.or(event.metadata.creation_timestamp)?;
        let message = match severity {
            AwaitsNode => "a machine is being started for its pod",
            _ => text(&event.message),
        };

        Some(Self {
            failure: StartFailure::new(severity, text(&event.reason), message),
            uid: event.metadata.uid?.into(),
            about: event.involved_object.uid?.into(),
            namespace: event.metadata.namespace.unwrap_or_default(),
            at: time.0.as_second(),
        })
    }
}

/// Returns whether a `FailedMount` message names a volume's source that does not exist. Other mounts
/// often succeed when retried: a busy API server may not even find the pod that needs a token.
fn lacks_volume_source(message: &str) -> bool {
    let names_source = message.contains("secret \"") || message.contains("configmap \"");
    (names_source && message.contains("\" not found"))
        || message.contains("references non-existent")
        || message.contains("hostPath type check failed")
}

fn event_severity(event: &Event) -> Option<FailureSeverity> {
    // The kubelet retries, and a single failure may come from a cache that lags behind.
    let is_repeated = event.count > Some(1);

    let severity = match text(&event.reason) {
        "FailedCreate" => Broken,
        "FailedMount" if is_repeated && lacks_volume_source(text(&event.message)) => Broken,
        // Sandboxes fail repeatedly on a new node, until its network plugin is ready.
        "FailedMount"
        | "FailedAttachVolume"
        | "FailedMapVolume"
        | "FailedCreatePodSandBox"
        | "NetworkNotReady"
        | "FailedCreatePodContainer"
        | "FailedPrepareDynamicResources"
        | "FailedPostStartHook" => Delayed,
        "Unhealthy" | "Pulling" => Slow,
        // The Events of Karpenter and of the Cluster Autoscaler.
        "Nominated" | "TriggeredScaleUp" => AwaitsNode,
        _ => return None,
    };
    Some(severity)
}

/// The latest [`StartEvent`] of each object. Events outlive their causes, so they only explain what
/// a status confirms.
///
/// An Event can name any UID, so the key includes the namespace in which it was written.
#[derive(Default)]
pub struct StartEvents(BTreeMap<(String, Uid), StartEvent>);

impl StartEvents {
    /// Stores an Event, unless a later one about the same object is known.
    pub fn put(&mut self, event: StartEvent) {
        let key = (event.namespace.clone(), Uid::clone(&event.about));
        let stored = self.0.get(&key);
        if stored.is_none_or(|stored| stored.at <= event.at) {
            self.0.insert(key, event);
        }

        if self.0.len() > EVENTS_MAX {
            self.evict_oldest();
        }
    }

    /// Evicts from the namespace with the most Events, so that a flood displaces only its own.
    fn evict_oldest(&mut self) {
        let mut counts = BTreeMap::<&str, usize>::new();
        for event in self.0.values() {
            *counts.entry(&event.namespace).or_default() += 1;
        }

        let rank = |event: &&StartEvent| (Reverse(counts[&*event.namespace]), event.at);
        if let Some(oldest) = self.0.values().min_by_key(rank) {
            let key = (oldest.namespace.clone(), Uid::clone(&oldest.about));
            self.0.remove(&key);
        }
    }

    /// Forgets the Event with this UID.
    pub fn remove(&mut self, event: &Uid) {
        self.0.retain(|_, stored| stored.uid != *event);
    }

    /// Returns the latest failure of the pod, StatefulSet or Job with this UID.
    pub fn about(&self, namespace: &str, object: &str) -> Option<&StartFailure> {
        let event = self.0.get(&(namespace.to_owned(), object.into()))?;
        Some(&event.failure)
    }

    /// Like [`Self::about`], if the failure has last occurred after this time in Unix seconds.
    pub fn about_after(&self, namespace: &str, object: &str, time: i64) -> Option<&StartFailure> {
        let event = self.0.get(&(namespace.to_owned(), object.into()))?;
        (event.at > time).then_some(&event.failure)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::decoded;

    fn exit(code: i32) -> Value {
        json!({"terminated": {"exitCode": code, "reason": "Error"}})
    }

    fn waiting(reason: &str) -> Value {
        json!({"waiting": {"reason": reason}})
    }

    #[track_caller]
    fn check(list: &str, state: Value, restarts: i32, expected: Option<FailureSeverity>) {
        let container = json!({
            "name": "c", "ready": false, "restartCount": restarts, "image": "", "imageID": "",
            "state": state, "lastState": (restarts > 0).then(|| exit(3)),
        });
        let pod = json!({"spec": {"containers": []}, "status": {list: [container]}});

        let failure = pod_failure(&decoded(&pod));
        assert_eq!(failure.map(|failure| failure.severity), expected, "{pod}");
    }

    #[test]
    fn grades_the_states_of_containers() {
        for list in ["containerStatuses", "initContainerStatuses"] {
            check(list, waiting("PodInitializing"), 0, None);
            check(list, waiting("ErrImagePull"), 0, Some(Broken));
            check(list, json!({"running": {}}), 0, None);
            check(list, exit(3), 0, Some(Delayed));
            check(list, json!({"running": {}}), 1, Some(Slow));
            check(list, exit(3), 1, Some(CrashLoop));
            check(list, waiting("CrashLoopBackOff"), 1, Some(CrashLoop));
            check(list, json!({"running": {}}), 2, Some(Delayed));
        }

        check("initContainerStatuses", exit(0), 1, None);
        check("containerStatuses", exit(0), 1, Some(CrashLoop));
    }

    #[test]
    fn the_first_errors_of_a_new_node_only_delay_a_start() {
        const CONFIG: &str = "CreateContainerConfigError";

        for (reason, message, expected) in [
            ("ErrImagePull", "pull QPS exceeded", Delayed),
            ("ErrImagePull", "manifest unknown", Broken),
            (CONFIG, "failed to sync secret cache: timed out", Delayed),
            (CONFIG, "secret \"db\" not found", Broken),
        ] {
            let state = json!({"waiting": {"reason": reason, "message": message}});
            check("containerStatuses", state, 0, Some(expected));
        }
    }

    /// Checks the explanation of a pod on this node.
    #[track_caller]
    fn check_slow(node: Option<&str>, status: Value, expected: &str) {
        let pod = json!({"spec": {"containers": [], "nodeName": node}, "status": status});
        let pod: Pod = decoded(&pod);

        let step = PendingStep::of(
            pod.spec.as_ref().expect("a spec"),
            pod.status.as_ref().expect("a status"),
        );
        let failure = pod_failure(&pod).unwrap_or_else(|| step.explain());

        assert_eq!(failure.severity, Slow);
        assert_eq!(failure.reason, expected);
    }

    #[test]
    fn explains_pods_without_errors() {
        let waiting = json!([{"name": "c", "ready": false, "state": {"waiting": {}}}]);
        let running = json!([{"name": "c", "ready": false, "state": {"running": {}}}]);
        let ready = json!([{"name": "c", "ready": true, "state": {"running": {}}}]);
        let initializing = json!({"containerStatuses": waiting, "initContainerStatuses": running});
        let gate = json!({"type": "Ready", "status": "False", "reason": "ReadinessGatesNotReady"});

        check_slow(None, json!({}), "NotScheduled");
        for (status, expected) in [
            (json!({}), "NotAdmitted"),
            (json!({"containerStatuses": waiting}), "ContainerCreating"),
            (initializing, "PodInitializing"),
            (json!({"containerStatuses": running}), "ContainersNotReady"),
            (json!({"containerStatuses": ready}), "PodNotReady"),
            (json!({"conditions": [gate]}), "ReadinessGatesNotReady"),
        ] {
            check_slow(Some("n"), status, expected);
        }
    }

    #[test]
    fn only_a_source_that_stays_missing_breaks_a_mount() {
        for (cause, count, expected) in [
            (r#"secret "keys" not found"#, 2, Broken),
            (r#"configmap "settings" not found"#, 2, Broken),
            (r#"configmap "kube-root-ca.crt" not found"#, 1, Delayed),
            (
                r#"failed to fetch token: pod "web-1" not found"#,
                1,
                Delayed,
            ),
            (
                r#"failed to fetch token: pod "web-1" not found"#,
                3,
                Delayed,
            ),
        ] {
            let message = format!(r#"MountVolume.SetUp failed for volume "data" : {cause}"#);
            let event = json!({"reason": "FailedMount", "message": message, "count": count});

            assert_eq!(event_severity(&decoded(&event)), Some(expected), "{cause}");
        }
    }

    #[test]
    fn callers_wait_for_the_network_plugin_of_a_new_node() {
        let event = json!({"reason": "FailedCreatePodSandBox", "count": 5});
        assert_eq!(event_severity(&decoded(&event)), Some(Delayed));
    }

    fn event(about: &str, at: i64, reason: &str) -> StartEvent {
        StartEvent {
            uid: format!("{about}-{reason}").into(),
            about: about.into(),
            namespace: "shop".to_owned(),
            at,
            failure: StartFailure::new(Slow, reason, ""),
        }
    }

    #[test]
    fn keeps_the_latest_event_of_a_limited_number_of_objects() {
        let mut events = StartEvents::default();
        events.put(event("pod", 2, "Pulling"));
        events.put(event("pod", 1, "FailedMount"));
        events.remove(&"pod-FailedMount".into());
        assert_eq!(
            events.about("shop", "pod").map(|failure| &*failure.reason),
            Some("Pulling")
        );

        events.put(StartEvent {
            namespace: "quiet".to_owned(),
            ..event("neighbour", 0, "Pulling")
        });
        for number in 0..EVENTS_MAX {
            events.put(event(&number.to_string(), 3, "Unhealthy"));
        }
        assert_eq!(events.0.len(), EVENTS_MAX);
        assert_eq!(events.about("shop", "pod"), None);
        assert!(events.about("quiet", "neighbour").is_some());
    }

    #[test]
    fn an_event_of_another_namespace_neither_explains_nor_displaces() {
        let mut events = StartEvents::default();
        events.put(event("pod", 1, "Pulling"));

        for about in ["pod", "other"] {
            events.put(StartEvent {
                namespace: "rival".to_owned(),
                ..event(about, 2, "FailedCreate")
            });
        }

        assert_eq!(&*events.about("shop", "pod").unwrap().reason, "Pulling");
        assert_eq!(events.about("shop", "other"), None);
    }
}
