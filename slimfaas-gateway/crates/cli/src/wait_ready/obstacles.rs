//! Explains why the gateways or the agents of an installation are not ready, and decides how long
//! to wait for them. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::ResourceExt;
use slimfaas_kube_objects::failure::{PendingStep, StartEvents, pod_failure};
use slimfaas_kube_objects::installation::AGENT_NAME;
use slimfaas_model::failure::{FailureSeverity, StartFailure};

/// Time before the first obstacles are read. Most installations are ready earlier.
pub(super) const EXPLAIN_AFTER: Duration = Duration::from_secs(60);

/// Time for which a pod or workload may be stuck from then on. It outlasts the first restarts of a
/// container, and the start of a pod on a node that has just joined.
const STUCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum wait. The chart's Job ends after 285 seconds, and Helm after 300.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(240);

/// Maximum number of obstacles in a report. The nodes of a large cluster tend to fail alike.
const SHOWN_MAX: usize = 5;

/// A workload of the chart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Component {
    Gateways,
    Agents,
}

/// The progress of a StatefulSet or a DaemonSet.
pub(super) struct ComponentRollout {
    namespace: String,
    uid: String,
    /// The counts below refer to the present spec.
    is_observed: bool,
    desired: i32,
    updated: i32,
    ready: i32,
}

/// A reason why a component is not ready.
pub(super) struct StartObstacle {
    component: Component,
    /// The pod or workload, as in "the agent on node-2".
    subject: String,
    failure: StartFailure,
}

/// The pods and workloads that are stuck, each with the time of the wait at which that began.
#[derive(Default)]
pub(super) struct StuckSubjects(BTreeMap<String, Duration>);

impl ComponentRollout {
    pub(super) fn of_stateful_set(set: StatefulSet) -> Self {
        let status = set.status.unwrap_or_default();
        Self {
            namespace: set.metadata.namespace.unwrap_or_default(),
            uid: set.metadata.uid.unwrap_or_default(),
            is_observed: status.observed_generation == set.metadata.generation,
            desired: set.spec.and_then(|spec| spec.replicas).unwrap_or(1),
            updated: status.updated_replicas.unwrap_or(0),
            ready: status.ready_replicas.unwrap_or(0),
        }
    }

    pub(super) fn of_daemon_set(set: DaemonSet) -> Self {
        let status = set.status.unwrap_or_default();
        Self {
            namespace: set.metadata.namespace.unwrap_or_default(),
            uid: set.metadata.uid.unwrap_or_default(),
            is_observed: status.observed_generation == set.metadata.generation,
            desired: status.desired_number_scheduled,
            updated: status.updated_number_scheduled.unwrap_or(0),
            ready: status.number_ready,
        }
    }

    /// A DaemonSet that selects no node guards nothing, so it is never complete.
    pub(super) fn is_complete(&self) -> bool {
        self.is_observed && self.desired > 0 && self.updated.min(self.ready) >= self.desired
    }
}

impl Component {
    /// Returns the name of the workload, which is also the label of its pods.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gateways => "slimfaas",
            Self::Agents => AGENT_NAME,
        }
    }

    /// Returns at least one obstacle of a `rollout` that is incomplete, or whose workload is missing.
    pub(super) fn explain(
        self,
        rollout: Option<&ComponentRollout>,
        pods: Vec<Pod>,
        events: &StartEvents,
    ) -> Vec<StartObstacle> {
        let lacks_pods =
            rollout.is_some_and(|rollout| (pods.len() as i64) < rollout.desired.into());
        let mut obstacles: Vec<_> = pods
            .into_iter()
            .filter_map(|pod| self.explain_pod(pod, events))
            .collect();
        if !obstacles.is_empty() && !lacks_pods {
            return obstacles;
        }

        let broken = |reason, message| StartFailure::new(FailureSeverity::Broken, reason, message);
        let failure = match rollout {
            None => broken("NotFound", "it does not exist"),
            Some(rollout) if rollout.desired == 0 => {
                broken("NoPods", "its desired number of pods is 0")
            }
            Some(rollout) => match events.about(&rollout.namespace, &rollout.uid) {
                // An admission controller or a quota has rejected a pod.
                Some(failure) if lacks_pods => failure.clone(),
                _ => StartFailure::new(
                    FailureSeverity::Slow,
                    "Progressing",
                    "a rollout is in progress",
                ),
            },
        };

        let kind = match self {
            Self::Gateways => "StatefulSet",
            Self::Agents => "DaemonSet",
        };
        obstacles.push(StartObstacle {
            component: self,
            subject: format!("the {kind} {}", self.name()),
            failure,
        });
        obstacles
    }

    /// Returns `None` if the pod is ready.
    fn explain_pod(self, mut pod: Pod, events: &StartEvents) -> Option<StartObstacle> {
        let status = pod.status.as_mut()?;
        if is_ready(status) {
            return None;
        }
        shorten_exit_messages(status);

        let spec = pod.spec.as_ref()?;
        let namespace = pod.namespace().unwrap_or_default();
        let reported = events.about(&namespace, &pod.uid()?).cloned();
        let failure = match (pod_failure(&pod), reported) {
            (_, Some(event)) if spec.node_name.is_none() && awaits_node(&event) => event,
            (Some(failure), _) => failure,
            (None, Some(event)) if !awaits_node(&event) => event,
            (None, _) => PendingStep::of(spec, pod.status.as_ref()?).explain(),
        };

        let subject = match (self, &spec.node_name) {
            (Self::Agents, Some(node)) => format!("the agent on {node}"),
            (Self::Agents, None) => format!("the agent {}", pod.name_any()),
            (Self::Gateways, _) => format!("the gateway {}", pod.name_any()),
        };
        Some(StartObstacle {
            component: self,
            subject,
            failure,
        })
    }
}

