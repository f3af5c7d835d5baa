//! Starts and terminates pods, sometimes slowly.

use serde_json::{Value, json};
use slimfaas_api_server_model::{ApiServerModel, ObjectChange, ObjectKey};

use crate::application::{BROKEN, tag_of};
use crate::timeline::{Millis, PendingEvents, Timeline};

pub(super) struct Kubelet {
    transitions: PendingEvents<PodTransition>,
    pods_started: u16,
}

struct PodTransition {
    key: ObjectKey,
    uid: Value,
    end_of: PodPhase,
}

#[derive(Clone, Copy, Debug)]
enum PodPhase {
    Start,
    Termination,
}

impl Kubelet {
    pub(super) fn new() -> Self {
        Self {
            transitions: PendingEvents::new(),
            pods_started: 0,
        }
    }

    pub(super) fn next_at(&self) -> Millis {
        self.transitions.next_at()
    }

    pub(super) fn observe(&mut self, change: &ObjectChange, time: &mut Timeline) {
        let (Some(pod), "pods") = (&change.after, change.key.resource.as_str()) else {
            return;
        };

        let (phase, ends_at) = match &change.before {
            None => (PodPhase::Start, time.mostly_within(2_000, 10_000)),
            Some(before) if is_terminating(before) || !is_terminating(pod) => return,
            Some(before) if is_ready(before) => {
                (PodPhase::Termination, time.mostly_within(4_000, 20_000))
            }
            Some(_) => (PodPhase::Termination, time.after(100..=1_000)),
        };
        time.note(format_args!(
            "pod {}: {phase:?} until {ends_at}",
            change.key.name
        ));

        let transition = PodTransition {
            key: change.key.clone(),
            uid: pod["metadata"]["uid"].clone(),
            end_of: phase,
        };
        self.transitions.add(ends_at, transition);
    }

    pub(super) fn step(&mut self, api: &mut ApiServerModel, time: &Timeline) {
        while let Some(PodTransition { key, uid, end_of }) = self.transitions.pop_due(time.now) {
            let Some(pod) = api.get(&key).filter(|pod| pod["metadata"]["uid"] == uid) else {
                continue;
            };

            match end_of {
                PodPhase::Termination => api.remove(&key),
                PodPhase::Start if is_terminating(&pod) => {}
                PodPhase::Start if tag_of(&pod).ends_with(BROKEN) => {
                    let state = json!({"waiting": {"reason": "ImagePullBackOff"}});
                    let status = json!({"containerStatuses": [{"name": "main", "state": state}]});
                    api.merge(&key, &json!({"status": status}));
                }
                PodPhase::Start => {
                    self.pods_started += 1;
                    let [high, low] = self.pods_started.to_be_bytes();
                    let status = ready_status(&format!("198.18.{high}.{low}"));
                    api.merge(&key, &json!({"status": status}));
                }
            }
        }
    }
}

/// A pod shows its address only with its readiness, so that the gateway has nothing to probe.
pub(crate) fn ready_status(address: &str) -> Value {
    json!({
        "podIP": address,
        "conditions": [{"type": "Ready", "status": "True"}],
        "containerStatuses": [{"name": "main", "ready": true, "state": {"running": {}}}],
    })
}

pub(crate) fn is_terminating(pod: &Value) -> bool {
    !pod["metadata"]["deletionTimestamp"].is_null()
}

pub(crate) fn is_ready(pod: &Value) -> bool {
    !pod["status"]["podIP"].is_null() && !is_terminating(pod)
}