fn is_ready(status: &PodStatus) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn awaits_node(failure: &StartFailure) -> bool {
    failure.severity == FailureSeverity::AwaitsNode
}

/// The message of an exit is the end of the container's log. Keeps only the error with which the
/// program has ended, which starts with the program's name.
fn shorten_exit_messages(status: &mut PodStatus) {
    let containers = status.container_statuses.iter_mut().flatten();
    let states = containers.flat_map(|container| [&mut container.state, &mut container.last_state]);
    let exits = states
        .flatten()
        .filter_map(|state| state.terminated.as_mut());

    for message in exits.filter_map(|exit| exit.message.as_mut()) {
        if let Some(end_of_log) = message.rfind("\nslimfaas") {
            message.drain(..=end_of_log);
        }
    }
}

impl StartObstacle {
    /// Returns whether the pod is unlikely to start without a repair.
    fn is_stuck(&self) -> bool {
        let failure = &self.failure;
        match self.component {
            // An agent needs nothing but its image, and cannot go to another node.
            Component::Agents => failure.reason != "Pulling",
            // A gateway may need a new node and a new volume, which can take minutes.
            Component::Gateways => failure.is_broken() || failure.reason == "Unschedulable",
        }
    }
}

impl StuckSubjects {
    /// Records the present `obstacles`. Returns the text with which the installation fails, once one
    /// has lasted too long.
    pub(super) fn observe(
        &mut self,
        obstacles: &[StartObstacle],
        waited: Duration,
    ) -> Option<String> {
        let before = std::mem::take(&mut self.0);
        let mut overdue = Vec::new();

        for obstacle in obstacles {
            let mut deadline = START_TIMEOUT;
            if obstacle.is_stuck() {
                let since = before.get(&obstacle.subject).copied().unwrap_or(waited);
                self.0.insert(obstacle.subject.clone(), since);
                deadline = deadline.min(since + STUCK_TIMEOUT);
            }
            if waited >= deadline {
                overdue.push(obstacle);
            }
        }

        if overdue.is_empty() {
            return None;
        }
        Some(describe(&overdue, waited))
    }
}

fn describe(overdue: &[&StartObstacle], waited: Duration) -> String {
    let mut report = format!(
        "the installation is not ready after {} s:",
        waited.as_secs()
    );
    for obstacle in overdue.iter().take(SHOWN_MAX) {
        report += &format!("\n  {}: {}", obstacle.subject, obstacle.failure);
    }
    if overdue.len() > SHOWN_MAX {
        report += &format!("\n  and {} more", overdue.len() - SHOWN_MAX);
    }

    let is_agent = |obstacle: &&StartObstacle| obstacle.component == Component::Agents;
    if overdue.iter().any(is_agent) {
        report += "\nTo leave out a node that cannot run the agent, set agent.nodeSelector or \
                   agent.affinity. Private pods on that node then accept direct connections.";
    }
    report += "\nCorrect this and run `helm upgrade --install`, or remove the release with \
               `helm uninstall`.";
    report
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_kube_objects::failure::StartEvent;
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    const WORKLOAD_UID: &str = "workload";
    const POD_UID: &str = "pod";
    const FAILS_EARLY: Duration = Duration::from_secs(90);

    fn pod(node: Option<&str>, status: &Value) -> Pod {
        decoded(&json!({
            "metadata": {"name": "slimfaas-1", "uid": POD_UID},
            "spec": {"nodeName": node, "containers": [{"name": "main"}]},
            "status": status,
        }))
    }

    fn container(state: &Value, last_state: &Value) -> Pod {
        let status = json!({
            "name": "main", "ready": false, "restartCount": 3, "state": state, "lastState": last_state,
        });
        pod(Some("node-2"), &json!({"containerStatuses": [status]}))
    }

    fn unschedulable() -> Pod {
        let condition = json!({
            "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "no volume",
        });
        pod(None, &json!({"conditions": [condition]}))
    }

    fn event(about: &str, reason: &str, message: &str) -> StartEvents {
        let event = decoded(&json!({
            "metadata": {"uid": "event"}, "involvedObject": {"uid": about},
            "lastTimestamp": "2027-01-01T00:00:00Z", "reason": reason, "message": message,
        }));
        let mut events = StartEvents::default();
        events.put(StartEvent::of(event).unwrap());
        events
    }

    /// Expects the time after which a workload of one pod fails the installation, and the cause.
    #[track_caller]
    fn check(
        component: Component,
        pods: Vec<Pod>,
        events: &StartEvents,
        (timeout, cause): (Duration, &str),
    ) {
        let rollout = ComponentRollout {
            namespace: String::new(),
            uid: WORKLOAD_UID.to_owned(),
            is_observed: true,
            desired: 1,
            updated: 1,
            ready: 0,
        };

        let obstacles = component.explain(Some(&rollout), pods, events);

        let mut stuck = StuckSubjects::default();
        for earlier in [EXPLAIN_AFTER, timeout - Duration::from_secs(1)] {
            assert_eq!(stuck.observe(&obstacles, earlier), None);
        }
        let report = stuck.observe(&obstacles, timeout).unwrap();
        assert_eq!(report.lines().nth(1).unwrap().trim(), cause);
    }

    #[test]
    fn names_the_error_of_a_crashing_pod_without_its_log() {
        let log = format!("{}\nslimfaas-agent: no cgroup v2\n", "{}\n".repeat(600));
        let crashing = container(
            &json!({"waiting": {"reason": "CrashLoopBackOff"}}),
            &json!({"terminated": {"exitCode": 1, "reason": "Error", "message": log}}),
        );

        let cause = "the agent on node-2: Error: container main ended with exit code 1 \
                     (CrashLoopBackOff): slimfaas-agent: no cgroup v2";
        let events = StartEvents::default();
        check(
            Component::Agents,
            vec![crashing],
            &events,
            (FAILS_EARLY, cause),
        );
    }

    #[test]
    fn an_agent_gets_more_time_only_for_its_image() {
        let creating = container(
            &json!({"waiting": {"reason": "ContainerCreating"}}),
            &json!({}),
        );
        let unreported = pod(Some("node-2"), &json!({}));

        check(
            Component::Agents,
            vec![creating.clone()],
            &event(POD_UID, "Pulling", "an image"),
            (START_TIMEOUT, "the agent on node-2: Pulling: an image"),
        );
        check(
            Component::Agents,
            vec![creating],
            &event(POD_UID, "FailedMount", "no bpffs"),
            (FAILS_EARLY, "the agent on node-2: FailedMount: no bpffs"),
        );
        check(
            Component::Agents,
            vec![unreported],
            &StartEvents::default(),
            (
                FAILS_EARLY,
                "the agent on node-2: NotAdmitted: node node-2 has not reported the pod",
            ),
        );
    }

    #[test]
    fn an_unschedulable_gateway_gets_more_time_only_if_a_node_is_announced() {
        check(
            Component::Gateways,
            vec![unschedulable()],
            &StartEvents::default(),
            (
                FAILS_EARLY,
                "the gateway slimfaas-1: Unschedulable: no volume",
            ),
        );
        check(
            Component::Gateways,
            vec![unschedulable()],
            &event(POD_UID, "Nominated", ""),
            (
                START_TIMEOUT,
                "the gateway slimfaas-1: Nominated: a machine is being started for its pod",
            ),
        );
    }

    #[test]
    fn the_agent_of_a_late_node_gets_its_own_time() {
        let unreported = vec![pod(Some("node-2"), &json!({}))];
        let obstacles = Component::Agents.explain(None, unreported, &StartEvents::default());
        let mut stuck = StuckSubjects::default();

        for (seconds, present, fails) in [
            (60, &obstacles[..], false),
            (70, &[], false),
            (120, &obstacles[..], false),
            (149, &obstacles[..], false),
            (150, &obstacles[..], true),
        ] {
            let report = stuck.observe(present, Duration::from_secs(seconds));
            assert_eq!(report.is_some(), fails, "after {seconds} s");
        }
    }

    #[test]
    fn names_the_rejection_of_a_pod_that_does_not_exist() {
        check(
            Component::Agents,
            Vec::new(),
            &event(WORKLOAD_UID, "FailedCreate", "violates PodSecurity"),
            (
                FAILS_EARLY,
                "the DaemonSet slimfaas-agent: FailedCreate: violates PodSecurity",
            ),
        );
    }

    #[test]
    fn a_daemon_set_without_nodes_is_not_ready() {
        let set = decoded(&json!({
            "metadata": {"generation": 1},
            "status": {"observedGeneration": 1, "desiredNumberScheduled": 0, "numberReady": 0},
        }));
        assert!(!ComponentRollout::of_daemon_set(set).is_complete());
    }
}
